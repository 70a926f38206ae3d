"""An in-process cluster with one group of each tier, a cache node, an asynchronous client and a fixed wall clock."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Self

from fakes.client_model import PATIENT, FixedSource
from support.waiting import wait_for
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.placement.topology import TablePolicy, Topology
from timetier.cluster.nodes.cache.service import CacheService
from timetier.cluster.nodes.cold.service import ColdService
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

from clusters.storage_cluster import DAY_US, StorageCluster, topology

NOW_US = 1_700_000_000_000_000
POLICY = TablePolicy(per_second=1_000_000, cold_after=30 * DAY_US, window=90 * DAY_US, retention=3_650 * DAY_US)
SINK = SinkSettings(block_rows=64, file_bytes=1 << 20, orphan_grace_s=0, call_timeout_s=5, min_block_bytes=0)


class ThreeTiers:
    """One group of each tier. Use as an async context manager. `table`: has the policy above, in microseconds."""

    def __init__(self, folder: Path, shape: Topology | None = None) -> None:
        self.folder = folder
        self.storage = StorageCluster(folder)
        self.storage.topology = shape or topology(tables={"t": POLICY})
        self.storage.has_made_up_time = True
        self.cold: list[ColdService]
        self.cache: CacheService
        self.store: AsyncStore
        self.table: AsyncTable

    async def __aenter__(self) -> Self:
        await self.storage.__aenter__()
        self.cold = await self.storage.start_cold_group()
        self.cache = await self.storage.start_cache_node("cache-0-0", wall_us=lambda: NOW_US)
        self.store = AsyncStore(
            self.storage.network.transport("user"), self.storage.topology, FixedSource(), settings=PATIENT
        )
        self.table = self.store.table("t")
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.store.close()
        await self.storage.__aexit__(*exc)

    async def agree(self) -> None:
        """See `InProcessCluster.agree`."""
        await self.storage.agree()

    async def sink(self, before: int, run: str = "run", now_us: int = NOW_US) -> SinkReport:
        """Sink everything with a timestamp < `before`, regardless of its write time; `now_us`: for the horizon."""
        await self.agree()
        cut_offs = chosen_cut_offs(POLICY, now_us, before=before, by_event_time=True)
        tasks = [TableSink(b"t", POLICY, cut_offs)]
        script = sink(self.store.view, tasks, run=run, now_us=now_us, settings=SINK)
        report = await drive(script, self.storage.client)
        assert report.errors == [], report.errors
        assert report.skipped_timelines == 0
        await self.storage.let_evict()
        return report

    def evicted(self) -> int:
        """Return the least number of rows that any replica has evicted."""
        return min(self.storage.rows_evicted())

    async def sink_and_evict(self, before: int, run: str = "run", now_us: int = NOW_US) -> SinkReport:
        """Sink, and wait until every replica has evicted the rows."""
        done = self.evicted()
        report = await self.sink(before, run, now_us)
        await wait_for(lambda: self.evicted() >= done + report.rows, "eviction on all replicas")
        return report

    async def stop_chores(self) -> None:
        """Stop eviction and purging on all replicas."""
        for service in self.storage.services.values():
            chores = [task for task, name in service._node.tasks.running.items() if name == "maintenance"]
            assert chores, "the task that does chores has another name"
            for task in chores:
                task.cancel()
            await asyncio.gather(*chores, return_exceptions=True)

    def cold_files(self, replica: int) -> list[Path]:
        """Return the files of one cold node."""
        return self.storage.cold_files(replica)
