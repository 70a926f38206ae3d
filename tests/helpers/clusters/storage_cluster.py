"""An in-process cluster of one storage group, whose replicas are addressed by number."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import msgspec
from support.topologies import small_topology
from support.waiting import wait_for
from timetier.cluster.model.config.defaults import ERASE_WITHIN_S
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.messages import PUT, Write, Written, pack_i64, pack_u32, unpack_i64
from timetier.cluster.model.placement.topology import TablePolicy, Topology
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.nodes.storage.service import StorageService

from clusters.in_process import InProcessCluster, small_config

BUCKETS = 64
DAY_US = 86_400_000_000
POLICY = TablePolicy(per_second=1_000_000, cold_after=30 * DAY_US, window=365 * DAY_US)
NUMBERS = msgspec.structs.replace(POLICY, has_times=False)  # parts of a window after 1970 would look like milliseconds


def topology(**changes: object) -> Topology:
    usual = {"cluster_id": "test-cluster", "namespace": "test", "buckets": BUCKETS, "cache_nodes": 1}
    return small_topology(**{**usual, "tables": {"t": POLICY}, **changes})


class StorageCluster(InProcessCluster):
    """Three storage nodes, `storage-0-R`. Use as an async context manager."""

    def __init__(
        self,
        folder: Path,
        config: StorageConfig | None = None,
        *,
        erase_within_s: float = ERASE_WITHIN_S,
        **options: Any,
    ) -> None:
        """`options`: further arguments of each `StorageService`."""
        super().__init__(folder, topology(), erase_within_s=erase_within_s)
        self.config = config or small_config()
        self._options = options

    async def __aenter__(self) -> Self:
        for number in range(3):
            await self.start(number)
        await self.ready()
        await wait_for(self._have_heard_peers, "each replica to hear a peer")
        return self

    def _have_heard_peers(self) -> bool:
        """Until then a replica refuses writes, which only a client would retry."""
        nodes = self.storage.values()
        waiting = [
            node for node in nodes if (replica := node._life_cycle.replica) and replica.intake.expired.has_heard_none
        ]
        for node in waiting:
            node._peer_horizons._wake.set()
        return not waiting

    @property
    def services(self) -> Mapping[int, StorageService]:
        """The running replicas, by number."""
        return {int(name.rpartition("-")[2]): node for name, node in self.storage.items()}

    async def start(self, number: int, *, may_format: bool = True, may_learn: bool = False) -> StorageService:
        return await self.start_storage_node(
            f"storage-0-{number}", may_format=may_format, may_learn=may_learn, config=self.config, **self._options
        )

    async def stop(self, number: int) -> None:
        await self.stop_nodes(f"storage-0-{number}")

    async def start_cold_group(self, files: Mapping[int, SystemFiles] | None = None) -> list[ColdService]:
        """Start three cold nodes with one disk each. `files`: by replica, a file system other than the default.

        In an object store they are in `object_nodes`, and none is returned.
        """
        if self.topology.goal_prefix is not None:
            await self.start_cold_nodes()
            return []
        return [
            await self.start_cold_node(f"cold-0-{replica}", disks=1, files=(files or {}).get(replica))
            for replica in range(3)
        ]

    def rows_evicted(self) -> list[int]:
        """Return the number of rows that each replica has evicted."""
        return [int(node.counters.totals.get("rows_evicted", 0)) for node in self.storage.values()]

    def cold_files(self, replica: int) -> list[Path]:
        """Return the files of one cold node."""
        return sorted((self.folder / f"cold-0-{replica}").rglob("*.arrow"))

    async def put(
        self, number: int, timeline: bytes, request_id: bytes, items: list[tuple[bytes, bytes]], *, seen: int = 0
    ) -> tuple[int, int]:
        """Write (item key, value) pairs, and return (outcome, version)."""
        message = Write(
            1,
            [timeline],
            [request_id],
            pack_i64([seen]),
            pack_i64([-1]),
            pack_u32([len(items)]),
            bytes((PUT,)) * len(items),
            [key for key, _ in items],
            [value for _, value in items],
            3000,
        )
        answer = await self.client.call(f"storage-0-{number}", message, 5.0)
        assert isinstance(answer, Written), answer
        return answer.outcomes[0], unpack_i64(answer.versions)[0]
