"""Finds old windows to merge, and merges them; `merge_policy.py` says which, and why it is safe. *Pure* (scripts).

Quiet buckets are never scanned for rows, so the links of all buckets are searched once in `merge_every_s`, for all
tables. A bucket that gets a new window among old ones is searched by the next run, when its replicas have evicted the
rows; so is one whose merged links were not written. The record of the runs has the buckets that are left. Windows that
wait for a backfill, or have a block without a good copy, are left to the next search of all: the cold nodes keep up the
alarm for such a block.

A run merges `rewrite_bytes`, and as much as it has sunk for each length of window: so merging keeps up with any growth.
The blocks of the old windows are then dead like any others.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import replace

from ...errors import Corrupt, TimeTierError, TooLarge, Unavailable
from ...infra.scripting.effects import Script
from ...model.blocks.block import decode_block
from ...model.blocks.link import Link
from ...model.keys import MIN_TIMESTAMP, is_parts_table
from .bucket_scan import BucketMoved, ScannedBucket, ScanPosition, scan_bucket
from .cold_calls import fetch_blocks
from .file_writer import FileWriter, NewWindow, PendingLinks
from .merge import merge_window
from .merge_policy import cut_offs_for, due_merges, filling, merged_window
from .plan import WindowPlan, standing_cut_offs, wanted_horizon
from .run import SinkRun, TableSink
from .run_record import MergeSearch
from .storage_calls import strong_links, strong_stored_links

_BUCKETS_PER_STEP = 256  # their files are linked before the search continues


class WindowMerger:
    """One run's share of the merges."""

    def __init__(self, run: SinkRun, writer: FileWriter) -> None:
        self._run = run
        self._writer = writer
        self._search: MergeSearch | None = None  # once it differs from the record
        self._noted: set[int] = set()
        self._room = 0  # bytes of blocks

    @property
    def _is_on(self) -> bool:
        return bool(self._run.settings.merge_windows)

    def note(self, task: TableSink, link: Link) -> None:
        """Record that a window gets its first link."""
        if self._is_on and not is_parts_table(task.table):
            length = task.policy.window * self._run.settings.merge_windows[0]
            if (link.window_start // length + 1) * length <= self._old_before(task):
                self._noted.add(link.bucket)

    def changes(self) -> dict[str, object]:
        """Return the new values of the record's fields, at the end of the run."""
        search = self._search or self._run.epoch.record.merges or MergeSearch()
        for bucket in self._noted:
            search = search.including(bucket)
        return {"merges": search} if self._is_on else {}

    def keep_up(self, *, has_no_blocks: bool) -> Script[None]:
        """Continue the search, after beginning one if that is due. Raises Fenced.

        `has_no_blocks`: the cold tier had none when the run began.
        """
        run, settings = self._run, self._run.settings
        if not self._is_on:
            return
        last = run.epoch.record.merges or MergeSearch()
        buckets = run.view.routing.topology.buckets
        search = last.next(run.now_us, every_s=settings.merge_every_s, buckets=buckets, has_no_blocks=has_no_blocks)
        self._room = settings.rewrite_bytes + len(settings.merge_windows) * run.report.cold_bytes
        run.unlinked.clear()
        try:
            while search.low < search.high:
                end = min(search.low + _BUCKETS_PER_STEP, search.high)
                if not (yield from self._merge_buckets(range(search.low, end))):
                    break
                search = MergeSearch(search.began_us, end, search.high)
        except TimeTierError as error:
            run.add_error("old windows are not merged", error)
        self._search = search
        self._noted |= run.unlinked
        run.report.unmerged_buckets = search.high - search.low

    def _task(self, table: bytes) -> TableSink | None:
        """Return the task of a table, whether or not it sinks in this run; None if its windows are not merged."""
        run = self._run
        if is_parts_table(table):  # each large value has a window of its own
            return None
        if task := next((task for task in run.tables if task.table == table), None):
            return task
        policy = run.view.routing.topology.policy(table.decode())
        return None if policy is None else TableSink(table, policy, standing_cut_offs(policy, run.now_us))

    def _old_before(self, task: TableSink) -> int:
        return min(task.cut_offs.event_before, standing_cut_offs(task.policy, self._run.now_us).event_before)

    def _due(
        self,
        task: TableSink,
        links: Sequence[Link],
        filling_keys: Set[bytes] = frozenset(),
        horizon: int = MIN_TIMESTAMP,
    ) -> list[list[Link]]:
        run = self._run
        if task.policy.retention:
            horizon = max(horizon, wanted_horizon(task.policy, run.now_us))
        links = sorted((link for link in links if link.table == task.table), key=lambda link: link.window_start)
        old_before = self._old_before(task)
        return due_merges(
            links, task.policy, run.settings, old_before=old_before, horizon=horizon, filling_keys=filling_keys
        )

    def _merge_buckets(self, buckets: range) -> Script[bool]:
        """Merge in some buckets. Return False if the run has had its share before all are done."""
        run, used = self._run, self._run.settings.used_buckets
        part = run.reachable_of(one for one in buckets if one not in self._noted and (used is None or one in used))
        found: dict[bytes, dict[int, list[Link]]] = {}
        for bucket, links in (yield from strong_links(run.view, part, run.settings, owners=False)).items():
            for link in links:
                found.setdefault(link.table, {}).setdefault(bucket, []).append(link)
        for table, by_bucket in sorted(found.items()):
            if (task := self._task(table)) is None:
                continue
            try:
                for bucket, links in sorted(by_bucket.items()):
                    if self._due(task, links):
                        if self._room <= 0:
                            yield from self._writer.flush_all(task)
                            return False
                        yield from self._merge_bucket(task, bucket)
            except TimeTierError:
                yield from self._writer.flush_all(task)  # a file has blocks of one table only
                raise
            yield from self._writer.flush_all(task)
        return not self._writer.refused

    def _merge_bucket(self, task: TableSink, bucket: int) -> Script[None]:
        """Merge what can be merged now; the next search finds the rest. Raises Unavailable, ProtocolError."""
        run, writer = self._run, self._writer
        group = run.view.routing.storage_group_of(bucket)
        cold_group = run.view.routing.cold_group_of(bucket)
        if cold_group in writer.refused:
            raise Unavailable(f"cold group {cold_group} accepts no files")
        of_all_tables = yield from strong_stored_links(run.view, bucket, run.settings)  # now with their rules
        stored = [one for one in of_all_tables if one.link.table == task.table]
        filling_keys = filling(stored, task.policy, run.settings, run.time_us())
        due = [link for links in self._due(task, [one.link for one in stored], filling_keys) for link in links]
        if not due:
            return
        scan = replace(task, cut_offs=cut_offs_for(due, task.cut_offs.written_before), every_timeline=True)
        try:
            scanned = yield from scan_bucket(run, scan, group, ScanPosition(bucket), bucket + 1, all_links=True)
        except BucketMoved:
            return
        if not scanned.whole:
            return
        pending = PendingLinks(bucket, scanned.system_version)
        for links in self._due(task, scanned.links, filling_keys, scanned.horizon):
            if (window := merged_window(links, scanned.timelines, scan.cut_offs, scanned.horizon)) is None:
                continue
            try:
                merged = yield from self._merge_links(scan, cold_group, scanned, links, window)
            except (Corrupt, TooLarge) as error:
                run.add_error(f"bucket {bucket}, the windows from {window.start} on are not merged", error)
                continue
            writer.replace(task, pending, links, [merged])
            pending.rows += window.rows
            if (following := (yield from writer.flush_if_full(task, cold_group, pending))) is None:
                return
            pending = following
        yield from writer.add(task, cold_group, pending)

    def _merge_links(
        self, scan: TableSink, cold_group: int, scanned: ScannedBucket, links: Sequence[Link], window: WindowPlan
    ) -> Script[NewWindow]:
        """Return `window` with the rows of these links and the late ones. Raises Unavailable, Corrupt, TooLarge."""
        old = []
        for at, link in enumerate(links):
            data = yield from fetch_blocks(self._run, link, links[at + 1 :])
            old += [decode_block(encoded, link.format).all_rows() for encoded in data]
            self._room -= sum(map(len, data))
        wiped = {timeline.owner: timeline.wiped for timeline in scanned.timelines}
        deleted_spans = {
            timeline.owner: timeline.deleted_spans for timeline in scanned.timelines if timeline.deleted_spans
        }
        rows = merge_window(window, old, wiped, scanned.horizon, deleted_spans)
        merged = self._writer.encode(scan, cold_group, scanned.bucket, window, rows)
        _assert_replaces(merged.link, links, scanned.links)
        return merged


def _assert_replaces(merged: Link, links: Sequence[Link], of_table: Sequence[Link]) -> None:
    """Check a merged link before it is written: afterwards, replicas evict by it and the old files are garbage."""
    covered = [one for one in of_table if one.window_start < merged.window_end and merged.window_start < one.window_end]
    assert {one.key for one in covered} == {one.key for one in links}, "A merged link replaces all that it overlaps"
    for one in links:
        is_within = merged.window_start <= one.window_start and one.window_end <= merged.window_end
        assert is_within and one.generation < merged.generation, "A merged link replaces all that it overlaps"
    written_before = cut_offs_for(links, MIN_TIMESTAMP).written_before
    for owner in {owner for one in links for owner in one.owner_hashes().tolist()}:
        rules = merged.rules_of(owner)
        assert merged.version_of(owner) >= 0 and len(rules) <= 1, "A merged link has only fresh rules"
        assert all(rule.written_before >= written_before for rule in rules), "A merged link has only fresh rules"
