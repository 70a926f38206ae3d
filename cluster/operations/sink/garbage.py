"""Garbage collection of cold files: which are removed, and which are rewritten first. *Pure* (see `effects.py`).

The record of the runs (`run_record.py`) names the only files that can be garbage, so the cost depends on what changed,
not on how much is stored. A file takes these steps:

1. *noted* (`note`), before links are written that replace or expire blocks of it.
2. *judged* (`_judge`), at the end of the run, or by the next run if that one did not get so far. If links of a run that
   did not end may still arrive, each of the file's buckets is fenced first. A file without live blocks is dead. One
   with few is rewritten by the next run, and judged again. Any other is left alone until it loses another block.
3. *removed*, when it has been dead for `orphan_grace_s`, which gives readers with an old link time to finish. The time
   counts from when the file was found dead, which is always after the last link was replaced: a run may have been
   paused between its note and its links.

Files of a run that did not end are found by their prefix. A file that no link names was never named, else it would have
been noted: no reader uses it, and it is removed as soon as it is too old to belong to a run that is merely slow. Before
that, the current epoch is announced to all cold nodes, so that nothing of that run can arrive any more. The run's
prefix is dropped only when all of the nodes accepted the epoch and no doubtful file is left.

A run remembers all its notes, even if the record has no room for them. So only if it does not end is the record
incomplete. `compare_all` is for that case: it compares all files with all links. In an object store a file
may also turn up after its run was dropped, or after it was removed (`object_calls.py`). So there the comparison is made
once a week, and once after each time of doubt. It costs one request for 1,000 files, and reading the links.

`take_dropped_files` adds the files of dropped tables (see `catalog/drop_links.py`). A drop notes a file before
it deletes the file's links, and may still be running, or have been interrupted. So each run judges the file again, and
deletes the drop's note only when the file is dead and in the record of the runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import accumulate
from math import log2

import msgspec

from ...access.catalog.drop_links import notes_timeline
from ...access.requests.pages import Page, to_pages
from ...access.requests.read_requests import ReadQueries
from ...access.requests.reads_and_writes import WriteRequest, write
from ...access.requests.single_calls import read_stored, read_stored_pages
from ...access.requests.write_requests import wipe_of
from ...base.support import formatting
from ...errors import TimeTierError, VersionConflict
from ...infra.scripting.effects import Script, Sleep
from ...model.keys import item_key, parts_table
from ...model.messages import DELETE
from .file_state import (
    InspectedFile,
    ListedFile,
    announce,
    fence_all,
    inspect_files,
    is_own,
    linked_files,
    list_files,
    read_footers,
    remove_files,
)
from .object_calls import greet_stores
from .run import SinkRun
from .run_record import Leaks, LostFile, RunRecord, SmallFile, UncleanRun
from .storage_calls import current_versions

_JUDGED_AT_ONCE = 64
_REMOVED_AT_ONCE = 100
_COMPARE_EVERY_US = 7 * 86_400_000_000
_SMALL_SHARE = 0.25  # of a full file: one with less is small

_NOTES_PER_PAGE = 500


class GarbageCollector:
    """The garbage collection of one run.

    `rewrite`: files whose live blocks it moves; `visits`: the buckets of these blocks, by table. `was_empty`: the cold
    tier had no files when this run began.
    """

    def __init__(self, run: SinkRun) -> None:
        self.rewrite: set[str] = set()
        self.visits: dict[bytes, set[int]] = {}
        self.was_empty = False
        self._run = run
        self._tables = {table for task in run.tables for table in (task.table, parts_table(task.table))}
        self._low: dict[str, InspectedFile] = {}  # files whose live share is too low
        self.recall()

    def recall(self) -> None:
        """Load the state from the record, once the run has taken its epoch."""
        record, now_us = self._run.epoch.record, self._run.time_us()
        # If the clock was ahead once, files must not be kept until that time.
        lost = [msgspec.structs.replace(file, dead_us=min(file.dead_us, now_us)) for file in record.lost]
        self._lost = {file.file: file for file in lost}
        self._small = {file.file: file for file in record.small}
        self._unclean: list[UncleanRun] = list(record.unclean)
        self._full, self._overflowed = record.full, record.overflowed
        leaks = record.leaks if isinstance(record.leaks, Leaks) else Leaks()
        self._run.stores.doubt_us = min(max([leaks.doubt_us, *[run.since_us for run in record.unclean]]), now_us)
        self._compared_us = min(leaks.compared_us, now_us)

    # ------------------------------------------------------------ the course of a run

    def begin(self, *, check_files: bool) -> Script[None]:
        """Remove garbage, and choose files to be rewritten. Raises Fenced."""
        yield from greet_stores(self._run)
        if check_files or self._full or self._may_have_leaks():
            self.was_empty = yield from self.compare_all()
        yield from self.collect()
        yield from self._choose_rewrites()
        yield from self._save()

    def _may_have_leaks(self) -> bool:
        """Return whether it is time to look for files that have turned up in an object store."""
        run, now_us = self._run, self._run.time_us()
        is_due = self._compared_us < run.stores.quiet_us <= now_us or self._compared_us + _COMPARE_EVERY_US <= now_us
        return is_due and bool(run.object_groups)

    def collect(self) -> Script[None]:
        """Judge files, and remove those that have been dead for long enough. Raises Fenced."""
        if self._unclean:
            yield from self._remove_orphans()
        yield from self._judge([file for file in self._lost.values() if not file.dead_us])
        yield from self._remove_dead()

    def note(self, files: Mapping[str, int], *, are_late: bool = False) -> Script[None]:
        """Record that these files (with their cold groups) are about to lose blocks. Raises Fenced, Unavailable.

        `are_late`: they may have lost them before this run, so a round of erasure has to wait for them.
        """
        self._run.require_own(files.values())
        now_us, epoch = self._run.time_us(), 0 if are_late else self._run.epoch.number
        fresh = [file for file in files if file not in self._lost]
        for file in fresh:
            self._lost[file] = LostFile(file, files[file], now_us, epoch=epoch)
        if fresh and not self._run.epoch.record.overflowed:  # else it says already that notes are missing
            yield from self._run.epoch.write(lost=list(self._lost.values()))
        else:
            yield from self._run.epoch.check()

    def note_linked(self, file: str, table: bytes, group: int, size: int, fullness: float) -> None:
        """Record that all links of a file of this run are written. `fullness`: see `FileBatch`."""
        self._lost.pop(file, None)
        if fullness < _SMALL_SHARE:
            self._small[file] = SmallFile(file, table.decode(), group, size)

    def end(self) -> Script[None]:
        """Judge the files whose blocks this run has replaced. Raises Fenced."""
        run = self._run
        if not run.unclean:
            waiting = [file for file in self._lost.values() if not file.dead_us]
            yield from self._judge(waiting)
            yield from self._remove_dead()
            yield from self._remove_overflow()
        gone = self.rewrite - {name for name, file in self._lost.items() if not file.dead_us}
        run.report.rewritten_files = len(gone)
        run.report.waiting_files = sum(file.dead_us > 0 for file in self._lost.values())

    def _remove_overflow(self) -> Script[None]:
        """Wait out the grace if there are more dead files than the record holds: each later run would forget some."""
        run = self._run
        dead_us = [file.dead_us for file in self._lost.values() if file.dead_us]
        if dead_us and RunRecord(lost=list(self._lost.values())).bounded().overflowed:
            left_s = (max(dead_us) - run.time_us()) / 1e6 + run.settings.orphan_grace_s
            yield Sleep(max(0.0, left_s) + run.settings.back_off_s)
            yield from self._remove_dead()

    def changes(self) -> dict[str, object]:
        """Return the new values of the record's fields."""
        small = [file for file in self._small.values() if file.file not in self._lost]
        leaks = Leaks(self._run.stores.doubt_us, self._compared_us) if self._run.object_groups else msgspec.UNSET
        return {
            "leaks": leaks,
            "lost": list(self._lost.values()),
            "small": small,
            "unclean": self._unclean,
            "full": self._full or self._overflowed,
            "overflowed": self._overflowed,
        }

    def _save(self) -> Script[None]:
        record = self._run.epoch.record
        if any(getattr(record, name) != value for name, value in self.changes().items()):
            try:
                yield from self._run.epoch.write(**self.changes())
            except TimeTierError as error:  # it is written again at the end
                self._run.report.add_error(error.message)

    # ------------------------------------------------------------ for erasure and moves

    @property
    def is_settled(self) -> bool:
        """Whether this run is the only one whose links can still arrive."""
        in_doubt = any(file.doubtful and is_own(file.file) for file in self._lost.values())
        return not (self._full or self._unclean or self._run.unclean or in_doubt)

    def dead_by(self, epoch: int) -> list[str]:
        """Return the dead files that had begun to lose blocks by the end of the run of this epoch."""
        return [file.file for file in self._lost.values() if file.dead_us and file.epoch <= epoch]

    def in_stores(self) -> dict[str, int]:
        """Return the noted files in object stores, with their groups: they exist whatever a listing says."""
        return {file.file: file.group for file in self._lost.values() if self._run.url_of(file.group)}

    def adopt(self, files: Mapping[str, int], epoch: int) -> Script[list[str]]:
        """Treat files (with their cold groups) that no link names as garbage. Raises Fenced.

        Return those that did not lose their first block after the run of this epoch.
        """
        now_us = self._run.time_us()
        fresh = [
            LostFile(name, group, now_us, doubtful=True) for name, group in files.items() if name not in self._lost
        ]
        self._lost.update({file.file: file for file in fresh})
        left = [name for name in files if self._lost[name].epoch <= epoch]
        yield from self._judge(fresh)
        # An object store may still list a file that is gone.
        return [name for name in left if name in self._lost or not self._run.url_of(files[name])]

    # ------------------------------------------------------------ judging and removing

    def _judge(self, suspects: list[LostFile]) -> Script[None]:
        """Find out which files are dead, and which have too low a live share."""
        for start in range(0, len(suspects), _JUDGED_AT_ONCE):
            part = {file.file: file for file in suspects[start : start + _JUDGED_AT_ONCE]}
            for fenced in (False, True):
                files = {name: file.group for name, file in part.items() if self._has_links_in_flight(file) == fenced}
                for name, found in (yield from inspect_files(self._run, files, fenced=fenced)).items():
                    self._record_verdict(part[name], found)

    def _has_links_in_flight(self, file: LostFile) -> bool:
        """Return whether links that name a file, or replace its blocks, may still be in flight."""
        if self._overflowed and self._run.url_of(file.group):
            return True  # the note that says so may have been dropped
        prefixes = [run.prefix + "-" for run in self._unclean]
        if self._run.unclean:
            prefixes.append(self._run.epoch.prefix + "-")
        return file.doubtful or file.file.startswith(tuple(prefixes))

    def _record_verdict(self, file: LostFile, found: InspectedFile | None) -> None:
        """Record the result of judging a file."""
        if found is None:
            del self._lost[file.file]
            return
        file = msgspec.structs.replace(file, size=found.size or file.size, doubtful=False)
        if not found.live_bytes:
            self._lost[file.file] = msgspec.structs.replace(file, dead_us=self._run.time_us())
        elif found.live_share < self._run.settings.min_live_share:
            self._lost[file.file] = file
            self._low[file.file] = found
        else:
            del self._lost[file.file]

    def _remove_dead(self) -> Script[None]:
        """Remove files that have been dead for long enough."""
        run = self._run
        latest_us = run.time_us() - int(run.settings.orphan_grace_s * 1e6)
        due = [file for file in self._lost.values() if file.dead_us and file.dead_us <= latest_us]
        for group in sorted({file.group for file in due}):
            of_group = {file.file: file.size for file in due if file.group == group}
            for removed in (yield from self._remove(group, of_group)):
                del self._lost[removed]

    def _remove(self, group: int, files: Mapping[str, int]) -> Script[list[str]]:
        """Remove files (with their sizes) of a group; return those that are gone from all its nodes."""
        run, gone = self._run, []
        names = sorted(files)
        if run.leaves_to_owner(group):
            self._small = {name: file for name, file in self._small.items() if name not in files}
            return names
        for start in range(0, len(names), _REMOVED_AT_ONCE):
            part = names[start : start + _REMOVED_AT_ONCE]
            try:
                if not (yield from remove_files(run, group, part)):
                    continue
            except TimeTierError as error:
                run.report.add_error(f"garbage is kept: {error.message}")
                continue
            gone += part
            run.report.removed_files += len(part)
            run.report.removed_bytes += sum(files[name] for name in part)
            for name in part:
                self._small.pop(name, None)
        return gone

    # ------------------------------------------------------------ runs that did not end

    def _remove_orphans(self) -> Script[None]:
        """Remove unnamed files of runs that did not end, and drop the runs that have nothing left to judge."""
        groups = self._run.cold_groups
        fenced_groups = yield from announce(self._run, groups)
        open_runs = set() if fenced_groups >= set(groups) else {run.prefix for run in self._unclean}
        for group in sorted(fenced_groups):
            for unclean in self._unclean:
                files, is_complete = yield from list_files(self._run, group, unclean.prefix + "-")
                if not is_complete or not (yield from self._remove_unnamed(group, files)):
                    open_runs.add(unclean.prefix)
        self._unclean = [run for run in self._unclean if run.prefix in open_runs]

    def _remove_unnamed(self, group: int, files: Mapping[str, ListedFile]) -> Script[bool]:
        """Remove those of the files that no link has ever named. Return whether none of them is left in doubt."""
        run = self._run
        fresh = {name: file for name, file in files.items() if name not in self._lost}
        old = {name: group for name, file in fresh.items() if file.age_s >= run.settings.orphan_grace_s}
        found = yield from inspect_files(run, old, fenced=False)
        # Blocks that no link names may still get one, also in a file whose other blocks are named.
        open_files = [name for name, file in found.items() if file and file.live_bytes < file.block_bytes]
        for name in open_files:
            del found[name]  # without a fence nothing is certain about it
        found |= yield from inspect_files(run, dict.fromkeys(open_files, group), fenced=True)
        dropped = yield from _maybe_dropped(run, [name for name in found if _is_empty(found, name)])
        for name, file in found.items():
            low = file is not None and 0 < file.live_share < run.settings.min_live_share
            if low or name in dropped or (self._overflowed and _is_empty(found, name)):
                self._lost[name] = LostFile(name, group, run.time_us(), size=fresh[name].size)
        orphans = {name: fresh[name].size for name in found if _is_empty(found, name) and name not in self._lost}
        gone = yield from self._remove(group, orphans)
        run.report.orphans_removed += len(gone)
        return len(found) == len(fresh) and len(gone) == len(orphans)

    def compare_all(self) -> Script[bool]:
        """Compare all files with all links, and record what looks like garbage. Raises Fenced.

        Return whether there is no file at all.
        """
        run, began_us = self._run, self._run.time_us()
        groups = run.cold_groups
        fenced_groups = yield from announce(run, groups)
        is_complete = fenced_groups >= set(groups)
        listed: dict[str, tuple[int, ListedFile]] = {}
        for group in groups:
            files, all_listed = yield from list_files(run, group)
            is_complete &= all_listed
            listed.update({name: (group, file) for name, file in files.items()})
        if run.stores.errors:
            return False
        if self._overflowed and run.object_groups:  # neither record nor listing tells which links may be in flight
            is_complete &= yield from fence_all(run)
            run.stores.doubt_us = run.time_us()
        try:
            alive = yield from linked_files(run)
        except TimeTierError as error:
            run.report.add_error(f"the files can't be compared with the links: {error.message}")
            return False
        prefixes = tuple(unclean.prefix + "-" for unclean in self._unclean)
        for name, (group, file) in listed.items():
            live_bytes = alive[name].live_bytes if name in alive else 0
            is_low = live_bytes < run.settings.min_live_share * file.size
            if (not live_bytes or is_low) and name not in self._lost and not name.startswith(prefixes):
                # If the record is incomplete, a run that did not end may be paused without being recorded.
                doubtful = self._full or (not live_bytes and bool(run.url_of(group)))
                self._lost[name] = LostFile(name, group, run.time_us(), size=file.size, doubtful=doubtful)
        if is_complete:
            on_disks = [name for name, file in alive.items() if not run.url_of(file.group)]
            copies = sum(listed[name][1].copies for name in on_disks if name in listed)
            run.report.missing_copies = run.view.routing.topology.cold_replicas * len(on_disks) - copies
            yield from self._report_missing({name: file.group for name, file in alive.items() if name not in listed})
            self._full = self._overflowed = False
            self._compared_us = began_us
        return is_complete and not listed and not alive

    def _report_missing(self, unlisted: Mapping[str, int]) -> Script[None]:
        """Report those of the files (with their groups) that are in an object store, and can't be read either."""
        run = self._run
        files = {name: at for name, at in unlisted.items() if run.url_of(at) and not run.leaves_to_owner(at)}
        missing = sorted(name for name, file in (yield from read_footers(run, files)).items() if file is None)
        if missing:
            run.report.missing_copies += len(missing)
            run.report.add_error(
                f"{run.url_of(files[missing[0]])} lacks {formatting.count(len(missing), 'file')} that links name, such "
                f"as {missing[0]}: put them back with `timetier repair --from-backup URI`, and let no lifecycle rule "
                "expire objects there"
            )

    # ------------------------------------------------------------ what to rewrite

    def _choose_rewrites(self) -> Script[None]:
        """Choose files to be rewritten: those with the lowest live share first, then small ones if there are many."""
        room = self._run.settings.rewrite_bytes
        ranked = sorted(self._low.items(), key=lambda pair: pair[1].live_share)
        for name, file in ranked:
            room = self._select(name, file, room)
        for similar in self._merge_groups():
            found = yield from inspect_files(self._run, {file.file: file.group for file in similar}, fenced=False)
            for name in [name for name, its in found.items() if its is None or not its.live_bytes]:
                del self._small[name]
            alive = [(name, its) for name, its in found.items() if its is not None and its.live_bytes]
            fit = sum(size <= room for size in accumulate(its.live_bytes for _, its in alive))
            if fit >= self._run.settings.merge_files:  # fewer would be replaced by a file like them, again in each run
                for name, its in alive[:fit]:
                    room = self._select(name, its, room)

    def _select(self, name: str, file: InspectedFile, room: int) -> int:
        """Select a file to be rewritten if its live blocks fit into `room`; return the room that is left."""
        if file.live_bytes > room or file.table not in self._tables:
            return room
        self.rewrite.add(name)
        self.visits.setdefault(file.table, set()).update(file.alive)
        return room - file.live_bytes

    def _merge_groups(self) -> Iterable[list[SmallFile]]:
        """Return groups of small files worth merging: enough of one table, cold group and power of four in size."""
        by_class: dict[tuple[str, int, int], list[SmallFile]] = {}
        for file in self._small.values():
            if file.file not in self._lost and file.table.encode() in self._tables:
                place = file.table, file.group, int(log2(max(1, file.size))) // 2
                by_class.setdefault(place, []).append(file)
        return [similar for similar in by_class.values() if len(similar) >= self._run.settings.merge_files]


def _is_empty(found: Mapping[str, InspectedFile | None], name: str) -> bool:
    """Return whether a file could be judged and has no live blocks."""
    file = found.get(name)
    return file is not None and not file.live_bytes


# ---------------------------------------------------------------- files of dropped tables


def take_dropped_files(run: SinkRun, garbage: GarbageCollector) -> Script[None]:
    """Have this run judge the files that drops have noted. A failure goes to the report. Raises Fenced."""
    timeline = notes_timeline(run.view.routing.topology.buckets)
    try:
        if not run.is_absent(timeline) and (yield from current_versions(run.view, [timeline], run.settings))[timeline]:
            yield from _take_notes(run, garbage, timeline)
    except TimeTierError as error:
        run.report.add_error(f"files of dropped tables are kept: {error.message}")


def _maybe_dropped(run: SinkRun, files: list[str]) -> Script[list[str]]:
    """Return those of these files without links that a drop has noted, or all if that can't be told.

    A drop may have deleted their links after this run took the notes. Then readers may still need them.
    """
    timeline = notes_timeline(run.view.routing.topology.buckets)
    if run.is_absent(timeline):
        return files
    try:
        if not files or not (yield from current_versions(run.view, [timeline], run.settings))[timeline]:
            return []
        keys = [item_key(0, name.encode()) for name in files]
        notes = yield from read_stored(run.view, [timeline] * len(keys), keys, run.settings.write_timeout_s)
    except TimeTierError:
        return files
    return [name for name, note in zip(files, notes.items, strict=True) if note is not None]


def _take_notes(run: SinkRun, garbage: GarbageCollector, timeline: bytes) -> Script[None]:
    before, has_deleted = b"", False
    while (page := (yield from _read_notes(run, timeline, before))).items:
        files = {item.id.decode(): int(item.value) for item in page.items}
        # A cold group is only removed when it has no files.
        used = run.view.routing.topology.used_cold_groups
        gone = [name for name, group in files.items() if group not in used]
        own = run.cold_groups
        files = {name: group for name, group in files.items() if group in own}
        found = yield from inspect_files(run, files, fenced=False)
        yield from garbage.note(files, are_late=True)
        gone += [name for name, file in found.items() if file is None or not file.live_bytes]
        dead = [item_key(0, name.encode()) for name in gone]
        if dead:
            yield from _write_notes(run, WriteRequest(timeline, bytes((DELETE,)) * len(dead), dead, [b""] * len(dead)))
            has_deleted = True
        before = item_key(0, page.items[-1].id)
    if has_deleted and not (page := (yield from _read_notes(run, timeline, b""))).items:
        yield from _write_notes(run, wipe_of(timeline, page.version))  # tombstones of internal tables never sink


def _read_notes(run: SinkRun, timeline: bytes, before: bytes) -> Script[Page]:
    queries = ReadQueries([timeline], [before], [_NOTES_PER_PAGE])
    results = yield from read_stored_pages(run.view, queries, run.settings.write_timeout_s)
    return to_pages(results)[0]


def _write_notes(run: SinkRun, request: WriteRequest) -> Script[None]:
    (outcome,) = yield from write(run.view, [request], run.settings.write_timeout_s)
    if isinstance(outcome, TimeTierError) and not isinstance(outcome, VersionConflict):
        raise outcome
