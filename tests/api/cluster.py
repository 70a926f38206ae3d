"""An in-process cluster in virtual time that counts the work of its nodes for each call."""

from __future__ import annotations

import asyncio
import contextvars
import json
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from clusters.in_process import InProcessCluster, Node
from fakes.memory_objects import MemoryObjects
from support.blocking_loop import BlockingLoop
from support.client_settings import client_settings
from support.topologies import small_topology
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.transports.base import Handler
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.messages import BlockRead, ChosenAll, Message, PeerBatch, Status, StatusRequest
from timetier.cluster.model.placement.topology import Restoring, TablePolicy, Topology
from timetier.cluster.model.timelines.version_bases import with_base
from timetier.cluster.nodes.storage.engine_backend import EngineBackend
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

from .model import DEFAULT_POLICY, POLICIES

PAGE_ITEMS = 8  # the least that a cache node reads
_ROW_S = 4e-6  # virtual time to read a row, so that maintenance is under way while calls arrive

_IS_BACKGROUND = contextvars.ContextVar("is_background", default=False)
"""Set in the tasks that a node starts with, and so in whatever these cause, on any node."""


class Shape(NamedTuple):
    """What differs between clusters. `tight`: logs and memory are so small that a few calls fill them.

    `over_http`: the calls go through a gateway.
    """

    groups: int = 1
    caches: int = 1
    buckets: int = 128
    block_rows: int = 4
    tight: bool = False
    object_store: bool = False
    over_http: bool = False


class Cluster(InProcessCluster):
    """The nodes, and the Router's part. `steps`: messages, blocks and rows, without those of background work."""

    def __init__(
        self, loop: BlockingLoop, folder: Path, shape: Shape, now_us: Callable[[], int], report: Callable[[str], None]
    ) -> None:
        """`report`: called with unforeseen errors of nodes."""
        self.shape = shape
        self.steps: Counter[str] = Counter()
        topology = small_topology(
            cluster_id=folder.name,
            buckets=shape.buckets,
            storage_groups=shape.groups,
            cache_nodes=shape.caches,
            tables=POLICIES,
            default_table=DEFAULT_POLICY,
        )
        super().__init__(folder, topology)
        if shape.object_store:
            self.use_object_store(MemoryObjects(lambda: now_us() / 1e6))
        self._loop = loop
        self._now_us = now_us
        self._report = report
        self._formatted: set[str] = set()
        self._random = Random(folder.name)
        self._changed = asyncio.Event()

    @property
    def stopped(self) -> list[str]:
        """The nodes that don't run."""
        return [name for name in self.topology.node_names() if name not in self.nodes]

    async def start(self) -> None:
        """Start the nodes that don't run, and wait until all replicas vote."""
        for name in self.stopped:
            context = contextvars.copy_context()
            context.run(_IS_BACKGROUND.set, True)
            await asyncio.create_task(self._start(name), context=context)
        await self.ready(60)

    async def lose(self, name: str) -> None:
        """Stop a storage node, and remove its data."""
        await self.stop_nodes(name)
        shutil.rmtree(self.folder / name)

    def connect(self) -> AsyncStore:
        """Return a new client. Needs the running loop."""
        seed = self._random.getrandbits(64)
        return AsyncStore(
            self.network.transport(f"client-{seed}"),
            self.topology,
            self,
            random=Random(seed),
            settings=client_settings(),
        )

    # ------------------------------------------------------------ the Router

    async def fetch(self, known_epoch: int, timeout_s: float) -> Topology | None:
        """See `TopologySource`."""
        if self.topology.epoch <= known_epoch:
            try:
                async with asyncio.timeout(timeout_s):
                    await self._changed.wait()
            except TimeoutError:
                return None
        return self.topology

    async def raise_version_base(self, table: str, base: int) -> None:
        self.change_topology(version_bases=with_base(self.topology.version_bases, table, base))
        self._announce()

    async def set_restoring(self, restore: str, phase: str) -> None:
        """See `restore.RestoreControl`."""
        self.change_topology(restoring=Restoring(restore, phase) if phase else None)
        self._announce()

    def set_policy(self, table: str, policy: TablePolicy) -> None:
        self.change_topology(tables={**self.topology.tables, table: policy})
        self._announce()

    def _announce(self) -> None:
        self._changed.set()
        self._changed.clear()

    # ------------------------------------------------------------ nodes

    async def _start(self, name: str) -> None:
        tight, clock = self.shape.tight, self._loop.time
        if name.startswith("storage"):
            is_new = name not in self._formatted
            self._formatted.add(name)
            limits: dict[str, Any] = {"timelines_in_memory": 4, "log_keep_entries": 8, "request_id_entries": 8}
            await self.start_storage_node(
                name,
                may_format=is_new,
                may_learn=True,
                config=StorageConfig.model_construct(version_cache_mb=1, **(limits if tight else {})),
                seed=self._random.getrandbits(32),
                clock=clock,
                wall_us=self._now_us,
                uptime_s=lambda: self._now_us() / 1e6,  # the days of `Session.pass_days` really pass
                backend=EngineBackend(lambda path, create: _CountedEngine(path, create, self._count_rows)),
            )
        elif name.startswith("cache"):
            await self.start_cache_node(
                name,
                budget_bytes=20_000 if tight else 8 << 20,
                block_cache_bytes=5_000 if tight else 8 << 20,
                page_items=PAGE_ITEMS,
                seed=self._random.getrandbits(32),
                clock=clock,
                wall_us=self._now_us,
            )
        else:
            start = self.start_object_node if self.shape.object_store else self.start_cold_node
            await start(name, clock=clock, wall_s=lambda: self._now_us() / 1e6)

    def handler_of(self, name: str, node: Node) -> Handler:
        async def handle(message: Message) -> Message | None:
            self._count("messages")
            self._count("blocks", isinstance(message, BlockRead))
            if isinstance(message, StatusRequest):  # as the node's actor does
                return Status(json.dumps(node.status()).encode())
            # Peers learn later what was chosen: that is the work of an earlier call, whenever it arrives.
            is_late = isinstance(message, PeerBatch) and {*map(type, message.messages)} == {ChosenAll}
            rows = self.steps["rows"]
            try:
                return await node.handle(message)
            except Exception as error:
                if not isinstance(error, TimeTierError):
                    self._report(f"{name} answers {type(message).__name__} with {error!r}")
                raise
            finally:
                if is_late:
                    self.steps["rows"] = rows

        return handle

    def _count(self, what: str, number: int = 1) -> None:
        if not _IS_BACKGROUND.get():
            self.steps[what] += number

    def _count_rows(self, number: int) -> None:
        self._count("rows", number)
        self._loop.spend(number * _ROW_S)


class _CountedEngine(RocksEngine):
    """RocksDB that reports how many rows are read."""

    def __init__(self, folder: Path, create: bool, count: Callable[[int], None]) -> None:
        folder.mkdir(exist_ok=True)
        super().__init__(folder, create=create, cache_mb=8, write_buffer_mb=8)
        self._count = count

    def sync(self) -> None:
        """Do nothing: the power never fails here, and a flush takes longer than all else in a write."""

    def get(self, key: bytes) -> bytes | None:
        self._count(1)
        return super().get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self._count(len(keys))
        return super().get_many(keys)

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._counted(super().scan(low, high, reverse=reverse))

    def _counted(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        for row in rows:
            self._count(1)
            yield row
