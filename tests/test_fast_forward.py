"""The event loop of `support/fast_forward.py` skips waiting, but never the work of a thread."""

from __future__ import annotations

import asyncio
import time

from support import fast_forward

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
