"""A deterministic asyncio event loop with virtual time: many processes of a cluster in one thread.

Nothing ever waits in real time. Time jumps to the next timer; work for threads is executed on the loop, after a random
virtual delay. Each handle runs in a context that determines its `Boot` (one run of one process): handles of a paused
boot are held until it resumes, those of a slow one are queued, and those of a crashed boot are dropped. So the services
run unchanged, and a process can crash or pause between any two of its steps.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from random import Random
from typing import Any, TypeVar

T = TypeVar("T")

STEP_S = 1e-6  # virtual duration of one callback, so that time advances even in a busy loop
MAX_STEPS = 5_000_000  # per run


class Crashed(BaseException):
    """The process that executes this has crashed. Only the loop may catch it."""


class Stuck(Exception):
    """The simulated cluster did not reach the expected state."""


class Boot:
    """One run of one process, from start to crash. `io_s`: draws the duration of one piece of work in a thread.

    `turn_s`: processor time per callback, on a machine that is busy with other work; 0 for none. `line`: queued
    callbacks.
    """

    def __init__(self, name: str, io_s: Callable[[], float]) -> None:
        self.name = name
        self.io_s = io_s
        self.dead = False
        self.paused = False
        self.held: list[Handle] = []
        self.turn_s = 0.0
        self.line: deque[Handle] = deque()
        self.busy = False
        self.context = contextvars.Context()
        self.context.run(_BOOT.set, self)
        self.tasks: list[asyncio.Task[Any]] = []
        self._prune_at = 64

    def keep(self, task: asyncio.Task[Any]) -> None:
        """Keep a reference to a task.

        Tasks of a crashed boot must not be garbage-collected before the end of the run: their `finally` blocks would
        run then, in the middle of another boot.
        """
        self.tasks.append(task)
        if len(self.tasks) > self._prune_at and not self.dead:
            self.tasks = [kept for kept in self.tasks if not kept.done()]
            self._prune_at = 2 * len(self.tasks) + 64


WORLD = contextvars.Context()
"""Context of everything that belongs to no process: the network, the faults, the checks."""

_BOOT: contextvars.ContextVar[Boot | None] = contextvars.ContextVar("life", default=None)


class Handle:
    """A callback that is due, of one boot (None: of the environment of the processes)."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context", "_when", "boot", "has_turn")

    def __init__(
        self, when: float, callback: Callable[..., Any], args: tuple[Any, ...], context: contextvars.Context
    ) -> None:
        self._when = when
        self._callback = callback
        self._args = args
        self._context = context
        self._cancelled = False
        self.has_turn = False
        self.boot: Boot | None = context.get(_BOOT)

    def cancel(self) -> None:
        """Cancel the callback."""
        self._cancelled = True
        self._args = ()

    def cancelled(self) -> bool:
        """Return whether it was cancelled."""
        return self._cancelled

    def when(self) -> float:
        """Return the virtual time at which it is due."""
        return self._when


class SimLoop(asyncio.AbstractEventLoop):
    """The loop. `on_error(boot, error)` is called with uncaught exceptions of callbacks."""

    def __init__(self, on_error: Callable[[Boot | None, BaseException], None]) -> None:
        self.now = 0.0
        self.steps = 0
        self.current: Boot | None = None
        self._on_error = on_error
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._timer_number = 0
        self._closed = False
        self._workers: dict[Executor | None, list[float]] = {}
        self._spawned: list[asyncio.Task[Any]] = []

    # ------------------------------------------------------------ boots

    def pause(self, boot: Boot) -> None:
        """Pause a process."""
        boot.paused = True

    def resume(self, boot: Boot) -> None:
        """Resume a process: all held callbacks become ready at once, in order."""
        boot.paused = False
        self._ready.extend(boot.held)
        boot.held = []

    def slow_down(self, boot: Boot, turn_s: float) -> None:
        """Make each callback of a process take `turn_s`, and delay those after it; 0 ends that."""
        boot.turn_s = turn_s

    def _take_turn(self, boot: Boot) -> None:
        """Schedule the next callback of a slow process."""
        boot.busy = False
        if boot.dead or not boot.line:
            return
        if not boot.turn_s:
            self._ready.extend(boot.line)
            boot.line.clear()
            return
        handle = boot.line.popleft()
        while handle._cancelled and boot.line:
            handle = boot.line.popleft()
        handle.has_turn = True
        self._ready.append(handle)
        self._rest(boot)

    def _rest(self, boot: Boot) -> None:
        """Keep a slow process busy for one turn."""
        boot.busy = True
        self.call_later(boot.turn_s, self._take_turn, boot, context=WORLD)

    def spawn(self, boot: Boot, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a boot."""
        task = self.create_task(work, context=boot.context)
        self._spawned.append(task)
        return task

    def errors_of_spawned(self) -> list[BaseException]:
        """Return the exceptions that have ended coroutines of `spawn`."""
        return [error for task in self._spawned if task.done() and not task.cancelled() and (error := task.exception())]

    # ------------------------------------------------------------ running

    def run(self, until: Callable[[], bool], limit_s: float) -> bool:
        """Run until the condition holds, at most `limit_s` virtual seconds. Return whether it holds."""
        end = self.now + limit_s
        events._set_running_loop(self)
        try:
            while not until():
                if not self._advance(end):
                    return False
                self._run_ready()
            return True
        finally:
            events._set_running_loop(None)

    def _advance(self, end: float) -> bool:
        """Make due timers ready, and advance time if nothing is ready. Return False at the end."""
        timers, ready = self._timers, self._ready
        if not ready:
            while timers and timers[0][2]._cancelled:
                heapq.heappop(timers)
            when = timers[0][0] if timers else end
            self.now = max(self.now, min(when, end))
        if self.now >= end:
            return False
        while timers and timers[0][0] <= self.now:
            handle = heapq.heappop(timers)[2]
            if not handle._cancelled:
                ready.append(handle)
        return True

    def _run_ready(self) -> None:
        ready = self._ready
        for _ in range(len(ready)):
            handle = ready.popleft()
            boot = handle.boot
            if handle._cancelled:
                continue
            if boot is not None:
                if boot.dead:
                    continue
                if boot.paused:
                    boot.held.append(handle)
                    continue
                if (boot.turn_s or boot.line) and not handle.has_turn:
                    boot.line.append(handle)
                    if not boot.busy:
                        self._rest(boot)
                    continue
            self.current = boot
            self.now += STEP_S
            self.steps += 1
            try:
                handle._context.run(handle._callback, *handle._args)
            except Crashed:
                continue  # its boot is over; its scheduled callbacks are dropped
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:
                self._on_error(boot, error)
        self.current = None
        if self.steps > MAX_STEPS:
            raise Stuck(f"more than {MAX_STEPS} steps")

    # ------------------------------------------------------------ asyncio's interface

    def time(self) -> float:
        return self.now

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        handle = Handle(self.now, callback, args, contextvars.copy_context() if context is None else context)
        if not self._closed and not (handle.boot is not None and handle.boot.dead):
            self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        handle = Handle(when, callback, args, contextvars.copy_context() if context is None else context)
        if not self._closed and not (handle.boot is not None and handle.boot.dead):
            self._timer_number += 1
            heapq.heappush(self._timers, (when, self._timer_number, handle))
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: contextvars.Context | None = None
    ) -> asyncio.Task[T]:
        if context is None:
            context = contextvars.copy_context()
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        boot = context.get(_BOOT)
        if boot is not None:
            boot.keep(task)
        return task

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Execute the work on the loop, at the time at which a thread of the executor would have finished it.

        If the work is a method of an object with a method `work_begins(name)`, that is called when the work starts.
        """
        begins = getattr(getattr(func, "__self__", None), "work_begins", None)
        if begins is not None:
            begins(func.__name__)
        future: asyncio.Future[T] = self.create_future()
        boot = _BOOT.get()
        work_s = boot.io_s() if boot is not None else 0.0
        if executor is None:
            done_at = self.now + work_s
        else:
            workers = self._workers.setdefault(executor, [0.0] * getattr(executor, "_max_workers", 1))
            done_at = max(self.now, heapq.heappop(workers)) + work_s
            heapq.heappush(workers, done_at)
        self.call_at(done_at, _work, future, func, args)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore destroyed tasks and unretrieved errors: relevant ones are detected where they occur."""

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Do nothing, like `call_exception_handler`."""

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self._closed

    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        """Drop everything."""
        self._closed = True
        self._ready.clear()
        self._timers.clear()


def _work(future: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]) -> None:
    try:
        result = func(*args)
    except Exception as error:
        if not future.cancelled():
            future.set_exception(error)
    else:
        if not future.cancelled():
            future.set_result(result)


def io_times(random: Random, low_s: float, high_s: float) -> Callable[[], float]:
    """Return random durations of disk operations: mostly short, occasionally ten times as long."""

    def draw() -> float:
        stretch = 10.0 if random.random() < 0.03 else 1.0
        return random.uniform(low_s, high_s) * stretch

    return draw
