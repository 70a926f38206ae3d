"""Hot reads at a fixed, modest rate, whose latency shows what other work costs them; and the data for that.

Owners are Zipf-distributed, new items are read most, and there are a hundred reads per write. Latency counts from the
moment when a read was due, so that time spent waiting for other reads is included.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass, field

import numpy as np
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.errors import TimeTierError
from timetier.cluster.model.config.model import SinkConfig
from timetier.cluster.operations.sink.settings import settings_of

from .sink_runs import run_sink

WINDOW_US = 30 * 86_400 * 1_000_000
FIRST_US = 20 * 12 * WINDOW_US  # of old items
STEP_US = 60_000_000
VALUE_BYTES = 200
PAGE = 20
_ZIPF = 1.1


@dataclass(frozen=True)
class Size:
    """Amount of data, and durations.

    `per_old`, `per_hot`: items of each timeline. `slice_items`: items of each timeline of the sink's table that one run
    moves.
    """

    old: int
    per_old: int
    hot: int
    per_hot: int
    sinking: int
    slice_items: int
    slices: int
    phase_s: float
    rate_per_s: float


FULL = Size(600, 400, 400, 60, 300, 40, 16, 6.0, 250.0)
QUICK = Size(100, 200, 60, 40, 60, 20, 8, 2.0, 100.0)


async def load(table: AsyncTable, owners: list[str], start_us: int, items: int, rng: random.Random) -> None:
    """Write items for each owner, a minute apart from `start_us` on."""
    words = [rng.randbytes(3).hex().encode() for _ in range(2_000)]
    for first in range(0, items, 20):
        stamps = [start_us + at * STEP_US for at in range(first, min(first + 20, items))]
        chunks = [owners[at : at + 100] for at in range(0, len(owners), 100)]
        for some in [chunks[at : at + 4] for at in range(0, len(chunks), 4)]:
            await asyncio.gather(
                *[
                    table.put_many(
                        [(o, t, b" ".join(rng.choices(words, k=30))[:VALUE_BYTES]) for o in chunk for t in stamps]
                    )
                    for chunk in some
                ]
            )


async def load_hot(store: AsyncStore, size: Size, rng: random.Random) -> None:
    """Write the timelines that `HotMix` reads."""
    await load(store.table("hot"), owner_names("hot", size.hot), _hot_start(), size.per_hot, rng)


async def sink_before(store: AsyncStore, table: str, before_us: int, run: str) -> int:
    """Sink a table's items older than `before_us`; return the number of rows."""
    report = await run_sink(store, table, before=before_us, settings=settings_of(SinkConfig()), run=run)
    return report.rows


def owner_names(prefix: str, count: int) -> list[str]:
    """Return the names of `count` owners."""
    return [f"{prefix}-{number}" for number in range(count)]


def _hot_start() -> int:
    """Return the start of the hot items, the same in all processes: they are far younger than items that sink."""
    return FIRST_US + 100 * WINDOW_US


@dataclass
class Latencies:
    """Latencies of reads in seconds, and the number of failures."""

    reads: list[float] = field(default_factory=list)
    failed: int = 0

    def at(self, share: float) -> float:
        ordered = sorted(self.reads)
        return ordered[min(int(len(ordered) * share), len(ordered) - 1)]


class HotMix:
    """Single reads and newest pages of hot timelines, and a few writes, at a fixed rate."""

    def __init__(self, table: AsyncTable, size: Size, seed: int) -> None:
        self._table = table
        self._size = size
        self._rng = np.random.default_rng(seed)
        self._owners = owner_names("hot", size.hot)
        weights = 1.0 / np.arange(1, size.hot + 1) ** _ZIPF
        self._shares = weights / weights.sum()

    async def run(self, seconds: float) -> Latencies:
        """Run one phase."""
        found = Latencies()
        count = int(seconds * self._size.rate_per_s)
        due = np.cumsum(self._rng.exponential(1 / self._size.rate_per_s, count))
        owners = self._rng.choice(self._size.hot, count, p=self._shares)
        ages = np.minimum(self._rng.geometric(0.1, count), self._size.per_hot)
        kinds = self._rng.random(count)
        start = time.perf_counter()
        tasks = []
        for at, owner, age, kind in zip(due.tolist(), owners.tolist(), ages.tolist(), kinds.tolist(), strict=True):
            pause_s = start + at - time.perf_counter()
            if pause_s > 0:
                await asyncio.sleep(pause_s)
            tasks.append(asyncio.create_task(self._one(self._owners[owner], age, kind, start + at, found)))
        await asyncio.gather(*tasks)
        return found

    async def _one(self, owner: str, age: int, kind: float, due: float, found: Latencies) -> None:
        timestamp = _hot_start() + (self._size.per_hot - age) * STEP_US
        try:
            if kind < 0.01:
                await self._table.put(owner, timestamp, bytes(VALUE_BYTES))
                return
            if kind < 0.5:
                await self._table.timeline(owner, limit=PAGE)
            else:
                await self._table.get(owner, timestamp)
        except TimeTierError:
            found.failed += 1
        found.reads.append(time.perf_counter() - due)
