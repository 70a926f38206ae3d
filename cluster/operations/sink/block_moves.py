"""Moves cold blocks to the groups that the static map gives to their buckets. *Pure* (a script, see `effects.py`).

This is done while the number of cold groups or their store changes (`cold_rebalancing.py`). Blocks are copied byte for
byte into files of the new group, as the sink writes its files: a link is written only when the group has the file,
verified, and on condition that no other link of the bucket was written meanwhile. The old files become garbage, which
readers with an old link can still use for a while. Under a prefix that another cluster owns they stay.

A run takes an epoch like a run of the sink. So whichever starts later fences the other, which does no harm. After a
crash the next run continues with the links that still name other groups.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...infra.scripting.rate_limits import RateLimits, Traffic, rate_limited
from ...infra.scripting.view import View
from ...model.blocks.link import Link
from ...model.placement.topology import TablePolicy
from .cold_calls import STORE_BLOCKS_AT_ONCE, are_leaving, fetch_blocks
from .file_state import announce, list_files, versioned_links
from .file_writer import FileWriter, PendingLinks
from .garbage import GarbageCollector, take_dropped_files
from .plan import CutOffs
from .report import SinkReport
from .run import ObjectStores, SinkRun, TableSink
from .run_record import CLEAN, UNCLEAN, Epoch, Fenced
from .settings import SinkSettings

_BUCKETS_AT_ONCE = 64
_MIB = 1 << 20


@dataclass(slots=True)
class MoveReport:
    """Progress and result of a run.

    `buckets_left`: buckets with blocks that have yet to move, -1 while unknown. `moved_bytes`: of blocks, without their
    copies. `old_files`: files that groups which are to be removed still have. `is_done`: all blocks are where they
    belong, and these groups are empty for good. `interrupted_by`: the run of the sink that ended this one.
    `waits_for`: what else keeps a group from being removed.
    """

    buckets_left: int = -1
    moved_bytes: int = 0
    old_files: int = 0
    is_done: bool = False
    interrupted_by: str = ""
    errors: tuple[str, ...] = ()
    waits_for: str = ""


def move_blocks(
    view: View,
    *,
    run: str,
    now_us: int,
    settings: SinkSettings,
    progress: Callable[[MoveReport], None] = lambda _: None,
) -> Script[MoveReport]:
    """Move blocks until each is in the cold group that its bucket belongs to, or the change is paused.

    `run`, `now_us`: as for `sink`. The rate of the change, as the view has it at each moment, replaces
    `settings.limits`.
    """

    def limits() -> RateLimits:
        topology = view.routing.topology
        if topology.cold_rebalancing is None or not topology.cold_rebalancing.mb_per_s:
            return settings.limits
        copies = (topology.cold_replicas if topology.goal_prefix is None else 1) + 1  # each block is read once, too
        return RateLimits(cold_bytes_per_s=topology.cold_rebalancing.mb_per_s * _MIB * copies)

    began_s = view.now()
    epoch = Epoch(view, settings, run, now_us)
    shared = SinkRun(
        view, settings, run, (), now_us, began_s, epoch, SinkReport(run), ObjectStores(settings.orphan_grace_s)
    )
    mover = _BlockMover(shared, progress)
    yield from rate_limited(mover.execute(), limits, view.now, Traffic())
    mover.report.errors = tuple(shared.report.errors)
    return mover.report


class _BlockMover:
    """Carries out one run of `move_blocks`."""

    def __init__(self, run: SinkRun, progress: Callable[[MoveReport], None]) -> None:
        self.report = MoveReport()
        self._run = run
        self._progress = progress
        self._garbage = GarbageCollector(run)
        self._writer = FileWriter(run, self._garbage)

    def execute(self) -> Script[None]:
        run = self._run
        try:
            yield from run.epoch.take()
        except TimeTierError as error:
            run.report.add_error(error.message)
            return
        self._garbage.recall()
        try:
            if run.object_groups:  # a listing may miss these files
                yield from take_dropped_files(run, self._garbage)
            yield from self._garbage.begin(check_files=False)
            self._writer.skip_unclaimed()
            misplaced = yield from self._find_misplaced()
            self._report_progress(misplaced)
            for table in sorted(misplaced):
                yield from self._move_table(table, misplaced)
            is_empty = not self._must_stop() and (yield from self._check_leaving_groups())
            yield from self._garbage.end()
            state = UNCLEAN if run.unclean else CLEAN
            yield from run.epoch.write(state=state, ended_us=run.time_us(), **self._garbage.changes())
            # Only a run that found no misplaced block has verified that all blocks are in place.
            self.report.is_done = is_empty and not misplaced and not run.report.errors
        except Fenced as fenced:
            self.report.interrupted_by = str(fenced)
        except TimeTierError as error:
            run.report.add_error(error.message)

    def _must_stop(self) -> bool:
        rebalancing = self._run.view.routing.topology.cold_rebalancing
        return rebalancing is None or rebalancing.paused

    def _is_misplaced(self, link: Link) -> bool:
        routing = self._run.view.routing
        return routing.cold_group_with(link.bucket, link.cold_group) != routing.cold_group_of(link.bucket)

    def _report_progress(self, misplaced: dict[bytes, list[int]]) -> None:
        self.report.buckets_left = len({bucket for buckets in misplaced.values() for bucket in buckets})
        self._progress(self.report)

    # ------------------------------------------------------------ links

    def _find_misplaced(self) -> Script[dict[bytes, list[int]]]:
        """Return the buckets with misplaced blocks, by table. Raises Unavailable, ProtocolError."""
        found: dict[bytes, list[int]] = {}
        buckets = self._run.view.routing.topology.buckets
        for start in range(0, buckets, _BUCKETS_AT_ONCE):
            part = range(start, min(start + _BUCKETS_AT_ONCE, buckets))
            for bucket, (_, links) in (yield from versioned_links(self._run, part)).items():
                for table in sorted({link.table for link in links if self._is_misplaced(link)}):
                    found.setdefault(table, []).append(bucket)
        return found

    # ------------------------------------------------------------ moving

    def _move_table(self, table: bytes, misplaced: dict[bytes, list[int]]) -> Script[None]:
        """Move the blocks of a table. Raises Fenced."""
        run = self._run
        policy = run.view.routing.topology.policy(table.decode()) or TablePolicy(1, 1, 1)
        task = TableSink(table, policy, CutOffs(0, 0))
        run.unlinked.clear()
        while misplaced[table] and not self._must_stop() and not any(map(run.url_of, self._writer.refused)):
            bucket = misplaced[table].pop(0)
            try:
                yield from self._move_bucket(task, bucket)
            except TimeTierError as error:
                run.add_error(f"the blocks of bucket {bucket} did not move", error)
            self._report_progress(misplaced)
        yield from self._writer.flush_all(task)

    def _move_bucket(self, task: TableSink, bucket: int) -> Script[None]:
        """Copy the misplaced blocks of a bucket. Raises Fenced, Unavailable, Corrupt, ProtocolError."""
        run = self._run
        ((version, links),) = (yield from versioned_links(run, [bucket])).values()
        pending = PendingLinks(bucket, version)
        group = run.view.routing.cold_group_of(bucket)
        links = [link for link in links if link.table == task.table]
        for at, link in enumerate(links):
            if not self._is_misplaced(link):
                continue
            later = filter(self._is_misplaced, links[at + 1 : at + STORE_BLOCKS_AT_ONCE])
            data = yield from fetch_blocks(run, link, later)
            self._writer.add_copy(task, group, pending, link, dict(zip(link.blocks, data, strict=True)))
            self.report.moved_bytes += sum(map(len, data))
            following = yield from self._writer.flush_if_full(task, group, pending)
            if following is None:
                return
            pending = following
        yield from self._writer.add(task, group, pending)

    # ------------------------------------------------------------ groups that are to be removed

    def _check_leaving_groups(self) -> Script[bool]:
        """Return whether all groups that are to be removed are empty, and will stay so. Raises Fenced, TimeTierError.

        Files that are left there are judged at the end of this run, and removed when they have been dead for a while.
        """
        run = self._run
        topology = run.view.routing.topology
        assert topology.cold_rebalancing is not None, "this run has not been stopped"
        leaving = [group for group in topology.all_cold_groups if topology.is_leaving(group)]
        if not leaving:
            return True
        # In this order: a node that takes no new file and has none will never have one.
        closed = (yield from announce(run, leaving, partial=True)) >= set(leaving)
        closed &= yield from are_leaving([node for group in leaving for node in run.cold_nodes(group)], run.settings)
        in_store = bool(run.url_of(leaving[0]))  # all that leave have one placement
        if in_store:
            # Nobody will look there again. So the record must rule out links in flight, and the listing late PUTs.
            if not self._garbage.is_settled or run.time_us() < run.stores.quiet_us:
                self.report.waits_for = "writes of an earlier run may still take effect in the object store"
            elif not closed:
                self.report.waits_for = "not all nodes of the old groups know yet that they leave"
            closed &= not self.report.waits_for
        left: dict[str, int] = {}
        for group in leaving:
            files, all_listed = yield from list_files(run, group)
            closed &= all_listed
            left.update(dict.fromkeys(files, group))
        if in_store:
            left |= {name: group for name, group in self._garbage.in_stores().items() if group in leaving}
            left = {name: left[name] for name in (yield from self._garbage.adopt(left, run.epoch.number))}
        else:
            yield from self._garbage.note(left, are_late=True)
        self.report.old_files = len(left)
        return closed and not left
