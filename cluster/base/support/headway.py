"""Tells work that is slow from work that hangs, as on a network drive whose server is gone.

Calls to nodes and pauses end by themselves. Only a call that blocks may never return. So an event loop makes headway
while it turns and waits for no thread, and else whenever a thread ends a job or calls `note_headway`. All this is for
the whole process, which is right for that of a task.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")

_LOOK_EVERY_S = 0.5
_noted_s = [0.0]


def note_headway() -> None:
    """Reset the watchdog of hung threads: the caller's long job has made progress."""
    _noted_s[0] = time.monotonic()


def without_headway_s() -> float:
    """Return for how long nothing has moved."""
    return time.monotonic() - _noted_s[0]


def watch_headway(loop: asyncio.AbstractEventLoop, is_held_back: Callable[[], bool]) -> None:
    """Watch a loop that has not started yet. `is_held_back`: whether its work waits for whoever takes the results."""
    threads = _Threads()

    def look() -> None:
        if not threads.jobs or is_held_back():
            note_headway()
        loop.call_later(_LOOK_EVERY_S, look)

    loop.set_default_executor(threads)
    look()


class _Threads(ThreadPoolExecutor):
    """`jobs`: those that have not ended."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self.jobs: set[Future[Any]] = set()

    def submit(self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        job = super().submit(function, *arguments, **options)
        self.jobs.add(job)
        job.add_done_callback(self._end)
        return job

    def _end(self, job: Future[Any]) -> None:
        self.jobs.discard(job)
        note_headway()
