"""A cluster of real services whose buckets move between storage groups while a script runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import msgspec
from fakes.memory_network import MemoryTransport
from support.client_settings import client_settings
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.messages import Message
from timetier.cluster.model.placement.rebalancing import Rebalancing, moving_buckets
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.operations.scaling.mover import Mover, MoveSettings
from timetier.cluster.operations.scaling.placement_log import change, to_groups

from clusters.scripted_cluster import ScriptedCluster

Hook = Callable[[str, Message], Awaitable[None]]


class RebalancingCluster(ScriptedCluster):
    """A cluster with one storage group that serves, and a second one that is empty.

    `hears`: whether the client's `view` receives each state; if not, it gets the latest one on `on_stale`.
    """

    def __init__(self, folder: Path, *, name: str = "a", batch: int = 16) -> None:
        super().__init__(folder, name=name, groups=2)
        self.topology = msgspec.structs.replace(self.topology, rebalancing=Rebalancing(0, 1, 2))
        self.hears = True
        self.batch = batch

    def fresh_view(self) -> View:
        """Return the view of another client."""
        return View(self.topology, now=asyncio.get_running_loop().time, random=Random(1), settings=client_settings())

    async def __aenter__(self) -> RebalancingCluster:
        await super().__aenter__()
        self.view.on_stale = self.tell_client
        self._mover = self.fresh_view()
        return self

    def tell_client(self) -> None:
        """Send the current topology to the client's view, as the Router does."""
        if self.view.routing.topology.epoch < self.topology.epoch:
            self.view.update(self.topology)

    async def publish(self, rebalancing: Rebalancing) -> None:
        """Send a state to all storage nodes, and to the client if `hears` is set."""
        shape: Topology = self.topology
        if shape.rebalancing is not None and rebalancing.version <= shape.rebalancing.version:
            return
        self.topology = msgspec.structs.replace(shape, rebalancing=rebalancing, epoch=shape.epoch + 1)
        self._mover.update(self.topology)
        if self.hears:
            self.tell_client()
        for storage in self.storage.values():
            storage.update(self.topology)

    def moving(self) -> list[int]:
        """Return the buckets that move, in their order."""
        buckets: list[int] = moving_buckets(self.view.routing.static_map, 1, 2).tolist()
        return buckets

    async def move(self, groups: int, *, batches: int = -1, stop_sealed: bool = False) -> Rebalancing:
        """Move buckets towards a number of groups: this many batches, or all. Return the last state.

        `stop_sealed`: stop where the next batch is sealed.
        """
        settings = MoveSettings(first_batch=self.batch, most_buckets=self.batch, late_s=1.0)
        mover, transport = Mover(self._mover, settings), self.network.transport("mover")
        rebalancing = await drive(mover.read(), transport)
        if rebalancing is None or not rebalancing.sealed:  # else that batch has to arrive first
            await drive(change(self._mover, to_groups(Routing(self.topology), groups)), transport)
            rebalancing = await drive(mover.read(), transport)
        assert rebalancing is not None
        begun = rebalancing.moved
        while True:
            await drive(mover.announce(rebalancing), transport)
            if not rebalancing.sealed:
                await self.publish(rebalancing)
            is_there = batches >= 0 and abs(rebalancing.moved - begun) >= batches * self.batch
            if is_there and (rebalancing.sealed or not stop_sealed):
                return rebalancing
            following = await drive(mover.advance(rebalancing), transport)
            if following is None:
                return rebalancing
            rebalancing = following


class HookedTransport(MemoryTransport):
    """A transport that waits for `before` ahead of each call, so that a test can move buckets between two steps."""

    def __init__(self, cluster: RebalancingCluster, before: Hook) -> None:
        super().__init__(cluster.network, "client")
        self._before = before

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        await self._before(node, message)
        return await super().call(node, message, timeout_s)
