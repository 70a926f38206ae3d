"""Real storage, cold and cache nodes on one event loop, over RocksDB, files and a network in memory."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import msgspec
from fakes.memory_network import MemoryNetwork
from fakes.memory_objects import MemoryObjects
from support import virtual_time
from support.waiting import TIMEOUT_S, wait_for
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.folders.folder_identity import FolderGone, Identity, open_identity
from timetier.cluster.infra.object_stores.store import ObjectStore
from timetier.cluster.infra.transports.base import Handler
from timetier.cluster.model.config.defaults import ERASE_WITHIN_S
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.messages import AskChosen, ChosenList
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.nodes.cache.service import CacheService
from timetier.cluster.nodes.cold.object_service import ObjectColdService
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.nodes.storage.service import StorageService
from timetier.cluster.nodes.storage.version_memory import VersionMemory

Node = StorageService | ColdService | ObjectColdService | CacheService
PREFIX = ObjectPrefix("memory://history/test")  # no client opens it: datasets would ask a real cloud for s3://
_COMPACTION = "a compaction"
_EVICTION_S = 0.3


def in_object_store(topology: Topology, prefix: ObjectPrefix = PREFIX) -> Topology:
    """Return the topology of a cluster that is born with its cold groups under a prefix."""
    return msgspec.structs.replace(topology, cold_placements=(ColdPlacement(0, topology.cold_groups, prefix),))


def small_config() -> StorageConfig:
    """Return the configuration of a storage node that needs little memory."""
    return StorageConfig(engine_cache_mb=8, engine_write_buffer_mb=4, version_cache_mb=1)


class InProcessCluster:
    """Starts and stops nodes by name, as their actors do. As an async context manager it stops all nodes at its end.

    `storage`, `cold`, `caches`: the running nodes, by name. `client`: a transport for the test's own calls. The
    `options` of a node are further arguments of its service. `object_nodes`: the running cold nodes of object stores.
    `stores`: these stores, by URL; one that is missing is made in memory.
    """

    def __init__(self, folder: Path, topology: Topology, *, erase_within_s: float = ERASE_WITHIN_S) -> None:
        self.folder = folder
        self.topology = topology
        self.has_made_up_time = False  # items and sinks have one, and the nodes the real time
        self.erase_within_s = erase_within_s
        self.network = MemoryNetwork()
        self.client = self.network.transport("client")
        self.storage: dict[str, StorageService] = {}
        self.cold: dict[str, ColdService] = {}
        self.object_nodes: dict[str, ObjectColdService] = {}
        self.caches: dict[str, CacheService] = {}
        self.stores: dict[str, ObjectStore] = {}

    def use_object_store(self, store: ObjectStore | None = None, prefix: ObjectPrefix = PREFIX) -> Self:
        """Have the cold groups in an object store, by default a new one in memory. Call it before any node starts."""
        self.topology = in_object_store(self.topology, prefix)
        self.stores[prefix.url] = store or MemoryObjects()
        return self

    @property
    def objects(self) -> MemoryObjects:
        """The store in memory under `PREFIX`."""
        store = self.stores[PREFIX.url]
        assert isinstance(store, MemoryObjects)
        return store

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        for name in [*self.caches, *self.cold, *self.object_nodes, *self.storage]:
            await self.stop_nodes(name)

    @property
    def nodes(self) -> dict[str, Any]:
        """The running nodes of all tiers, by name."""
        return {**self.storage, **self.caches, **self.cold, **self.object_nodes}

    async def start_storage_node(
        self, name: str, *, may_format: bool = True, may_learn: bool = False, **options: Any
    ) -> StorageService:
        """Start a storage node; it votes later (see `ready`)."""
        group, replica = _position(name)
        identity = await self._open_identity(name, may_format, may_learn)
        usual: dict[str, Any] = {"config": small_config(), "seed": replica, "erase_within_s": self.erase_within_s}
        node = StorageService(
            name=name,
            group=group,
            replica=replica,
            folder=self.folder / name,
            identity=identity,
            topology=self._topology_of(name),
            transport=self.network.transport(name),
            counters=Counters(),
            versions=self.memory_of(identity),
            **_clock_option() | usual | options,
        )
        try:
            await node.start()
        except Exception:
            identity.close()
            raise
        identity.mark_formatted()
        node.allow_votes()
        self.network.register(name, self.handler_of(name, node))
        self.storage[name] = node
        return node

    async def start_cold_node(self, name: str, **options: Any) -> ColdService:
        usual: dict[str, Any] = {"disks": self.topology.cold_disks, "read_threads": 1, "counters": Counters()}
        group, replica = _position(name)
        transport = self.network.transport(name)
        node = ColdService(
            name, group, replica, self.folder / name, self.topology, transport, **_clock_option() | usual | options
        )
        await node.start()
        self.network.register(name, self.handler_of(name, node))
        self.cold[name] = node
        return node

    async def start_object_node(self, name: str, **options: Any) -> ObjectColdService:
        group = _position(name)[0]
        prefix = self.topology.prefix_of(group)
        assert prefix is not None, f"{name} has disks"
        store = self.stores.setdefault(prefix.url, MemoryObjects())
        usual: dict[str, Any] = {"counters": Counters()}
        node = ObjectColdService(name, group, self.topology, store, **_clock_option() | usual | options)
        await node.start()
        self.network.register(name, self.handler_of(name, node))
        self.object_nodes[name] = node
        return node

    async def start_cold_nodes(self, **options: Any) -> None:
        """Start the cold nodes of the topology that don't run, each of its kind."""
        for group in self.topology.all_cold_groups:
            start = self.start_cold_node if self.topology.prefix_of(group) is None else self.start_object_node
            for name in self.topology.cold_nodes(group):
                if name not in self.nodes:
                    await start(name, **options)

    async def start_cache_node(self, name: str, **options: Any) -> CacheService:
        usual: dict[str, Any] = {"budget_bytes": 8 << 20, "page_items": 64}
        node = CacheService(
            name, _position(name)[0], self.topology, self.network.transport(name), **_clock_option() | usual | options
        )
        await node.start()
        self.network.register(name, self.handler_of(name, node))
        self.caches[name] = node
        return node

    async def stop_nodes(self, *names: str) -> None:
        """Stop nodes; they all leave the network at the same instant."""
        for name in names:
            self.network.kill(name)
        for name in names:
            if name in self.storage:
                node = self.storage.pop(name)
                await node.stop()
                node._node.identity.close()
            elif name in self.cold:
                await self.cold.pop(name).stop()
            elif name in self.object_nodes:
                await self.object_nodes.pop(name).stop()
            else:
                await self.caches.pop(name).stop()

    async def ready(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until all running replicas vote."""
        await wait_for(
            lambda: all(node.status()["state"] == "voting" for node in self.storage.values()),
            "all replicas vote",
            timeout_s,
        )

    async def agree(self) -> None:
        """Wait until every running replica knows that every entry was chosen: the sink skips open entries."""
        await wait_for(self._replicas_agree, "the replicas agree")

    async def quiesce(self) -> None:
        """Wait until the running replicas agree, have evicted and purged what is due, and run no compaction.

        Call it before counting rows, and between two sinks: rows that are not evicted yet would sink again. It doesn't
        wait for work that a later timer begins, and can't end beside steady writes or with a replica that is cut off.
        """

        def at_work() -> dict[str, str]:
            return {name: work for name, node in self.storage.items() if (work := _background_work(node))}

        async def is_quiet() -> bool:
            if _COMPACTION in at_work().values():
                await asyncio.to_thread(time.sleep, 0.005)  # a clock that skips would run ahead of RocksDB's threads
            return await self._replicas_agree() and not at_work()  # in this order: an entry may bring chores

        await wait_for(is_quiet, "the end of background work", state=lambda: at_work() or "the replicas differ")

    async def let_evict(self) -> None:
        """After a sink: `quiesce`, as far as steady writes or absent replicas allow.

        Virtual time hardly passes in a test's next steps, so they would still find the sunk rows in the storage tier.
        """
        with suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(_EVICTION_S):
                await self.quiesce()

    async def _replicas_agree(self) -> bool:
        lists: dict[int, object] = {}  # by group
        for name, node in self.storage.items():
            found = await _chosen_lists(node)
            if not found or lists.setdefault(_position(name)[0], found) != found:
                return False
        return True

    def change_topology(self, **changes: Any) -> None:
        """Begin a new epoch of the topology and send it to all running nodes, as the Router does."""
        self.topology = msgspec.structs.replace(self.topology, epoch=self.topology.epoch + 1, **changes)
        for name, node in self.nodes.items():
            node.update(self._topology_of(name))

    def _topology_of(self, name: str) -> Topology:
        """Storage nodes would hold the items of a made-up time against a retention by the real one."""
        replace, default = msgspec.structs.replace, self.topology.default_table
        has_retention = any(policy and policy.retention for policy in (default, *self.topology.tables.values()))
        if not (self.has_made_up_time and has_retention and name.startswith("storage")):
            return self.topology
        tables = {table: replace(policy, retention=0) for table, policy in self.topology.tables.items()}
        return replace(self.topology, tables=tables, default_table=default and replace(default, retention=0))

    # ------------------------------------------------------------ for subclasses to override

    def handler_of(self, name: str, node: Node) -> Handler:
        """Return the function that answers a node's messages."""
        return node.handle

    def memory_of(self, identity: Identity) -> VersionMemory | None:
        """Return the memory for a node's version cache; None for memory that does not outlive the node."""
        return None

    async def _open_identity(self, name: str, may_format: bool, may_learn: bool) -> Identity:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                try:
                    return open_identity(
                        self.folder / name, self.topology.cluster_id, name, may_format=may_format, may_learn=may_learn
                    )
                except FolderGone:  # a thread of the stopped node still writes there; a process's would have ended
                    await asyncio.sleep(0.05)


async def _chosen_lists(node: StorageService) -> list[ChosenList]:
    """Return all pages of a replica's versions; none if it doesn't serve."""
    pages, question = [], AskChosen(0, b"")
    while isinstance(page := await node.handle(question), ChosenList):
        pages.append(page)
        if page.next_bucket < 0:
            return pages
        question = AskChosen(page.next_bucket, page.next_cursor)
    return []


def _background_work(node: StorageService) -> str:
    """Return what a node is busy with; "" if nothing."""
    replica, space = node._life_cycle.replica, node._purger._compactions.space
    if replica is None:
        return "its start"
    if replica.maintenance.pending:
        return f"{replica.maintenance.pending} chores"
    if space is None or node._disk.compaction_needs:  # a job that lacks room waits for the test to make some
        return ""
    is_due = space._is_automatic and space._figure("compaction-pending")
    return _COMPACTION if space.ledger.job or is_due or space._figure("num-running-compactions") else ""


def _clock_option() -> dict[str, Any]:
    return {"clock": virtual_time.clock()}


def _position(name: str) -> tuple[int, int]:
    """Return the group of a node and its number in the group."""
    _, group, number = name.split("-")
    return int(group), int(number)
