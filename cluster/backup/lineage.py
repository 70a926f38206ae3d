"""Tells from their content whether one backup continues another. All functions block.

A restored cluster has a new id, and a backup does not name the one that its cluster came from. But only an erasure
removes a timeline, its version never falls, and a row keeps its version and its write time, in microseconds. So a later
backup of the same history has every other timeline of an earlier one, and up to that one's versions no other rows. A
sample of timelines decides, with the links of their buckets: unrelated clusters may share owners, but not write times.
Once all rows of the sample were replaced, nothing speaks for a common history, and nothing against it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from operator import itemgetter
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ..errors import Corrupt
from ..keys import main_table
from ..timelines.erasures import record_id
from .erasure_files import Origin, read_erased
from .format import BackupPart, Manifest, PartTables, read_timelines
from .target import Target

SILENT_S = 7 * 86_400  # a cluster that has written no backup for so long has ended, if it has a successor
_SAMPLE_TIMELINES = 1_000

_Name = tuple[int, str, bytes]  # bucket, table and owner
_name_of: Callable[[dict[str, Any]], _Name] = itemgetter("bucket", "table", "owner")


class _Sample(NamedTuple):
    """Some timelines of one `part`. `whole`: those that have no rows in other parts."""

    part: BackupPart
    buckets: set[int]
    versions: dict[_Name, int]
    whole: set[_Name]


def by_cluster(backups: Sequence[Manifest]) -> dict[str, list[Manifest]]:
    """Return the backups of each cluster, in their order."""
    clusters: dict[str, list[Manifest]] = {}
    for manifest in backups:
        clusters.setdefault(manifest.cluster_id, []).append(manifest)
    return clusters


def has_data(target: Target, manifest: Manifest) -> bool:
    """Return whether an application had written to the backup's cluster; True if that can't be read."""
    try:
        return _sample_of(target, manifest) is not None
    except Corrupt:
        return True


def origin_among(
    target: Target, manifest: Manifest, others: Sequence[Manifest], *, needs_proof: bool = False
) -> Manifest | None:
    """Return the first of the backups of another cluster that `manifest` continues: one that it was restored from.

    `needs_proof`: they must share a row. Else it is enough that nothing contradicts it.
    """
    for other in others:
        with suppress(Corrupt):
            if other.buckets == manifest.buckets and _continues(target, manifest, other, needs_proof):
                return other
    return None


def has_replaced(target: Target, backups: list[Manifest], others: list[Manifest]) -> bool:
    """Return whether one cluster was restored from another, whose backups all came before. Both lists: latest first."""
    return (
        others[0].began_us < backups[-1].began_us
        and origin_among(target, backups[0], others) is not None
        and any(origin_among(target, backup, others, needs_proof=True) for backup in reversed(backups))
    )


def has_ended(origin: Origin, last_us: int, backups: Sequence[Manifest]) -> bool:
    """Return whether a cluster has written nothing since it was restored, or for long before a descendant's backups.

    `last_us`: when it last wrote to the folder.
    """
    return last_us < origin.restored_us or any(last_us + SILENT_S * 1e6 < backup.began_us for backup in backups)


def lacks_writes_of(target: Target, manifest: Manifest, earlier: Manifest) -> bool:
    """Return whether a backup is behind an earlier one of its cluster, as that of a copy of the data folders may be."""
    with suppress(Corrupt):
        sample = _sample_of(target, earlier)
        return sample is not None and _parts_that_reach(target, manifest, sample) is None
    return False


def _continues(target: Target, manifest: Manifest, origin: Manifest, needs_proof: bool) -> bool:
    sample = _sample_of(target, origin)
    if sample is None or (parts := _parts_that_reach(target, manifest, sample)) is None:
        return False
    known = set(_writes(target, sample.part, sample))
    shares_a_row = False
    for part in parts:
        for name, version, written in _writes(target, part, sample):
            if (name, version, written) in known:
                shares_a_row = True
            elif name in sample.whole or written > origin.ended_us:
                return False
    return shares_a_row or not needs_proof


def _sample_of(target: Target, manifest: Manifest) -> _Sample | None:
    """Return the first timelines of applications in a backup, and their buckets' links; None if it has none."""
    for part in manifest.parts:
        timelines = _timelines(target, part)
        if rows := timelines.filter(pc.field("table") != "").slice(0, _SAMPLE_TIMELINES).to_pylist():
            buckets = {row["bucket"] for row in rows}
            rows += timelines.filter((pc.field("table") == "") & pc.field("bucket").isin(sorted(buckets))).to_pylist()
            versions = {_name_of(row): row["version"] for row in rows}
            whole = {_name_of(row) for row in rows if not (row["before"] or row["more"])}
            return _Sample(part, buckets, versions, whole)
    return None


def _parts_that_reach(target: Target, manifest: Manifest, sample: _Sample) -> list[BackupPart] | None:
    """Return the parts with the sample's timelines; None if one of these is missing, or has a lower version."""
    erased = {name for name, _ in read_erased(target, manifest)}  # it may have left these out
    parts, waiting = [], set(sample.versions)
    optional = {name for name in waiting if record_id(main_table(name[1]), name[2]) in erased} if erased else set()
    for part in manifest.parts:
        rows = _timelines(target, part).filter(pc.field("bucket").isin(sorted(sample.buckets))).to_pylist()
        found = {name: row["version"] for row in rows if (name := _name_of(row)) in sample.versions}
        if found:
            parts.append(part)
            optional -= found.keys()
            waiting -= {name for name, version in found.items() if version >= sample.versions[name]}
        elif not waiting:
            break
    return None if waiting - optional else parts


def _timelines(target: Target, part: BackupPart) -> Any:
    timelines = read_timelines(target.read(part.timelines), part.timelines.name)
    return timelines.select(["bucket", "table", "owner", "version", "before", "more"])


def _writes(target: Target, part: BackupPart, sample: _Sample) -> Iterator[tuple[_Name, int, int]]:
    """Yield timeline, version and write time of a part's rows, up to the sample's versions."""
    items = PartTables.decode(target.read(part.timelines), target.read(part.items), part.items.name).items
    owners = pa.array([owner for _, _, owner in sample.versions], pa.binary())
    rows = items.select(["bucket", "table", "owner", "version", "written"]).filter(pc.field("owner").isin(owners))
    for batch in rows.to_batches():
        for row in batch.to_pylist():
            if row["version"] <= sample.versions.get(name := _name_of(row), 0):
                yield name, row["version"], row["written"]
