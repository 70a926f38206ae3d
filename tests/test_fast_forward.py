"""The event loop of `support/fast_forward.py` skips waiting, but never the work of a thread."""

from __future__ import annotations

import asyncio
import time

from support import fast_forward
from timetier.cluster.support.read_threads import ReadThreads

DAY_S = 86_400


def test_a_timer_of_a_day_ends_and_the_clock_of_nodes_shows_it() -> None:
    async def wait() -> float:
        now = fast_forward.clock()
        began = now()
        await asyncio.sleep(DAY_S + 1)
        return now() - began

    assert fast_forward.run(wait()) > DAY_S


def test_a_time_limit_does_not_overtake_a_thread() -> None:
    def work() -> str:
        time.sleep(0.05)
        return "done"

    assert fast_forward.run(asyncio.wait_for(asyncio.to_thread(work), DAY_S)) == "done"


def test_a_time_limit_does_not_overtake_a_read_and_waiting_is_skipped_again_after_it() -> None:
    async def read() -> None:
        threads, ended = ReadThreads("read", 1), asyncio.Event()
        threads.run([lambda: time.sleep(0.05)], lambda _: ended.set())
        threads.stop()
        await asyncio.wait_for(ended.wait(), DAY_S)
        await asyncio.sleep(DAY_S)

    fast_forward.run(read())
