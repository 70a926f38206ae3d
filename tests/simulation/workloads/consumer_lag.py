"""Measures the lag of the consumer group throughout a run, and compares it with what was chosen."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.access.consumers.lag import Bookmarks, measure_groups
from timetier.cluster.access.consumers.positions import OtherGeneration
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script

from ..environment.loop import Boot
from ..plan import BASE_US, TABLE, stream
from ..world import World

TRUE_LAG = "the lag is the age of the oldest change that waits"
_NOW_US = 4 * BASE_US  # the observer's clock stands still beyond all others, so a lag names the time of a write
_ROUNDING_US = 1_000


class LagObserver:
    """Changes come and go during a measurement, so it reads the positions before and after each."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = stream(world.plan.seed, "lag")
        self._bookmarks: Bookmarks = {}
        self._boot: Boot | None = None

    def start(self) -> None:
        self._boot = self._world.new_boot("observer", self._random)
        self._world.loop.spawn(self._boot, self._observe(self._boot))

    def end(self) -> None:
        if self._boot is not None:
            self._world.end_boot(self._boot)

    async def _observe(self, boot: Boot) -> None:
        store = self._world.connect(boot, self._random)
        store.view.wall_s = lambda: _NOW_US / 1e6
        while True:
            await asyncio.sleep(self._random.uniform(0.2, 1.0) * max(1.0, self._world.loop.now / 5))
            with suppress(Unavailable, OtherGeneration):
                await drive(self._check(store.view), store.transport)

    def _check(self, view: Any) -> Script[None]:
        world, group = self._world, Group(view, TABLE, "g")
        if (membership := (yield from group.read()).membership) is None:
            return
        owners, truth = [owner.encode() for owner in world.plan.shape.owners], world.checks.truth
        before, _ = yield from group.positions.read(membership.generation, owners)
        chosen = [truth.of(place.timeline).version for place in before]
        (lag,) = yield from measure_groups(view, TABLE, self._bookmarks)
        after, _ = yield from group.positions.read(membership.generation, owners)
        world.trace.note("observer", f"finds {lag['owners']} owners behind; unknown: {bool(lag['unknown'])}")
        if not len(before) == len(after) == len(owners):
            return
        since_us, earliest_us = _NOW_US - lag["lag_s"] * 1e6, _NOW_US
        for first, last, version in zip(before, after, chosen, strict=True):
            entries = truth.of(first.timeline).entries
            earliest_us = min([earliest_us, *(one.written for at, one in entries.items() if at > first.position)])
            if last.position < version and not lag["unknown"]:  # it has waited all the time
                following = min(at for at in entries if at > last.position)  # versions may jump
                latest_us = max(entry.written for at, entry in entries.items() if first.position < at <= following)
                if since_us > max(latest_us, membership.created_us) + _ROUNDING_US:
                    world.report(TRUE_LAG, f"{last} waits since {latest_us}, not {since_us:.0f}: {lag}")
        if since_us < earliest_us - _ROUNDING_US:
            world.report(TRUE_LAG, f"nothing waits from before {earliest_us}, as {since_us:.0f} says: {lag}")
