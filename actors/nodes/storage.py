"""StorageNode: the actor around one replica of a Paxos group."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from ...cluster.infra.transports.reserved_places import OTHER_FILES
from ...cluster.nodes.service import Service
from ...cluster.nodes.storage.data_folder import remove_engines
from ...cluster.nodes.storage.service import StorageService
from ...cluster.nodes.storage.version_memory import open_version_memory
from .node_actor import NodeActor
from .router_watch import watch_router


class StorageNode(NodeActor):
    """Actor of one replica: it stores the authoritative data of its group's buckets, and serves reads and writes."""

    tier = "storage"
    keeps_identity = True
    _is_emptied = False

    async def _bring_up(self) -> None:
        if self.spec.zone and self.spec.group == 0:
            watch_router(self._tasks, self._router, self.spec.namespace)
        await super()._bring_up()

    def make_service(self) -> Service:
        assert self.identity is not None, "the folder is open before the service is made"
        config = self.config.storage
        self._storage = StorageService(
            name=self.spec.name,
            group=self.spec.group,
            replica=self.spec.number,
            folder=self.folder,
            identity=self.identity,
            topology=self.topology,
            transport=self.transport,
            config=config,
            counters=self.counters,
            versions=open_version_memory(config.version_cache_dir, self.identity, config.version_cache_mb << 20),
            erase_within_s=self.config.erase_within,
            other_files=self.config.network.max_connections + OTHER_FILES,
        )
        return self._storage

    async def may_learn(self) -> bool:
        return self.config.storage.rejoin and self.topology.storage_replicas > 1

    def allow_votes(self) -> None:
        self._storage.allow_votes()

    def _why_stalled(self) -> str:
        return self._storage.disk_monitor.why_stalled() if self._service is not None else ""

    async def retire(self) -> None:
        self._is_emptied = bool((await self.status()).get("growth", {}).get("is_emptied"))
        await super().retire()

    def discard(self, folder: Path) -> None:
        """Remove the data, which nobody would erase any more; but not if the node has not handed all of it over."""
        if self._is_emptied:
            remove_engines(folder)

    def measure(self) -> None:
        super().measure()
        with contextlib.suppress(OSError):  # the service reports it
            room = shutil.disk_usage(self.folder)
            self.counters.set("disk_free_share", round(room.free / room.total, 4))
