"""Compares two backups by a sample of their timelines, where no record says how they are related. All functions block.

A cluster that was restored before release 0.9 names no origins, and a copy of the data folders has the original's id.
But only an erasure removes a timeline, its version never falls, and a row keeps its write time, in microseconds.
Unrelated clusters may share owners, but not write times.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import pyarrow.compute as pc

from ....errors import Corrupt
from ....model.keys import main_table
from ....model.timelines.erasures import record_id
from .erasure_files import read_erased
from .format import BackupPart, Manifest, PartTables, read_timelines
from .target import Target

_SAMPLE_TIMELINES = 1_000
_NAME = ["bucket", "table", "owner"]


def has_data(target: Target, manifest: Manifest) -> bool:
    """Return whether an application had written to the backup's cluster; True if that can't be read."""
    with suppress(Corrupt):
        return bool(_sample_of(target, manifest))
    return True


def continues(target: Target, backups: Sequence[Manifest], others: Sequence[Manifest]) -> bool:
    """Return whether the backups of a cluster came after those of another, and share a row. Lists: latest first."""
    for other in others if others[0].began_us < backups[-1].began_us else ():
        with suppress(Corrupt):
            sample = _sample_of(target, other)
            known = set(_writes(target, other, sample))
            if any(not known.isdisjoint(_writes(target, backup, sample)) for backup in reversed(backups)):
                return True
    return False


def lacks_writes_of(target: Target, manifest: Manifest, earlier: Manifest) -> bool:
    """Return whether a backup is behind an earlier one, as that of a copy of the data folders may be."""
    with suppress(Corrupt):
        sample = _sample_of(target, earlier)
        found = {name: version for _, some in _found(target, manifest, sample) for name, version in some.items()}
        erased = {name for name, _ in read_erased(target, manifest)}  # it may have left these out
        return any(
            found[name] < version if name in found else record_id(main_table(name[1]), name[2]) not in erased
            for name, version in sample.items()
        )
    return False


def _sample_of(target: Target, manifest: Manifest) -> dict[Any, int]:
    """Return the versions of the first timelines of applications in a backup, and of their buckets' links."""
    for part in manifest.parts:
        timelines = read_timelines(target.read(part.timelines), part.timelines.name)
        if len(first := timelines.filter(pc.field("table") != "").slice(0, _SAMPLE_TIMELINES)):
            links = timelines.filter((pc.field("table") == "") & pc.field("bucket").isin(first["bucket"].unique()))
            return _versions(first) | _versions(links)
    return {}


def _found(target: Target, manifest: Manifest, sample: dict[Any, int]) -> Iterator[tuple[BackupPart, dict[Any, int]]]:
    """Yield the parts with timelines of the sample, and their versions there."""
    buckets = sorted({name[0] for name in sample})
    for part in manifest.parts if sample else ():
        timelines = read_timelines(target.read(part.timelines), part.timelines.name)
        versions = _versions(timelines.filter(pc.field("bucket").isin(buckets)))
        if found := {name: versions[name] for name in versions.keys() & sample.keys()}:
            yield part, found


def _writes(target: Target, manifest: Manifest, sample: dict[Any, int]) -> Iterator[Any]:
    """Yield timeline, version and write time of the sample's rows in a backup."""
    for part, found in _found(target, manifest, sample):
        items = PartTables.decode(target.read(part.timelines), target.read(part.items), part.items.name).items
        rows = items.filter(pc.field("owner").isin([owner for _, _, owner in found]))
        yield from _tuples(rows, [*_NAME, "version", "written"])


def _versions(timelines: Any) -> dict[Any, int]:
    return dict(zip(_tuples(timelines, _NAME), timelines["version"].to_pylist(), strict=True))


def _tuples(table: Any, columns: list[str]) -> Iterator[Any]:
    return zip(*(table[name].to_pylist() for name in columns), strict=True)
