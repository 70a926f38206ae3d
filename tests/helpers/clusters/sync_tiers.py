"""All three tiers in one process, over the in-memory transport, also behind the blocking store."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import msgspec
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from support.blocking_loop import BlockingLoop, NoThread
from support.client_settings import client_settings
from support.seeds import new_name
from support.waiting import wait_for
from timetier.cluster.api.client.loop_thread import LoopThread
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store, Table
from timetier.cluster.infra.object_stores.store import ObjectStore
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.nodes.cache.service import CacheService
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

from clusters.in_process import PREFIX
from clusters.storage_cluster import StorageCluster

NOW_US = 1_700_000_000_000_000
SMALL_BLOCKS = SinkSettings(block_rows=32, file_bytes=1 << 15, orphan_grace_s=0)


class OpenTiers:
    """A storage group, its cold group, a cache node, and an asynchronous client."""

    def __init__(self, storage: StorageCluster, cold: list[ColdService], cache: CacheService, random: Random) -> None:
        self.storage = storage
        self.cold = cold
        self.cache = cache
        self.network = storage.network
        self.client = AsyncStore(
            self.network.transport("reader"), storage.topology, FixedSource(), settings=PATIENT, random=random
        )
        self.view = View(
            storage.topology, now=asyncio.get_running_loop().time, random=random, settings=client_settings()
        )
        self.runs = 0

    async def sink(
        self,
        table: str = "t",
        *,
        before: int = 1 << 62,
        now_us: int = NOW_US,
        settings: SinkSettings = SMALL_BLOCKS,
        may_fail: bool = False,
    ) -> SinkReport:
        """Sink what is older than `before`, by event time alone, and let the replicas evict."""
        self.runs += 1
        policy = self.view.routing.policy(table)
        task = TableSink(table.encode(), policy, chosen_cut_offs(policy, 0, before=before, by_event_time=True))
        script = sink(self.view, [task], run=f"run-{self.runs:04d}", now_us=now_us, settings=settings)
        report = await drive(script, self.storage.client)
        assert may_fail or report.errors == [], report.errors
        await self.storage.let_evict()
        return report

    def files(self, replica: int = 0) -> list[Path]:
        """Return the cold files of one node."""
        return self.storage.cold_files(replica)


def _client_random(folder: Path, seed: int) -> Random:
    """The seed decides the request ids, and nodes that have run before take a write with a used id for a retry."""
    return Random(new_name()) if any(folder.glob("storage-*")) else Random(seed)


@asynccontextmanager
async def open_tiers(
    folder: Path,
    *,
    tables: dict[str, TablePolicy] | None = None,
    default_table: TablePolicy | None = None,
    seed: int = 1,
    store: ObjectStore | None = None,
    prefix: ObjectPrefix = PREFIX,
) -> AsyncIterator[OpenTiers]:
    """Run the tiers on the running event loop. `store`: of the cold group, at `prefix`; None for disks."""
    random = _client_random(folder, seed)
    storage = StorageCluster(folder)
    storage.has_made_up_time = True
    if store is not None:
        storage.use_object_store(store, prefix)
    if tables is not None:
        storage.topology = msgspec.structs.replace(storage.topology, tables=tables)
    storage.topology = msgspec.structs.replace(storage.topology, default_table=default_table)
    async with storage:
        cold, cache = await storage.start_cold_group(), await storage.start_cache_node("cache-0-0")
        tiers = OpenTiers(storage, cold, cache, random)
        try:
            yield tiers
        finally:
            await tiers.client.close()


class BlockingTiers:
    """`OpenTiers` behind the blocking store."""

    def __init__(self, tiers: OpenTiers, thread: LoopThread) -> None:
        self.tiers = tiers
        self.thread = thread
        self.store = Store(tiers.client, thread)

    def table(self, name: str = "t") -> Table:
        return self.store.table(name)

    def sink(self, table: str = "t", **more: Any) -> SinkReport:
        return self.thread.run(self.tiers.sink(table, **more))

    def sink_all(self, rows: int, table: str = "t", **more: Any) -> None:
        """Sink until `rows` have sunk: a replica may not know yet that an entry was chosen."""
        sunk, ends = 0, time.monotonic() + 300
        while sunk < rows:
            assert time.monotonic() < ends, f"{sunk} of {rows} rows sank"
            self.quiesce()
            sunk += self.sink(table, **more).rows

    def quiesce(self) -> None:
        """See `InProcessCluster.quiesce`."""
        self.thread.run(self.tiers.storage.quiesce())

    def wait_for(self, condition: Callable[[], bool], what: str, timeout_s: float = 300.0) -> None:
        """Wait for a condition, which is evaluated on the nodes' loop."""
        self.thread.run(wait_for(condition, what, timeout_s))

    @contextmanager
    def writing_at(self, time_us: int) -> Iterator[None]:
        """Give all writes of the block this write time."""
        cores = [
            one._life_cycle.replica.core for one in self.tiers.storage.services.values() if one._life_cycle.replica
        ]
        clocks = [core.wall_us for core in cores]
        for core in cores:
            core.wall_us = lambda: time_us
        try:
            yield
        finally:
            for core, clock in zip(cores, clocks, strict=True):
                core.wall_us = clock

    def evicted(self) -> list[int]:
        """Return the number of rows that each storage node has evicted."""
        return self.tiers.storage.rows_evicted()


@contextmanager
def blocking_tiers(folder: Path, **more: Any) -> Iterator[BlockingTiers]:
    """Run the tiers in virtual time, for a test that makes all calls from its own thread."""
    loop, stack = BlockingLoop(), contextlib.AsyncExitStack()
    try:
        tiers = BlockingTiers(loop.run(stack.enter_async_context(open_tiers(folder, **more))), NoThread(loop))
        with tiers.store:
            yield tiers
    finally:
        loop.run(stack.aclose())
        loop.end()


@contextmanager
def tiers_in_thread(folder: Path, **more: Any) -> Iterator[BlockingTiers]:
    """Run the tiers in a thread and in real time, for sockets, and for callers in threads such as Arrow's."""
    thread = LoopThread()
    stack = contextlib.AsyncExitStack()

    async def start() -> OpenTiers:
        virtual_time.allow_real_time()
        return await stack.enter_async_context(open_tiers(folder, **more))

    try:
        yield BlockingTiers(thread.run(start()), thread)
    finally:
        thread.run(stack.aclose())
        thread.stop()
