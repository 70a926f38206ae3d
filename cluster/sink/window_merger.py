"""Finds old windows to merge, and merges them; `long_windows.py` says which, and why it is safe. *Pure* (scripts).

Quiet buckets are never scanned for rows, so the links of all buckets are searched once in `merge_every_s`, for all
tables. A bucket that gets a new window among old ones is searched by the next run, when its replicas have evicted the
rows; so is one whose merged links were not written. The record of the runs has the buckets that are left.

A run merges `rewrite_bytes`, and as much as it has sunk for each length of span: so merging keeps up with any growth.
The blocks of the old windows are then dead like any others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ..blocks.block import decode_block
from ..blocks.link import Link
from ..errors import Corrupt, TimeTierError, TooLarge, Unavailable
from ..keys import MIN_TIMESTAMP, is_parts_table
from ..scripting.effects import Script
from .bucket_scan import BucketMoved, ScanPosition, scan_bucket
from .cold_calls import fetch_blocks
from .file_writer import FileWriter, PendingLinks
from .long_windows import cut_offs_for, merged_window, spans_to_merge
from .merge import merge_window
from .plan import standing_cut_offs, wanted_horizon
from .run import SinkRun, TableSink
from .run_record import MergeSearch
from .storage_calls import strong_links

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
        return bool(self._run.settings.merge_windows) and self._run.may_rearrange

    def note(self, task: TableSink, link: Link) -> None:
        """Record that a window gets its first link."""
        if self._is_on and not is_parts_table(task.table):
            length = task.policy.window * self._run.settings.merge_windows[0]
            if (link.window_start // length + 1) * length <= self._old_before(task):
                self._noted.add(link.bucket)

    def changes(self) -> dict[str, object]:
        """Return the new values of the record's fields, at the end of the run."""
        search = self._search or self._run.epoch.record.merges or MergeSearch()
        if self._noted:
            left = [*self._noted, *([search.low, search.high - 1] if search.low < search.high else [])]
            search = MergeSearch(search.began_us, min(left), max(left) + 1)
        return {"merges": search} if self._is_on else {}

    def keep_up(self, *, has_no_blocks: bool) -> Script[None]:
        """Continue the search, after beginning one if that is due. Raises Fenced.

        `has_no_blocks`: the cold tier had none when the run began.
        """
        run, settings = self._run, self._run.settings
        if not self._is_on:
            return
        search = run.epoch.record.merges or MergeSearch()
        total = run.view.routing.topology.buckets
        if not 0 <= run.now_us - search.began_us < settings.merge_every_s * 1e6 or not search.began_us:
            # One that has not ended goes on where it is, or it might never get to the last buckets.
            low = total if has_no_blocks else search.low if search.low < search.high == total else 0
            search = MergeSearch(search.began_us if 0 < low < total else run.now_us, low, total)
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

    def _spans(self, task: TableSink, links: Sequence[Link], horizon: int = MIN_TIMESTAMP) -> list[list[Link]]:
        run = self._run
        if task.policy.retention:
            horizon = max(horizon, wanted_horizon(task.policy, run.now_us))
        links = sorted((link for link in links if link.table == task.table), key=lambda link: link.window_start)
        return spans_to_merge(links, task.policy, run.settings, old_before=self._old_before(task), horizon=horizon)

    def _merge_buckets(self, buckets: range) -> Script[bool]:
        """Merge in some buckets. Return False if the run has had its share before all are done."""
        run, used = self._run, self._run.settings.used_buckets
        part = [bucket for bucket in buckets if bucket not in self._noted and (used is None or bucket in used)]
        found: dict[bytes, dict[int, list[Link]]] = {}
        for bucket, links in (yield from strong_links(run.view, part, run.settings, owners=False)).items():
            for link in links:
                found.setdefault(link.table, {}).setdefault(bucket, []).append(link)
        for table, by_bucket in sorted(found.items()):
            if (task := self._task(table)) is None:
                continue
            try:
                for bucket, links in sorted(by_bucket.items()):
                    if self._spans(task, links):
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
        run, writer, routing = self._run, self._writer, self._run.view.routing
        group, cold_group = routing.storage_group_of(bucket), routing.cold_group_of(bucket)
        if cold_group in writer.refused:
            raise Unavailable(f"cold group {cold_group} accepts no files")
        links = (yield from strong_links(run.view, [bucket], run.settings))[bucket]  # now with their rules
        if not (due := [link for span in self._spans(task, links) for link in span]):
            return
        cut_offs = cut_offs_for(due, task.cut_offs.written_before)
        scan = replace(task, cut_offs=cut_offs, every_timeline=True)
        try:
            scanned = yield from scan_bucket(run, scan, group, ScanPosition(bucket), bucket + 1, all_links=True)
        except BucketMoved:
            return
        wiped = {timeline.owner: timeline.wiped for timeline in scanned.timelines}
        deleted_spans = {
            timeline.owner: timeline.deleted_spans for timeline in scanned.timelines if timeline.deleted_spans
        }
        pending = PendingLinks(bucket, scanned.system_version)
        for links in self._spans(task, scanned.links, scanned.horizon) if scanned.whole else ():
            if (window := merged_window(links, scanned.timelines, cut_offs, scanned.horizon)) is None:
                continue
            try:
                old = []
                for at, link in enumerate(links):
                    data = yield from fetch_blocks(run, link, links[at + 1 :])
                    old += [decode_block(encoded, link.format).all_rows() for encoded in data]
                    self._room -= sum(map(len, data))
                rows = merge_window(window, old, wiped, scanned.horizon, deleted_spans)
                writer.replace(task, pending, links, [writer.encode(scan, cold_group, bucket, window, rows)])
                pending.rows += window.rows
            except (Corrupt, TooLarge) as error:
                run.add_error(f"bucket {bucket}, the windows from {window.start} on are not merged", error)
                continue
            if (following := (yield from writer.flush_if_full(task, cold_group, pending))) is None:
                return
            pending = following
        yield from writer.add(task, cold_group, pending)
