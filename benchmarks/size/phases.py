"""Measures whether time, memory or disk grow faster than the data.

For each number of items, a new cluster with the default configuration runs in a Ray of its own:

1. *load*: each owner gets 100 items of 100 bytes of text, in four passes over all owners; a call has 2,000 items;
2. *mix*: 64 callers make 100 reads for each write, with Zipf owners, from an empty cache;
3. *sink*: the oldest quarter of all items sinks, until the storage nodes have deleted its rows;
4. *rejoin*: a replica is wiped, and copies and verifies the rest;
5. *restart*: all actors are stopped and started, and a sample of timelines is compared with what was written.

Memory is the peak resident size during a phase, of the largest process of its kind. The sink runs in the client's
process. Disk is the peak size of all folders of a tier, so of three copies, by a look every second.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

from timetier.actors.client.connection import connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.operations.sink.settings import settings_of
from timetier.jobs.bench.data import Dataset
from timetier.jobs.bench.run import TimeTierSubject
from timetier.jobs.bench.workloads import WORKLOADS, Bench

from ..harness.command import Report, progress
from ..harness.posts import disk_bytes, post
from ..harness.processes import peak_memory_bytes, reset_peak_memory
from ..harness.rejoins import WAIT_S, node_statuses, rejoin
from ..harness.sink_runs import run_sink, until_evicted

NAMESPACE = "timetier-size"
TABLE = "posts"
PER_OWNER, PER_PASS, VALUE_BYTES = 100, 25, 100
_BASE_US, _STEP_US = 1_700_000_000_000_000, 1_000_000
_OWNERS_A_CALL, _CALLS_AT_ONCE = 80, 4
_SAMPLE = 100
_PROCESSES, _FOLDERS = ("storage", "cache", "cold", "client"), ("storage", "cold")


class Posts(Dataset):
    """Items whose values compress as text does."""

    def value(self, owner: str, timestamp: int) -> bytes:
        return post(int(owner[-8:]) * self.per_owner + (timestamp - self.base) // self.step, self.value_bytes)


class SizeRun:
    """The phases on one cluster. `phases`: the figures of each that has ended."""

    def __init__(self, store: AsyncStore, config: Config, folder: Path, items: int) -> None:
        self._store, self._config, self._folder = store, config, folder
        self._table = store.table(TABLE)
        self._data = Posts("owner-", items // PER_OWNER, _BASE_US, _STEP_US, PER_OWNER, VALUE_BYTES)
        self._times = range(_BASE_US, _BASE_US + PER_OWNER * _STEP_US, _STEP_US)
        self.phases: dict[str, dict[str, float]] = {}

    async def run(self, mix_s: float) -> None:
        """Run all phases. Raises RuntimeError if an item is wrong."""
        data = self._data
        await self._sink("first")  # the very first run reads all rows; on a schedule it comes while there are few
        async with self._phase("load"):
            await self._load()
        async with self._phase("mix") as figures:
            subject = TimeTierSubject(self._table)
            bench = Bench(lambda _: subject, reads=data, writes=data, mix=data)
            figures["calls_per_s"] = round((await bench.slice(WORKLOADS["mix64"], mix_s)).items_per_s)
        async with self._phase("sink") as figures:
            figures["rows"] = await self._sink("second")
            await until_evicted(self._store, WAIT_S)
        async with self._phase("rejoin"):
            await rejoin(self._store, self._folder)
        async with self._phase("restart"):
            await asyncio.to_thread(self._restart)
            await self._check_sample()

    async def _load(self) -> None:
        data = self._data
        calls = (
            (data.names[first : first + _OWNERS_A_CALL], self._times[at : at + PER_PASS])
            for at in range(0, PER_OWNER, PER_PASS)
            for first in range(0, data.owners, _OWNERS_A_CALL)
        )

        async def caller() -> None:
            for owners, times in calls:
                await self._table.put_many([(owner, at, data.value(owner, at)) for owner in owners for at in times])

        await asyncio.gather(*(caller() for _ in range(_CALLS_AT_ONCE)))

    async def _sink(self, run: str) -> int:
        """Sink the items of the first pass, and return their number."""
        settings = settings_of(self._config.sink)
        return (await run_sink(self._store, TABLE, before=self._times[PER_PASS], settings=settings, run=run)).rows

    def _restart(self) -> None:
        from timetier.actors.control.launch import start_cluster, stop_cluster  # only after Ray's settings are applied

        stop_cluster(NAMESPACE)
        start_cluster(self._config, namespace=NAMESPACE, data_dir=self._folder, timeout_s=WAIT_S)

    async def _check_sample(self) -> None:
        data = self._data
        for owner in data.names[:: max(1, data.owners // _SAMPLE)]:
            page = await self._table.timeline(owner, before=self._times.stop, limit=PER_OWNER)
            written = [(at, data.value(owner, at)) for at in reversed(self._times)]
            if [(item.timestamp, item.value) for item in page.items] != written:
                raise RuntimeError(f"the timeline of {owner} is not what was written")

    @contextlib.asynccontextmanager
    async def _phase(self, name: str) -> AsyncIterator[dict[str, float]]:
        """Measure a block, which may add figures of its own."""
        figures: dict[str, float] = {}

        def note_peak(figure: str, size: int) -> None:
            figures[figure] = max(figures.get(figure, 0), round(size / 1e6, 1))

        def note_disks() -> None:
            for tier in _FOLDERS:
                note_peak(f"{tier}_disk_mb", sum(map(disk_bytes, self._folder.glob(f"{tier}-*"))))

        async def watch_disks() -> None:
            while True:
                note_disks()
                await asyncio.sleep(1)

        for _, pid in await self._processes():
            reset_peak_memory(pid)
        began_s, watching = time.monotonic(), asyncio.create_task(watch_disks())
        try:
            yield figures
        finally:
            watching.cancel()
        figures["seconds"] = round(time.monotonic() - began_s, 1)
        note_disks()
        for kind, pid in await self._processes():
            note_peak(f"{kind}_memory_mb", peak_memory_bytes(pid))
        self.phases[name] = figures
        progress(_line(name, len(self._data), figures))

    async def _processes(self) -> list[tuple[str, int]]:
        """Return kind and pid of the client, and of the nodes that answer."""
        nodes = await node_statuses(self._store)
        found = [(name.partition("-")[0], node["pid"]) for name, node in nodes.items() if node.get("pid")]
        return [*found, ("client", os.getpid())]


async def _measure(config: Config, folder: Path, items: int, mix_s: float) -> Report:
    async with await connect_async(namespace=NAMESPACE) as store:
        run = SizeRun(store, config, folder, items)
        await run.run(mix_s)
        return {"items": items, "phases": run.phases}


def _line(phase: str, items: int, figures: dict[str, float]) -> str:
    memory = ", ".join(f"{kind} {figures.get(f'{kind}_memory_mb', 0):,.0f}" for kind in _PROCESSES)
    disk = ", ".join(f"{tier} {figures[f'{tier}_disk_mb']:,.0f}" for tier in _FOLDERS)
    speed = f"{figures['calls_per_s']:,} calls/s" if "calls_per_s" in figures else f"{figures['seconds']:,.0f} s"
    return f"{phase:<8}{items:>12,} items {speed:>15}   MB of memory: {memory}; of disk: {disk}"


def text(runs: list[Report]) -> str:
    """Format the results of `measure`."""
    return "\n".join(_line(phase, run["items"], run["phases"][phase]) for phase in runs[0]["phases"] for run in runs)


def measure(items: int, quick: bool) -> Report:
    """Run all phases on a new cluster."""
    config = load_config(None)
    if quick:
        config = config.model_copy(update={"buckets": 64, "cold": config.cold.model_copy(update={"replicas": 1})})
    with running_cluster(config, namespace=NAMESPACE, num_cpus=2, timeout_s=WAIT_S) as folder:
        return asyncio.run(_measure(config, folder, items, 0.3 if quick else 10.0))
