"""An in-process cluster of several storage and cold groups in virtual time, in which a test takes a group down."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, TypeVar

from servers.paired_gateway import start_paired
from support import virtual_time
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.http.client.store import RemoteStore, connect
from timetier.cluster.api.http.gateway.rights import ALL_TABLES, VERBS, Rights
from timetier.cluster.api.http.gateway.server import Gateway
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.infra.transports.base import Handler
from timetier.cluster.model.config.gateway import GatewayConfig
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.messages import Message, Ping
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.operations.scaling.mover import Mover, move_buckets
from timetier.cluster.operations.scaling.placement_log import change, to_groups
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import TableSink, sink

from clusters.in_process import InProcessCluster, Node
from clusters.storage_cluster import POLICY, topology
from clusters.three_tiers import SINK

T = TypeVar("T")

SUNK_BEFORE = 1_000
FAULTS = ("silent", "gone", "answers pings", "refuses")


class ManyGroups(InProcessCluster):
    """`store`, `table`: of a first client. `seen`: is called with each message before a node gets it."""

    def __init__(self, folder: Path, **shape: Any) -> None:
        usual = {"buckets": 256, "storage_groups": 4, "cold_groups": 2, "storage_replicas": 1, "cold_replicas": 1}
        super().__init__(folder, topology(**usual | shape, default_table=POLICY))
        self.seen: Callable[[str, Message], None] = lambda _node, _message: None
        self.now = asyncio.get_running_loop().time
        self._faults: dict[str, tuple[str, asyncio.Event]] = {}
        self._delays_s: dict[str, float] = {}
        self._numbers = count()
        self._stores: list[AsyncStore] = []
        self.store = self.connect()
        self.table = self.store.table("t")

    async def __aexit__(self, *exc: object) -> None:
        for store in self._stores:
            await store.close()
        await super().__aexit__(*exc)

    async def start(self) -> None:
        """Start the nodes that don't run."""
        for name in self.topology.node_names():
            if name not in self.nodes and name.startswith("storage"):
                await self.start_storage_node(name, clock=self.now, flush_in_place_s=1.0)
            elif name not in self.nodes and name.startswith("cache"):
                await self.start_cache_node(name, clock=self.now)
        await self.start_cold_nodes(clock=self.now)
        await self.ready()

    def connect(self) -> AsyncStore:
        """Return another client, which knows of no outage."""
        name = f"user-{next(self._numbers)}"
        # Request ids come from the seed and the second, and a backup brings those of its own cluster along.
        random = Random(f"{self.topology.cluster_id} {name}")
        self._stores.append(AsyncStore(self.network.transport(name), self.topology, self, random=random))
        return self._stores[-1]

    async def fetch(self, known_epoch: int, timeout_s: float) -> None:
        """See `TopologySource`: `change_topology` tells the clients itself."""
        await asyncio.sleep(timeout_s)

    def change_topology(self, **changes: Any) -> None:
        super().change_topology(**changes)
        for store in self._stores:
            store.view.update(self.topology)

    async def run(self, script: Script[T]) -> T:
        return await drive(script, self.client)

    @asynccontextmanager
    async def gateway(self) -> AsyncIterator[tuple[Gateway, RemoteStore]]:
        """Yield a gateway with a client of its own, and a store that has all rights there."""
        async with AsyncExitStack() as stack:
            rights = Rights(name=f"app-{next(self._numbers)}", tables=(ALL_TABLES,), verbs=(*VERBS, "consume", "issue"))
            token, gateway = await create_token(self.store, rights), Gateway(self.connect(), GatewayConfig(port=0))
            await start_paired(gateway)
            stack.push_async_callback(gateway.drain, 0.1)
            yield gateway, await stack.enter_async_context(await connect(gateway.url, token, None))

    # ------------------------------------------------------------ where things are

    def groups_of(self, timeline: bytes) -> set[str]:
        """Return the names of the storage group and the cold group of a timeline."""
        routing, bucket = Routing(self.topology), bucket_of(timeline)
        return {f"storage group {routing.storage_group_of(bucket)}", f"cold group {routing.cold_group_of(bucket)}"}

    def split(self, owners: list[str], group: str) -> tuple[list[str], list[str]]:
        """Return the owners of the table "t" that are not in a group, and those that are."""
        inside = [one for one in owners if group in self.groups_of(timeline_key(b"t", one.encode(), 256))]
        return [one for one in owners if one not in inside], inside

    async def sink(self, table: bytes = b"t") -> None:
        """Have the items before `SUNK_BEFORE` sink, and leave the storage tier."""
        await self.agree()
        now_us = time.time_ns() // 1_000
        policy = self.store.view.routing.policy(table.decode())
        tasks = [TableSink(table, policy, chosen_cut_offs(policy, now_us, before=SUNK_BEFORE, by_event_time=True))]
        report = await self.run(
            sink(self.store.view, tasks, run=f"run{next(self._numbers)}", now_us=now_us, settings=SINK)
        )
        assert not report.errors, report.errors
        await asyncio.sleep(0.5)
        await self.quiesce()

    async def begin_move(self) -> None:
        """Add a storage group, and move about half of its buckets to it."""
        low = self.topology.storage_groups

        async def publish(rebalancing: Rebalancing) -> None:
            self.change_topology(rebalancing=rebalancing)
            if rebalancing.moved >= self.topology.buckets // (low + 1) // 2:
                raise StopAsyncIteration

        self.change_topology(storage_groups=low + 1, rebalancing=Rebalancing(0, low, low + 1))
        await self.start()
        await self.run(change(self.store.view, to_groups(self.store.view.routing, low + 1)))
        with suppress(StopAsyncIteration):
            await move_buckets(Mover(self.store.view), self.client, publish)
        assert self.topology.rebalancing is not None and self.topology.rebalancing.is_under_way

    # ------------------------------------------------------------ faults

    def _nodes_of(self, group: str) -> list[str]:
        """Return as many nodes of a group, such as "cold group 1", as it takes to stop it."""
        tier, _, number = group.split()
        if tier == "cold":
            return self.topology.cold_nodes(int(number))
        return Routing(self.topology).storage_nodes(int(number))[: self.topology.storage_replicas // 2 + 1]

    @contextmanager
    def down(self, group: str, fault: str = "silent") -> Iterator[None]:
        """Take a group down by one of `FAULTS`. Afterwards its nodes work on what has waited for them."""
        nodes, is_back = self._nodes_of(group), asyncio.Event()
        for name in nodes:
            self._faults[name] = fault, is_back
            if fault == "gone":
                self.network.kill(name)
        try:
            yield
        finally:
            is_back.set()
            for name in nodes:
                del self._faults[name]
                self.network.register(name, self.handler_of(name, self.nodes[name]))

    def slow_down(self, group: str, delay_s: float) -> None:
        """Have a group's nodes take so long for each message, pings too."""
        self._delays_s |= dict.fromkeys(self._nodes_of(group), delay_s)

    def handler_of(self, name: str, node: Node) -> Handler:
        async def handle(message: Message) -> Message | None:
            self.seen(name, message)
            if name in self._delays_s:
                await asyncio.sleep(self._delays_s[name])
            if name in self._faults:
                fault, is_back = self._faults[name]
                if fault == "refuses" and not isinstance(message, Ping):
                    raise Unavailable(f"{name} is starting", retry_after_s=0.2)
                if fault == "silent" or not isinstance(message, Ping):
                    await is_back.wait()
            return await node.handle(message)

        return handle

    async def timed(self, call: Awaitable[Any]) -> tuple[float, Any]:
        """Return the virtual seconds that a call takes, and its result or error."""
        began = self.now()
        try:
            result = await call
        except Exception as error:
            result = error
        return self.now() - began, result


def play(folder: Path, steps: Callable[[ManyGroups], Awaitable[None]], **shape: Any) -> None:
    """Take the steps of a test on a new cluster. `shape`: fields of its topology."""

    async def main() -> None:
        async with ManyGroups(folder, **shape) as cluster:
            await cluster.start()
            await steps(cluster)

    virtual_time.run(main())
