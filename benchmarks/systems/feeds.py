"""Feeds as workloads of the comparison: the newest 20 items of 200 authors together, and the 20 after them.

etcd has no figures for them. The other workloads are those of `timetier bench`.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any, Protocol

import numpy as np
from timetier.jobs.bench.data import Dataset, Write
from timetier.jobs.bench.mix import MixStep
from timetier.jobs.bench.workloads import PAGE, WORKLOADS, Bench, Subject, Workload

AUTHORS = 200
_PREPARED = 500  # calls, which are reused cyclically
_CHECKED = 5  # feeds for each page

NEWEST = Workload("feed64", f"feed of {AUTHORS} authors, newest {PAGE}, 64 callers", "page", 1, 64)
NEXT = Workload("feed64next", f"feed of {AUTHORS} authors, next {PAGE}, 64 callers", "page", 1, 64)
FEEDS = {workload.name: workload for workload in (NEWEST, NEXT)}
COMPARED = {**WORKLOADS, **FEEDS}
"""All workloads of the comparison."""

Row = tuple[int, bytes]
"""Timestamp and value of an item."""


def measured_on(system: str, workload: str) -> bool:
    """Return whether a workload is for a system: etcd is not used for feeds, PostgreSQL for nothing else."""
    return system != ("etcd" if workload in FEEDS else "postgres")


class FeedSubject(Protocol):
    """A store for feeds, as seen by one client. `blocking`, `write` and `put_many` are those of `Subject`."""

    blocking: bool

    def write(self, owner: str, timestamp: int, value: bytes) -> Any: ...

    def put_many(self, writes: list[Any]) -> Any: ...

    def feed(self, owners: list[str], before: int | None) -> Any:
        """Return the newest items of all owners together, as rows. `before`: only items with lower timestamps."""


class Authors(Dataset):
    """Timelines of authors who write in turn, in the order of their numbers: all timestamps are distinct."""

    def key(self, item: int) -> tuple[str, int]:
        number, at = divmod(item, self.per_owner)
        return self.names[number], self._time(number, at)

    def loads(self, per_call: int) -> Iterator[list[Write]]:
        items = max(1, per_call // self.per_owner) * self.per_owner
        for first in range(0, len(self), items):
            yield [self.write(*self.key(item)) for item in range(first, min(first + items, len(self)))]

    def calls(self, rng: np.random.Generator, count: int, *, page: int) -> list[tuple[list[str], int | None]]:
        """Return the arguments of `count` calls that read the first page (0) or the second one (1) of a feed."""
        made: list[tuple[list[str], int | None]] = []
        for _ in range(count):
            numbers = rng.choice(self.owners, size=AUTHORS, replace=False).tolist()
            before = self._newest(numbers)[PAGE - 1][1] if page else None
            made.append(([self.names[number] for number in numbers], before))
        return made

    def page(self, owners: list[str], page: int) -> list[Row]:
        """Return the items that a page of the feed of these owners should have."""
        newest = self._newest([int(owner[-8:]) for owner in owners])[page * PAGE : (page + 1) * PAGE]
        return [(timestamp, self.value(owner, timestamp)) for owner, timestamp in newest]

    def _newest(self, numbers: list[int]) -> list[tuple[str, int]]:
        """Return the newest item of each owner, newest first: with enough owners the first pages have no others."""
        return [
            (self.names[number], self._time(number, self.per_owner - 1)) for number in sorted(numbers, reverse=True)
        ]

    def _time(self, number: int, at: int) -> int:
        return self.base + at * self.step + number * (self.step // self.owners)


class ComparedBench(Bench):
    """Runs slices of all workloads of the comparison."""

    def __init__(self, *arguments: Any, feeds: Authors, seed: int, **named: Any) -> None:
        """`feeds` must be loaded before a feed is read; the other arguments are those of `Bench`."""
        super().__init__(*arguments, seed=seed, **named)
        self._feeds, self._feeds_rng = feeds, np.random.default_rng(seed)

    def _calls(self, workload: Workload, subject: Subject, seconds: float, steps: list[MixStep]) -> Iterator[Any]:
        if workload.name not in FEEDS:
            return super()._calls(workload, subject, seconds, steps)
        reader: Any = subject  # a FeedSubject
        calls = self._feeds.calls(self._feeds_rng, _PREPARED, page=int(workload.name == NEXT.name))
        return itertools.cycle([(reader.feed, call) for call in calls])


async def check_feeds(subject: FeedSubject, data: Authors, rng: np.random.Generator) -> int:
    """Read both pages of some feeds; return how many are wrong."""
    wrong = 0
    for page in (0, 1):
        for owners, before in data.calls(rng, _CHECKED, page=page):
            answer = subject.feed(owners, before)
            found = answer if subject.blocking else await answer
            wrong += [tuple(row) for row in found] != data.page(owners, page)
    return wrong
