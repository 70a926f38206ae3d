"""The data of many owners, and the workloads on it."""

from __future__ import annotations

import signal
from functools import cached_property

from timetier.jobs.bench.data import Dataset
from timetier.jobs.bench.workloads import Workload

FEWEST_OWNERS = 20_000
"""With fewer, the calls would run out of timelines that nothing has used yet."""

_FULL_PERCENT = 3
_BASE, _STEP = 1_700_000_000_000_000, 1_000_000
_PAGE_BYTES, _ITEM_BYTES = 750, 300  # in a cache node's memory; fixed, so that all versions get the same budget
_CACHED_SHARE = 0.1
_LEAST_CACHE_MB = 16  # that the configuration allows

UNCACHED = (
    Workload("uncached1", "a page that no cache node has", "page", 1, 1),
    Workload("uncached50", "such pages, 50 a call", "page", 50, 1),
)
ON_DISK = Workload("put-on-disk", "1,000 writes a call, timelines not in memory", "put", 1_000, 1)
IN_MEMORY = Workload("put-in-memory", "1,000 writes a call, timelines in memory", "put", 1_000, 1)
EMPTY = (
    Workload("items-empty", "mix of items, from an empty cache", "mix", 1, 64),
    Workload("pages-empty", "mix of pages, from an empty cache", "mix", 1, 64),
)
WARM = (
    Workload("items-warm", "mix of items, warm", "mix", 1, 64),
    Workload("pages-warm", "mix of pages, warm", "mix", 1, 64),
)
STOPPED = Workload("replica-stopped", "SIGSTOP", "get", 1, 64)
KILLED = Workload("replica-killed", "SIGKILL", "get", 1, 64)
FAULTS = {STOPPED.name: signal.SIGSTOP, KILLED.name: signal.SIGKILL}
LARGE = {workload.name: workload for workload in (*UNCACHED, ON_DISK, IN_MEMORY, *EMPTY, *WARM, STOPPED, KILLED)}
"""All workloads on many owners, in the order in which they run."""


def reads_pages(workload: Workload) -> bool:
    """Return whether a mix reads pages, not single items."""
    return workload.name.startswith("pages-")


class LongTail(Dataset):
    """Owners in the order of their popularity. The first `full` ones have `per_owner` items, the others one."""

    @classmethod
    def of(cls, owners: int) -> LongTail:
        return cls("", owners, _BASE, _STEP)

    @cached_property
    def full(self) -> int:
        return self.owners * _FULL_PERCENT // 100

    @cached_property
    def names(self) -> list[str]:
        """Names that don't sort by popularity: else the hot timelines would share their blocks on disk."""
        return [f"{number * 40_503 & 0xFFFF:04x}-{number:08d}" for number in range(self.owners)]

    def __len__(self) -> int:
        return self.full * self.per_owner + self.owners - self.full

    def items_of(self, number: int) -> int:
        return self.per_owner if number < self.full else 1

    def times(self, number: int) -> range:
        """Return the timestamps of an owner's items, oldest first."""
        return range(self.base, self.base + self.items_of(number) * self.step, self.step)

    def pages_mb(self) -> int:
        """Return the memory that the pages of all owners would take in a cache node."""
        return (self.owners * _PAGE_BYTES + len(self) * _ITEM_BYTES) >> 20

    def cache_mb(self) -> int:
        return max(_LEAST_CACHE_MB, round(self.pages_mb() * _CACHED_SHARE))
