"""Benchmark a running cluster: run the workloads of `workloads.py` in a table of the user's choice.

It writes only to timelines of its own, whose owners have a random prefix, and deletes them at the end.
"""

from __future__ import annotations

import asyncio
import secrets
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...cluster.access.requests.pages import Page
from ...cluster.api.client.store import AsyncStore
from ...cluster.api.client.table import AsyncTable
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.model.timelines.packed_items import Item
from .data import PER_OWNER, Dataset, Key, Write
from .report import figures, merging, sample, storage_counters
from .workloads import WORKLOADS, Bench, Timing, Workload, check, check_pages, load

Progress = Callable[[int, int | None], None]

COUNTED = ("put", "mix")
"""Kinds of workloads for which fsyncs, messages and Prepares are counted."""

_WRITERS = 1_000  # owners of new items: a call with 1,000 writes needs as many timelines
_DELETES_AT_ONCE = 500


class TimeTierSubject:
    """A table of a cluster, accessed by the asyncio client."""

    blocking = False

    def __init__(self, table: AsyncTable) -> None:
        self._table = table
        self.get_many, self.put_many = table.get_many, table.put_many

    def key(self, owner: str, timestamp: int) -> Key:
        return owner, timestamp

    def write(self, owner: str, timestamp: int, value: bytes) -> Write:
        return owner, timestamp, value

    async def get(self, key: Key) -> Item | None:
        return await self._table.get(*key)

    async def put(self, write: Write) -> int:
        return await self._table.put(*write)

    async def page(self, owner: str, limit: int) -> Page:
        return await self._table.timeline(owner, limit=limit)

    async def pages(self, owners: list[str], limit: int) -> list[Page]:
        return await self._table.timelines(owners, limit=limit)

    def values(self, answer: Item | list[Item | None] | None) -> list[bytes | None]:
        if answer is None or isinstance(answer, Item):
            answer = [answer]
        return [None if item is None else item.value for item in answer]

    def page_values(self, answer: Page | list[Page]) -> list[list[bytes]]:
        pages = [answer] if isinstance(answer, Page) else answer
        return [[item.value for item in page.items] for page in pages]


@dataclass(frozen=True)
class BenchOptions:
    """Options of a run. `items`: number loaded for reads (and a quarter of it for the mix). `seconds`: per slice."""

    items: int = 20_000
    seconds: float = 1.0
    repeats: int = 3
    only: tuple[str, ...] = tuple(WORKLOADS)
    value_bytes: int = 200
    seed: int = 0


def datasets(prefix: str, options: BenchOptions, *, per_second: int) -> tuple[Dataset, Dataset, Dataset]:
    """Return the data sets for reads, for writes (one item per timeline at first), and for the mix."""
    owners = max(_WRITERS, options.items // PER_OWNER)
    step = per_second
    base = int(time.time()) * per_second - PER_OWNER * step
    size = options.value_bytes
    reads = Dataset(f"{prefix}-r-", max(1, options.items // PER_OWNER), base, step, value_bytes=size)
    writes = Dataset(f"{prefix}-w-", owners, base, step, per_owner=1, value_bytes=size)
    mix = Dataset(f"{prefix}-m-", max(1, options.items // PER_OWNER // 4), base, step, value_bytes=size)
    return reads, writes, mix


async def run_bench(
    store: AsyncStore, table_name: str, options: BenchOptions, step: Callable[[str], Any]
) -> dict[str, Any]:
    """Load, check, measure and clean up; return the report as a JSON object.

    `step`: opens the progress display of one step. Raises InvalidRequest when the table is not configured, Unavailable
    when items read differ from the items written.
    """
    table = store.table(table_name)
    prefix = f"bench-{secrets.token_hex(4)}"
    reads, writes, mix = datasets(prefix, options, per_second=table.policy.per_second)
    subject = TimeTierSubject(table)
    bench = Bench(lambda _: subject, reads=reads, writes=writes, mix=mix, seed=options.seed)
    try:
        with step("loading") as progress:
            took = await load(subject, reads, progress=progress)
            for data in (mix, writes):
                await load(subject, data)
        rng = np.random.default_rng(options.seed)
        wrong = await check(subject, reads, rng) + await check_pages(subject, reads, rng)
        if wrong:
            raise Unavailable(f"{wrong} of {len(reads):,} items read differ from what was written")
        with step("measuring") as progress:
            measured = await _measure(store, bench, options, progress)
    finally:
        with step("cleaning up") as progress:
            try:
                await _delete(table, [*reads.names, *mix.names, *writes.names], progress)
            except TimeTierError as error:
                raise Unavailable(
                    f"can't delete all timelines whose owners begin with {prefix}- in table {table_name}: "
                    f"{error.message}"
                ) from error
    return {
        "table": table_name,
        "prefix": prefix,
        "items": len(reads),
        "value_bytes": options.value_bytes,
        "loads_per_s": round(len(reads) / took),
        **measured,
    }


async def _measure(store: AsyncStore, bench: Bench, options: BenchOptions, progress: Progress) -> dict[str, Any]:
    chosen = [WORKLOADS[name] for name in options.only]
    timings: dict[str, list[Timing]] = {workload.name: [] for workload in chosen}
    merged: dict[str, list[dict[str, float]]] = {}
    for repeat in range(options.repeats):
        for number, workload in enumerate(chosen):
            timings[workload.name].append(await _slice(store, bench, workload, options.seconds, merged))
            progress(repeat * len(chosen) + number + 1, options.repeats * len(chosen))
    return {
        "workloads": {
            name: {"title": WORKLOADS[name].title, **figures(found), "samples": [sample(timing) for timing in found]}
            for name, found in timings.items()
        },
        "merging": {name: _medians(found) for name, found in merged.items()},
    }


async def _slice(
    store: AsyncStore, bench: Bench, workload: Workload, seconds: float, merged: dict[str, list[dict[str, float]]]
) -> Timing:
    """Run one slice; add the cost of its writes to `merged`, if all storage nodes report metrics."""
    if workload.kind not in COUNTED:
        return await bench.slice(workload, seconds)
    before = storage_counters((await store.status())["nodes"])
    timing = await bench.slice(workload, seconds)
    after = storage_counters((await store.status())["nodes"])
    if after and all(before.get(node) for node in after) and all(after.values()):
        replicas = store.view.routing.topology.storage_replicas
        merged.setdefault(workload.name, []).append(merging(before, after, replicas=replicas))
    return timing


def _medians(found: list[dict[str, float]]) -> dict[str, float]:
    return {name: round(statistics.median(one[name] for one in found), 3) for name in found[0]}


async def _delete(table: AsyncTable, names: list[str], progress: Progress) -> None:
    for first in range(0, len(names), _DELETES_AT_ONCE):
        await asyncio.gather(*(table.delete_timeline(name) for name in names[first : first + _DELETES_AT_ONCE]))
        progress(min(len(names), first + _DELETES_AT_ONCE), len(names))
