"""The data, the memory that the systems get for them, the disks and the workloads."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

import numpy as np
from timetier.cluster.model.config.model import Config
from timetier.jobs.bench.data import Dataset, Write
from timetier.jobs.bench.workloads import Workload

from ..harness.slow_disk import Delays

TABLE = "posts"
SUNK_DAYS = 25
PROBED = 20
"""The last owners, which the mix leaves alone: a second client reads their cached pages."""

DISKS = {"plain": Delays(), "cloud": Delays(read_us=500, flush_us=2_000)}
WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("items", "mix of items", "mix", 1, 64),
        Workload("pages", "mix of pages", "mix", 1, 64),
        Workload("older", "mix of pages, a tenth of them older ones", "mix", 1, 64),
    )
}

_DAY_US = 86_400 * 1_000_000
_FIRST_DAY = 656 * 30  # in 2023; a cold window begins here
_FEWEST_ITEMS, _MOST_ITEMS = 50, 150
_KEY_BYTES = 21  # an owner's name, and a timestamp
_RETENTION = "50y"  # reads have a horizon to check, but no item expires while prepared data are kept
_CACHED_SHARE = 0.1
_REPLICAS = 3
_LEAST_ENGINE_MB = 8  # that the configuration allows
_FEW_BUCKETS = 64  # the same
_VERSION_BYTES = 25  # of a timeline in the version cache


class History(Dataset):
    """Owners in the order of their popularity. All begin on the same day, and write an item a day for 50 to 150 days.

    So the newest items of some owners lie in young files, and those of others in old ones.
    """

    @classmethod
    def of(cls, owners: int) -> History:
        return cls("", owners, _FIRST_DAY * _DAY_US, _DAY_US, _MOST_ITEMS)

    @cached_property
    def names(self) -> list[str]:
        """Names that don't sort by popularity: else the hot timelines would be neighbours in an index."""
        return [f"{number * 40_503 & 0xFFFF:04x}-{number:08d}" for number in range(self.owners)]

    def __len__(self) -> int:
        return sum(map(self.items_of, range(self.owners)))

    @property
    def size_bytes(self) -> int:
        """The keys and values of all items."""
        return len(self) * (_KEY_BYTES + self.value_bytes)

    def items_of(self, number: int) -> int:
        return _FEWEST_ITEMS + (50 + 37 * number) % (_MOST_ITEMS - _FEWEST_ITEMS + 1)

    def time_of(self, day: int) -> int:
        return self.base + day * self.step

    def times(self, number: int) -> range:
        """Return the timestamps of an owner's items, oldest first."""
        return range(self.base, self.time_of(self.items_of(number)), self.step)

    def day(self, day: int, per_call: int) -> Iterator[list[Write]]:
        """Yield the items of a day in batches, with the owners in an order of that day."""
        drawn = np.random.default_rng(day).permutation(self.owners).tolist()
        writers = [self.names[number] for number in drawn if day < self.items_of(number)]
        for first in range(0, len(writers), per_call):
            yield [self.write(owner, self.time_of(day)) for owner in writers[first : first + per_call]]


class Caches(NamedTuple):
    """MiB of TimeTier's caches: of pages and of cold blocks in the cache node, and of blocks in each storage node."""

    pages_mb: int
    cold_blocks_mb: int
    engine_mb: int

    @classmethod
    def of(cls, data: History) -> Caches:
        """Divide a tenth of the data, half of it among the storage nodes. Small data get more: each has a minimum."""
        total = round(data.size_bytes * _CACHED_SHARE / 2**20)
        engine, cold_blocks = max(_LEAST_ENGINE_MB, total // 2 // _REPLICAS), max(1, total // 20)
        return cls(max(1, total - _REPLICAS * engine - cold_blocks), cold_blocks, engine)

    @property
    def total_mb(self) -> int:
        """All of them together, which is what PostgreSQL gets."""
        return self.pages_mb + self.cold_blocks_mb + _REPLICAS * self.engine_mb


def config_for(data: History, *, log_keep_s: float | None = None) -> Config:
    """Return the default configuration, but for the table and the caches. `log_keep_s`: `storage.log_keep_for`."""
    caches, cached_owners = Caches.of(data), int(data.owners * _CACHED_SHARE)
    storage: dict[str, float] = {
        "engine_cache_mb": caches.engine_mb,
        "timelines_in_memory": cached_owners + Config().buckets,  # each bucket has a system timeline
        "version_cache_mb": max(1, 2 * data.owners * _VERSION_BYTES >> 20),
    }
    if log_keep_s is not None:
        storage["log_keep_for"] = log_keep_s
    config = Config.model_validate(
        {
            "storage": storage,
            "cache": {"budget_mb": caches.pages_mb, "block_cache_mb": caches.cold_blocks_mb},
            "cold": {"block_cache_mb": 0},
            "tables": {TABLE: {"retention": _RETENTION}},
        }
    )
    return config.model_copy(update={"buckets": _FEW_BUCKETS}) if data.owners < config.buckets else config
