"""An event loop with virtual time, for real nodes on real files: work for threads is done on the loop itself.

So a run depends on nothing but its calls, and waiting costs nothing.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from support.read_threads import LoopWithReads

T = TypeVar("T")

TURN_S = 1e-6  # of a round of callbacks, so that time also advances for code that polls it
MOST_TURNS = 300_000  # of one `run`
_STILL_S = 1.0  # real time for which the clock stands still while another thread works, without any event


class _Clock(selectors.SelectSelector):
    now_s = 0.0
    turns_left = 0
    has_thread = has_sockets = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return what is ready. Where asyncio would wait for a timer, advance the clock instead."""
        self.turns_left -= 1
        assert self.turns_left, "a call never ends"
        if self.has_thread:
            found = super().select(0 if timeout == 0 else _STILL_S)
            if found or timeout == 0:
                return found
        found = super().select(0) if self.has_sockets else []
        self.now_s += TURN_S if found else max(timeout or 0.0, TURN_S)
        return found


class Loop(LoopWithReads):
    """The loop. It runs only within `run`, and stands for the thread of a synchronous store."""

    def __init__(self) -> None:
        self._clock = _Clock()
        self._owner = threading.current_thread()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s

    def spend(self, seconds: float) -> None:
        """Let time pass within a callback."""
        self._clock.now_s += seconds

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine. Other threads may call this during `beside`."""
        if threading.current_thread() is not self._owner:
            return asyncio.run_coroutine_threadsafe(work, self).result()
        self._clock.turns_left = MOST_TURNS
        return self.run_until_complete(work)

    def beside(self, work: Callable[[], T]) -> T:
        """Call a function in a real thread, and serve the coroutines that it hands to the loop."""

        async def wait(future: Future[T]) -> T:
            return await asyncio.wrap_future(future)

        self._clock.has_thread = True
        try:
            with ThreadPoolExecutor(1) as pool:
                return self.run(wait(pool.submit(work)))
        finally:
            self._clock.has_thread = False

    def serve(self, accept: Callable[[socket.socket], Awaitable[None]]) -> None:
        """Let all connections lead to `accept`, by pairs of sockets: unlike TCP, these deliver before time passes."""
        self._accept = accept
        self._clock.has_sockets = True

    async def create_connection(self, protocol_factory: Any, *address: Any, **options: Any) -> Any:
        near, far = socket.socketpair()
        await self._accept(far)
        return await super().create_connection(protocol_factory, sock=near)

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        future: asyncio.Future[T] = self.create_future()

        def work() -> None:
            try:
                result = func(*args)
            except Exception as error:
                if not future.cancelled():
                    future.set_exception(error)
            else:
                if not future.cancelled():
                    future.set_result(result)

        self.call_soon(work)
        return future

    def end(self) -> None:
        """Cancel what is left, and close."""

        async def cancel() -> None:
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        self.run(cancel())
        self.close()
