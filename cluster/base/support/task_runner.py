"""Runs the background work of a process, so that none of it can fail, hang or end unseen.

A task is a function that does one *attempt* at its work, and returns the pause until the next. After an error the
runner calls it again, with a back-off. The task's state says how that goes:

| state      | meaning                                                                             | alarm             |
|------------|-------------------------------------------------------------------------------------|-------------------|
| `ok`       | The last attempt has succeeded, or the first has not ended.                         |                   |
| `waiting`  | It has raised a TimeTierError. That is foreseen: a peer is down, or a disk is full. |                   |
| `overdue`  | It has been waiting for `OVERDUE_S`.                                                | unless explained  |
| `retrying` | It has raised any other error, which is logged with its traceback, once.            |                   |
| `failing`  | That has gone on for `FAILING_S`.                                                   | yes               |
| `hanging`  | An attempt has made no progress for the task's `within_s`. Its stack is logged.     | yes               |

`actors/monitoring/task_alarms.py` makes alarms of the states. `background_work.py` is another matter: it shares a
node's time between this work and clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from ...errors import TimeTierError
from ..status.tasks import FAILING, HANGING, OK, OVERDUE, RETRYING, WAITING, TaskStatus
from .backoff import Backoff
from .formatting import duration

FAILING_S, FAILING_ATTEMPTS = 60.0, 3  # it takes both
OVERDUE_S = 3_600.0
WITHIN_S = 600.0  # far above the time-outs of calls, and the pauses of an overloaded machine
TICK_S = 30.0  # between two looks for attempts that hang
_RECOVERY_S = 120.0  # an overdue task that has worked for so long without an error has got what it waited for
_ERROR_CHARACTERS = 300

Attempt = Callable[[], Awaitable[float | None]]
"""Does a task's work once. Returns the seconds until the next attempt (may be infinite), or None to end the task."""

logger = logging.getLogger(__name__)


class TaskRunner:
    """The background tasks of `owner`, which the log names. All methods are called on one event loop.

    `clock`: monotonic seconds. `running`: the tasks of asyncio with their names; the loop has only weak references.
    """

    def __init__(self, owner: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.running: dict[asyncio.Task[Any], str] = {}
        self._owner = owner
        self._clock = clock
        self._repeated: dict[str, _Task] = {}
        self._failed: dict[str, _Task] = {}  # work of `spawn` that has ever failed; the code has only so many names
        self._timer: asyncio.TimerHandle | None = None

    def repeat(
        self,
        name: str,
        attempt: Attempt,
        *,
        after_s: float = 0.0,
        wake: asyncio.Event | None = None,
        backoff: Backoff | None = None,
        within_s: float = WITHIN_S,
    ) -> None:
        """Start a task. A former one of this name ends, but is not interrupted in an attempt.

        `after_s`: the pause before the first attempt. `wake`: ends a pause, but no back-off; the attempt clears it.
        `within_s`: an attempt that takes longer hangs, unless it calls `note_progress` that often.
        """
        task = self._repeated[name] = _Task(name, within_s)
        task.running = self.spawn(name, self._repeat(task, attempt, after_s, wake, backoff or Backoff(1.0, 10.0)))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def spawn(self, name: str, work: Coroutine[Any, Any, object]) -> asyncio.Task[Any]:
        """Run work once. It handles the errors that it foresees; after any other it is `failing` at once.

        Only then is it listed. The state lasts until work of the same name succeeds.
        """
        running = asyncio.get_running_loop().create_task(work)
        self.running[running] = name
        running.add_done_callback(self._on_end)
        return running

    def note_progress(self, name: str) -> None:
        """Record that a task's long attempt does not hang."""
        if (task := self._repeated.get(name)) is not None and task.silent_s:
            task.silent_s = 0.0

    def note_success(self, name: str) -> None:
        """Record that a task works, within an attempt that may last for days."""
        if (task := self._repeated.get(name)) is not None:
            self._note_success(task)
        self.note_progress(name)

    def status(self) -> list[TaskStatus]:
        now = self._clock()
        return [task.status(now) for task in (*self._repeated.values(), *self._failed.values())]

    def cancel(self) -> list[asyncio.Task[Any]]:
        """Cancel all work except the caller's own, and return it without waiting for its end."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._repeated = None, {}
        cancelled = [running for running in self.running if running is not asyncio.current_task(running.get_loop())]
        for running in cancelled:
            running.cancel()
        return cancelled

    async def stop(self) -> None:
        """Cancel all work except the caller's own, and wait until it has ended."""
        await asyncio.gather(*self.cancel(), return_exceptions=True)

    async def _repeat(
        self, task: _Task, attempt: Attempt, after_s: float, wake: asyncio.Event | None, backoff: Backoff
    ) -> None:
        if after_s:
            await _pause(after_s, wake)
        while self._repeated.get(task.name) is task:
            task.silent_s = 0.0
            try:
                pause_s = await attempt()
            except (Exception, asyncio.CancelledError) as error:  # of any kind: the next attempt may succeed
                if task.running.cancelling():
                    raise asyncio.CancelledError from None  # else only something that it awaited was cancelled
                self._note_error(task, error, is_foreseen=isinstance(error, TimeTierError))
                pause_s, ends_pause = backoff.next_s(), None
            else:
                self._note_success(task)
                backoff.reset()
                ends_pause = wake
            task.silent_s = None
            if pause_s is None:
                break
            await _pause(pause_s, ends_pause)
        if self._repeated.get(task.name) is task:
            del self._repeated[task.name]

    def _on_end(self, running: asyncio.Task[Any]) -> None:
        name = self.running.pop(running)
        if running.cancelled():
            return
        if (error := running.exception()) is not None:
            task = self._failed.setdefault(name, _Task(name))
            self._note_error(task, error, is_foreseen=False)
            task.state, task.reason = FAILING, f"has failed, and is not retried: {task.last_error}"
        elif name in self._failed:
            self._note_success(self._failed[name])

    def _note_success(self, task: _Task) -> None:
        now = task.succeeded_at = self._clock()
        if task.state in (FAILING, OVERDUE) or task.hangs:
            logger.info("%s: the task %s works again", self._owner, task.name)
        if task.logged and now - task.failed_at >= OVERDUE_S:
            task.logged.clear()  # the same error is news again
        task.state, task.reason, task.failures, task.troubled_at = OK, "", 0, None

    def _note_error(self, task: _Task, error: BaseException, *, is_foreseen: bool) -> None:
        """Record an error as text: its frames may hold an iterator, which keeps the lock of a closed database."""
        now = task.failed_at = self._clock()
        text = error.message if isinstance(error, TimeTierError) else f"{type(error).__name__}: {error}"
        task.last_error = text = text[:_ERROR_CHARACTERS]
        if task.troubled_at is None:
            task.troubled_at = now
        if not is_foreseen:
            task.failures += 1
            task.first_failed_at = now if task.failures == 1 else task.first_failed_at
            is_failing = task.failures >= FAILING_ATTEMPTS and now - task.first_failed_at >= FAILING_S
            task.state = FAILING if is_failing else RETRYING
            task.reason = f"has failed {task.failures:,} times in {duration(now - task.first_failed_at)}: {text}"
            if (origin := _origin(error)) not in task.logged:
                task.logged.add(origin)
                logger.error("%s: the task %s has failed: %s\n%s", self._owner, task.name, text, _traceback(error))
        elif task.state != FAILING:  # a wait does not show that the failure is over
            was_overdue = task.state == OVERDUE
            task.state = OVERDUE if now - task.troubled_at >= OVERDUE_S else WAITING
            task.reason = f"has not succeeded for {duration(now - task.troubled_at)}: {text}"
            if task.state == OVERDUE and not was_overdue:
                logger.warning("%s: the task %s %s\n%s", self._owner, task.name, task.reason, _traceback(error))

    def _tick(self) -> None:
        """Look for attempts that hang. It counts ticks and not time, so a process that was frozen blames no task."""
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick) if self._repeated else None
        for task in self._repeated.values():
            if task.silent_s is not None:
                did_hang = task.hangs
                task.silent_s += TICK_S
                if task.hangs and not did_hang:
                    stack = _stack(task.running)
                    logger.error("%s: the task %s %s\n%s", self._owner, task.name, task.why_hanging(), stack)


class _Task:
    """What the runner knows about a task. Times are monotonic seconds."""

    running: asyncio.Task[Any]

    def __init__(self, name: str, within_s: float = WITHIN_S) -> None:
        self.name = name
        self.within_s = within_s
        self.state, self.reason, self.last_error = OK, "", ""
        self.silent_s: float | None = None  # for which the attempt has made no progress; None between attempts
        self.succeeded_at: float | None = None
        self.troubled_at: float | None = None  # of the first error since the last success
        self.failed_at = self.first_failed_at = 0.0  # of the last error; of the first unforeseen one since a success
        self.failures = 0  # unforeseen errors since the last success
        self.logged: set[tuple[type, str, int]] = set()  # see `_origin`

    @property
    def hangs(self) -> bool:
        return self.silent_s is not None and self.silent_s > self.within_s

    def why_hanging(self) -> str:
        return f"has made no progress for over {duration(self.within_s)}"

    def status(self, now: float) -> TaskStatus:
        state = HANGING if self.hangs else self.state
        if state == OVERDUE and now - self.failed_at > _RECOVERY_S:
            state = WAITING
        return {
            "name": self.name,
            "state": state,
            "reason": self.why_hanging() if self.hangs else self.reason,
            "succeeded_s_ago": None if self.succeeded_at is None else round(now - self.succeeded_at, 1),
            "last_error": self.last_error,
            "last_error_s_ago": round(now - self.failed_at, 1) if self.last_error else None,
        }


async def _pause(pause_s: float, wake: asyncio.Event | None) -> None:
    """Wait, and in any case let other work run."""
    if wake is None or wake.is_set():
        await asyncio.sleep(pause_s if wake is None else 0)
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None if pause_s == math.inf else pause_s):
            await wake.wait()


def _origin(error: BaseException) -> tuple[type, str, int]:
    """Return what tells errors apart for the log: the class, and the file and line that raised it."""
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    return type(error), frame.f_code.co_filename, line


def _traceback(error: BaseException) -> str:
    return "".join(traceback.format_exception(error)).rstrip()


def _stack(running: asyncio.Task[Any]) -> str:
    """Return where a task waits. `Task.get_stack` has only the outermost frame."""
    frames = []
    coroutine: Any = running.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append((frame, frame.f_lineno))
        coroutine = coroutine.cr_await
    return "".join(traceback.StackSummary.extract(frames).format()).rstrip()
