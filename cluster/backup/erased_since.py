"""Keeps a restore from bringing back owners who were erased after the backup.

`timetier erase` leaves a record (`catalog/erasure_records.py`), and each backup has all records of its cluster.
So an erasure is later than a backup if the backup lacks its record, whatever was written since, and in whichever
cluster. The record of an erasure in all tables counts for each table, also for one in which only the backup has the
owner. That of an erasure in chosen tables counts for its own. The records come from the running cluster, and from the
folder: its files of records (`erasure_files.py`), and its other backups.

Those in the folder bind the backups of the cluster that has erased, and those of a cluster that it has *replaced*. A
drill is restored from the same backups as a successor. But it writes none there, or the original shows that it goes
on (`erasure_folders.py`).

A survivor may have missed a deletion and have its record, or the other way round. There the versions tell.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ..catalog.erasure_records import erased_timeline, read_all_records
from ..consumers.group_erasure import await_recalls, recall_work
from ..errors import Corrupt, VersionConflict
from ..keys import owner_text, timeline_key
from ..scripting.effects import Script
from ..scripting.view import View
from ..support.formatting import count, first_of
from ..timelines.erasures import decode_record, digest_in, digest_of, record_id
from ..transport.read_requests import ReadQueries
from ..transport.reads_and_writes import read_pages
from ..transport.single_calls import read_version, write_one
from ..transport.write_requests import wipe_of
from .contents import is_of_users
from .erasure_files import Origin, Records, add_later, read_erased, read_origins, read_records, record_files
from .format import Manifest, read_timelines
from .leases import cluster_tag
from .lineage import by_cluster, has_ended, has_replaced
from .reader import complete_backups
from .target import Target

_NAMED = 10


class SavedTimeline(NamedTuple):
    """A timeline of a backup. `wiped`: the version up to which it was emptied.

    `is_erased_in_all`: whether its owner has been erased in all tables since.
    """

    table: str
    owner: bytes
    version: int
    wiped: int
    is_erased_in_all: bool = False


class ErasedSince:
    """The owners whose items in a backup have been erased. Creating it blocks, and raises Corrupt, Unavailable.

    `cluster_id`: of a cluster that runs. `warnings`: of records that can't be read, or may be those of a drill.
    """

    def __init__(self, target: Target, manifest: Manifest, cluster_id: str = "") -> None:
        self.warnings: list[str] = []
        self._target = target
        self._manifest = manifest
        self._known = dict(read_erased(target, manifest))
        self._erased: set[bytes] = set()  # see `_scope`
        self._missed: dict[tuple[str, bytes], bool] = {}  # by table and owner, whether in all tables
        self._version = 0  # of the cluster's records, as last read
        self._files = record_files(target)
        clusters = by_cluster(complete_backups(target, leave_out_damaged=True))
        self._backups = {cluster_tag(its_id): backups for its_id, backups in clusters.items()}
        self._tag = cluster_tag(manifest.cluster_id)
        own = self._records_of(self._tag)
        if manifest.is_from_survivors:
            add_later(own, self._known.items())
            self._missed = dict(self._missed_by_survivors(own))
        else:
            self._erased = self._lacking(own) and self._lacking(self._without_applied(own))
        self._add_successors(cluster_tag(cluster_id))

    def has(self, table: str, owner: bytes) -> bool:
        """Return whether the backup's items of a timeline have been erased."""
        return (table, owner) in self._missed or _covers(self._erased, table, owner)

    def ask_cluster(self, view: View) -> Script[None]:
        """Add the records of a running cluster, if they have changed since the last call. Raises Unavailable."""
        version = yield from read_version(view, erased_timeline(view), view.settings.timeout_s)
        if version != self._version:
            records = yield from read_all_records(view)
            self._erased.update(self._scope(*record) for record in records.items() - self._known.items())
            self._version = version

    def timelines(self) -> list[SavedTimeline]:
        """Return the backup's timelines of these owners. Blocks."""
        if not (self._erased or self._missed):
            return []
        return [
            one._replace(
                is_erased_in_all=digest_of(one.owner) in self._erased or self._missed.get((one.table, one.owner), False)
            )
            for one in self._saved()
            if self.has(one.table, one.owner)
        ]

    def _scope(self, name: bytes, value: bytes) -> bytes:
        """Return what a record that the backup lacks has erased: an owner's digest, or one timeline's `record_id`."""
        record = decode_record(value)
        known = decode_record(self._known[name]).last_of_all if name in self._known else 0
        return digest_in(name) if record.is_of_all_tables or record.last_of_all > known else name

    def _records_of(self, tag: str) -> Records:
        """Return a cluster's records in the folder. The latest backup that can be read has those of the others."""
        records, damage = read_records(self._target, tag) if tag in self._files else ({}, [])
        self.warnings += [f"owners erased since the backup may be back: {problem}" for problem in damage]
        for other in self._backups.get(tag, ()):
            if other.name == self._manifest.name:
                if self._manifest.is_from_survivors:
                    continue
                break
            try:
                add_later(records, read_erased(self._target, other))
            except Corrupt as error:
                self.warnings.append(f"owners erased before backup {other.name} may be back: {error.message}")
            else:
                if other.saved_groups.erased and not other.is_from_survivors:
                    break
        return records

    def _lacking(self, records: Records) -> set[bytes]:
        """Return the `_scope` of each record that is later than the backup's."""
        return {
            self._scope(name, value)
            for name, value in records.items()
            if name not in self._known or decode_record(value).version > decode_record(self._known[name]).version
        }

    def _add_successors(self, running: str) -> None:
        """Add the records of the clusters that have replaced the backup's. Another's owners are other people."""
        own_line = [running, *(cluster_tag(one.cluster_id) for one in read_origins(self._target, running))]
        others = {*self._files, *self._backups} - {self._tag, running}
        if self._tag in own_line:  # then any other line that comes from it is that of a drill
            others &= set(own_line[: own_line.index(self._tag)])
        doubtful: set[bytes] = set()
        for tag in sorted(others):
            origins, backups = read_origins(self._target, tag), self._backups.get(tag, [])
            line = [cluster_tag(origin.cluster_id) for origin in origins]
            if self._tag in line:
                between = origins[: line.index(self._tag) + 1]
                if tag in own_line or (backups and all(self._has_ended(origin, backups) for origin in between)):
                    self._erased |= self._lacking(self._records_of(tag))
                elif all(self._last_us(cluster_tag(origin.cluster_id)) < self._last_us(tag) for origin in between):
                    doubtful |= self._lacking(self._records_of(tag))
            elif not origins and self._seems_replaced_by(backups):
                self._erased |= self._lacking(self._records_of(tag))
        doubtful -= self._erased
        saved = (one for one in self._saved() if _covers(doubtful, one.table, one.owner))
        if doubtful and (owners := sorted({one.owner for one in saved if not self.has(one.table, one.owner)})):
            self.warnings.append(
                "a cluster that was restored from these backups counts as a drill: it has written none there, or the "
                "original went on. If it was no drill, run `timetier erase`, with the same tables as there, for its "
                + describe_owners(owners)
            )

    def _seems_replaced_by(self, backups: list[Manifest]) -> bool:
        """Go by the content of a cluster's backups: one that was restored before release 0.9 names no origins."""
        has_records = any(one.saved_groups.erased or cluster_tag(one.cluster_id) in self._files for one in backups)
        return has_records and has_replaced(self._target, backups, self._backups.get(self._tag, [self._manifest]))

    def _has_ended(self, origin: Origin, backups: list[Manifest]) -> bool:
        return has_ended(origin, self._last_us(cluster_tag(origin.cluster_id)), backups)

    def _last_us(self, tag: str) -> int:
        """Return when a cluster has last written to the folder."""
        times_us = [backup.began_us for backup in self._backups.get(tag, ())]
        return max([0, *times_us, *(file.written_us for file in self._files.get(tag, ()))])

    def _without_applied(self, records: Records) -> Records:
        """Leave out the erasures that the backup's timelines have had. Its cluster may have lost their records."""
        left = dict(records)
        for timeline in self._saved():
            name = record_id(timeline.table, timeline.owner) if timeline.wiped else b""
            if name in left and timeline.wiped >= decode_record(left[name]).version - 1:
                del left[name]
        return left

    def _missed_by_survivors(self, records: Records) -> Iterator[tuple[tuple[str, bytes], bool]]:
        for timeline in self._saved() if records else ():
            record = records.get(record_id(timeline.table, timeline.owner))
            if record is not None and timeline.wiped < decode_record(record).version - 1:
                yield (timeline.table, timeline.owner), decode_record(record).is_of_all_tables

    def _saved(self) -> Iterator[SavedTimeline]:
        for part in self._manifest.parts:
            timelines = read_timelines(self._target.read(part.timelines), part.timelines.name)
            for row in timelines.select(["table", "owner", "version", "wiped", "before"]).to_pylist():
                if not row.pop("before") and is_of_users(row["table"]):
                    yield SavedTimeline(**row)


def _covers(scopes: set[bytes], table: str, owner: bytes) -> bool:
    return bool(scopes) and (digest_of(owner) in scopes or record_id(table, owner) in scopes)


@dataclass(slots=True)
class ErasedAgain:
    """The owners whose timelines are `empty` now, and those that were left alone as `written` since the restore.

    `deletions`: how many timelines this run has deleted. `tables`: of the owners that were erased in chosen tables.
    """

    empty: list[bytes] = field(default_factory=list)
    written: list[bytes] = field(default_factory=list)
    deletions: int = 0
    tables: dict[bytes, list[str]] = field(default_factory=dict)

    def describe(self) -> list[str]:
        """Return what to tell the operator."""
        lines = []
        if self.empty:
            lines.append(
                f"erased again {describe_owners(self.empty)}. Files keep their items until `timetier sink --purge`, or "
                "for erase_within"
            )
        if self.written:
            names = ", ".join(
                " --table ".join([owner_text(owner), *self.tables.get(owner, ())]) for owner in self.written
            )
            lines.append(f"erased since the backup, but written to since the restore: run `timetier erase` for {names}")
        return lines


def erase_again(view: View, timelines: Iterable[SavedTimeline]) -> Script[ErasedAgain]:
    """Delete these timelines in a restored cluster, as `timetier erase` does. It can be repeated."""
    by_owner: dict[bytes, list[SavedTimeline]] = {}
    for timeline in timelines:
        by_owner.setdefault(timeline.owner, []).append(timeline)
    result, timeout_s = ErasedAgain(), view.settings.timeout_s
    for owner, its_timelines in by_owner.items():
        versions = {}
        for saved in its_timelines:
            key = timeline_key(saved.table.encode(), owner, view.routing.topology.buckets)
            with suppress(VersionConflict):
                yield from write_one(view, wipe_of(key, saved.version), timeout_s)
                result.deletions += 1
            pages = yield from read_pages(view, ReadQueries([key], [b""], [1]), timeout_s, own=True)
            if pages.errors:
                raise pages.errors[0]
            if not (pages.items[0] or pages.more[0]):
                versions[saved.table] = pages.versions[0]
        if not (of_all := any(saved.is_erased_in_all for saved in its_timelines)):
            result.tables[owner] = sorted(saved.table for saved in its_timelines)
        yield from await_recalls(view, (yield from recall_work(view, owner, versions, of_all_tables=of_all)))
        (result.empty if len(versions) == len(its_timelines) else result.written).append(owner)
    return result


def describe_owners(owners: Sequence[bytes]) -> str:
    """Count some erased owners, and name the first."""
    names = first_of([owner_text(owner) for owner in owners[:_NAMED]], len(owners))
    return f"{count(len(owners), 'owner')} erased since the backup: {names}"
