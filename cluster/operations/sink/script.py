"""The sink: moves old rows of the storage tier into blocks of the cold tier. *Pure* (a script, see `effects.py`).

1. Take the next epoch (`run_record.py`), which fences any run that is still active.
2. Remove what is garbage according to the record of earlier runs, and choose files to be rewritten (`garbage.py`).
3. Delete what the tables' policies don't keep (`auto_delete.py`). For each table, storage group and bucket with work to
   do: scan the eligible rows on one replica and make sure that the snapshot is strong (`bucket_scan.py`), plan
   (`plan.py`), merge with the blocks that get a next generation, and add blocks to files of the bucket's cold group;
   `file_writer.py` copies and links files. A scheduled run moves the rows of only some buckets (`cohorts.py`).
4. For each table with retention: give its horizon to the buckets that had no work (`horizons.py`).
5. Convert values in the old format of chunks (`chunks/migration.py`). Delete the parts of large values that no item
   needs, and sink the others as in step 3 (`large_values.py`).
6. Merge old windows into longer ones (`window_merger.py`).
7. Erase deleted values from cold files, if that is due or a purge was requested (`erasure.py`).
8. Judge the files that lost blocks, and record how the run ended.

A cluster with several cold groups takes steps 2 to 8 for each of them at once (`in_subtasks.py`). The buckets of a
storage group that is down are left to a later run.

The storage nodes evict by themselves what a chosen link covers.

**After a crash** the storage tier still has all rows, and the cold tier has at most some files that no link names;
running the sink again is the only recovery needed. **Two runs at once**: the later one has the greater epoch, and the
earlier one stops at its next step. Conditional writes decide what becomes of its data: of each bucket, only one run's
links are applied.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from ...errors import InvalidRequest, TimeTierError
from ...infra.scripting.clocks import unconfirmed_time
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.blocks.link import Link, horizon_key
from ...model.keys import MIN_TIMESTAMP, is_internal, main_table, timeline_key
from ...model.messages import DELETE, PUT
from ...model.timelines.deleted_spans import DeletedSpans
from .auto_delete import delete_idle, keep_newest
from .bucket_scan import BucketMoved, ScannedBucket, ScanPosition, next_own_bucket, scan_bucket
from .chunks.migration import find_chunks, migrate_chunks
from .cohorts import Cadence, Cohorts
from .cold_calls import STORE_BLOCKS_AT_ONCE, fetch_blocks, find_unfit_groups
from .erasure import GRACE_SHARE, PURGE_GRACE_S, ColdErasure, purge_all, purge_cold
from .file_writer import FileWriter, PendingLinks
from .garbage import GarbageCollector, take_dropped_files
from .hidden_rows import after_deletions
from .horizons import before_first_horizon, spread_horizon
from .large_values import collect_parts
from .merge import OldBlock, merge_window, old_blocks, split_blocks, to_rewrite
from .plan import (
    CutOffs,
    WindowPlan,
    expired_links,
    next_horizon,
    split_waiting,
    windows_of,
    with_rewritten,
    with_wiped,
)
from .report import SinkProgress, SinkReport
from .run import ObjectStores, SinkRun, TableSink
from .run_record import CLEAN, UNCLEAN, Epoch
from .settings import SinkSettings
from .storage_calls import deletions
from .window_merger import WindowMerger

__all__ = ["SinkProgress", "SinkReport", "TableSink", "sink"]

_FAILED_BUCKETS = 3  # in a row, until a storage group is skipped
_NO_ROWS = CutOffs(MIN_TIMESTAMP, MIN_TIMESTAMP)


def sink(
    view: View,
    tables: Sequence[TableSink],
    *,
    run: str,
    now_us: int,
    settings: SinkSettings,
    check_files: bool = False,
    erase_within_s: float = 0.0,
    purge: bool = False,
    cadence: Cadence | None = None,
    progress: Callable[[SinkProgress], None] = lambda _: None,
    absent: Mapping[int, str] | None = None,
) -> Script[SinkReport]:
    """Run the sink once, for all cold groups together.

    `run`: its name in files and links, 1 to 40 of a-z 0-9 -, beginning with a letter or digit. `now_us`: microseconds
    since 1970, for the horizon of retention. `check_files`: compare all files with all links, whatever the record of
    the runs contains. `erase_within_s`: how long cold files may keep deleted values, of any table; 0: no limit.
    `purge`: erase them now, on storage nodes too. `cadence`: only for a scheduled run, of all tables by their policies.
    `absent`: see `SinkRun`. Errors that affect part of the data are in the report's `errors`; the rest is done.
    """
    shared = new_run(view, tables, run, now_us, settings, erase_within_s, purge, absent or {})
    steps = Sinker(shared, progress).execute(check_files, erase_within_s, purge, cadence)
    yield from shared.limited(steps, shared.settings.limits)
    return shared.report


def new_run(
    view: View,
    tables: Sequence[TableSink],
    run: str,
    now_us: int,
    settings: SinkSettings,
    erase_within_s: float,
    purge: bool,
    absent: Mapping[int, str],
) -> SinkRun:
    """Return a run that has yet to take its epoch; see `sink`. Raises InvalidRequest."""
    if not run or len(run) > 40 or not set(run) <= set("abcdefghijklmnopqrstuvwxyz0123456789-") or run[0] == "-":
        raise InvalidRequest(f"run={run!r}: pass 1 to 40 of a-z 0-9 -, beginning with a letter or digit")
    internal = [task.table.decode() for task in tables if is_internal(task.table)]
    if internal:
        raise InvalidRequest(f"table={internal[0]!r} is internal and can't be sunk")
    grace_s = settings.orphan_grace_s
    if erase_within_s:
        grace_s = min(grace_s, erase_within_s * GRACE_SHARE)
        settings = replace(settings, orphan_grace_s=min(grace_s, PURGE_GRACE_S) if purge else grace_s)
    elif purge:
        raise InvalidRequest("purge=True needs erase_within_s")
    report = SinkReport(run)
    for reason in absent.values():
        report.add_error(f"{reason}: its items do not sink or expire")
    epoch, stores = Epoch(view, settings, run, now_us), ObjectStores(late_s=grace_s)
    return SinkRun(view, settings, run, tables, now_us, view.now(), epoch, report, stores, absent=absent)


def take_epoch(run: SinkRun, sections: Sequence[int] = ()) -> Script[bool]:
    """Begin a run or a subtask, and return whether it may go on. `sections`: see `Epoch.take`. Raises Fenced."""
    try:
        yield from run.timed("epoch", run.epoch.take(sections))
    except TimeTierError as error:
        run.report.add_error(error.message)
        return False
    run.report.epoch = run.epoch.number
    if run.cold_group is None and any(task.policy.retention or task.policy.idle_after for task in run.tables):
        run.unconfirmed_us = yield from unconfirmed_time(run.view)
        run.report.expiry_held_at = (run.unconfirmed_us or 0) / 1e6
    return True


def close_run(run: SinkRun, changes: dict[str, object]) -> Script[None]:
    """Record how a run or a subtask has ended, with these changes of its record. Raises Fenced."""
    changes = changes | ({"without_chunks": True} if run.has_no_chunks else {})
    try:
        yield from run.epoch.write(state=UNCLEAN if run.unclean else CLEAN, ended_us=run.time_us(), **changes)
    except TimeTierError as error:
        run.report.add_error(error.message)


class Sinker:
    """Carries out the steps of one run, or of one subtask."""

    def __init__(self, run: SinkRun, progress: Callable[[SinkProgress], None]) -> None:
        self.run = run
        self.progress = progress
        self.garbage = GarbageCollector(run)
        self.writer = FileWriter(run, self.garbage)
        self.cohorts = Cohorts(run)
        self.merger = WindowMerger(run, self.writer)
        self.buckets_done = 0
        self.now_us: int | None = None  # the earliest `ScannedBucket.now_us` so far
        self.scanned_from: dict[int, int] = {}  # storage group by bucket, for the current table
        self.failed: dict[int, int] = {}  # storage group -> buckets that could not be scanned; the group may be skipped

    def execute(self, check_files: bool, erase_within_s: float, purge: bool, cadence: Cadence | None) -> Script[None]:
        run = self.run
        with run.until_fenced():
            if (yield from take_epoch(run)):
                yield from self.work(check_files, erase_within_s, purge, cadence)

    def work(self, check_files: bool, erase_within_s: float, purge: bool, cadence: Cadence | None) -> Script[None]:
        """Take the steps after the first. Raises Fenced."""
        run = self.run
        is_whole = run.cold_group is None  # else its run sees to chunks, and to the purge of other tiers
        if cadence is not None:
            yield from self.cohorts.choose(cadence)
        self.garbage.recall()
        yield from find_unfit_groups(run)
        self.writer.refused.update(run.unfit)
        yield from run.timed("garbage", take_dropped_files(run, self.garbage))
        yield from run.timed("garbage", self.garbage.begin(check_files=check_files))
        self.writer.skip_unclaimed()
        if is_whole:
            yield from run.timed("chunks", find_chunks(run, purge=purge, has_no_blocks=self.garbage.was_empty))
        for task in run.tables:
            yield from run.timed("idle", delete_idle(run, task))
            yield from run.timed("keep last", self._apply_keep_last(task))
            yield from self._sink_table(task)
            if task.policy.retention and self.now_us is not None:
                yield from run.timed("expire", spread_horizon(run, task, self.now_us))
        if is_whole:
            yield from run.timed("chunks", migrate_chunks(run, purge=purge))
        for task in (yield from run.timed("parts", collect_parts(run, erase_within_s, purge=purge))):
            yield from self._sink_table(task)
        if not self.failed and not self.writer.refused:
            yield from run.timed("merge", self.merger.keep_up(has_no_blocks=self.garbage.was_empty))
        if erase_within_s:
            erasure = ColdErasure(run, self.garbage, self.writer, erase_within_s)
            purging = purge_all if is_whole else purge_cold
            yield from run.timed("erase", purging(run, self.garbage, erasure) if purge else erasure.keep_up())
        yield from run.timed("garbage", self.garbage.end())
        changes = self.garbage.changes() | self.cohorts.changes() | self.merger.changes()
        yield from run.timed("epoch", close_run(run, changes))

    def _sink_table(self, task: TableSink) -> Script[None]:
        self.run.unlinked.clear()
        self.scanned_from.clear()
        topology = self.run.view.routing.topology
        for group in self.run.storage_groups:
            yield from self._sink_group(task, group)
        if self.run.lacking:
            self.cohorts.leave(task, range(topology.buckets))
        yield from self._rewrite_rest(task)
        self.cohorts.leave(task, self.run.unlinked)
        rebalancing = self.run.view.routing.topology.rebalancing
        if rebalancing != topology.rebalancing or (rebalancing is not None and rebalancing.sealed):
            self.cohorts.leave(task, range(topology.buckets))  # any may have gone to a group that was scanned before

    def _apply_keep_last(self, task: TableSink) -> Script[None]:
        """Delete the items beyond the table's `keep_last`, before they would sink."""
        run = self.run
        if task.policy.keep_last:
            try:
                timeout_s = run.settings.write_timeout_s
                count = yield from keep_newest(run.view, task.table, task.policy.keep_last, timeout_s, run.reachable())
                run.report.shortened_timelines += count
            except TimeTierError as error:
                run.report.add_error(
                    f"table {task.table.decode()} still has more than keep_last items: {error.message}"
                )

    # ------------------------------------------------------------ one storage group

    def _sink_group(self, task: TableSink, group: int) -> Script[None]:
        run = self.run
        if group >= run.view.routing.topology.storage_groups:
            return  # it was removed since the run began
        buckets = run.reachable_of(run.view.routing.buckets_of_storage_group(group).tolist())
        run.report.waiting_buckets += sum(not self.cohorts.takes(task, group, bucket) for bucket in buckets)
        done_before = self.buckets_done
        failed = 0
        position = ScanPosition(buckets[0] if buckets else -1)
        while position.bucket >= 0:
            try:
                scanned = yield from run.timed("scan", self._scan(task, group, position))
                failed = 0 if scanned.timelines else failed
            except BucketMoved:
                position = _position_after(buckets, run.scanning)
                continue
            except TimeTierError as error:
                if group >= run.view.routing.topology.storage_groups:
                    break  # it was removed, after all its buckets had left
                run.report.add_error(f"bucket {run.scanning} can't be scanned: {error.message}")
                failed += 1
                if failed == _FAILED_BUCKETS:
                    self.failed[group] = failed
                    self.cohorts.leave(task, buckets[bisect_left(buckets, run.scanning) :])
                    run.report.add_error(f"storage group {group} is skipped after {failed} failed buckets in a row")
                    break
                position = _position_after(buckets, run.scanning)
                continue
            if scanned.bucket >= 0 and self.scanned_from.setdefault(scanned.bucket, group) != group:  # it moved here
                position = _position_after(buckets, scanned.bucket)
                continue
            position = yield from self._sink_bucket(task, scanned)
            if not position.cursor:
                position = position._replace(bucket=next_own_bucket(run, group, position.bucket))
            at = bisect_left(buckets, position.bucket) if position.bucket >= 0 else len(buckets)
            self._report_progress(task, done_before + at)
        topology = run.view.routing.topology
        is_at_rest = (topology.rebalancing is None or topology.rebalancing.done) and topology.cold_rebalancing is None
        if topology.storage_groups == topology.cold_groups and is_at_rest:  # else others add to the same files
            yield from self.writer.flush_all(task)
        self.buckets_done = done_before + len(buckets)
        self._report_progress(task, self.buckets_done)

    def _report_progress(self, task: TableSink, done: int) -> None:
        report, own = self.run.report, self.run.own
        total = (self.run.view.routing.topology.buckets if own is None else len(own)) * len(self.run.tables)
        table = main_table(task.table).decode()
        self.progress(SinkProgress(table, min(done, total), total, report.rows, report.raw_bytes))

    def _rewrite_rest(self, task: TableSink) -> Script[None]:
        """Rewrite windows in buckets that had nothing to sink."""
        run = self.run
        for visit in run.reachable_of(sorted(self.garbage.visits.get(task.table, ()))):
            position, group = ScanPosition(visit), run.view.routing.storage_group_of(visit)
            while position.bucket == visit and self.failed.get(group, 0) < _FAILED_BUCKETS:
                try:
                    scanned = yield from run.timed("scan", self._scan(task, group, position, all_links=True))
                except BucketMoved:
                    break  # the next run finds its files again
                except TimeTierError as error:
                    self.failed[group] = self.failed.get(group, 0) + 1
                    run.report.add_error(f"bucket {visit} can't be scanned for rewriting: {error.message}")
                    break
                if scanned.bucket != visit:
                    break  # its links are gone
                position = yield from self._sink_bucket(task, scanned)
        yield from self.writer.flush_all(task)

    # ------------------------------------------------------------ one bucket

    def _scan(
        self, task: TableSink, group: int, position: ScanPosition, *, all_links: bool = False
    ) -> Script[ScannedBucket]:
        """Do `scan_bucket`. Out of its turn, a bucket's rows are read only if its blocks have wiped ones."""
        run, skipped = self.run, self.run.report.skipped_timelines
        end = self.cohorts.end_of_range(task, group, position.bucket)
        try:
            if not position.cursor and not self.cohorts.takes(task, group, position.bucket):
                without_rows = replace(task, cut_offs=_NO_ROWS)
                scanned = yield from scan_bucket(run, without_rows, group, position, end, all_links=all_links)
                if not scanned.timelines:
                    return scanned
                # Their next links will state that these timelines were read with the run's cut-offs.
                position, end = ScanPosition(scanned.bucket), scanned.bucket + 1
            scanned = yield from scan_bucket(run, task, group, position, end, all_links=all_links)
        except (BucketMoved, TimeTierError):
            self.cohorts.leave(task, [run.scanning])
            raise
        if run.report.skipped_timelines > skipped:
            self.cohorts.leave(task, [run.scanning])
        return scanned

    def _sink_bucket(self, task: TableSink, scanned: ScannedBucket) -> Script[ScanPosition]:
        """Add a bucket's windows to the file of its cold group. Return where the scan resumes."""
        run = self.run
        self.now_us = scanned.now_us if self.now_us is None else min(self.now_us, scanned.now_us)
        if scanned.bucket >= 0:  # else the replica has nothing more
            yield from self._write_windows(task, scanned)
            self.garbage.visits.get(task.table, set()).discard(scanned.bucket)
        if scanned.resume_at is None:
            return ScanPosition(scanned.next_bucket)
        # The next scan of this bucket must see these links.
        yield from self.writer.flush(task, run.view.routing.cold_group_of(scanned.bucket))
        if scanned.bucket in run.unlinked:
            return scanned.resume_at._replace(version=-1)  # what was read of the timeline is in no block
        return scanned.resume_at

    def _write_windows(self, task: TableSink, scanned: ScannedBucket) -> Script[None]:
        run, bucket = self.run, scanned.bucket
        cold_group = run.view.routing.cold_group_of(bucket)
        horizon = next_horizon(scanned.horizon, task.policy, scanned.now_us)
        try:
            if horizon > scanned.horizon == MIN_TIMESTAMP:
                yield from before_first_horizon(run, task.table, [bucket])
        except TimeTierError as error:
            run.add_error(f"the items of bucket {bucket} don't expire yet", error)
            horizon = scanned.horizon
        expired = expired_links(scanned.links, horizon)
        pending = PendingLinks(bucket, scanned.system_version, [(DELETE, link.key, b"") for link in expired])
        for link in expired:
            pending.replaced.update(run.files_of(link))
        if horizon != scanned.horizon:  # first, so that no link is deleted before what it covers has expired
            pending.expiry.insert(0, (PUT, horizon_key(task.table), horizon.to_bytes(8, "little", signed=True)))
        wiped = {timeline.owner: timeline.wiped for timeline in scanned.timelines}
        deleted_spans = {
            timeline.owner: timeline.deleted_spans for timeline in scanned.timelines if timeline.deleted_spans
        }
        windows = self._windows(task, scanned, horizon)
        if cold_group in self.writer.refused:  # no file can be written, but items still expire
            run.unlinked.add(bucket)
            windows = []
        needed = [self._to_read(window, horizon, cold_group) for window in windows]
        for at, window in enumerate(windows):
            try:
                later = list(filter(None, needed[at + 1 : at + STORE_BLOCKS_AT_ONCE]))
                blocks = yield from run.timed("read blocks", self._old_blocks(needed[at], later))
                owners = set[bytes]().union(*[old.owners for old in blocks])
                others = yield from run.timed("scan", self._deletions(task, bucket, owners - wiped.keys()))
                wiped |= {owner: up_to for owner, (up_to, _) in others.items()}
                deleted_spans |= {owner: spans for owner, (_, spans) in others.items() if spans}
                kept, old_rows = split_blocks(window, blocks, wiped, horizon, deleted_spans)
                rows = merge_window(window, old_rows, wiped, horizon, deleted_spans)
                window.old = window.old and after_deletions(window.old, wiped, deleted_spans)
                new = self.writer.encode(task, cold_group, bucket, window, rows, blocks, kept)
            except TimeTierError as error:
                run.unlinked.add(bucket)
                run.add_error(f"bucket {bucket}, window {window.start} is skipped", error)
                continue
            self.writer.replace(task, pending, [window.old] if window.old else [], [new])
            pending.rows += window.rows
            pending.rewritten_bytes += sum(len(old.data) for old in blocks if old.block.file in self.garbage.rewrite)
            if window.old is None:
                self.merger.note(task, new.link)
            following = yield from self.writer.flush_if_full(task, cold_group, pending)
            if following is None:
                return
            pending = following
        yield from self.writer.add(task, cold_group, pending)

    def _windows(self, task: TableSink, scanned: ScannedBucket, horizon: int) -> list[WindowPlan]:
        """Return the windows that get a next generation in this run."""
        links, timelines = scanned.links, scanned.timelines
        windows = windows_of(timelines, links, task.policy.window, horizon)
        windows = with_wiped(windows, timelines, links, horizon)
        windows = with_rewritten(windows, links, self.garbage.rewrite, horizon)
        group = self.run.view.routing.storage_group_of(scanned.bucket)
        if scanned.whole and not self.cohorts.takes(task, group, scanned.bucket):
            return [window for window in windows if window.due]
        if scanned.whole and (wait_limit := self.cohorts.wait_limit(task, group)) is not None:
            windows, waiting = split_waiting(windows, wait_limit, self.run.settings.min_block_bytes)
            self.run.report.waiting_windows += waiting.windows
            self.run.report.waiting_rows += waiting.rows
        return windows

    def _to_read(self, window: WindowPlan, horizon: int, cold_group: int) -> Link | None:
        """Return the window's link with only the blocks that have to be written again, None if it has no link."""
        owners = [timeline.owner for timeline, _, _ in window.parts]
        return window.old and to_rewrite(window.old, owners, self.garbage.rewrite, horizon, cold_group)

    def _old_blocks(self, link: Link | None, following: Sequence[Link]) -> Script[list[OldBlock]]:
        if link is None:
            return []
        return old_blocks(link, (yield from fetch_blocks(self.run, link, following, singly=True)))

    def _deletions(
        self, task: TableSink, bucket: int, owners: set[bytes]
    ) -> Script[dict[bytes, tuple[int, DeletedSpans]]]:
        """Return up to which version, and in which spans, these owners' timelines are wiped. Raises Unavailable."""
        if not owners:
            return {}
        view = self.run.view
        timelines = {timeline_key(task.table, owner, view.routing.topology.buckets): owner for owner in sorted(owners)}
        found = yield from deletions(view, list(timelines), self.run.settings)
        return {timelines[timeline]: deleted for timeline, deleted in found.items()}


def _position_after(buckets: Sequence[int], bucket: int) -> ScanPosition:
    """Return the position of the first of `buckets` (ascending) after `bucket`."""
    at = bisect_left(buckets, bucket + 1)
    return ScanPosition(buckets[at] if at < len(buckets) else -1)
