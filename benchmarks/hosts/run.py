"""The workloads, each on a cluster with compression and one without, in turns."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import pyarrow.parquet as pq
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.scaling.mover import Mover, move_buckets
from timetier.cluster.operations.scaling.placement_log import change, to_groups

from ..harness.command import Report, progress, temporary_folder
from ..harness.machine import describe_machine
from ..harness.processes import ROOT, WorkerError
from .network import Hosts, inside
from .nodes import CLIENT_HOST, Cluster

T = TypeVar("T")
Row = tuple[str, int, bytes, bytes]  # owner, timestamp, value, id

WORKLOADS = {
    "put1": "one write",
    "get1": "one read",
    "put1000": "1,000 writes",
    "page50": "50 pages of 20",
    "rejoin": "rejoin of a replica",
    "move": "move of half the buckets",
}
_WIPED = "storage-0-2"
_CALL_ITEMS, _PAGES, _PAGE_ITEMS = 1_000, 50, 20
_FIRST_PORT, _PORTS = 7_000, 100  # of a cluster
_POLL_S = 0.02
_WAIT_S = 600.0
_QUIET_BYTES = 2_000  # in `_POLL_S`: a workload has ended when no more is sent


@dataclass(frozen=True)
class Plan:
    """What a run does. `calls`: of single writes, single reads and pages, in each round."""

    mbit: int = 1_000
    round_trip_ms: float = 1.0
    items: int = 30_000
    rounds: int = 3
    calls: int = 50
    buckets: int = 256
    values: tuple[str, ...] = ("sample", "random")


@dataclass
class _Tally:
    """What the calls of one workload have cost on one cluster."""

    seconds: list[float] = field(default_factory=list)
    sent_bytes: int = 0
    cpu_s: float = 0.0

    def per_call(self) -> dict[str, float]:
        calls = len(self.seconds)
        median_s = statistics.median(self.seconds)
        return {"kb": self.sent_bytes / calls / 1e3, "ms": 1e3 * median_s, "cpu_ms": 1e3 * self.cpu_s / calls}


class _Pair:
    """The workloads on both clusters, with one kind of values."""

    def __init__(self, plan: Plan, hosts: Hosts, clusters: dict[str, Cluster], rows: list[Row]) -> None:
        self.tallies: dict[str, dict[str, _Tally]] = defaultdict(lambda: defaultdict(_Tally))
        self._plan = plan
        self._hosts = hosts
        self._clusters = clusters
        self._rows = rows
        self._rounds: Counter[str] = Counter()
        self._sizes = Counter(row[0] for row in rows)

    async def run(self) -> None:
        plan, rng = self._plan, random.Random(1)
        owners = [owner for owner, _ in self._sizes.most_common(4 * _PAGES)]
        for cluster in self._clusters.values():  # opens the connections
            await _put_many(cluster, self._rows[:10])
        calls = [self._rows[at : at + _CALL_ITEMS] for at in range(0, len(self._rows), _CALL_ITEMS)]
        for number in range(plan.rounds):
            await self._in_turns("put1000", _put_many, calls[number :: plan.rounds])
        for cluster in self._clusters.values():  # fills the cache
            await self._pages(cluster, owners)
        for _ in range(plan.rounds):
            await self._in_turns("page50", self._pages, [rng.sample(owners, _PAGES) for _ in range(plan.calls)])
        for _ in range(plan.rounds):
            await self._in_turns("get1", _get, rng.sample(self._rows, plan.calls))
            await self._in_turns("put1", _put, rng.sample(self._rows, plan.calls))
        for _ in range(plan.rounds):
            await self._in_turns("rejoin", _rejoin, [_WIPED], prepare=partial(Cluster.wipe, name=_WIPED))
        await self._in_turns("move", _move, [2])
        for cluster in self._clusters.values():  # nothing was lost
            await self._pages(cluster, list(self._sizes))

    async def _in_turns(
        self,
        workload: str,
        call: Callable[[Cluster, T], Awaitable[None]],
        arguments: Sequence[T],
        prepare: Callable[[Cluster], None] | None = None,
    ) -> None:
        """Make the same calls on each cluster; first on the one that was last in the previous round."""
        self._rounds[workload] += 1
        for mode in sorted(self._clusters, reverse=self._rounds[workload] % 2 == 1):
            cluster, tally = self._clusters[mode], self.tallies[workload][mode]
            sent_bytes = await self._sent_when_quiet()
            if prepare is not None:
                prepare(cluster)
            cpu_s = cluster.cpu_s()
            async with asyncio.timeout(_WAIT_S):
                for argument in arguments:
                    began_s = time.perf_counter()
                    await call(cluster, argument)
                    tally.seconds.append(time.perf_counter() - began_s)
            tally.sent_bytes += await self._sent_when_quiet() - sent_bytes
            tally.cpu_s += cluster.cpu_s() - cpu_s

    async def _sent_when_quiet(self) -> int:
        """Return the bytes sent so far, once the third replica has got its share, too."""
        sent = self._hosts.sent_bytes()
        async with asyncio.timeout(_WAIT_S):
            while True:
                await asyncio.sleep(_POLL_S)
                before, sent = sent, self._hosts.sent_bytes()
                if sent - before < _QUIET_BYTES:
                    return sent

    async def _pages(self, cluster: Cluster, owners: list[str]) -> None:
        pages = await _table(cluster).timelines(owners, limit=_PAGE_ITEMS)
        if [len(page.items) for page in pages] != [min(self._sizes[owner], _PAGE_ITEMS) for owner in owners]:
            raise WorkerError("items are missing in pages")


def _table(cluster: Cluster) -> AsyncTable[bytes]:
    return cluster.store.table("bench")


async def _put_many(cluster: Cluster, rows: list[Row]) -> None:
    await _table(cluster).put_many(rows)


async def _put(cluster: Cluster, row: Row) -> None:
    await _table(cluster).put(*row[:3], id=row[3])


async def _get(cluster: Cluster, row: Row) -> None:
    item = await _table(cluster).get(*row[:2], id=row[3])
    if item is None or item.value != row[2]:
        raise WorkerError("an item is missing or wrong")


async def _rejoin(cluster: Cluster, name: str) -> None:
    while cluster.state(name) != "voting":  # noqa: ASYNC110 (of another process)
        await asyncio.sleep(_POLL_S)


async def _move(cluster: Cluster, groups: int) -> None:
    view, transport = cluster.store.view, cluster.store.transport
    await drive(change(view, to_groups(view.routing, groups)), transport)
    await move_buckets(Mover(view), transport, cluster.publish)


def _rows(items: int) -> dict[str, list[Row]]:
    """Return random events of the sample with each kind of values."""
    rng, table = random.Random(1), pq.read_table(ROOT / "jobs/commits.parquet")
    sample = []
    for number, event in enumerate(table.take(rng.sample(range(len(table)), items)).to_pylist()):
        owner, timestamp = event.pop("author"), event.pop("timestamp_us")
        sample.append((owner, timestamp, json.dumps(event).encode(), number.to_bytes(4, "big")))
    return {"sample": sample, "random": [(*row[:2], rng.randbytes(len(row[2])), row[3]) for row in sample]}


async def _run_pair(plan: Plan, hosts: Hosts, folder: Path, data: str, rows: list[Row]) -> dict[str, dict[str, _Tally]]:
    async with contextlib.AsyncExitStack() as stack:
        clusters: dict[str, Cluster] = {}
        for number, mode in enumerate(("plain", "compressed")):
            settings: dict[str, Any] = {"storage": {"groups": 2}, "network": {"compress": mode == "compressed"}}
            config = Config.model_validate({**settings, "buckets": plan.buckets, "tables": {"bench": {}}})
            cluster = Cluster(hosts, folder / f"{data}-{number}", config, _FIRST_PORT + number * _PORTS)
            clusters[mode] = await stack.enter_async_context(cluster)
        pair = _Pair(plan, hosts, clusters, rows)
        try:
            await pair.run()
        except TimeoutError:
            raise WorkerError(f"a workload did not end within {_WAIT_S:.0f} s") from None
        return pair.tallies


def measure(plan: Plan) -> Report:
    """Do a run. Raises StartError, WorkerError."""
    with Hosts(plan.round_trip_ms, plan.mbit) as hosts, temporary_folder("hosts") as folder:
        report: Report = {
            "plan": asdict(plan),
            "machine": describe_machine(folder),
            "round_trip_ms": hosts.round_trip_ms(),
        }
        figures: Report = {}
        cpu_s = 0.0
        rows = _rows(plan.items)
        for data in plan.values:
            progress(f"{data} values")
            with inside(hosts.namespace(CLIENT_HOST)):
                tallies = asyncio.run(_run_pair(plan, hosts, folder, data, rows[data]))
            figures[data] = {name: {mode: one.per_call() for mode, one in tallies[name].items()} for name in WORKLOADS}
            cpu_s += sum(one.cpu_s for modes in tallies.values() for one in modes.values())
        return {**report, "figures": figures, "cpu_s": cpu_s, "relay_cpu_s": hosts.relay_cpu_s()}
