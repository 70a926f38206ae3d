"""A second cluster on the prefix of the first: the same production services, on a network and disks of its own.

Only what it does to the object store is checked (`checks/objects.py`), and that it has no unforeseen errors.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import msgspec

from ..checks.run_checks import RunChecks
from ..environment.loop import SimLoop
from ..environment.object_store import SimObjectStore, StoreConditions
from ..plan import Fault, Plan, stream
from ..trace import SharedTrace, Trace
from ..world import World
from .jobs import Jobs, until

START_S = 3.0  # it may have been copied with a replica that can't vote
DAYS_ON = 8  # all of its rows are old, and its sink compares all files with its links


class Twin(World):
    """`kind`: one of these.

    - "clone": the original's folders as they are now, with their stamps.
    - "copied cluster": copies of their files, which have other stamps.
    - "restored cluster": the same rows and links under another cluster id. See `restored_world.py` for restores.
    - "new cluster": another id, and no data.
    """

    def __init__(self, original: World, kind: str) -> None:
        self.label = f"the {kind}"
        self._original = original
        seed = stream(original.plan.seed, f"{kind} at {original.loop.now}").getrandbits(40)
        super().__init__(Plan(seed, replace(original.plan.shape, changes_store=True)), self._note)
        if kind in ("restored cluster", "new cluster"):
            self.topology = msgspec.structs.replace(self.topology, cluster_id=kind)
        for name, node in self.nodes.items():
            node.topology = self.topology
            if node.tier == "storage" and kind != "new cluster":
                node.disk.engines, node.disk.identity = original.nodes[name].disk.copy_folder()
                if node.disk.identity is not None:
                    node.disk.identity["cluster_id"] = self.topology.cluster_id
                self.formatted.add(name)
            if kind == "clone":
                node.stamp = original.nodes[name].stamp
        self.jobs = Jobs(self)

    def _surroundings(self, verbose: bool) -> tuple[SimLoop, Trace, SimObjectStore]:
        return self._original.loop, SharedTrace(self._original.trace, "twin's"), self._original.objects

    def _make_checks(self) -> RunChecks:
        unchecked: Any = _Unchecked()
        checks: RunChecks = unchecked
        return checks

    def _note(self, guarantee: str, how: str) -> None:
        if guarantee == "no unforeseen errors":
            self._original.report(guarantee, f"{self.label}: {how}")

    async def begin(self) -> None:
        """Start the nodes, and give the sink something to write."""
        self.start_all()
        ends_s = self.loop.now + START_S
        await until(lambda: not self.unready() or self.loop.now > ends_s)
        self.jobs.write_old_items("twin-writer")
        await self.jobs.idle()

    def stop(self) -> None:
        """Stop the nodes."""
        for name in self.nodes:
            self.crash(name, "the cluster is stopped")


async def run_twin(world: World, fault: Fault) -> None:
    """Run the sink of a cluster that does not own the prefix; with an `amount`, move it to disks of its own then."""
    twin = Twin(world, fault.kind)
    await twin.begin()
    for number in range(2):  # the second would remove what the first has found dead
        twin.jobs.run_sink(f"twin-sink-{number}", days_on=DAYS_ON)
        await twin.jobs.idle()
    if fault.amount:
        twin.jobs.change_store("twin-mover", "", 1)
        await twin.jobs.idle()
    twin.stop()
    world.counters["twins"] += 1


async def contest(world: World) -> None:
    """Run the original's sink, while a clone runs its own or a copy adopts the prefix."""
    random, checks, jobs = stream(world.plan.seed, "contest"), world.checks.objects, Jobs(world)
    is_clone = world.plan.shape.contest == "clone"
    twin = Twin(world, "clone" if is_clone else "copied cluster")
    jobs.write_old_items("writer")
    await twin.begin()
    await jobs.idle()
    checks.is_contested = True
    world.objects.conditions = StoreConditions(more_s=random.choice([0.0, 0.1, 0.1]))

    def adopted() -> None:
        checks.adopted_s = world.loop.now
        world.counters["adoptions"] += 1

    for number in range(2):
        jobs.run_sink(f"contest-{number}", days_on=DAYS_ON)
        if is_clone:
            await asyncio.sleep(random.choice([0.0, 0.0, 0.3]) * random.random())
        elif not number:
            await asyncio.sleep(random.uniform(0.0, 0.1 + 10 * world.objects.conditions.more_s))
            twin.jobs.claim("adopt", adopt=True, then=adopted)
            await twin.jobs.idle()
        twin.jobs.run_sink(f"twin-contest-{number}", days_on=DAYS_ON)
        await twin.jobs.idle()
        await jobs.idle()
    twin.stop()


class _Unchecked:
    """Stands for all checks and their methods."""

    grace_s = 0.0

    def __getattr__(self, name: str) -> _Unchecked:
        return self

    def __call__(self, *arguments: Any) -> None:
        """Check nothing."""
