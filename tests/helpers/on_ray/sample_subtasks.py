"""Subtasks for tests of Ray tasks, in a module that workers can import."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import signal
import time
from pathlib import Path

from timetier.cluster.base.support.headway import note_headway
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.scripting.subtasks import TaskContext


async def die(times: int, context: TaskContext) -> tuple[int, int, int]:
    """Return the attempt, the process and its niceness."""
    if context.attempt < times:
        await asyncio.sleep(0.5)
        os.kill(os.getpid(), signal.SIGKILL)
    context.progress(context.attempt)
    return context.attempt, os.getpid(), os.nice(0)


async def fail(_: TaskContext) -> None:
    raise Corrupt("an error of the share")


async def vanish(context: TaskContext) -> int:
    if not context.attempt:
        raise asyncio.CancelledError
    return context.attempt


def refuse() -> None:
    raise Unavailable("no such folder")


async def flood(path: Path, context: TaskContext) -> None:
    """Deliver output for ever. The file has the number of pieces."""
    try:
        for count in itertools.count():
            await asyncio.to_thread(path.write_text, str(count))
            await context.output(count)
    finally:
        path.unlink()  # noqa: ASYNC240


def open_pipe(path: Path) -> None:
    """Block in the kernel, as on a drive that hangs: the pipe has no writer."""
    path.read_bytes()


async def hang_in_a_task(path: Path, context: TaskContext) -> bool:
    if context.is_task:
        await asyncio.to_thread(open_pipe, path)
    return context.is_task


async def crawl(seconds: int, context: TaskContext) -> bool:
    """Pause, as for a rate limit, and then work in one thread, for so long each."""

    def work() -> None:
        for _ in range(10 * seconds):
            time.sleep(0.1)
            note_headway()

    for _ in range(2):
        logging.getLogger("timetier.trial").warning("the store %s", "throttles")
    await asyncio.sleep(seconds)
    await asyncio.to_thread(work)
    return context.is_task


async def take_a_while(context: TaskContext) -> int:
    context.progress(os.getpid())
    await asyncio.sleep(4)
    return context.attempt
