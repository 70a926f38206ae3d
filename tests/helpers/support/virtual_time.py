"""`run` for coroutines that wait only for one another: time advances only while nothing is runnable.

So time-outs in such a test do not depend on the speed or load of the machine, and waiting costs nothing. Not suitable
for code that waits for a thread, a socket or another process: the clock would run ahead of those. So a test fails
if it starts a thread or uses an executor.
"""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, NoReturn, TypeVar
from unittest import mock

from .read_threads import LoopWithReads

T = TypeVar("T")

_STEP_S = 1e-6  # duration of a round of callbacks, so that time also advances for code that polls it
_NEVER_AWAITED = ("log", "disk-probe", "backup lease")  # names of the product's threads that no coroutine waits for


class ThreadRefused(AssertionError):
    """A test in virtual time has tried to use a thread."""


def run(work: Coroutine[Any, Any, T], *, threads_in_place: bool = False) -> T:
    """Run a coroutine, like `asyncio.run`.

    `threads_in_place`: do the work of executors and of `ReadThreads` on the loop, instead of refusing it.
    """
    loop, owner, start = _Loop(threads_in_place), threading.current_thread(), threading.Thread.start

    def start_or_refuse(thread: threading.Thread) -> None:
        if threading.current_thread() is owner and thread.name not in _NEVER_AWAITED:
            loop.refuse(thread)
        start(thread)

    try:
        with (
            mock.patch.object(threading.Thread, "start", start_or_refuse),
            asyncio.Runner(loop_factory=lambda: loop) as runner,
        ):
            return runner.run(work)
    finally:
        if loop.refusal is not None:  # a node may have caught it, as any error of a background task
            raise loop.refusal


class _Selector(selectors.SelectSelector):
    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return what is ready. Where asyncio would wait for a timer, advance the clock instead."""
        found = super().select(0)
        assert found or timeout is not None, "everybody waits for somebody else"
        self.now_s += _STEP_S if found else max(timeout or 0.0, _STEP_S)
        return found


class _Loop(LoopWithReads):
    def __init__(self, threads_in_place: bool) -> None:
        self.refusal: ThreadRefused | None = None
        self._threads_in_place = threads_in_place
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s

    def refuse(self, work: object) -> NoReturn:
        self.refusal = ThreadRefused(
            f"virtual time would run ahead of {work!r}: use `fast_forward.run`, or `threads_in_place` for an executor"
        )
        raise self.refusal

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        if not self._threads_in_place:
            self.refuse(func)
        result: Future[T] = Future()
        try:
            result.set_result(func(*args))
        except Exception as error:
            result.set_exception(error)
        return asyncio.wrap_future(result)
