"""An in-process cluster in virtual time, in which a test sets the clock of each storage node."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import msgspec
from support import virtual_time
from timetier.cluster.access.catalog.horizon_lowering import lower_horizons
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.clocks import read_clocks
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.infra.transports.base import Handler
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import Message, PeerBatch, SingleMessage
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.topology import Restoring, TablePolicy
from timetier.cluster.model.timelines.version_bases import with_base
from timetier.cluster.operations.scaling.mover import Mover, move_buckets
from timetier.cluster.operations.scaling.placement_log import change, to_groups
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink

from clusters.in_process import InProcessCluster, Node
from clusters.storage_cluster import DAY_US, topology
from clusters.three_tiers import NOW_US, SINK

T = TypeVar("T")

YEAR_US = 365 * DAY_US
HEARD_S = 7.0  # then each replica has new readings of its peers' clocks, and has forgotten the old ones


class ClockedCluster(InProcessCluster):
    """`skew_us`: by replica, the error of its clock. `frozen_us`: time that neither its clock nor its uptime has seen.

    The replicas of further groups share the machines of `names`, the first group.
    `intercept`: may change each message before a node gets it.
    """

    def __init__(self, folder: Path, replicas: int, policy: TablePolicy, buckets: int = 2) -> None:
        super().__init__(folder, topology(buckets=buckets, storage_replicas=replicas, tables={"t": policy}))
        self.policy = policy
        self.names = [f"storage-0-{number}" for number in range(replicas)]
        self.skew_us, self.frozen_us = [0] * replicas, [0] * replicas
        self.passed_us = self._runs = 0
        self.intercept: Callable[[str, Message], None] = lambda _node, _message: None
        self._loop = asyncio.get_running_loop()
        self._random = Random(0)
        self._formatted: set[str] = set()
        self.store = AsyncStore(self.network.transport("user"), self.topology, self, random=Random(1))
        self.table = self.store.table("t")

    async def fetch(self, known_epoch: int, timeout_s: float) -> None:
        """See `TopologySource`: `change_topology` tells the client itself."""
        await asyncio.sleep(timeout_s)

    def now_us(self) -> int:
        """Return the true time."""
        return NOW_US + self.passed_us + int(self._loop.time() * 1e6)

    async def start(self, *names: str, wait: bool = True) -> None:
        """Start these storage nodes, or all that don't run. `wait`: until all that run vote."""
        for name in names or self.topology.node_names():
            if name.startswith("storage-") and name not in self.storage:
                number = int(name.rpartition("-")[2])
                await self.start_storage_node(
                    name,
                    may_format=name not in self._formatted,
                    may_learn=True,
                    seed=self._random.getrandbits(32),
                    clock=self._loop.time,
                    wall_us=lambda n=number: self.now_us() - self.frozen_us[n] + self.skew_us[n],
                    uptime_s=lambda n=number: (self.now_us() - self.frozen_us[n] - NOW_US) / 1e6,
                    flush_in_place_s=1.0,
                )
                self._formatted.add(name)
        if wait:
            await self.ready()
            await asyncio.sleep(0.5)

    async def restart(self, *names: str, wiped: bool = False) -> None:
        """Stop storage nodes together and start them again, until all have heard one another."""
        await self.stop_nodes(*names)
        for name in names if wiped else ():
            shutil.rmtree(self.folder / name)
        await self.start(*names)
        await asyncio.sleep(HEARD_S)

    def change_topology(self, **changes: Any) -> None:
        super().change_topology(**changes)
        self.store.view.update(self.topology)

    def change_policy(self, **changes: int) -> None:
        """Change fields of the table's policy."""
        self.policy = msgspec.structs.replace(self.policy, **changes)
        self.change_topology(tables={"t": self.policy})

    async def raise_version_base(self, table: str, base: int) -> None:
        self.change_topology(version_bases=with_base(self.topology.version_bases, table, base))

    async def set_restoring(self, restore: str, phase: str) -> None:
        """See `RestoreControl`."""
        self.change_topology(restoring=Restoring(restore, phase) if phase else None)

    async def add_group(self) -> None:
        """Start a second storage group, and move its buckets to it."""

        async def publish(rebalancing: Rebalancing) -> None:
            self.change_topology(rebalancing=rebalancing)

        self.change_topology(storage_groups=2, rebalancing=Rebalancing(0, 1, 2))
        await self.start()
        await self.start_cache_node("cache-1-0", clock=self._loop.time, seed=0)
        await self.run(change(self.store.view, to_groups(self.store.view.routing, 2)))
        await move_buckets(Mover(self.store.view), self.client, publish)

    async def confirm(self, *names: str) -> None:
        """Confirm the clocks as an operator does: at these storage nodes, or at all that run."""
        await self.run(read_clocks(self.store.view, names or list(self.storage), confirm=True))
        await asyncio.sleep(HEARD_S)

    async def set_all_clocks(self, skew_us: int) -> None:
        """Step every clock, as on a single machine."""
        self.skew_us = [skew_us] * len(self.names)
        await asyncio.sleep(HEARD_S)

    def first_replica(self, owner: str) -> int:
        """Return the replica that proposes the writes of a timeline."""
        key = timeline_key(b"t", owner.encode(), self.topology.buckets)
        return self.names.index(self.store.view.routing.storage_order(key)[0])

    def alarms(self) -> dict[str, list[str]]:
        """Return the alarms of the storage nodes that have any."""
        return {name: alarms for name, node in self.storage.items() if (alarms := node.status()["alarms"])}

    async def values(self, owner: str) -> list[bytes]:
        """Return the values of a timeline, oldest first."""
        return [item.value for item in reversed((await self.table.timeline(owner, limit=1_000)).items)]

    async def run(self, script: Script[T]) -> T:
        return await drive(script, self.client)

    async def sink(self, before: int | None = None, **options: Any) -> SinkReport:
        """Run the sink on the machine of replica 0, and let the replicas evict. `options`: of its script."""
        await asyncio.sleep(0.1)
        self._runs, now_us = self._runs + 1, self.now_us() + self.skew_us[0]
        cut_offs = chosen_cut_offs(self.policy, now_us, before=before, by_event_time=before is not None)
        tasks = [TableSink(b"t", self.policy, cut_offs)]
        failures = await self.run(lower_horizons(self.store.view, range(self.topology.storage_groups)))
        report = await self.run(
            sink(self.store.view, tasks, run=f"run{self._runs}", now_us=now_us, settings=SINK, **options)
        )
        report.errors += failures
        await asyncio.sleep(0.5)
        return report

    def withhold(self, name: str, concerns: Callable[[bytes], bool]) -> None:
        """Keep a replica behind on some timelines: it gets no message of its peers about them."""

        def intercept(node: str, message: Message) -> None:
            if node == name and isinstance(message, PeerBatch):
                singles = [one for one in message.messages if isinstance(one, SingleMessage)]
                message.messages = [one for one in singles if not concerns(one.timeline)]

        self.intercept = intercept

    def handler_of(self, name: str, node: Node) -> Handler:
        async def handle(message: Message) -> Message | None:
            self.intercept(name, message)
            return await node.handle(message)

        return handle


def play(
    folder: Path,
    steps: Callable[[ClockedCluster], Awaitable[None]],
    *,
    replicas: int = 3,
    buckets: int = 2,
    skew_us: int = 0,
    **policy: Any,
) -> None:
    """Take the steps of a test on a new cluster.

    `skew_us`: the error of all clocks at its birth. `policy`: fields of the `TablePolicy` of its table.
    """

    async def main() -> None:
        loop = asyncio.get_running_loop()
        whole = TablePolicy(**{"per_second": 1_000_000, "cold_after": 30 * DAY_US, "window": 30 * DAY_US, **policy})
        async with ClockedCluster(folder, replicas, whole, buckets) as cluster, cluster.store:
            cluster.skew_us = [skew_us] * replicas
            await cluster.start()
            await cluster.start_cold_nodes(clock=loop.time)
            await cluster.start_cache_node("cache-0-0", clock=loop.time, seed=0)
            await steps(cluster)

    virtual_time.run(main())
