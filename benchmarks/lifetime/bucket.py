"""One bucket at the size that it has among 100 million owners (`big_bucket.py`): links, sink runs and cold pages."""

from __future__ import annotations

import asyncio
import statistics
import time
from pathlib import Path
from random import Random
from typing import Any

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.messages import Ping
from timetier.cluster.operations.sink.script import SinkReport
from timetier.cluster.operations.sink.settings import settings_of

from ..harness.command import progress
from ..harness.nodes import NodeProcesses, open_store, topology_in
from ..harness.processes import memory_bytes
from ..harness.sink_runs import run_sink, until_evicted, until_it_answers
from .big_bucket import BUCKETS, TABLE, BigBucket, start_of

_TABLE = TABLE.decode()
_NODE = "storage-0-0"
_READS = 30
_PAGE = 20
_PING_EVERY_S = 0.01
_PING_S = 60.0


async def measure(folder: Path, bucket: BigBucket) -> dict[str, Any]:
    """Return the report. Raises RuntimeError if the sink fails, or a read is wrong."""
    config = Config.model_validate({"data_dir": folder, "buckets": BUCKETS, "tables": {_TABLE: {}}})
    progress(f"building {bucket.windows} windows of {bucket.owners:,} owners")
    bucket.fill_storage(folder, topology_in(folder, config))
    report: dict[str, Any] = {"owners": bucket.owners, "windows": bucket.windows}
    with NodeProcesses(folder, config) as nodes:
        async with open_store(folder, config) as store:
            await until_it_answers(store, _TABLE)
            report["link_bytes"] = max(await bucket.fill_cold(store))
            await _until_idle(store)
            progress("reading")
            report |= await _reads(store, bucket)
            status = (await store.status())["nodes"][_NODE]
            report["links_in_memory_bytes"] = status["counters"]["link_cache_bytes"]
            progress("sinking after a deletion")
            await store.table(_TABLE).delete_timeline(bucket.names[bucket.owners // 2])
            await _until_idle(store)
            report["deletion_run"] = await _sink(store, folder, config, bucket.windows, "deletion")
            progress("sinking a window")
            report["window_run"] = await _sink(store, folder, config, bucket.windows + 1, "window")
            await _check(store, bucket)
            report["node_bytes"] = memory_bytes(nodes.pids[_NODE])
    return report


async def _until_idle(store: AsyncStore) -> None:
    await until_evicted(store, timeout_s=1_800.0)


async def _reads(store: AsyncStore, bucket: BigBucket) -> dict[str, float]:
    """Return the median milliseconds of reads of owners that nobody has read before."""
    table, choose = store.table(_TABLE), Random(1)
    page_s, item_s = [], []
    for number in choose.sample(range(bucket.owners), _READS):
        window = choose.randint(min(_PAGE, bucket.windows), bucket.windows)
        began = time.perf_counter()
        page = await table.timeline(bucket.names[number], limit=_PAGE, before=start_of(window))
        page_s.append(time.perf_counter() - began)
        if [item.value for item in page.items] != [bucket.values[number]] * min(_PAGE, window):
            raise RuntimeError(f"a page of {bucket.names[number]!r} is wrong")
    for number in choose.sample(range(bucket.owners), _READS):
        began = time.perf_counter()
        item = await table.get(bucket.names[number], start_of(choose.randrange(bucket.windows)))
        item_s.append(time.perf_counter() - began)
        if item is None or item.value != bucket.values[number]:
            raise RuntimeError(f"an item of {bucket.names[number]!r} is wrong")
    return {"page_ms": round(statistics.median(page_s) * 1e3, 1), "item_ms": round(statistics.median(item_s) * 1e3, 1)}


async def _sink(store: AsyncStore, folder: Path, config: Config, windows: int, name: str) -> dict[str, Any]:
    """Sink the first `windows` in a thread, while this one measures the longest response time of the storage nodes."""

    async def run() -> SinkReport:
        async with open_store(folder, config) as own:
            return await run_sink(own, _TABLE, before=start_of(windows), settings=settings_of(config.sink), run=name)

    sinking = asyncio.create_task(asyncio.to_thread(asyncio.run, run()))
    longest_s = 0.0
    while not sinking.done():
        began = time.perf_counter()
        await asyncio.gather(
            *[store.transport.call(node, Ping(), _PING_S) for node in store.view.routing.storage_nodes(0)]
        )
        longest_s = max(longest_s, time.perf_counter() - began)
        await asyncio.sleep(_PING_EVERY_S)
    report, ended = await sinking, time.perf_counter()
    await _until_idle(store)
    return {
        "seconds": round(report.seconds, 1),
        "rows": report.rows,
        "cold_bytes": report.cold_bytes,
        "step_seconds": {step: round(seconds, 1) for step, seconds in report.step_seconds.items()},
        "longest_wait_ms": round(longest_s * 1e3),
        "evicted_after_s": round(time.perf_counter() - ended, 1),
    }


async def _check(store: AsyncStore, bucket: BigBucket) -> None:
    """Check the deleted owner, one in the same blocks, and one in others."""
    deleted = bucket.owners // 2
    for number in (deleted, deleted + 1, 0):
        values = [item.value async for item in store.table(_TABLE).iterate(bucket.names[number])]
        if values != [bucket.values[number]] * (0 if number == deleted else bucket.windows + 1):
            raise RuntimeError(f"the items of {bucket.names[number]!r} are wrong after the sink")


def text(report: dict[str, Any]) -> str:
    """Return the report for people."""
    lines = [
        f"one bucket: {report['owners']:,} owners, each with an item in each of {report['windows']} windows",
        f"a link: {report['link_bytes'] / 1e6:.2f} MB",
        f"links in the memory of a storage node: {report['links_in_memory_bytes'] / 1e6:.0f} MB; "
        f"the whole node at the end: {report['node_bytes'] / 1e6:.0f} MB",
        f"a cold item: {report['item_ms']} ms; a cold page of {_PAGE} items, a block for each: {report['page_ms']} ms",
    ]
    for name, title in (("window_run", "that adds a window"), ("deletion_run", "after the deletion of an owner")):
        run = report[name]
        lines.append(
            f"a sink run {title}: {run['seconds']} s for {run['cold_bytes'] / 1e6:.0f} MB of blocks; storage nodes "
            f"answered within {run['longest_wait_ms']} ms, and were done {run['evicted_after_s']} s later"
        )
    return "\n".join(lines)
