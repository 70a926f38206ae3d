"""`LoopThread`: the event loop on which a synchronous store runs its calls."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ..errors import InvalidRequest, OutcomeUnknown
from ..support.event_loop import new_event_loop
from ..support.monkey_patches import has_green_threads, keep_real_time

T = TypeVar("T")

_JOIN_S = 5.0


class LoopThread:
    """An event loop in a daemon thread, with methods to run coroutines on it from other threads."""

    def __init__(self, name: str = "timetier-client") -> None:
        if has_green_threads() and asyncio._get_running_loop() is not None:
            raise InvalidRequest("under gevent a process can have only one connection: share the one that is open")
        keep_real_time()
        self._loop = new_event_loop()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._stopping = False
        self._thread = threading.Thread(target=self._run_loop, name=name, daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupt (Ctrl-C) while waiting cancels it."""
        try:
            future = self.submit(coroutine)
        except BaseException:
            coroutine.close()
            raise
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise OutcomeUnknown("the store was closed during the call: read before you retry a write") from None
        except BaseException:
            future.cancel()  # no effect if the call itself raised the error
            raise

    def stop(self) -> None:
        """Cancel all tasks and end the thread. No effect in a forked process, or when called again."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if self._stopping:
                return
            self._stopping = True
            self._loop.call_soon_threadsafe(lambda: self._loop.create_task(self._shut_down()))
        if not self.is_current():  # the garbage collector may call this from any thread
            self._thread.join(_JOIN_S)

    def stop_after(self, last: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run `last`, then stop. It neither waits nor takes a lock, so it is safe wherever garbage is collected."""

        def begin() -> None:
            self._last = self._loop.create_task(last())
            self._last.add_done_callback(lambda _: self.stop())

        if os.getpid() == self._pid:
            with contextlib.suppress(RuntimeError):  # it has stopped
                self._loop.call_soon_threadsafe(begin)

    def is_current(self) -> bool:
        """Return whether the caller runs on this thread."""
        return threading.current_thread() is self._thread

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop. Raises InvalidRequest after a fork, a close, or from the loop's own thread."""
        if os.getpid() != self._pid:
            raise InvalidRequest(f"the store was opened by process {self._pid}: connect again after a fork")
        if self.is_current():
            raise InvalidRequest("a synchronous call from the store's own thread would deadlock: use connect_async()")
        keep_real_time()
        with self._lock:
            if self._stopping:
                raise InvalidRequest("the store is closed: connect again")
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def _run_loop(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._loop.close()

    async def _shut_down(self) -> None:
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._loop.shutdown_asyncgens()
        self._loop.stop()
