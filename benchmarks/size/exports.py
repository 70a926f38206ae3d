"""An export to Parquet of a table in the storage tier, with many items an owner and with few.

All nodes are in this process. They have just started: of a large group, few timelines are in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pyarrow.parquet
from timetier.cluster.access.datasets.dataset import DatasetColumns
from timetier.cluster.access.datasets.whole_table import Selection, TableScan
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import access_to
from timetier.jobs.export import FORMATS, ExportFile, Tally

from ..harness.nodes import topology_in
from ..harness.prefill import fill
from .backups import _BASE_US, _CONFIG, _cpu_s, _running
from .phases import TABLE, Posts

ITEMS_AN_OWNER = (100, 3)


async def _export(store: AsyncStore, path: Path, selection: Selection) -> None:
    """Do the work of `timetier export`."""
    loop, table = asyncio.get_running_loop(), store.table(TABLE)

    def run(call: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(call, loop).result()

    scan = TableScan(access_to(table), run, DatasetColumns(table.policy, text=False, times=False))
    encode, join = FORMATS["parquet"]
    pieces = join(encode(Tally().watch(scan.batches(selection))))
    await asyncio.to_thread(ExportFile(str(path), overwrite=True).write, pieces)


async def _measure(folder: Path, data: Posts) -> float:
    path = folder / "export.parquet"
    async with _running(folder) as group:
        first_owner = Selection(frozenset([data.names[0].encode()]))
        await _export(group.store, path, first_owner)  # Arrow's late imports don't grow with the data
        cpu_s = await _cpu_s(_export(group.store, path, Selection()))
    if (items := pyarrow.parquet.read_metadata(path).num_rows) != len(data):
        raise RuntimeError(f"the export has {items} of {len(data)} items")
    return cpu_s


def measure(folder: Path, items: int) -> dict[str, float]:
    """Return the microseconds of CPU of the job and all nodes for an item of 100 bytes of text."""
    figures = {}
    for per_owner in ITEMS_AN_OWNER:
        data = Posts("owner-", -(-items // per_owner), _BASE_US, 1_000_000, per_owner, 100)
        cluster = folder / str(per_owner)
        fill(cluster, topology_in(cluster, _CONFIG), _CONFIG, TABLE, data, replicas=_CONFIG.storage.replicas)
        figures[f"export_us_an_item_of_{per_owner}"] = asyncio.run(_measure(cluster, data)) * 1e6 / len(data)
    return figures
