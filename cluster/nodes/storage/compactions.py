"""Frees the space of deleted rows, by flushes and compactions in a thread.

A job begins when deletions have paused, for the ranges where it frees enough (`rocksdb/garbage.py`). A *sweep* is a job
for all ranges with deletions, whatever it costs: after it, no file has a row that was deleted before it.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from ...base.support.backoff import Backoff
from ...errors import TimeTierError, Unavailable
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts
from ...model.messages import AskCompactionPermit, CompactionPermit
from ..replica.state.engine import EngineDamaged
from .context import NodeContext
from .disk_space import DiskSpace
from .life_cycle import LifeCycle
from .rocksdb.engine_space import FEW_TABLES, EngineSpace
from .rocksdb.garbage import KeyRange, SstLayout

logger = logging.getLogger(__name__)

TASK = "compaction"
LOOK_S = 1.0
QUIET_S = 3.0  # without deletions, before a job begins
BUSY_S = 60.0  # or after this time, if they go on
LEAST_BYTES = 256 << 10  # less garbage waits for the next sweep
SPARE_BYTES_PER_S = 256 << 10  # may be written on average for ranges with little garbage
# While clients write, each piece also merges the upper levels anew: so a large database has few, large pieces.
PIECE_BYTES, MOST_PIECES = 256 << 20, 32
RETRY_S = 5.0
PIECE_WITHIN_S = 12 * 3_600.0  # for a 32nd of a large database, on a busy node that gives it a tenth of its time
OLD_FILES_S = 0.05  # between checks whether replaced files are gone
REMOVE_AFTER_POLLS = 10
COLLECT_AFTER_POLLS = 100

CALL_S = 2.0  # a peer that has not answered a request for a permit by then is ignored
PERMIT_RETRY_S = 0.1
LONGEST_WAIT_S = 300.0  # for a permit: a peer's disk may hang
LEAST_BYTES_PER_S = 10 << 20  # of a peer's compaction: the wait is longer by the time for two pieces


@dataclass
class _Activity:
    """What the last looks at one engine have seen, which decides when a job begins. Times are monotonic seconds."""

    space: EngineSpace
    deletions: int
    deleted_at: float
    weighed_at: float
    spare_since: float
    last_write: int = -1


class Compactions:
    """The flushes and compactions of one node, from `start` on. `waits_for`: text for users, "" if idle.

    `shortages`: how often no piece of a job has fitted on the disk. `waits_for_scans_since`: when a job began to wait
    for replaced files to go; infinite if none does.
    """

    def __init__(
        self,
        node: NodeContext,
        life_cycle: LifeCycle,
        disk: DiskSpace,
        wall_us: Callable[[], int],
        sweep_within_s: float,
        is_urgent: Callable[[], bool],
        drop_checkpoint: Callable[[], Awaitable[None]] | None,
    ) -> None:
        """`sweep_within_s`: after this time there is a sweep, even without a request.

        `is_urgent`: whether somebody waits for a purge, which may use the disk's reserve. `drop_checkpoint`: see
        `FileDonor.drop`.
        """
        self.permits = _CompactionPermits(node)
        self.waits_for = ""
        self.shortages = 0
        self.waits_for_scans_since = math.inf
        self._node = node
        self._life_cycle = life_cycle
        self._disk = disk
        self._is_urgent = is_urgent
        self._drop_checkpoint = drop_checkpoint
        self._wall_us = wall_us
        self._sweep_within_s = sweep_within_s
        self._asked: tuple[EngineSpace | None, int] = None, 0  # the arguments of the next sweep
        self._sweeps_begun = self._sweeps_done = 0
        self._is_asked = asyncio.Event()
        self._seen: _Activity | None = None

    @property
    def space(self) -> EngineSpace | None:
        """The space of the current engine; None between boots, or if the engine has no files to compact."""
        return None if (engine := self._life_cycle.rocks) is None else engine.space

    def ask_for_sweep(self, until_us: int) -> Callable[[], bool]:
        """Request a sweep; return a function that checks whether it is done. `until_us`: see `Ledger.begin_sweep`."""
        self._asked, needed = (self.space, until_us), self._sweeps_begun + 1
        self._is_asked.set()
        return lambda: self._sweeps_done >= needed

    def start(self) -> None:
        """Work on the engine of each boot."""
        self._node.tasks.repeat(TASK, self._work, backoff=Backoff(RETRY_S, RETRY_S), within_s=PIECE_WITHIN_S)

    async def _work(self) -> float:
        """Wait a moment, and do the job that is due. After an error the job stays in the ledger."""
        space = self.space
        if space is not None:
            try:
                await self._look(space)
                return 0.0
            except Exception as error:
                self._seen = None
                if self.space is space:
                    self._record_failure(error)
                if self.space is space:  # else the error has come with the end of the boot, which reports it
                    raise
        self.waits_for, self._seen = "", None
        return LOOK_S

    def _record_failure(self, error: Exception) -> None:
        if isinstance(error, TimeTierError) and str(error) != self.waits_for:  # the runner logs the others
            logger.warning("%s can't free the space of deleted rows yet: %s", self._node.name, str(error))
        self.waits_for = str(error)
        if isinstance(error, EngineDamaged):
            self._life_cycle.end_after_error(error)

    async def _look(self, space: EngineSpace) -> None:
        ledger, now = space.ledger, self._node.now
        if self._seen is None or self._seen.space is not space:
            ledger.swept_us = ledger.swept_us or self._wall_us()
            self._seen = _Activity(space, space.deletions, now(), now(), now())
        seen = self._seen
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOOK_S):
                await self._is_asked.wait()
        self._require_open(space)
        if space.deletions != seen.deletions:
            seen.deletions, seen.deleted_at = space.deletions, now()
        is_full = self._disk.full  # then space is worth any cost, and tombstones must not use up the reserve
        if ledger.job is not None:
            if self._disk.compaction_needs:
                ledger.widen_job()  # with what was deleted since, there is less to rewrite
            await self._do_job(space)
        elif self._is_asked.is_set() or self._is_overdue(space):
            await self._sweep(space)
        elif ledger.pending()[0] < LEAST_BYTES and not space.has_deleted_ranges:
            seen.spare_since = seen.weighed_at = now()
        elif is_full or seen.weighed_at < seen.deleted_at + QUIET_S <= now() or seen.weighed_at + BUSY_S <= now():
            at_any_cost = is_full or space.has_deleted_ranges  # buckets are moved away to make room
            spare_bytes = math.inf if at_any_cost else SPARE_BYTES_PER_S * (now() - seen.spare_since)
            seen.weighed_at, space.has_deleted_ranges = now(), False
            if cells := space.layout().worth_compacting(ledger.spans(), space.compression(), spare_bytes):
                ledger.begin_job(cells)
                await self._do_job(space)
                seen.spare_since = now()
        if seen.last_write == space.last_write() and not space.is_saved:
            space.save()  # so that a node that is killed while it is idle need not sweep everything
        seen.last_write = space.last_write()
        self._update_gauges(space)

    def _update_gauges(self, space: EngineSpace) -> None:
        self._node.counters.set("bytes_to_free", space.waiting_bytes())
        self._node.counters.set("erased_until_s", space.ledger.erased_until_us // 1_000_000)

    def _is_overdue(self, space: EngineSpace) -> bool:
        ledger = space.ledger
        age_s = abs(self._wall_us() - ledger.swept_us) / 1e6  # the clock may have been set back
        return age_s >= self._sweep_within_s and ledger.needs_sweep

    async def _sweep(self, space: EngineSpace) -> None:
        self._is_asked.clear()
        self._sweeps_begun += 1
        (asked_of, until_us), self._asked = self._asked, (None, 0)
        space.ledger.begin_sweep(self._wall_us(), until_us if asked_of is space else 0)
        await self._do_job(space)

    async def _do_job(self, space: EngineSpace) -> None:
        """Do what is left of the ledger's job. Raises Unavailable."""
        ledger = space.ledger
        space.save()
        self._update_gauges(space)
        is_flushed = False  # the write buffers may have rows of the job
        while ledger.job:
            async with contextlib.AsyncExitStack() as permit:
                if has_permit := self._disk.full:
                    await self._await_all_room(space, permit)
                layout = space.layout()
                is_flushed |= not layout.buffered
                piece, is_clean = await asyncio.to_thread(
                    self._next_piece, layout, ledger.job, space.share_on_disk(), is_flushed, self._is_urgent()
                )
                self._disk.compaction_needs = 0
                self._require_open(space)
                if not is_clean:
                    if not has_permit:
                        await self._take_permit(permit)
                    await self._compact(space, piece, permit)
                    is_flushed = True
            ledger.compacted(piece)
            self._node.tasks.note_progress(TASK)
            space.save()
            self._update_gauges(space)
        await self._wait_for_old_files(space)
        is_sweep = self._sweeps_begun > self._sweeps_done or ledger.job_until_us
        if is_sweep and self._drop_checkpoint is not None:
            await self._drop_checkpoint()  # its hard links may keep files that this job or an earlier one has replaced
            self._require_open(space)
        ledger.end_job()
        space.save()
        self._sweeps_done, self.waits_for = self._sweeps_begun, ""

    def _next_piece(
        self, layout: SstLayout, job: list[KeyRange], share_on_disk: float, is_flushed: bool, is_urgent: bool
    ) -> tuple[KeyRange, bool]:
        """Return a piece whose new tables fit on the disk beside the old ones, and whether it is clean already.

        Raises Unavailable if there is none.
        """
        disk, least = self._disk, math.inf
        for most_bytes in (max(PIECE_BYTES, layout.size // MOST_PIECES), 0):
            for piece in layout.pieces(job, most_bytes):
                if is_flushed and layout.is_clean(piece):
                    return piece, True
                size = layout.read_by(piece) - piece.size * share_on_disk
                if not most_bytes:  # over a large piece, a scan might keep the files that its steps have replaced
                    size = min(size, layout.largest_step(piece))
                size = max(size, layout.buffered)  # the flush comes first
                least = min(least, disk.free_bytes_for_compaction(size, is_urgent=is_urgent))
                if disk.free_bytes < 0 or least <= disk.free_bytes:  # below 0: not known
                    return piece, False
        disk.compaction_needs = int(least)
        self.shortages += 1
        raise Unavailable(f"free space on its disk: a compaction needs {math.ceil(least / (1 << 20))} MiB free")

    async def _await_all_room(self, space: EngineSpace, permit: contextlib.AsyncExitStack) -> None:
        """Measure the disk when the last piece's old files are gone, and no peer on the same disk compacts."""
        await self._wait_for_old_files(space)
        await self._take_permit(permit)
        self._require_open(space)
        with contextlib.suppress(OSError):  # the node reports it
            self._disk.measure()

    async def _take_permit(self, permit: contextlib.AsyncExitStack) -> None:
        if not self._disk.compaction_needs:  # else the lack of space stays what it waits for
            self.waits_for = "its turn to compact"
        await permit.enter_async_context(self.permits.taken(self._disk.data_bytes // MOST_PIECES))

    async def _compact(self, space: EngineSpace, piece: KeyRange, permit: contextlib.AsyncExitStack) -> None:
        """Compact in a thread, and end this replica's permit. The pause after it is the turn of the others."""
        done = self._node.counters.totals.get("compactions", 0)
        self.waits_for = f"the compaction of its database ({done:,} ranges since its start)"
        async with self._node.background.job():
            await asyncio.to_thread(space.compact, piece)
            await permit.aclose()
        self._node.counters.add("compactions")
        self._require_open(space)

    async def _wait_for_old_files(self, space: EngineSpace) -> None:
        self.waits_for_scans_since = self._node.now()
        try:
            await self._poll_old_files(space)
        finally:
            self.waits_for_scans_since = math.inf

    async def _poll_old_files(self, space: EngineSpace) -> None:
        old, polls = space.old_files(), 0
        slower = max(1.0, space.table_count() / FEW_TABLES)  # each poll lists all files
        while old:
            self.waits_for = f"the end of scans that still read {len(old)} old files"
            await asyncio.sleep(max(slower * OLD_FILES_S, 0.0 if polls < COLLECT_AFTER_POLLS else LOOK_S))
            polls += 1
            if polls % COLLECT_AFTER_POLLS == 0:
                gc.collect()  # an abandoned scan may be reachable only by the collector, which runs rarely
            self._require_open(space)
            if polls % REMOVE_AFTER_POLLS == 0:
                space.remove_unused_files()
            old &= space.old_files()

    def _require_open(self, space: EngineSpace) -> None:
        """Raise Unavailable if an engine is no longer open: it must not be used then."""
        if self.space is not space:
            raise Unavailable("its database was closed")


class _CompactionPermits:
    """Lets the replicas of a group compact one at a time, so that a majority always has an idle disk.

    Of two that ask at the same time, the one with the lower number goes first.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._has_permit = False
        self._is_asking = False

    def answer(self, message: AskCompactionPermit) -> CompactionPermit:
        """Return whether a peer may compact."""
        if message.replica < self._node.number:
            self._is_asking = False  # the answers that are under way no longer count
        return CompactionPermit(not (self._has_permit or self._is_asking))

    @asynccontextmanager
    async def taken(self, piece_bytes: int) -> AsyncIterator[None]:
        """Wait for a permit, and hold it during the block."""
        deadline = self._node.now() + LONGEST_WAIT_S + 2 * piece_bytes / LEAST_BYTES_PER_S
        try:
            while not await drive(self._take(), self._node.transport):
                if self._node.now() >= deadline:
                    break
                await asyncio.sleep(PERMIT_RETRY_S)
            self._has_permit = True
            yield
        finally:
            self._has_permit = self._is_asking = False

    def _take(self) -> Script[bool]:
        query = Query(AskCompactionPermit(self._node.number), CompactionPermit, Timeouts(CALL_S))
        self._is_asking = True
        answers, _ = yield from query.ask_all(self._node.peers().values())
        self._has_permit = self._is_asking and CompactionPermit(False) not in answers.values()
        self._is_asking = False
        return self._has_permit
