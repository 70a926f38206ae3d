"""In-process clusters that share object stores in memory: originals, copies of their folders, and strangers."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Self

from fakes.memory_objects import MemoryObjects
from support.seeds import new_name
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.model.placement.cold_rebalancing import finished
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.operations.sink.block_moves import move_blocks
from timetier.cluster.operations.sink.ownership import claim_prefix

from clusters.scripted_cluster import SINK, ScriptedCluster

URL = "s3://bucket/prefix"
Stores = defaultdict[str, MemoryObjects]


def new_stores() -> Stores:
    """Return an empty store for each URL."""
    return defaultdict(MemoryObjects)


class PrefixCluster(ScriptedCluster):
    """A cluster whose cold groups are under `url`; on disks if that is "". `options`: as for `ScriptedCluster`."""

    def __init__(self, folder: Path, stores: Stores, url: str = URL, **options: Any) -> None:
        super().__init__(folder, **options)
        self._shared = stores
        if url:
            self.use_object_store(stores[url], ObjectPrefix(url))

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        # A copy, or a second start, has the cluster's id, but must not repeat its request ids and tokens.
        self.view = View(self.topology, now=self.view.now, random=Random(new_name()), settings=self.view.settings)
        return self

    async def put(self, timeline: bytes, items: Mapping[bytes, bytes | None], *, if_version: int = -1) -> int:
        """Also wait until every replica knows that the entry was chosen: the sink skips open entries."""
        version = await super().put(timeline, items, if_version=if_version)
        await self.agree()
        return version

    async def claim(self, *, adopt: bool = False) -> list[str]:
        """Claim the prefix that gets new blocks, as each run of the sink does."""
        group = self.topology.goal_cold_groups.start
        return await drive(claim_prefix(self.view, replace(SINK, back_off_s=0.001), group, adopt=adopt), self.client)

    async def begin_move(self, url: str) -> None:
        """Order all blocks to one cold group under `url`, or on disks."""
        prefix = ObjectPrefix(url) if url else None
        self._publish(self.topology.admitting_cold(1, prefix))
        self.stores[url] = self._shared[url]
        await self.start_cold_nodes()
        self._publish(self.topology.with_cold_rebalancing(self.topology.moving_cold(1, prefix)))

    async def finish_move(self) -> None:
        """Move the blocks, and stop the nodes that are left without any."""
        for run in range(5):
            now_us = time.time_ns() // 1_000 + run * 10**11  # late requests of the run before have arrived by then
            report = await drive(move_blocks(self.view, run="move", now_us=now_us, settings=SINK), self.client)
            assert not report.errors, report
            if report.is_done:
                break
        assert report.is_done, report
        assert self.topology.cold_rebalancing is not None
        self._publish(self.topology.with_cold_rebalancing(finished(self.topology.cold_rebalancing)))
        await self.stop_nodes(*self.nodes.keys() - set(self.topology.node_names()))

    def _publish(self, topology: Topology) -> None:
        self.topology = topology
        self.change_topology()
        self.view.update(self.topology)
