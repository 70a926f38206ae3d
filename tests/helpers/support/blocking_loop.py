"""Virtual time for blocking callers: a loop that runs only within their calls, in the place of a store's thread."""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from timetier.cluster.api.client.loop_thread import LoopThread
from timetier.cluster.base.support.callers import Callers

from . import virtual_time

T = TypeVar("T")

MOST_TURNS = 300_000  # of one `run`
_STILL_S = 1.0  # real time for which the clock stands still while another thread works, without any event


class _Selector(virtual_time.Clock):
    turn_s = 1e-6  # calls end before background work begins, unless a test spends time
    turns_left = 0
    has_caller_in_thread = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.turns_left -= 1
        assert self.turns_left, "a call never ends"
        if self.has_caller_in_thread:
            found = selectors.SelectSelector.select(self, 0 if timeout == 0 else _STILL_S)
            if found or not timeout:
                return found
        return super().select(timeout)


class BlockingLoop(virtual_time.Loop):
    """The loop. It runs only within `run`."""

    def __init__(self) -> None:
        self._turns = _Selector()
        self._owner = threading.current_thread()
        super().__init__(self._turns)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine. Other threads may call this during `beside`."""
        if threading.current_thread() is not self._owner:
            return asyncio.run_coroutine_threadsafe(work, self).result()
        self._turns.turns_left = MOST_TURNS
        return self.run_until_complete(work)

    def beside(self, work: Callable[[], T]) -> T:
        """Call a function in a real thread, and serve the coroutines that it hands to the loop."""

        async def wait(future: Future[T]) -> T:
            return await asyncio.wrap_future(future)

        self._turns.has_caller_in_thread = True
        try:
            with ThreadPoolExecutor(1) as pool:
                return self.run(wait(pool.submit(work)))
        finally:
            self._turns.has_caller_in_thread = False

    def end(self) -> None:
        """Cancel what is left, and close."""

        async def cancel() -> None:
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        self.run(cancel())
        self.close()


class NoThread(LoopThread):
    """Stands for the thread of a blocking store: the caller runs the loop."""

    def __init__(self, loop: BlockingLoop) -> None:
        self._shared = loop

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._shared.run(coroutine)

    def run_short(self, coroutine: Coroutine[Any, Any, T], takes_iterable: bool) -> T:
        return Callers.of(self._shared).run(coroutine, self._shared.run, takes_iterable)

    def is_current(self) -> bool:
        return False

    def stop(self) -> None:
        """Leave the loop to the nodes."""
