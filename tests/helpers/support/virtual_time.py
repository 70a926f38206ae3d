"""An event loop whose time advances only while nothing is runnable, and `run` for coroutines on it.

So time-outs in a test do not depend on the speed or load of the machine, and waiting costs nothing. The work of
executors and of `ReadThreads` is done on the loop, and takes no time. The clock would run ahead of any other thread, so
a test fails if it starts one. The same goes for sockets, except for pairs, which deliver at once. The
wall clock does not follow this one.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, NoReturn, TypeVar
from unittest import mock
from weakref import WeakSet

from timetier.cluster.base.support.read_threads import Done, Job, ReadThreads

T = TypeVar("T")

_NEVER_AWAITED = ("log", "disk-probe", "backup lease")  # names of the product's threads that no coroutine waits for
_OF_ONE_JOB = ("erasure records",)  # and of those that stand for an executor
_in_real_time: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class Refused(AssertionError):
    """A test in virtual time has tried to use a thread or the network."""


def run(work: Coroutine[Any, Any, T], *, real_threads: bool = False) -> T:
    """Run a coroutine, like `asyncio.run`.

    `real_threads`: for tests about threads, say of a disk that hangs. Executors and `ReadThreads` have theirs, and
    while one of these works, the clock follows the real one. So a busy machine can miss a short time-out.
    """
    loop, owner, start = Loop(real_threads=real_threads), threading.current_thread(), threading.Thread.start

    def start_or_refuse(thread: threading.Thread) -> None:
        if threading.current_thread() is not owner or loop.is_in_job or thread.name in _NEVER_AWAITED:
            start(thread)
        elif thread.name in _OF_ONE_JOB:
            loop.run_in_executor(None, thread.run)
        elif real_threads:
            start(thread)
        else:
            loop.refuse(thread)

    try:
        with (
            mock.patch.object(threading.Thread, "start", start_or_refuse),
            asyncio.Runner(loop_factory=lambda: loop) as runner,
        ):
            return runner.run(work)
    finally:
        if loop.refusal is not None:  # a node may have caught it, as any error of a background task
            raise loop.refusal


def allow_real_time() -> None:
    """Let the running loop have nodes on the real clock, for a test of sockets, callers in threads or ages of files."""
    _in_real_time.add(asyncio.get_running_loop())


def clock() -> Callable[[], float]:
    """Return the clock for a node on the running loop."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, Loop):
        return loop.time
    assert loop in _in_real_time, "nodes on the real clock can fail by chance: use `virtual_time.run`"
    return time.monotonic


class Clock(selectors.SelectSelector):
    """The selector of a `Loop`. `in_threads`: the work that real threads do for the loop."""

    turn_s = (
        1e-4  # of a round of callbacks, about as on a real loop: timers also fire beside a writer that never pauses
    )

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.in_threads: set[object] = set()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return what is ready. Where asyncio would wait for a timer, advance the clock instead."""
        if self.in_threads:
            began = time.monotonic()
            found = super().select(timeout)
            self.now_s += max(min(time.monotonic() - began, float("inf") if timeout is None else timeout), self.turn_s)
            return found
        has_sockets = len(self.get_map()) > 1  # beside the one that wakes the loop
        found = super().select(0) if has_sockets or timeout is None else []
        assert found or timeout is not None, "everybody waits for somebody else"
        self.now_s += self.turn_s if found else max(timeout or 0.0, self.turn_s)
        return found


class Loop(asyncio.SelectorEventLoop):
    """The loop. `is_in_job`: it does the work of an executor, which waits for any threads of its own.

    `servers`: by port, what accepts the far end of a pair of sockets, in the place of a connection by TCP.
    """

    def __init__(self, clock: Clock | None = None, *, real_threads: bool = False) -> None:
        self.refusal: Refused | None = None
        self.is_in_job = False
        self.servers: dict[int, Callable[[socket.socket], Awaitable[None]]] = {}
        self._clock = clock or Clock()
        self._has_real_threads = real_threads
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s

    def spend(self, seconds: float) -> None:
        """Let time pass within a callback."""
        self._clock.now_s += seconds

    def refuse(self, what: object) -> NoReturn:
        self.refusal = Refused(f"virtual time would run ahead of {what}: see `real_threads` and `allow_real_time`")
        raise self.refusal

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        if port not in self.servers:
            return await super().create_connection(protocol_factory, host, port, **options)
        near, far = socket.socketpair()
        await self.servers[port](far)
        return await super().create_connection(protocol_factory, sock=near)

    async def create_server(self, *_: Any, **__: Any) -> NoReturn:
        self.refuse("a server's socket")

    async def create_unix_server(self, *_: Any, **__: Any) -> NoReturn:
        self.refuse("a server's socket")

    async def sock_connect(self, sock: Any, address: Any) -> NoReturn:
        self.refuse(f"a connection to {address}")

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        if self._has_real_threads:
            return self._run_in_thread(executor, lambda: func(*args))
        future: asyncio.Future[T] = self.create_future()

        def work() -> None:
            self.is_in_job = True
            try:
                result = func(*args)
            except Exception as error:
                if not future.cancelled():
                    future.set_exception(error)
            else:
                if not future.cancelled():
                    future.set_result(result)
            finally:
                self.is_in_job = False

        self.call_soon(work)
        return future

    def run_reads(self, threads: ReadThreads, jobs: Sequence[Job], done: Done) -> None:
        """Treat the jobs as the work of an executor."""

        def end(error: Exception | None) -> None:
            self._clock.in_threads.discard(end)
            done(error)

        def report(results: asyncio.Future[list[BaseException | None]]) -> None:
            done(next((result for result in results.result() if isinstance(result, Exception)), None))

        if self._has_real_threads:
            self._clock.in_threads.add(end)
            _run_in_threads(threads, jobs, end)
        else:
            futures = [self.run_in_executor(None, job) for job in jobs]
            asyncio.gather(*futures, return_exceptions=True).add_done_callback(report)

    async def shutdown_default_executor(self, *timeout: Any) -> None:
        self._clock.in_threads.add(self)  # it waits for a thread of its own
        await super().shutdown_default_executor(*timeout)

    def _run_in_thread(self, executor: Any, func: Callable[[], T]) -> asyncio.Future[T]:
        in_threads = self._clock.in_threads

        def work() -> T:
            in_threads.add(work)  # it goes on even if its future is cancelled
            try:
                return func()
            finally:
                in_threads.discard(work)

        future = super().run_in_executor(executor, work)
        in_threads.add(future)
        future.add_done_callback(in_threads.discard)
        return future


_run_in_threads = ReadThreads.run


def _run_reads(self: ReadThreads, jobs: Sequence[Job], done: Done) -> None:
    """Unlike an executor, `ReadThreads` does not ask the loop. Other loops than ours are not affected."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, Loop):
        loop.run_reads(self, jobs, done)
    else:
        _run_in_threads(self, jobs, done)


ReadThreads.run = _run_reads  # type: ignore[method-assign]
