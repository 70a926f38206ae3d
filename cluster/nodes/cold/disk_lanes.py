"""Bounded queues in front of the threads that do a cold node's disk I/O: one for each disk.

A disk that hangs blocks only its own threads. How long work on a disk has been running is counted in ticks of the
observer, not by a clock: if the whole process was paused, its disks do not appear to hang when it resumes.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from ...base.support.admission import overloaded
from ...base.support.process_usage import cpu_wait_s
from ...base.support.wait_times import WaitTimes
from ...errors import Unavailable

MAX_QUEUED_BYTES = 128 << 20  # of pieces to be written, over all disks
CLOSE_S = 5.0  # time for running work when a node stops
T = TypeVar("T")


class _Run:
    """One task that a thread runs. `ticks`: counted since it began, or since it last reported progress."""

    __slots__ = ("accesses", "ticks", "times", "wait")

    def __init__(self, times: WaitTimes) -> None:
        self.ticks = 0
        self.accesses = 1
        self.times = times
        self.wait = times.begin()


_here = threading.local()


def report_progress() -> None:
    """Report progress of long work.

    Work that consists of many reads or writes calls this between two of them, so that it does not appear to hang.
    """
    run: _Run | None = getattr(_here, "run", None)
    if run is not None:
        run.times.end(run.wait)
        run.ticks, run.wait = 0, run.times.begin()


def count_accesses(count: int) -> None:
    """Have short work count as so many accesses of equal length. That costs less than timing each."""
    run: _Run | None = getattr(_here, "run", None)
    if run is not None:
        run.accesses = count


class DiskLane:
    """A bounded queue in front of some threads.

    At most `limit` tasks run and wait at once, with at most `most_bytes` in all (or one task). `times`: how long
    its threads take, for a task or from one report of progress to the next.
    """

    def __init__(
        self,
        name: str,
        threads: int,
        limit: int,
        most_bytes: int = MAX_QUEUED_BYTES,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._new_times: Callable[[], WaitTimes] = lambda: WaitTimes(clock, cpu_wait_s)
        self.times = self._new_times()
        self.waiting = 0
        self.nbytes = 0
        self._make_pool: Callable[[], ThreadPoolExecutor] = lambda: ThreadPoolExecutor(threads, name)
        self._pool = self._make_pool()
        self._limit = limit
        self._most_bytes = most_bytes
        self._running: set[_Run] = set()
        self._answers: set[asyncio.Future[Any]] = set()

    async def run(self, work: Callable[[], T], nbytes: int = 0) -> T:
        """Return the result of `work` in a thread, which holds `nbytes` meanwhile.

        Raises Unavailable if the queue is full.
        """
        return await self.start(work, nbytes)

    def start(self, work: Callable[[], T], nbytes: int = 0) -> asyncio.Future[T]:
        """Start a `run`, for callers without a task. Raises Unavailable if the queue is full."""
        if self.waiting >= self._limit or (self.nbytes and self.nbytes + nbytes > self._most_bytes):
            raise overloaded(f"this disk is overloaded: {self.waiting} requests of {self.nbytes} bytes wait for it")
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[T] = loop.create_future()

        def leave(_: asyncio.Future[T]) -> None:
            self._answers.discard(answer)
            self.waiting -= 1
            self.nbytes -= nbytes

        done = loop.run_in_executor(self._pool, lambda: self._do(work))
        self.waiting += 1
        self.nbytes += nbytes
        self._answers.add(answer)
        answer.add_done_callback(leave)
        done.add_done_callback(lambda done: _pass_on(done, answer))
        return answer

    def _do(self, work: Callable[[], T]) -> T:
        run = _here.run = _Run(self.times)
        running = self._running
        running.add(run)
        try:
            return work()
        finally:
            running.discard(run)
            run.times.end(run.wait, run.accesses)
            _here.run = None

    def tick(self) -> int:
        """Count one tick for all running tasks; return the most that one of them has seen."""
        runs = tuple(self._running)
        for run in runs:
            run.ticks += 1
        return max((run.ticks for run in runs), default=0)

    def release(self, reason: Unavailable) -> None:
        """Fail all waiting callers, drop queued work and continue with new threads: the old ones may hang for ever."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._pool = self._make_pool()
        self._running, self.times = set(), self._new_times()
        for answer in tuple(self._answers):
            if not answer.done():
                answer.set_exception(reason)

    async def close(self) -> None:
        """Drop queued work, and wait up to CLOSE_S for running work."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        if self._answers:
            await asyncio.wait(tuple(self._answers), timeout=CLOSE_S)


def _pass_on(done: asyncio.Future[T], answer: asyncio.Future[T]) -> None:
    """Set `answer` to the outcome of a thread, unless it is set already."""
    if done.cancelled():
        answer.cancel()
    elif (error := done.exception()) is not None:
        if not answer.done():
            answer.set_exception(error)
    elif not answer.done():
        answer.set_result(done.result())


class DiskLanes:
    """A lane for each disk, by ordinal, and one for work that belongs to no disk."""

    def __init__(self, name: str, disks: int, threads: int, limit: int, clock: Callable[[], float]) -> None:
        """Create the lanes. `threads`, `limit`: of each lane."""
        ordinals = (*range(disks), None)
        self._lanes = {n: DiskLane(f"{name}-{n}", threads, limit, MAX_QUEUED_BYTES // disks, clock) for n in ordinals}

    @property
    def waiting(self) -> int:
        """Number of tasks that run or wait."""
        return sum(lane.waiting for lane in self._lanes.values())

    async def run(self, work: Callable[[], T], nbytes: int = 0, *, disk: int | None = None) -> T:
        """Run work as `DiskLane.run`, on a disk's lane."""
        return await self._lanes[disk].run(work, nbytes)

    def start(self, work: Callable[[], T], *, disk: int | None = None) -> asyncio.Future[T]:
        """Start work as `DiskLane.start`, on a disk's lane."""
        return self._lanes[disk].start(work)

    def of(self, disk: int) -> DiskLane:
        """Return the lane of a disk."""
        return self._lanes[disk]

    async def close(self) -> None:
        """Close all lanes as `DiskLane.close`."""
        await asyncio.gather(*(lane.close() for lane in self._lanes.values()))
