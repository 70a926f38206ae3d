"""ColdNode: the actor around one node of the cold tier."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from ...cluster.base.support.own_folder import OwnFolder
from ...cluster.errors import Unavailable
from ...cluster.infra.folders.folder_identity import has_identity
from ...cluster.infra.object_stores.cloud import open_store
from ...cluster.model.placement.topology import Topology
from ...cluster.nodes.cold.damage_record import DAMAGE_FILE
from ...cluster.nodes.cold.disk_markers import Damaged, read_marker
from ...cluster.nodes.cold.file_system import SystemFiles
from ...cluster.nodes.cold.object_service import ObjectColdService
from ...cluster.nodes.cold.service import ColdService
from ...cluster.nodes.service import Service
from ...cluster.nodes.service_options import cold_options
from ...cluster.operations.logs.writer import flush_log
from ..router.stub import TOPOLOGY_FILE, jittered_backoff
from .node_actor import NodeActor, NodeSpec

logger = logging.getLogger(__name__)


def are_mounted(places: Iterable[Path]) -> bool:
    """Return whether each folder is a mount point: files missing there are then lost, and not just unmounted."""
    return all(os.path.ismount(place) for place in places)


class ColdNode(NodeActor):
    """Actor that serves reads of its group's blocks: from its own copy on disks, or from an object store."""

    tier = "cold"
    keeps_identity = True

    def __init__(self, spec: NodeSpec) -> None:
        self._claims: list[socket.socket] = []
        self._place: str | None = None  # once it is chosen: the URL of the object store, "" for disks
        super().__init__(spec)

    def make_service(self) -> Service:
        if (prefix := self.topology.prefix_of(self.spec.group)) is not None:
            return ObjectColdService(
                self.spec.name,
                self.spec.group,
                self.topology,
                open_store(prefix.url, prefix.endpoint, prefix.region),
                counters=self.counters,
                block_cache_bytes=self.config.cold.block_cache_mb << 20,
                spool=self.folder,
            )
        assert self.identity is not None, "the folder is open before the service is made"
        return ColdService(
            self.spec.name,
            self.spec.group,
            self.spec.number,
            self.folder,
            self.topology,
            self.transport,
            lost=self.identity.learning,
            on_whole=self._on_refilled,
            counters=self.counters,
            **cold_options(self.config, self.identity),
        )

    async def _open_folder(self) -> None:
        """Open the folder, and claim the disks outside of it: a copy of the data folder would use the same ones.

        A node of an object store has no data, and so needs no identity.
        """
        self._place = self._place_in(self.topology)
        if self._place:
            return
        # A node of an object store may have had this name.
        await asyncio.to_thread(_remove_if_unused, OwnFolder(self.folder))
        await super()._open_folder()
        backoff = jittered_backoff()
        for place in self.config.cold.disk_dirs or ():
            while (claim := _claim(Path(place) / self.spec.name)) is None:
                self._reason = (
                    f"the disks in {place} are in use by another {self.spec.name}: if this data folder is a copy, "
                    "configure other cold.disk_dirs for it"
                )
                await asyncio.sleep(backoff.next_s())
            self._claims.append(claim)

    def _place_in(self, topology: Topology) -> str:
        prefix = topology.prefix_of(self.spec.group)
        return prefix.url if prefix is not None else ""

    def _update_topology(self, topology: Topology) -> None:
        """Follow the topology. If the node began with a saved one of an earlier group of this number, restart it."""
        super()._update_topology(topology)
        if self.spec.group in topology.all_cold_groups and self._place not in (None, self._place_in(topology)):
            self._save_topology()
            logger.warning("restarts: its group stores elsewhere than its saved topology said")
            flush_log()
            os._exit(1)

    async def retire(self) -> None:
        await super().retire()
        if self._place:
            await asyncio.to_thread(_remove_if_unused, self._plain_folder)

    async def may_learn(self) -> bool:
        """Return whether an empty folder may be refilled: if the operator declared it lost, or all disks are mounted.

        Otherwise an empty folder may only mean that its disk is not mounted.
        """
        if await asyncio.to_thread(has_identity, self.folder):
            return False
        if await self._call_router("is_lost", self.spec.name):
            return True
        places = self.config.cold.disk_dirs or [self.config.data_dir]
        return self.config.cold.rejoin and await asyncio.to_thread(are_mounted, places)

    def data_folders(self) -> list[Path]:
        """Return the data folder, and those on disks outside of it that are mounted."""
        places = [Path(place) / self.spec.name for place in self.config.cold.disk_dirs or ()]
        return [*super().data_folders(), *(place for place in places if place.is_dir() and not self._is_foreign(place))]

    def _is_foreign(self, disk: Path) -> bool:
        with suppress(Damaged, Unavailable, OSError):
            marker = read_marker(SystemFiles(), disk)
            return marker is not None and marker.cluster_id != self.topology.cluster_id
        return False

    def _on_refilled(self) -> None:
        """Record that all disks are refilled: from now on an empty folder counts as a loss again."""
        if self.identity is not None and self.identity.learning:
            self._tasks.spawn("end-of-refill", asyncio.to_thread(self.identity.end_learning))


def _remove_if_unused(folder: OwnFolder) -> None:
    """Remove a node's folder if all it has is what a node of an object store saves."""
    with suppress(OSError), folder.open().entered() as anchor:
        paths = list(anchor.iterdir())
        if paths and all(path.name.startswith((TOPOLOGY_FILE, DAMAGE_FILE)) for path in paths):
            for path in paths:
                path.unlink()
            folder.path.rmdir()


def _claim(folder: Path) -> socket.socket | None:
    """Claim a folder for the lifetime of this process; return None while another process of this machine holds it.

    The claim is an abstract socket name, which the kernel gives to one socket at a time. A file lock would keep the
    disk from being unmounted.
    """
    claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    if sys.platform == "linux":  # only Linux has abstract socket names
        try:
            claim.bind(f"\0timetier-disk-{blake2b(os.fsencode(folder), digest_size=16).hexdigest()}")
        except OSError as error:
            claim.close()
            if error.errno == errno.EADDRINUSE:
                return None
            raise
    return claim
