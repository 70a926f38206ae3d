"""`LoopThread`: the event loop on which a synchronous store runs its calls.

A signal handler may run between any two steps of a caller, and may raise or make a call itself. So a caller never holds
a lock that the loop or another call needs, as it would within the methods of a `concurrent.futures.Future`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import select
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar, cast

from ...base.support.callers import Callers
from ...base.support.client_threads import ClientExecutor, ClientThread
from ...base.support.event_loop import new_event_loop
from ...base.support.finalizers import finalize
from ...base.support.monkey_patches import has_green_threads, keep_real_time
from ...base.support.per_process import this_process
from ...errors import InvalidRequest, OutcomeUnknown

T = TypeVar("T")

_JOIN_S = 5.0
_WAKE_S = 0.25  # a signal that comes just before a wait begins does not end that wait
_CLOSED = "the store is closed: connect again"
_CLOSED_MEANWHILE = "the store was closed during the call: read before you retry a write"


class LoopThread:
    """An event loop in a daemon thread, with methods to run coroutines on it from other threads.

    `resident`: what runs on the loop. A forked child never frees the frames of a thread that it lacks, and so never
    finalizes this either, which would act on its parent's sockets.
    """

    resident: object = None

    def __init__(self, name: str = "timetier-client") -> None:
        if has_green_threads() and asyncio._get_running_loop() is not None:
            raise InvalidRequest("under gevent a process can have only one connection: share the one that is open")
        keep_real_time()
        self._loop = new_event_loop()
        self._loop.set_default_executor(ClientExecutor())
        # Green threads are all one thread to asyncio. eventlet takes `poll` away, and Windows has none.
        self._callers = Callers.of(self._loop) if hasattr(select, "poll") and not has_green_threads() else None
        self._pid = os.getpid()
        self._process = this_process()
        self._stopping = False
        self._shutting_down: asyncio.Task[None] | None = None
        self._thread = ClientThread(name, self._run_loop, self._loop)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. See `run_on`, and `submit` for the errors."""
        self._admit(coroutine)
        return run_on(self._loop, coroutine)

    def run_short(self, coroutine: Coroutine[Any, Any, T], takes_iterable: bool) -> T:
        """Like `run`, but the coroutine may begin in this thread: see `Callers.run`."""
        self._admit(coroutine)
        if self._callers is None:
            return self._finish(coroutine)
        return self._callers.run(coroutine, self._finish, takes_iterable)

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop. Raises InvalidRequest after a fork, a close, or from the loop's own thread."""
        self._admit(coroutine)
        try:
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:
            coroutine.close()
            raise InvalidRequest(_CLOSED) from None
        if self._stopping:  # the loop may end without seeing it
            future.cancel()
        return future

    def stop(self) -> None:
        """Cancel all tasks and end the thread. No effect in a forked process, or when called again."""
        if this_process() == self._process:
            self._stopping = True
            call_soon(self._loop, self._begin_shut_down)
            _join(self._thread, _JOIN_S)

    def stop_after(self, last: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run `last`, then stop. Only an exit waits for that, so it is safe wherever garbage is collected."""

        def begin() -> None:
            self._last = self._loop.create_task(last())
            self._last.add_done_callback(lambda _: self.stop())

        if this_process() == self._process:
            finalize(self, _join, self._thread, None)  # the thread keeps this object alive
            call_soon(self._loop, begin)

    def is_current(self) -> bool:
        """Return whether the caller runs on this thread."""
        return threading.current_thread() is self._thread

    def _finish(self, coroutine: Coroutine[Any, Any, T]) -> T:
        if this_process() != self._process:  # a signal handler has forked
            self._admit(coroutine)
        return run_on(self._loop, coroutine)

    def _admit(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        try:
            if this_process() != self._process:
                raise InvalidRequest(f"this belongs to process {self._pid}, which made it before a fork: make it again")
            if self.is_current():
                raise InvalidRequest(
                    "a synchronous call from the store's own thread would deadlock: use connect_async()"
                )
            if self._stopping:
                raise InvalidRequest(_CLOSED)
            keep_real_time()
        except BaseException:
            coroutine.close()
            raise

    def _run_loop(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            if this_process() == self._process:  # a child of gevent unwinds the greenlets that it has inherited
                self._stopping = True
                self._loop.close()

    def _begin_shut_down(self) -> None:
        self._shutting_down = self._shutting_down or self._loop.create_task(self._shut_down())

    async def _shut_down(self) -> None:
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._loop.shutdown_asyncgens()
        self._loop.stop()


def run_on(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the loop of another thread and return its result. An interrupt (Ctrl-C) cancels it."""
    call = _Call(loop, coroutine)
    try:
        call_soon(loop, call.begin)
        while not call.running.acquire(True, _WAKE_S):
            if loop.is_closed() and call.running.locked():
                coroutine.close()
                raise OutcomeUnknown(_CLOSED_MEANWHILE)
        if not call.errors:
            return cast(T, call.result)
    except BaseException:
        call_soon(loop, call.give_up)
        raise
    raise call.errors.pop()  # in a variable, it would form a cycle with its traceback


class _Call(Generic[T]):
    """A coroutine that another thread waits for. Its methods run on the loop, which alone knows how far it has got."""

    __slots__ = ("_coroutine", "_is_given_up", "_loop", "_task", "errors", "result", "running")

    def __init__(self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> None:
        self._loop = loop
        self._coroutine = coroutine
        self._task: asyncio.Task[T] | None = None
        self._is_given_up = False
        self.result: T | None = None
        self.errors: list[BaseException] = []
        self.running = threading.Lock()
        self.running.acquire()

    def begin(self) -> None:
        self._task = self._loop.create_task(self._coroutine)
        self._task.add_done_callback(self._end)

    def give_up(self) -> None:
        """Cancel it, and drop its result: a traceback may keep this object, and work returns only when it is freed."""
        self._is_given_up = True
        self.result = None
        if self._task is None:
            self._coroutine.close()
        else:
            self._task.cancel()

    def _end(self, task: asyncio.Task[T]) -> None:
        self._task = None  # freed in the caller's thread, its weak references' callbacks could swallow an interrupt
        error = OutcomeUnknown(_CLOSED_MEANWHILE) if task.cancelled() else task.exception()
        if error is not None:
            self.errors.append(error)
        elif not self._is_given_up:
            self.result = task.result()
        self.running.release()


def call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Have the loop of another thread run a callback, unless that loop has ended."""
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        if not loop.is_closed():  # then a signal handler has raised it
            raise


def _join(thread: threading.Thread, timeout_s: float | None) -> None:
    if thread is not threading.current_thread():
        thread.join(timeout_s)
