"""Keeps a restore from bringing back owners who were erased after the backup.

`timetier erase` leaves a record (`client/erasure_records.py`), and each backup has all records of its cluster.
So an erasure is later than a backup if the backup lacks its record, whatever was written since, and in whichever
cluster. The records come from the running cluster, and from the later backups of the same history: a lost cluster has
left no other. An erasure is of all tables, so a record counts for each.

A survivor may have missed a deletion whose record is in the same backup. There the versions tell.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ..client.consumers.group_erasure import await_recalls, recall_work
from ..client.erasure_records import decode_record, digest_in, digest_of, erased_timeline, record_id
from ..client.transport.read_requests import ReadQueries
from ..client.transport.reads_and_writes import read_pages
from ..client.transport.single_calls import write_one
from ..client.transport.write_requests import wipe_of
from ..errors import Corrupt, VersionConflict
from ..keys import item_key, owner_text, timeline_key
from ..scripting.effects import Script
from ..scripting.view import View
from ..support.formatting import count, first_of
from .contents import is_of_users
from .format import Manifest, read_timelines
from .lineage import by_cluster, origin_among
from .reader import complete_backups, read_group_rows
from .target import Target

_PAGE_ITEMS = 1_000
_NAMED = 10


class SavedTimeline(NamedTuple):
    """A timeline of a backup. `wiped`: the version up to which it was emptied."""

    table: str
    owner: bytes
    version: int
    wiped: int


class ErasedSince:
    """The owners whose items in a backup have been erased. Creating it blocks, and raises Corrupt, Unavailable.

    `warnings`: of later backups whose records can't be read.
    """

    def __init__(self, target: Target, manifest: Manifest) -> None:
        self.warnings: list[str] = []
        self._target = target
        self._manifest = manifest
        self._known = dict(_records_of(target, manifest))
        self._digests: set[bytes] = set()
        self._version = 0  # of the cluster's records, as last read
        for backups in self._later_backups():
            self._add_latest(backups)
        self._missed = set(self._missed_by_survivors())

    def has(self, table: str, owner: bytes) -> bool:
        """Return whether the backup's items of a timeline have been erased."""
        return (table, owner) in self._missed or (bool(self._digests) and digest_of(owner) in self._digests)

    def ask_cluster(self, view: View) -> Script[None]:
        """Add the records of a running cluster, if they have changed since the last call. Raises Unavailable."""
        before, version, more = b"", None, True
        while more:
            queries = ReadQueries([erased_timeline(view)], [before], [1 if version is None else _PAGE_ITEMS])
            pages = yield from read_pages(view, queries, view.settings.timeout_s, own=True)
            if pages.errors:
                raise pages.errors[0]
            version = pages.versions[0] if version is None else version
            if version == self._version:
                return
            self._digests.update(
                digest_in(item.id) for item in pages.items[0] if self._known.get(item.id) != item.value
            )
            if pages.items[0]:
                before = item_key(0, pages.items[0][-1].id)
            more = bool(pages.more[0])
        self._version = version or 0

    def timelines(self) -> list[SavedTimeline]:
        """Return the backup's timelines of these owners. Blocks."""
        if not (self._digests or self._missed):
            return []
        return [timeline for timeline in self._saved() if self.has(timeline.table, timeline.owner)]

    def _later_backups(self) -> Iterator[list[Manifest]]:
        """Yield the later backups with records, by cluster. An unrelated cluster's owners are other people."""
        manifest = self._manifest
        clusters = by_cluster(complete_backups(self._target, leave_out_damaged=True))
        own = clusters.get(manifest.cluster_id, [manifest])
        for its_id, backups in clusters.items():
            later = [other for other in backups if other.began_us > manifest.began_us and other.saved_groups.erased]
            if later and (
                its_id == manifest.cluster_id
                or origin_among(self._target, later[-1], own)
                or origin_among(self._target, manifest, backups)
            ):
                yield later

    def _add_latest(self, backups: list[Manifest]) -> None:
        """Add the records of the latest backup that can be read: it has those of the others."""
        for later in backups:
            try:
                for name, value in _records_of(self._target, later):
                    known = self._known.get(name)
                    if known is None or decode_record(value).version > decode_record(known).version:
                        self._digests.add(digest_in(name))
                return
            except Corrupt as error:
                self.warnings.append(f"owners erased before backup {later.name} may be back: {error.message}")

    def _missed_by_survivors(self) -> Iterator[tuple[str, bytes]]:
        if self._manifest.is_from_survivors and self._known:
            for timeline in self._saved():
                record = self._known.get(record_id(timeline.table, timeline.owner))
                if record is not None and timeline.wiped < decode_record(record).version - 1:
                    yield timeline.table, timeline.owner

    def _saved(self) -> Iterator[SavedTimeline]:
        for part in self._manifest.parts:
            timelines = read_timelines(self._target.read(part.timelines), part.timelines.name)
            for row in timelines.select([*SavedTimeline._fields, "before"]).to_pylist():
                if not row.pop("before") and is_of_users(row["table"]):
                    yield SavedTimeline(**row)


@dataclass(slots=True)
class ErasedAgain:
    """The owners whose timelines are `empty` now, and those that were left alone as `written` since the restore.

    `deletions`: how many timelines this run has deleted.
    """

    empty: list[bytes] = field(default_factory=list)
    written: list[bytes] = field(default_factory=list)
    deletions: int = 0

    def describe(self) -> list[str]:
        """Return what to tell the operator."""
        lines = []
        if self.empty:
            lines.append(
                f"erased again {describe_owners(self.empty)}. Files keep their items until `timetier sink --purge`, or "
                "for erase_within"
            )
        if self.written:
            names = ", ".join(map(owner_text, self.written))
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
        yield from await_recalls(view, (yield from recall_work(view, owner, versions)))
        (result.empty if len(versions) == len(its_timelines) else result.written).append(owner)
    return result


def describe_owners(owners: Sequence[bytes]) -> str:
    """Count some erased owners, and name the first."""
    names = first_of([owner_text(owner) for owner in owners[:_NAMED]], len(owners))
    return f"{count(len(owners), 'owner')} erased since the backup: {names}"


def _records_of(target: Target, manifest: Manifest) -> Iterator[tuple[bytes, bytes]]:
    return ((row.id, row.value) for file in manifest.saved_groups.erased for row in read_group_rows(target, file))
