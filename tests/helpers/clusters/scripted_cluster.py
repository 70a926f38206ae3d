"""An in-process cluster with any number of groups and the Router's durable state, used through scripts alone."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Self

from support.client_settings import client_settings
from support.read_answers import keys_of
from support.verifying import verify_replicas
from timetier.cluster.access.requests.pages import to_pages
from timetier.cluster.access.requests.read_requests import ReadQueries, ReadQuery
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, read_pages, write
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.config.defaults import ERASE_WITHIN_S
from timetier.cluster.model.config.model import load_config
from timetier.cluster.model.keys import split_timeline, timeline_key, timestamp_floor
from timetier.cluster.model.messages import DELETE, ERASE, PUT, WIPE
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.operations.admin.verify import VerifyReport
from timetier.cluster.operations.backup.restore.restore_calls import RestoreSettings
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.report import SinkReport
from timetier.cluster.operations.sink.run import TableSink
from timetier.cluster.operations.sink.script import sink
from timetier.cluster.operations.sink.settings import SinkSettings

from clusters.in_process import InProcessCluster
from clusters.storage_cluster import topology

BUCKETS = 128
POLICY = TablePolicy(per_second=1, cold_after=1_000, window=100)
KEPT = TablePolicy(per_second=1, cold_after=1_000, window=100, retention=2_000)
TABLES = {"t": POLICY, "u": POLICY, "kept": KEPT}
SINK = SinkSettings(block_rows=16, file_bytes=1 << 14, orphan_grace_s=0, call_timeout_s=5)
QUICK = RestoreSettings(max_wait_s=10.0, message_bytes=1 << 14, waiting_bytes=1 << 16, file_bytes=1 << 14)

Items = dict[bytes, bytes]
"""Value by item key."""

Pages = dict[bytes, tuple[int, list[tuple[bytes, bytes, int, int]]]]
"""Per timeline: its version, and its items newest first, as (key, value, version, written)."""

_default_config = functools.cache(lambda: load_config(None))  # some tests make a hundred clusters


class ScriptedCluster(InProcessCluster):
    """A cluster, used as an async context manager. `restoring` persists in the Router's state, as in production."""

    def __init__(
        self,
        folder: Path,
        *,
        name: str = "a",
        groups: int = 1,
        cold_groups: int = 1,
        disks: int = 1,
        buckets: int = BUCKETS,
        tables: Mapping[str, TablePolicy] = TABLES,
        erase_within_s: float = ERASE_WITHIN_S,
    ) -> None:
        first = topology(
            cluster_id=f"cluster-{name}",
            storage_groups=groups,
            cold_groups=cold_groups,
            cold_disks=disks,
            buckets=buckets,
            cache_nodes=0,
            tables=dict(tables),
        )
        super().__init__(folder, first, erase_within_s=erase_within_s)
        self.has_made_up_time = True
        folder.mkdir(parents=True, exist_ok=True)
        self.router = RouterState.open(folder, "n", _default_config().model_copy(update={"data_dir": folder}))
        self.view: View

    async def __aenter__(self) -> Self:
        self.view = View(
            self.topology,
            now=asyncio.get_running_loop().time,
            random=Random(self.topology.cluster_id),
            settings=client_settings(),
        )
        for group in range(self.topology.storage_groups):
            for replica in range(3):
                await self.start_storage(group, replica)
        await self.start_cold_nodes()
        await self.ready()
        return self

    async def ready(self, timeout_s: float = 30.0) -> None:
        await super().ready(timeout_s)

    async def start_storage(self, group: int, replica: int, *, lost: bool = False) -> None:
        """Start a storage node. `lost`: its folder is gone, so it has to copy from its peers."""
        await self.start_storage_node(f"storage-{group}-{replica}", may_format=not lost, may_learn=lost)

    # ------------------------------------------------------------ the Router

    async def raise_version_base(self, table: str, base: int) -> None:
        self.router.raise_version_base(table, base)
        self.change_topology(version_bases=self.router.topology().version_bases)
        self.view.update(self.topology)

    async def set_restoring(self, restore: str, phase: str) -> None:
        """Set the phase of a restore as the Router does: durably first, then on all nodes."""
        self.router.set_restoring(restore, phase)
        self.change_topology(restoring=self.router.topology().restoring)
        self.view.update(self.topology)

    # ------------------------------------------------------------ clients

    def key(self, table: str, owner: bytes) -> bytes:
        return timeline_key(table.encode(), owner, self.topology.buckets)

    async def put(self, timeline: bytes, items: Mapping[bytes, bytes | None], *, if_version: int = -1) -> int:
        """Write items (None deletes) in one entry and return its version. Raises the error that the store returns."""
        kinds = bytes(DELETE if value is None else PUT for value in items.values())
        return await self._write(timeline, kinds, list(items), [value or b"" for value in items.values()], if_version)

    async def wipe(self, timeline: bytes) -> int:
        return await self._write(timeline, bytes((WIPE,)), [b""], [b""], -1)

    async def erase(self, timeline: bytes, low: int, high: int) -> int:
        """Delete the items with low <= timestamp < high."""
        key = span_key(timestamp_floor(low), timestamp_floor(high))
        return await self._write(timeline, bytes((ERASE,)), [key], [b""], -1)

    async def _write(self, timeline: bytes, kinds: bytes, keys: list[bytes], values: list[bytes], v: int) -> int:
        request = WriteRequest(timeline, kinds, keys, values, if_version=v)
        (outcome,) = await drive(write(self.view, [request], 10), self.client)
        if not isinstance(outcome, int):
            raise outcome
        return outcome

    async def pages(self, timelines: Sequence[bytes], limit: int = 7) -> Pages:
        """Read all items of timelines, page by page."""
        found: Pages = {timeline: (-1, []) for timeline in timelines}
        waiting = dict.fromkeys(timelines, b"")
        while waiting:
            queries = ReadQueries.of([ReadQuery(timeline, before, limit) for timeline, before in waiting.items()])
            results = await drive(read_pages(self.view, queries, 10), self.client)
            assert not results.errors
            following: dict[bytes, bytes] = {}
            for timeline, page in zip(waiting, to_pages(results), strict=True):
                keys = keys_of(page.items)
                version, rows = found[timeline]
                assert version in (-1, page.version)
                rows += [
                    (key, item.value, item.version, item.written_us) for key, item in zip(keys, page.items, strict=True)
                ]
                found[timeline] = page.version, rows
                if page.next is not None:
                    following[timeline] = keys[-1]
            waiting = following
        return found

    async def sink(self, table: str, before: int, run: str, *, now_us: int = 0) -> SinkReport:
        """Run the sink by event time, and let the replicas evict."""
        cut_offs = CutOffs(before, 1 << 62)
        task = TableSink(table.encode(), self.topology.tables[table], cut_offs)
        report = await drive(sink(self.view, [task], run=run, now_us=now_us, settings=SINK), self.client)
        assert report.errors == [], report.errors
        await self.let_evict()
        return report

    async def verify(self) -> VerifyReport:
        """Compare all replicas by digest."""
        return await drive(verify_replicas(self.view.routing), self.client)

    def evicted(self) -> int:
        return int(min(s.counters.totals.get("rows_evicted", 0) for s in self.storage.values()))


def named(timeline: bytes) -> str:
    """Return a readable name of a timeline."""
    _, table, owner = split_timeline(timeline)
    return f"{table.decode()}/{owner!r}"
