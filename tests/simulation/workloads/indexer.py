"""A process that follows `Table.changes` during a run, and checks each page against what was chosen."""

from __future__ import annotations

import asyncio
from typing import Any

from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import timeline_key

from ..checks.slowness import NONE_FAILS_IN_MOVES
from ..plan import BUCKETS, TABLE, stream
from ..world import World

GUARANTEE = "every change of a table is told"


class SimIndexer:
    """Stands among the watchers of a run. `changes`, `restarts`: how many it has received."""

    def __init__(self, world: World) -> None:
        self.changes = self.restarts = 0
        self._world = world
        self._random = stream(world.plan.seed, "indexer")
        self._told: dict[str, int] = {}
        self._boot = world.new_boot("indexer", self._random)
        world.loop.spawn(self._boot, self._follow())

    def end(self) -> None:
        """Kill it."""
        self._world.end_boot(self._boot)

    def behind(self) -> str:
        """Return a last change that it was not told, "" if there is none."""
        return self._lacking(self._chosen())

    def _chosen(self) -> dict[str, int]:
        truth, owners = self._world.checks.truth, self._world.plan.shape.owners
        return {owner: truth.of(timeline_key(TABLE.encode(), owner.encode(), BUCKETS)).version for owner in owners}

    def _lacking(self, chosen: dict[str, int]) -> str:
        lacking = [(owner, version) for owner, version in chosen.items() if self._told.get(owner, 0) < version]
        return f"the indexer was not told {lacking}, only {self._told}" if lacking else ""

    async def _follow(self) -> None:
        world, cursor = self._world, None
        table: Any = world.connect(self._boot, self._random).table(TABLE)
        while True:
            await asyncio.sleep(self._random.choice([0.002, 0.01, 0.01, 0.03, 0.03, 0.1, 0.4]))
            before, rebalancing = self._chosen(), table.store.view.routing.topology.rebalancing
            try:
                page = await table.changes(cursor)
            except Unavailable as error:
                if world.slowness.only_moves:
                    world.report(NONE_FAILS_IN_MOVES, f"changes: {error}")
                continue
            except Exception as error:
                world.report(GUARANTEE, repr(error))
                raise
            world.trace.note("indexer", f"is told {page.changed}, more={page.more}, restart={page.restart}")
            if page.restart:
                self._told.clear()
            self.restarts += page.restart
            self.changes += len(page.changed)
            chosen = self._chosen()
            for owner, version in page.changed:
                if version > chosen.get(owner, version):
                    world.report(GUARANTEE, f"version {version} of {owner} is told before it is chosen")
                self._told[owner] = max(version, self._told.get(owner, 0))
            is_still = rebalancing == table.store.view.routing.topology.rebalancing and (
                rebalancing is None or rebalancing.done
            )
            if is_still and not page.more and (lacking := self._lacking(before)):
                world.report(GUARANTEE, lacking)
            cursor = page.cursor
