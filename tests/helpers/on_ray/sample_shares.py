"""Shares for tests of Ray tasks, in a module that workers can import."""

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
from timetier.cluster.infra.scripting.shares import Site


async def die(times: int, site: Site) -> tuple[int, int, int]:
    """Return the attempt, the process and its niceness."""
    if site.attempt < times:
        await asyncio.sleep(0.5)
        os.kill(os.getpid(), signal.SIGKILL)
    site.progress(site.attempt)
    return site.attempt, os.getpid(), os.nice(0)


async def fail(_: Site) -> None:
    raise Corrupt("an error of the share")


async def vanish(site: Site) -> int:
    if not site.attempt:
        raise asyncio.CancelledError
    return site.attempt


def refuse() -> None:
    raise Unavailable("no such folder")


async def flood(path: Path, site: Site) -> None:
    """Deliver output for ever. The file has the number of pieces."""
    try:
        for count in itertools.count():
            await asyncio.to_thread(path.write_text, str(count))
            await site.output(count)
    finally:
        path.unlink()  # noqa: ASYNC240


def open_pipe(path: Path) -> None:
    """Block in the kernel, as on a drive that hangs: the pipe has no writer."""
    path.read_bytes()


async def hang_in_a_task(path: Path, site: Site) -> bool:
    if site.is_task:
        await asyncio.to_thread(open_pipe, path)
    return site.is_task


async def crawl(seconds: int, site: Site) -> bool:
    """Pause, as for a rate limit, and then work in one thread, for so long each."""

    def work() -> None:
        for _ in range(10 * seconds):
            time.sleep(0.1)
            note_headway()

    for _ in range(2):
        logging.getLogger("timetier.trial").warning("the store %s", "throttles")
    await asyncio.sleep(seconds)
    await asyncio.to_thread(work)
    return site.is_task


async def take_a_while(site: Site) -> int:
    site.progress(os.getpid())
    await asyncio.sleep(4)
    return site.attempt
