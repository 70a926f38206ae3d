"""Closes a watch's connection when its reader has been cancelled and does not resume.

`async for` never closes its iterator, and the traceback of a cancellation can keep the iterator alive until a full
garbage collection. Closing on every cancellation would be wrong, because `asyncio.wait_for` also cancels a read, and
its caller carries on. A grace period distinguishes the two cases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod, WeakSet

GRACE_S = 1.0

# Each task gets a single done callback, however many watches it reads.
_watchdogs_by_task: WeakKeyDictionary[asyncio.Task[Any], WeakSet[CancellationWatchdog]] = WeakKeyDictionary()


class CancellationWatchdog:
    """A context manager for each read of a watch. It calls `hang_up` if no read follows soon after a cancellation."""

    def __init__(self, hang_up: Callable[[], None]) -> None:
        self._hang_up = WeakMethod(hang_up)  # a strong reference would keep an unused watch from being freed
        self._grace_s = GRACE_S
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        self._stop_timer()
        if (task := asyncio.current_task()) is not None:  # the task may also be cancelled between two reads
            if task not in _watchdogs_by_task:
                _watchdogs_by_task[task] = WeakSet()
                task.add_done_callback(_on_task_done)
            _watchdogs_by_task[task].add(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, asyncio.CancelledError):
            self.start_timer()
        else:
            self._stop_timer()

    def start_timer(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._grace_s, self._expire)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self) -> None:
        self._timer = None
        self._grace_s *= 2  # otherwise a reader that polls rarely would spend every poll reconnecting
        if (hang_up := self._hang_up()) is not None:
            hang_up()


def _on_task_done(task: asyncio.Task[Any]) -> None:
    for watchdog in _watchdogs_by_task.pop(task):
        if task.cancelled():
            watchdog.start_timer()
