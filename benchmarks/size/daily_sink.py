"""Measures a week of the sink's default schedule, in the middle of a window. Also runs on release 0.5.

Each owner has written an item of 100 bytes every other day, at random times. A bucket that is used has 1,250 owners.
The runs are those of seven successive days, with their garbage collection and their rounds of erasure. CPU is that of
the job and all nodes, less their idle rate, until the replicas have deleted both rows and log records. The start of
the job's process is left out, and so are RocksDB's later compactions.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.keys import bucket_of, item_key, priority, timeline_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.nodes.replica.state import rows
from timetier.cluster.nodes.replica.state.trim_queue import SWEPT_KEY
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.operations.sink.script import sink
from timetier.cluster.operations.sink.settings import settings_of
from timetier.cluster.operations.sink.storage_calls import strong_links, tables_in_use
from timetier.cluster.operations.sink_job.sink_run import tables_to_sink

from ..harness.nodes import NodeProcesses, open_store
from ..harness.posts import post
from ..harness.prefill import link_engine
from ..harness.processes import cpu_seconds
from ..harness.sink_runs import until_it_answers

TABLE = "posts"
_BUCKETS, _OWNERS_A_BUCKET, _PER_OWNER, _VALUE_BYTES = 64, 1_250, 25, 100
_DAY_S = 86_400
_DAY_US = _DAY_S * 1_000_000
_START_US = 655 * 30 * _DAY_US  # of a window
_HAS_TURNS = find_spec("timetier.cluster.operations.sink.cohorts") is not None
# The days of the window that become old. Turns take a week to spread; both lists put two rounds of erasure in `_WEEK`.
_BEFORE, _WEEK = range(5, 13) if _HAS_TURNS else (9, 12), range(13, 20)
_LOG_KEEP_S, _POLL_S, _WAIT_S = 1.0, 0.2, 600.0
_READS_AT_ONCE = 250

_Items = dict[bytes, list[tuple[int, bytes]]]  # timestamps and values, by owner


def measure(folder: Path, owners: int) -> dict[str, float]:
    """Return the figures; 8,750 owners give each day a bucket. Raises RuntimeError if a run or an item is wrong."""
    config = load_config(None)
    storage = config.storage.model_copy(update={"log_keep_for": _LOG_KEEP_S})
    config = config.model_copy(update={"buckets": _BUCKETS, "storage": storage})
    items = _items(owners)
    _fill(folder, items)

    async def run(nodes: NodeProcesses) -> dict[str, float]:
        async with open_store(folder, config) as store:
            await until_it_answers(store, TABLE)
            figures = await _Week(store, config, nodes).measure()
            await _check(store, items)
            return figures

    with NodeProcesses(folder, config) as nodes:
        return asyncio.run(run(nodes))


class _Week:
    """The runs on one cluster."""

    def __init__(self, store: AsyncStore, config: Config, nodes: NodeProcesses) -> None:
        self._store, self._config, self._settings = store, config, settings_of(config.sink)
        self._pids, self._cold = [os.getpid(), *nodes.pids.values()], nodes.folder / "cold-0-0"
        self._sunk = 0
        self._files: dict[str, int] = {}  # the sizes of all that were ever written

    async def measure(self) -> dict[str, float]:
        for day in _BEFORE:
            await self._run(day)
        await self._pause()
        sunk, written, kept = self._sunk, sum(self._files.values()), await self._live_bytes()
        began_cpu_s, began_s = cpu_seconds(self._pids), time.monotonic()
        for day in _WEEK:
            await self._run(day)
        await self._pause()
        cpu_s, wall_s = cpu_seconds(self._pids) - began_cpu_s, time.monotonic() - began_s
        cpu_s -= wall_s * min([await self._pause() for _ in range(2)])
        written, kept = sum(self._files.values()) - written, await self._live_bytes() - kept
        return {"sink_us_an_item": 1e6 * cpu_s / (self._sunk - sunk), "cold_bytes_for_one_kept": written / kept}

    async def _run(self, day: int) -> None:
        """Do what the job does on the day when that day of the window is old enough, and wait for the replicas."""
        view, transport, config = self._store.view, self._store.transport, self._config
        now_us = _START_US + day * _DAY_US + view.routing.policy(TABLE).cold_after
        names = tuple(name.decode() for name in await drive(tables_in_use(view, self._settings), transport))
        tasks = tables_to_sink(view.routing.topology, names, None, False, now_us, config.sink.max_wait)
        options: dict[str, Any] = {"settings": self._settings, "erase_within_s": config.erase_within}
        if _HAS_TURNS:
            from timetier.cluster.operations.sink.cohorts import Cadence

            options["cadence"] = Cadence(_DAY_S, config.sink.max_wait)
        report = await drive(sink(view, tasks, run=f"day-{day}", now_us=now_us, **options), transport)
        if report.errors:
            raise RuntimeError(f"the sink failed: {report.errors[0]}")
        self._sunk += report.rows
        self._files |= {path.name: path.stat().st_size for path in self._cold.glob("disk-*/*.arrow")}
        async with asyncio.timeout(_WAIT_S):
            while await self._poll() < self._sunk:
                pass

    async def _poll(self) -> float:
        """Wait a moment. Return of how many items all replicas have deleted row and record."""
        await asyncio.sleep(_POLL_S)
        nodes = (await self._store.status())["nodes"]
        counters = [node.get("counters", {}) for name, node in nodes.items() if name.startswith("storage")]
        return min(float(one.get(name, 0)) for one in counters for name in ("rows_evicted", "old_entries_deleted"))

    async def _pause(self) -> float:
        """Poll until the last visits are due. Return the CPU that all processes took for each second."""
        began_cpu_s, began_s = cpu_seconds(self._pids), time.monotonic()
        while time.monotonic() - began_s < 1.5 * _LOG_KEEP_S:
            await self._poll()
        return (cpu_seconds(self._pids) - began_cpu_s) / (time.monotonic() - began_s)

    async def _live_bytes(self) -> int:
        found = await drive(strong_links(self._store.view, range(_BUCKETS), self._settings), self._store.transport)
        return sum(block.length for links in found.values() for link in links for block in link.blocks)


def _key(owner: bytes) -> bytes:
    return timeline_key(TABLE.encode(), owner, _BUCKETS)


def _items(owners: int) -> _Items:
    count = max(1, round(owners / _OWNERS_A_BUCKET))
    used = {(_BUCKETS - 1) * (number + 1) // count for number in range(count)}
    names = (b"owner-%08d" % number for number in itertools.count())
    choose, times = random.Random(1), range(_START_US, _START_US + 2 * _PER_OWNER * _DAY_US)
    posts = (post(number, _VALUE_BYTES) for number in itertools.count())
    return {
        owner: [(at, next(posts)) for at in sorted(choose.sample(times, _PER_OWNER))]
        for owner in itertools.islice((name for name in names if bucket_of(_key(name)) in used), owners)
    }


def _fill(folder: Path, items: _Items) -> None:
    """Write the replicas directly, as `harness/prefill.py` does for items at regular times."""
    engine, choose = RocksEngine(folder / "engine", create=True, cache_mb=8, write_buffer_mb=64), random.Random(2)
    engine.put(SWEPT_KEY, b"")
    for owner in sorted(items, key=_key):
        key = _key(owner)
        boot_id = priority(key, 3)[0], 1, 1
        for entry, (at, value) in enumerate(items[owner], 1):
            record = rows.Record(
                (0, boot_id), boot_id, at, [bytes(8) + choose.randbytes(8)], bytes((PUT,)), [item_key(at)]
            )
            engine.put(rows.row_key(key, record.keys[0], entry), rows.encode_row(at, PUT, value))
            engine.put(rows.log_key(key, entry), rows.encode_record(record))
        meta = rows.TimelineMeta(chosen=_PER_OWNER, checked=_PER_OWNER, origin=boot_id, ballot=(0, boot_id), stamp=0)
        engine.put(rows.meta_key(key), meta.encode())
        engine.commit()
    engine._db.compact_range(None, None)
    engine.close()
    for name in (f"storage-0-{replica}" for replica in range(3)):
        open_identity(folder / name, "c", name, may_format=True).close()
        link_engine(folder / "engine", folder / name / "engine")


async def _check(store: AsyncStore, items: _Items) -> None:
    table, owners = store.table(TABLE), sorted(items, key=_key)
    for start in range(0, len(owners), _READS_AT_ONCE):
        part = owners[start : start + _READS_AT_ONCE]
        pages = await asyncio.gather(*(table.timeline(owner, limit=_PER_OWNER + 1) for owner in part))
        for owner, page in zip(part, pages, strict=True):
            if [(item.timestamp, item.value) for item in reversed(page.items)] != items[owner]:
                raise RuntimeError(f"the timeline of {owner.decode()} is not what was written")
