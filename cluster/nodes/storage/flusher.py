"""Flushes of the log: on the event loop while the disk is fast, otherwise in a thread.

Passing a flush to a thread, and its result back, takes a large part of a write's processor time: the thread has to be
woken, then the loop, and the two compete for the interpreter. So flushes run in place as long as half of them take less
than `in_place_s`; the node responds to nobody during that time. With a slower disk, all flushes run in the thread, and
the node meanwhile answers requests that need no disk. Flushes are timed there too, so they return to the loop soon
after a burst of large writes. But that time includes the wait for the interpreter, which a busy loop prolongs: so from
time to time a flush is tried in place, unless the last one has stalled.

While many clients read, even a quick flush runs in the thread: all of them would wait for one writer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ...base.support.wait_times import Wait, WaitTimes

IN_PLACE_S = 0.001
FLUSHES_BY_THREAD = 256  # before a flush to a slow disk is tried in place again
READERS_S = 0.02  # for so long after a batch of reads, the next one is expected
_HANDOVER_S = 0.000_15  # what the way to the thread and back costs the loop
_STALLS = 100  # a single flush that takes this many times the limit moves the next ones to the thread
_STEP = 1 / 32
QUICK_IN_A_ROW = 4  # after this many quick flushes in the thread, the next ones run on the loop again

Done = Callable[[BaseException | None], None]
"""Called once when a flush has ended, with the error if it failed."""


class Flusher:
    """Flushes of one node, one at a time. All methods are called on its event loop.

    `busy`: a flush is running in the thread. `in_place`: number of flushes that needed no thread. `times`: how long
    flushes take; any thread may ask.
    """

    def __init__(
        self,
        name: str,
        clock: Callable[[], float],
        in_place_s: float = IN_PLACE_S,
        cpu_wait_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`clock`: seconds. `in_place_s`: limit for the median flush in place; 0 runs all in the thread.

        `cpu_wait_s`: see `WaitTimes`. A thread would only add two more waits for a processor.
        """
        self.times = WaitTimes(clock, cpu_wait_s)
        self.busy = False
        self.in_place = 0
        self._clock, self._readers_until = clock, -math.inf
        self._now: Callable[[], float] = lambda: clock() - cpu_wait_s()
        self._limit_s = in_place_s
        self._median_s = in_place_s / 2
        self._last_s = 0.0
        self._by_thread = 0  # how many of the next flushes run in the thread
        self._quick = 0  # how many of the last flushes in the thread were within the limit
        self._has_stalled = False  # then quick flushes prove nothing: the next one may stall again
        self._at_work = 0  # unfinished work items of the thread
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=f"{name}-flush")

    @property
    def latest_s(self) -> float:
        """How long the last flush has taken, or the current one if that is longer."""
        return max(self._last_s, self.times.hanging_s())

    def make_way(self) -> None:
        """Keep the next flushes off the loop, since many readers would wait for them."""
        if self._last_s > _HANDOVER_S:
            self._readers_until = self._clock() + READERS_S

    def flush(self, sync: Callable[[], None], done: Done) -> None:
        """Flush by calling `sync`. `done` may be called before this returns."""
        assert not self.busy, "one flush at a time"
        is_fast = self._limit_s and not self._by_thread and self._last_s <= _STALLS * self._limit_s
        if is_fast and not self._at_work and self._clock() >= self._readers_until:
            self._flush_in_place(sync, done)
            return
        self._by_thread = max(0, self._by_thread - 1)
        self.busy = True
        flushed = self._hand_over(partial(self._flush_by_thread, sync, self.times.begin()))
        flushed.add_done_callback(lambda ended: self._ended(ended, done))

    async def after(self, work: Callable[[], None]) -> None:
        """Run `work` in the flusher's thread, after any flush that is running there."""
        await self._hand_over(work)

    def shutdown(self) -> None:
        """Shut the thread down."""
        self._executor.shutdown()

    def _flush_in_place(self, sync: Callable[[], None], done: Done) -> None:
        wait = self.times.begin()
        try:
            sync()
        except Exception as error:
            self.times.end(wait)
            done(error)
            return
        took = self._last_s = self.times.end(wait)
        step = 1 + _STEP if took > self._median_s else 1 - _STEP
        self._median_s = max(self._median_s * step, self._limit_s / 100)
        if self._median_s > self._limit_s or took > _STALLS * self._limit_s:
            self._by_thread, self._quick = FLUSHES_BY_THREAD, 0
            self._has_stalled = took > _STALLS * self._limit_s
            self._median_s = self._limit_s  # the next flush in place decides
        self.in_place += 1
        done(None)

    def _flush_by_thread(self, sync: Callable[[], None], wait: Wait) -> None:
        self.times.take_over(wait)
        began = self._now()
        try:
            sync()
        finally:
            self._last_s = self.times.end(wait)
        self._quick = self._quick + 1 if self._now() - began < self._limit_s else 0

    def _hand_over(self, work: Callable[[], None]) -> asyncio.Future[None]:
        self._at_work += 1
        future = asyncio.get_running_loop().run_in_executor(self._executor, work)
        future.add_done_callback(self._worked)
        return future

    def _worked(self, _: asyncio.Future[None]) -> None:
        self._at_work -= 1

    def _ended(self, ended: asyncio.Future[None], done: Done) -> None:
        self.busy = False
        if self._quick >= QUICK_IN_A_ROW and not self._has_stalled:
            self._by_thread, self._median_s = 0, self._limit_s / 2
        if not ended.cancelled():
            done(ended.exception())
