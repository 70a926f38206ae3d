"""The promise of progress: some owners write all the time, handlers are slow, and still each owner gets its turn.

`Shape.turns` says what else happens. "slow": two workers share the group. "poison": one owner's work kills the worker
at once, until it gives that up. "moves": buckets move, and each worker leaves after one piece of work.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from random import Random
from typing import Any

from ..environment.loop import Boot
from ..plan import TABLE
from .consumers import SimConsumers

FAIR = "every waiting owner gets its turn"
STEADY = "slow handlers cause no rebalancing"
COUNTED = "a worker's death counts as a failure"
HANDLER_S, TAKEOVER_S = 0.3, 1.5
GIVES_UP_AT = 2  # failures
MOST_CLAIMS = 9  # for joining, and to give each worker some of the lively owners


class FairConsumers(SimConsumers):
    def _begin(self) -> None:
        shape = self._world.plan.shape
        self._workers = 2 if shape.turns == "slow" else 1
        self._poison = shape.owners[0] if shape.turns == "poison" else ""
        self._overtaken: Counter[str] = Counter()  # by owner: deliveries of others while it waits
        self._claims: set[int] = set()
        self._deaths = 0
        for number in range(self._workers):
            self._start(number)

    async def _work(self, boot: Boot, random: Random) -> None:
        world = self._world
        table = world.connect(boot, random).table(TABLE)
        while True:
            saved = Counter(self._saved)
            async with table.consume("g", takeover_s=TAKEOVER_S) as consumer:
                async for work in consumer:
                    self._check(boot.name, work, saved)
                    self._check_turn(work)
                    if work.owner == self._poison and work.failures < GIVES_UP_AT:
                        world.later(0.0, partial(self._die, boot))
                        await asyncio.Event().wait()
                    await asyncio.sleep(0.0 if self._is_calm else HANDLER_S * random.uniform(0.8, 1.2))
                    await self._finish(work, len(work.changes), wait=True)
                    if world.plan.shape.turns == "moves" and not self._is_calm:
                        break

    def _die(self, boot: Boot) -> None:
        self._deaths += 1
        if self._deaths > GIVES_UP_AT + 1:  # the first one comes before any renewal
            self._world.report(COUNTED, f"{self._poison} has killed {self._deaths} workers")
        self._world.end_boot(boot)
        self._start(0)

    def _check_turn(self, work: Any) -> None:
        if self._is_calm:
            return
        world, owners = self._world, self._world.plan.shape.owners
        self._claims.add(work._delivery.behind.lease.claim)
        if self._workers > 1 and len(self._claims) > MOST_CLAIMS:
            world.report(STEADY, f"work came under {len(self._claims)} claims")
        for owner in owners:
            waits = owner not in (work.owner, self._poison) and self._history(owner).version > self._done[owner]
            self._overtaken[owner] = self._overtaken[owner] + 1 if waits else 0
            if self._overtaken[owner] > self._workers * len(owners) + self._deaths:
                world.report(FAIR, f"{owner} has waited for {self._overtaken[owner]} deliveries")
