"""`run` for tests of real nodes in one process that wait for timers: the loop's clock skips the time of waiting.

Unlike with `virtual_time`, work takes its real time and has real threads: nothing is skipped while an executor of the
loop or `ReadThreads` is busy. `InProcessCluster` gives this clock to its nodes. The wall clock does not follow it. Not
suitable for tests that wait for that, for a socket, for another process, or for a thread of their own.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from timetier.cluster.support.read_threads import Done, Job, ReadThreads

from .read_threads import LoopWithReads, run_in_threads

T = TypeVar("T")


def run(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine, like `asyncio.run`."""
    with asyncio.Runner(loop_factory=_Loop) as runner:
        return runner.run(work)


def clock() -> Callable[[], float]:
    """Return the clock that skips if the caller is within `run`, and else `time.monotonic`."""
    loop = asyncio.get_running_loop()
    return loop.time if isinstance(loop, _Loop) else time.monotonic


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.skipped_s = 0.0
        self.in_threads: set[object] = set()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self.in_threads or timeout is None:
            return super().select(timeout)
        found = super().select(0)
        if not found:
            self.skipped_s += timeout
        return found


class _Loop(LoopWithReads):
    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return time.monotonic() + self._clock.skipped_s

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        in_threads = self._clock.in_threads

        def work() -> T:
            in_threads.add(work)  # it goes on even if its future is cancelled
            try:
                return func(*args)
            finally:
                in_threads.discard(work)

        future = super().run_in_executor(executor, work)
        in_threads.add(future)
        future.add_done_callback(in_threads.discard)
        return future

    def run_reads(self, threads: ReadThreads, jobs: Sequence[Job], done: Done) -> None:
        def ended(error: Exception | None) -> None:
            self._clock.in_threads.discard(ended)
            done(error)

        self._clock.in_threads.add(ended)
        run_in_threads(threads, jobs, ended)
