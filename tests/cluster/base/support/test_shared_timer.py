"""One timer for many time-outs: each fires once, in its time, unless it was cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from timetier.cluster.base.support.shared_timer import SharedTimer


class Sleeper:
    def __init__(self, then: Callable[[], object] = lambda: None) -> None:
        self.woken: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._then = then

    def wake(self) -> None:
        self.woken.set_result(asyncio.get_running_loop().time())
        self._then()


def test_sleepers_wake_in_their_time_whatever_the_order_in_which_they_came() -> None:
    async def main() -> None:
        timer, now = SharedTimer(), asyncio.get_running_loop().time()
        far, late, early, cancelled = (Sleeper() for _ in range(4))
        for sleeper, seconds in ((far, 3_600), (late, 0.06), (early, 0.03), (cancelled, 0.01)):
            timer.set(sleeper, now + seconds)
        del timer.due[cancelled]
        assert await early.woken > now + 0.029
        assert await late.woken > now + 0.059
        assert not cancelled.woken.done() and list(timer.due) == [far]

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_sleeper_may_cancel_another_or_fail() -> None:
    async def main() -> None:
        timer = SharedTimer()
        cancelled, last = Sleeper(), Sleeper()
        for sleeper in (Sleeper(lambda: timer.due.pop(cancelled)), cancelled, Sleeper(lambda: 1 / 0), last):
            timer.set(sleeper, 0.0)
        await last.woken
        assert not cancelled.woken.done() and not timer.due

    asyncio.run(asyncio.wait_for(main(), 60))
