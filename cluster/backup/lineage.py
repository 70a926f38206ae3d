"""Tells from their content whether one backup continues another. All functions block.

A restored cluster has a new id, and a backup does not name the one that its cluster came from. But a timeline is never
removed, its version never falls, and a row keeps its version and its write time, in microseconds. So a later backup of
the same history has every timeline of an earlier one, and up to that one's versions no other rows. A sample of
timelines decides: unrelated clusters may share owners, but not write times.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ..errors import Corrupt
from .format import BackupPart, Manifest, PartTables, read_timelines
from .target import Target

_SAMPLE_TIMELINES = 1_000

_Name = tuple[str, bytes]  # table and owner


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


def origin_among(target: Target, manifest: Manifest, others: Sequence[Manifest]) -> Manifest | None:
    """Return the first of the backups of another cluster that `manifest` continues: one that it was restored from."""
    for other in others:
        with suppress(Corrupt):
            if other.buckets == manifest.buckets and _continues(target, manifest, other):
                return other
    return None


def lacks_writes_of(target: Target, manifest: Manifest, earlier: Manifest) -> bool:
    """Return whether a backup is behind an earlier one of its cluster, as that of a copy of the data folders may be."""
    with suppress(Corrupt):
        sample = _sample_of(target, earlier)
        return sample is not None and _parts_that_reach(target, manifest, sample) is None
    return False


def _continues(target: Target, manifest: Manifest, origin: Manifest) -> bool:
    sample = _sample_of(target, origin)
    if sample is None or (parts := _parts_that_reach(target, manifest, sample)) is None:
        return False
    known = set(_writes(target, sample.part, sample))
    return all(
        (name, version, written) in known if name in sample.whole else written <= origin.ended_us
        for part in parts
        for name, version, written in _writes(target, part, sample)
    )


def _sample_of(target: Target, manifest: Manifest) -> _Sample | None:
    """Return the first timelines of applications in a backup, None if it has none."""
    for part in manifest.parts:
        timelines = _timelines(target, part)
        if rows := timelines.filter(pc.field("table") != "").slice(0, _SAMPLE_TIMELINES).to_pylist():
            versions = {(row["table"], row["owner"]): row["version"] for row in rows}
            whole = {(row["table"], row["owner"]) for row in rows if not (row["before"] or row["more"])}
            return _Sample(part, {row["bucket"] for row in rows}, versions, whole)
    return None


def _parts_that_reach(target: Target, manifest: Manifest, sample: _Sample) -> list[BackupPart] | None:
    """Return the parts with the sample's timelines; None if one of these is missing, or has a lower version."""
    parts, waiting = [], set(sample.versions)
    for part in manifest.parts:
        rows = _timelines(target, part).filter(pc.field("bucket").isin(sorted(sample.buckets))).to_pylist()
        found = {name: row["version"] for row in rows if (name := (row["table"], row["owner"])) in sample.versions}
        if found:
            parts.append(part)
            waiting -= {name for name, version in found.items() if version >= sample.versions[name]}
        elif not waiting:
            break
    return None if waiting else parts


def _timelines(target: Target, part: BackupPart) -> Any:
    timelines = read_timelines(target.read(part.timelines), part.timelines.name)
    return timelines.select(["bucket", "table", "owner", "version", "before", "more"])


def _writes(target: Target, part: BackupPart, sample: _Sample) -> Iterator[tuple[_Name, int, int]]:
    """Yield timeline, version and write time of a part's rows, up to the sample's versions."""
    items = PartTables.decode(target.read(part.timelines), target.read(part.items), part.items.name).items
    owners = pa.array([owner for _, owner in sample.versions], pa.binary())
    rows = items.select(["table", "owner", "version", "written"]).filter(pc.field("owner").isin(owners))
    for batch in rows.to_batches():
        for row in batch.to_pylist():
            if row["version"] <= sample.versions.get(name := (row["table"], row["owner"]), 0):
                yield name, row["version"], row["written"]
