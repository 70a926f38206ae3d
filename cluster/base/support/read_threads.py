"""Threads for short accesses to a disk.

A job reads only a block or two, so passing it to a thread and back is most of its cost. Unlike an executor, these
threads need no future for a job, and wake the event loop once for all jobs of a message.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import SimpleQueue

Job = Callable[[], None]
Done = Callable[[Exception | None], None]
"""Called on the event loop when all jobs have ended, with the error of one if any has failed."""


@dataclass(slots=True)
class _Jobs:
    """Jobs that were passed together. `left`: a mark for each that has not ended; the last one to be taken is True."""

    left: list[bool]
    loop: asyncio.AbstractEventLoop
    done: Done
    error: Exception | None = None


class ReadThreads:
    """Up to `most` threads, which are started as they are needed. All methods are called on the event loop."""

    def __init__(self, name: str, most: int) -> None:
        self.started = 0
        self._name = name
        self._most = most
        self._queue: SimpleQueue[tuple[Job, _Jobs] | None] = SimpleQueue()
        self._unfinished = 0

    def run(self, jobs: Sequence[Job], done: Done) -> None:
        """Run one or more jobs, in the order of their arrival. The caller bounds how many are unfinished."""
        loop = asyncio.get_running_loop()
        try:
            while self.started < min(self._most, self._unfinished + len(jobs)):
                threading.Thread(target=_work, args=(self._queue,), name=self._name, daemon=True).start()
                self.started += 1
        except RuntimeError as error:  # the system allows no further thread
            if not self.started:
                loop.call_soon(done, error)
                return

        def ended(error: Exception | None) -> None:
            self._unfinished -= len(jobs)
            done(error)

        self._unfinished += len(jobs)
        together = _Jobs([True] + [False] * (len(jobs) - 1), loop, ended)
        for job in jobs:
            self._queue.put((job, together))

    def stop(self) -> None:
        """Have the threads end after the jobs that they were given."""
        for _ in range(self.started):
            self._queue.put(None)


def _work(queue: SimpleQueue[tuple[Job, _Jobs] | None]) -> None:
    while (taken := queue.get()) is not None:
        _run(*taken)
        del taken  # or an idle thread would keep the engine of an earlier boot


def _run(job: Job, together: _Jobs) -> None:
    try:
        job()
    except Exception as error:
        together.error = error
    if together.left.pop():
        with contextlib.suppress(RuntimeError):  # the loop is closed
            together.loop.call_soon_threadsafe(together.done, together.error)
