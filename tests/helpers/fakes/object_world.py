"""`SinkWorld` with its cold groups in an object store: one in memory, or a real server."""

from __future__ import annotations

import copy
import time
from functools import partial
from pathlib import Path
from typing import Any, Self

import msgspec
from servers.minio_server import S3Server
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.infra.object_stores.store import ObjectStore
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.blocks.block import DecodedBlock, decode_block, verify
from timetier.cluster.model.blocks.link import Block
from timetier.cluster.model.messages import AskFolderStamp, FolderStamp, Message
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.cold.object_service import ObjectColdService
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.operations.sink.report import SinkReport

from fakes.memory_objects import MemoryObjects
from fakes.sink_world import SinkWorld, UnsyncedFiles

PREFIX = ObjectPrefix("s3://history/test")


class ObjectWorld(SinkWorld):
    """`objects`: the store in memory. `stamp`: of the storage nodes' folders. `now_s`: the clock of runs and store.

    Each run begins a second after the one before. `skipped_s`: how far the nodes' monotonic clock is ahead.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, files=UnsyncedFiles())
        self.shape = msgspec.structs.replace(self.shape, cold_placements=(ColdPlacement(0, 1, PREFIX),))
        self.now_s = 10_000.0
        self.skipped_s = 0.0
        self.stamp = "original"
        self.objects = MemoryObjects(lambda: self.now_s)
        self.nodes: dict[str, ColdService | ObjectColdService] = {}

    def open_store(self) -> ObjectStore:
        return self.objects

    def wall_s(self) -> float:
        return self.now_s

    def clock(self) -> float:
        return time.monotonic() + self.skipped_s

    def contents(self) -> dict[str, bytes]:
        """Return the cold files in the store, by name."""
        return {key.partition("/")[2]: data for key, data in self.objects.objects.items() if "/" in key}

    def file_names(self) -> set[str]:
        return set(self.contents())

    def read(self, block: Block) -> DecodedBlock:
        if self.files(block.file):
            return super().read(block)
        data = self.contents()[block.file][block.offset : block.offset + block.length]
        verify(data, block.crc)
        return decode_block(data)

    def script(self, **options: Any) -> Script[SinkReport]:
        self.now_s += 1
        return super().script(**{"now_us": int(self.now_s * 1e6), **options})

    async def start(self) -> None:
        for node in self.shape.node_names():
            if node.startswith("storage"):
                self.network.register(node, self._handle_storage)
        await self.change(self.shape)

    async def change(self, shape: Topology) -> None:
        """Go on with another topology, and start the cold nodes that don't run."""
        self.shape, store = shape, self.open_store()
        for node in self.nodes.values():
            node.update(shape)
        for group in shape.all_cold_groups:
            for replica, name in enumerate(shape.cold_nodes(group)):
                if name in self.nodes:
                    continue
                if shape.prefix_of(group) is None:
                    on_disks = partial(ColdService, disks=2, read_threads=1, files=self.file_access)
                    transport = self.network.transport(name)
                    node = on_disks(name, group, replica, self.folder / name, shape, transport, counters=Counters())
                else:
                    node = ObjectColdService(
                        name, group, shape, store, counters=Counters(), clock=self.clock, wall_s=self.wall_s
                    )
                await node.start()
                self.nodes[name] = node
                self.network.register(name, node.handle)

    async def stop(self, *names: str) -> None:
        """Stop these cold nodes, or all."""
        for name in names or list(self.nodes):
            self.network.kill(name)
            await self.nodes.pop(name).stop()

    async def _handle_storage(self, message: Message) -> Message | None:
        if isinstance(message, AskFolderStamp):
            return FolderStamp(self.stamp)
        return await self.storage.handle(0, message)


class MinioWorld(ObjectWorld):
    """The nodes use a new prefix of a real server, whatever the topology says: so a copy owns the copied objects."""

    def __init__(self, folder: Path, minio: S3Server) -> None:
        super().__init__(folder)
        self.minio, self.url = minio, minio.new_url()
        self._fetched: dict[str, bytes] = {}
        self._contents: dict[str, bytes] = {}

    def copy(self, folder: Path) -> Self:
        folder.mkdir()
        other = type(self)(folder, self.minio)
        other.storage = copy.copy(self.storage)
        other.storage.timelines, other.expected = copy.deepcopy((self.storage.timelines, self.expected))
        other.runs, other.now_s = copy.deepcopy(self.runs), self.now_s
        for key in self.minio.objects(self.url):
            self.minio.put(f"{other.url}/{key}", self._fetch(key))
        return other

    def open_store(self) -> ObjectStore:
        return open_store(self.url, self.minio.endpoint, self.minio.region)

    def wall_s(self) -> float:
        return time.time()

    def visible(self) -> dict[bytes, dict[bytes, tuple[int, bytes]]]:
        self._contents = {key.partition("/")[2]: self._fetch(key) for key in self.minio.objects(self.url) if "/" in key}
        return super().visible()

    def contents(self) -> dict[str, bytes]:
        """Return the cold files as of the last call of `visible`."""
        return self._contents

    def file_names(self) -> set[str]:
        return {key.partition("/")[2] for key in self.minio.objects(self.url) if "/" in key}

    def _fetch(self, key: str) -> bytes:
        if key not in self._fetched:
            self._fetched[key] = self.minio.get(f"{self.url}/{key}")
        return self._fetched[key]
