"""Three years of a feed on a cluster in a Ray of its own, whose Router starts the sink, sampled at intervals."""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from timetier.actors.client.connection import connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.connection.cluster_store import ClusterStore
from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.replicas import Query, Timeouts, ask_any
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import PUT, Ages, AskAges, pack_u32
from timetier.cluster.nodes.replica.state.rows import encode_row, row_key
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

from ..harness.command import progress
from ..harness.machine import describe_machine
from ..harness.posts import disk_bytes
from .feed_users import Plan, Users, now_us

NAMESPACE = "tt-lifetime"
TABLE = "feed"
DAYS = {"cold_after": 30, "window": 30, "retention": 730, "sink_every": 20, "erase_within": 160, "others": 6}
_SAMPLES = 250
_LEAST_SAMPLE_S = 1.0
_START_S = 300.0
_BASELINE_ITEMS = 100_000
_RUN_FIGURES = ("state", "rows", "seconds", "step_seconds", "rewritten_bytes", "errors")


def config_of(plan: Plan) -> Config:
    """Return a configuration whose times are in the scale of the plan, and whose caches are small enough to fill."""
    seconds = {name: max(1.0, round(plan.days(days), 1)) for name, days in DAYS.items()}
    return Config.model_validate(
        {
            "buckets": 64,
            "erase_within": seconds["erase_within"],
            "storage": {
                "timelines_in_memory": max(1_000, plan.owners * 3 // 2),
                "log_keep_for": seconds["others"],
                "journal_mb": 1,
                "engine_cache_mb": 8,
                "engine_write_buffer_mb": 4,
                "version_cache_mb": 1,
            },
            "cache": {"budget_mb": 16, "block_cache_mb": 16},
            "cold": {"block_cache_mb": 4},
            "sink": {"every": seconds["sink_every"], "orphan_grace": seconds["others"], "max_wait": seconds["others"]},
            "tables": {TABLE: {name: seconds[name] for name in ("cold_after", "window", "retention")}},
        }
    )


def measure(plan: Plan) -> dict[str, Any]:
    """Return the report: samples, runs of the sink, and what is needed to judge them."""
    config = config_of(plan)
    with running_cluster(config, namespace=NAMESPACE, num_cpus=2, timeout_s=_START_S) as folder:
        machine = describe_machine(folder)
        report = asyncio.run(_live(plan, config, folder))
    return {
        "plan": asdict(plan),
        "days": DAYS,
        "prices": config.prices.model_dump(),
        "copies": config.storage.replicas,
        "machine": machine,
        **report,
    }


async def _live(plan: Plan, config: Config, folder: Path) -> dict[str, Any]:
    async with await connect_async(namespace=NAMESPACE) as store:
        users = Users(store.table(TABLE), plan)
        sampler = _Sampler(store, users, plan, folder)
        acting = asyncio.create_task(users.run())
        every_s = max(_LEAST_SAMPLE_S, plan.seconds / _SAMPLES)
        while not acting.done():
            await asyncio.wait([acting], timeout=every_s - sampler.elapsed_s() % every_s)
            sample = await sampler.take()
            if len(sampler.samples) % 10 == 0:
                progress(", ".join(f"{name} {value}" for name, value in sample.items()))
        await acting
        try:
            wrong = await users.wrong_owners(sampler.retention_us)
        except TimeTierError as error:
            wrong = [f"none could be read: {error.message}"]
    return {
        "samples": sampler.samples,
        "runs": list(sampler.runs.values()),
        "done": dict(users.done),
        "errors": dict(users.errors),
        "wrong_owners": wrong,
        "ssd_bytes_per_item": ssd_bytes_per_item(users, config.buckets),
    }


class _Sampler:
    """Takes samples. A figure that a node does not report in time is None, and the run continues."""

    def __init__(self, store: ClusterStore, users: Users, plan: Plan, folder: Path) -> None:
        self.samples: list[dict[str, Any]] = []
        self.runs: dict[str, dict[str, Any]] = {}
        self.retention_us = store.table(TABLE).policy.retention
        self._store = store
        self._users = users
        self._plan = plan
        self._folder = folder
        self._began = time.monotonic()

    def elapsed_s(self) -> float:
        return time.monotonic() - self._began

    async def take(self) -> dict[str, Any]:
        users = self._users
        sample: dict[str, Any] = {
            "day": round(self.elapsed_s() / self._plan.days(1), 1),
            "timelines": len(users.written),
            "read_p99_ms": _take_p99_ms(users.read_s),
            "write_p99_ms": _take_p99_ms(users.write_s),
            "items": await asyncio.to_thread(users.live_items, now_us() - self.retention_us),
        }
        for tier in ("storage", "cold"):
            folders = list(self._folder.glob(f"{tier}-*-*"))
            sample[f"{tier}_bytes"] = sum([await asyncio.to_thread(disk_bytes, folder) for folder in folders])
        nodes = (await self._store.status())["nodes"]
        for tier in ("storage", "cache", "cold"):
            sizes = [node.get("rss_mb") for name, node in nodes.items() if name.startswith(tier)]
            sample[f"{tier}_rss_mb"] = None if None in sizes else max(sizes)
        sample["unsunk_days"] = None
        try:
            sample["unsunk_days"] = await self._unsunk_days()
            for run in (await self._store.router_call("status"))["runs"]:
                self.runs[run["run"]] = {name: run.get(name) for name in _RUN_FIGURES}
        except TimeTierError as error:
            print(f"a sample is incomplete: {error.message}", file=sys.stderr)
        self.samples.append(sample)
        return sample

    async def _unsunk_days(self) -> float | None:
        """Return the age of the oldest item that has not sunk, in the buckets that the sink reaches first and last.

        Asking all would take much of the time that nodes have for background work, and so delay the sink.
        """
        view = self._store.view
        buckets = pack_u32([0, view.routing.topology.buckets - 1])
        question = AskAges(TABLE.encode(), buckets, b"", per_second=1_000_000)
        script = ask_any(view, view.routing.storage_nodes(0)[::-1], Query(question, Ages, Timeouts()))
        answer = await drive(script, self._store.transport)
        since_us = answer.sizes.unsunk_since_us if answer.sizes is not None else None
        return None if since_us is None else round((now_us() - since_us) / 1e6 / self._plan.days(1), 1)


def _take_p99_ms(latencies_s: list[float]) -> float | None:
    found = round(float(np.quantile(latencies_s, 0.99)) * 1e3, 1) if latencies_s else None
    latencies_s.clear()
    return found


def ssd_bytes_per_item(users: Users, buckets: int) -> float:
    """Return the least that an item would take in the storage tier: its row, compressed, without log or garbage."""
    with tempfile.TemporaryDirectory(prefix=NAMESPACE) as name:
        engine = RocksEngine(Path(name), create=True, cache_mb=8, write_buffer_mb=32)
        items = 0
        for owner, times in users.written.items():
            key = timeline_key(TABLE.encode(), owner.encode(), buckets)
            for version, at in enumerate(times, 1):
                engine.put(row_key(key, item_key(at), version), encode_row(at, PUT, users.value(at)))
            engine.commit()
            items += len(times)
            if items >= _BASELINE_ITEMS:
                break
        engine._db.compact_range(None, None)
        engine.close()
        return round(sum(file.stat().st_size for file in Path(name).glob("*.sst")) / max(1, items), 1)
