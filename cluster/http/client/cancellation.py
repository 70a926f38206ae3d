"""Notices that the reader of a watch was cancelled and does not come back.

`async for` never closes its iterator, and the traceback of a cancellation can keep that alive until a full garbage
collection. But `asyncio.wait_for` cancels a step, too, and its caller goes on. Only time tells these apart.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod, WeakSet

GRACE_S = 1.0

# One callback for each task, however many watches it reads in its life.
_watchdogs_by_task: WeakKeyDictionary[asyncio.Task[Any], WeakSet[CancellationWatchdog]] = WeakKeyDictionary()


class CancellationWatchdog:
    """A context manager around each step. It calls the method `hang_up` if no step follows a cancellation in time."""

    def __init__(self, hang_up: Callable[[], None]) -> None:
        self._hang_up = WeakMethod(hang_up)  # a watch that is dropped must be freed at once
        self._grace_s = GRACE_S
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        self._stop_timer()
        if (task := asyncio.current_task()) is not None:  # it may also be cancelled between two steps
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
        self._grace_s *= 2  # else a reader that polls with long pauses would only ever connect
        if (hang_up := self._hang_up()) is not None:
            hang_up()


def _on_task_done(task: asyncio.Task[Any]) -> None:
    for watchdog in _watchdogs_by_task.pop(task):
        if task.cancelled():
            watchdog.start_timer()
