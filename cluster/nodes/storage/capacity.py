"""Checks whether the settings of a storage node still fit its data.

Its caches never exceed their settings, so a node that has outgrown them just gets slow. This says why, and what to set.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from itertools import islice

from ...base.status.storage import CapacityStatus
from ...model.config.budget import MOST_OPEN_TABLES, TABLES_PER_CACHE_MB, open_tables
from ...model.keys import is_system
from ..replica.replica import Replica
from ..replica.upkeep.bucket_rows import meta_rows_from
from .context import NodeContext
from .life_cycle import LifeCycle
from .steps import Steps

TASK = "capacity"
CHECK_S = 60.0
COUNT_EVERY_S = 3_600.0
COUNTED_FROM_BYTES = 100 << 20  # a smaller database can't have too many timelines
MANY_MISSES = 60_000  # of the version cache, between two checks
_SAMPLED_BUCKETS, _SAMPLED_TIMELINES = 64, 10_000  # whichever comes first; the latter gives an error of 1 %
_BYTES_PER_CACHE_MB = 10**9  # of tables, whose indexes and filters have top levels of about a MiB
_NOT_TABLES = 10  # of RocksDB's open files


class Capacity:
    """The checks of one node, from `start` on. `figures`: for the status."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle, steps: Steps) -> None:
        self.figures: CapacityStatus = {"timelines": None, "shortages": []}
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._per_bucket: float | None = None  # timelines
        self._counted_at = -math.inf
        self._look_ups = 0, 0  # all, and the hits, of the version cache at the last check

    def start(self) -> None:
        """Check repeatedly."""
        self._node.tasks.repeat(TASK, self.check)

    async def check(self) -> float:
        """Update `figures`, and return the pause until the next time. Raises Unavailable."""
        replica, engine, config = self._life_cycle.replica, self._life_cycle.rocks, self._node.config
        if replica is None or engine is None:
            return CHECK_S
        engine.adapt_to_size()
        size = engine.size_bytes()
        shortages = [
            *engine_shortages(size, engine.space.table_count(), config.engine_cache_mb, engine.open_files),
            *self._cache_shortages(replica),
        ]
        if size < COUNTED_FROM_BYTES or self._life_cycle.rejoining is not None:
            self._per_bucket, self._counted_at = None, -math.inf
        elif self._node.now() >= self._counted_at + COUNT_EVERY_S:
            self._per_bucket, self._counted_at = await self._sample(replica), self._node.now()
        timelines = None if self._per_bucket is None else round(self._per_bucket * len(replica.owned_set))
        self.figures = {"timelines": timelines, "shortages": shortages}
        return CHECK_S

    def _cache_shortages(self, replica: Replica) -> Iterator[str]:
        config, versions = self._node.config, replica.core.versions
        before = self._look_ups if versions.asked >= self._look_ups[0] else (0, 0)  # each boot counts anew
        asked, hits = versions.asked - before[0], versions.known - before[1]
        self._look_ups = versions.asked, versions.known
        # A timeline that has changed is a miss too, for which a larger cache would do nothing: so it takes many.
        if asked - hits > max(3 * hits, MANY_MISSES) and versions.cache.entries > 0.9 * versions.cache.capacity:
            yield (
                f"its version cache is full, and misses {1 - hits / asked:.0%} of its look-ups: raise "
                f"storage.version_cache_mb from {config.version_cache_mb}, to 25 for each million timelines in use"
            )

    async def _sample(self, replica: Replica) -> float:
        """Return the mean number of timelines in a few buckets. A hash gives the others about as many."""
        step, buckets, timelines = self._steps.of(replica), 0, 0
        for bucket in list(islice(replica.owned_set, _SAMPLED_BUCKETS)):
            cursor = None
            while cursor != b"":
                async with self._node.background.slice():
                    found, cursor = step(partial(_count_slice, bucket, cursor or b""))
                self._node.tasks.note_progress(TASK)
                timelines += found
            buckets += 1
            if timelines >= _SAMPLED_TIMELINES:
                break
        return timelines / max(1, buckets)


def _count_slice(bucket: int, cursor: bytes, replica: Replica) -> tuple[int, bytes]:
    rows, following = meta_rows_from(replica.core.engine, [bucket], cursor)
    return len(rows) - sum(map(is_system, rows)), following


def engine_shortages(size_bytes: int, tables: int, cache_mb: int, open_files: int) -> Iterator[str]:
    """Yield what a database with so many table files lacks, as texts for users."""
    files = tables + _NOT_TABLES
    least_mb = max(size_bytes / _BYTES_PER_CACHE_MB, min(files, MOST_OPEN_TABLES) / TABLES_PER_CACHE_MB)
    if cache_mb < least_mb:
        yield (
            f"its block cache is too small for {size_bytes / 1e9:,.0f} GB in {tables:,} files: raise "
            f"storage.engine_cache_mb from {cache_mb} to {_rounded_up(2 * least_mb)}"
        )
    problem = f"it keeps only {open_files - _NOT_TABLES:,} of its {tables:,} files open"
    if open_files < min(files, open_tables(cache_mb)):
        yield f"{problem}: raise the hard limit of open files of `ray start`, or lower network.max_connections"
    elif files > MOST_OPEN_TABLES:
        yield f"{problem}: files are small on a disk that is nearly full, unless storage.disk_reserve_mb is 1024"


def _rounded_up(mb: float) -> int:
    """Return the next power of two, so that the advice stays the same for a while."""
    return 1 << math.ceil(math.log2(mb))
