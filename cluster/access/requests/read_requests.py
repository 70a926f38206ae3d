"""Read requests and their results, in columns. *Pure*.

A call that reads many items or pages stays in columns from its arguments to its results. Merging, sending and
responding create no object per read except what the caller gets: an item, or the list of a page's items.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Generic, NamedTuple, TypeVar, overload

import msgspec

from ...errors import TimeTierError
from ...model.messages import DEFERRED, FoundItems, Pages, unpack_i64
from ...model.timelines.packed_items import Item

T = TypeVar("T")

SEND_AGAIN = TimeTierError("the cache node has deferred this read")
"""Stands among the errors of a batch with `may_defer`. Users never get it."""


class ReadQuery(NamedTuple):
    """A request for the item with `key`, or for a page: the newest `limit` items below `key` (b"" = no bound)."""

    timeline: bytes
    key: bytes
    limit: int = 1


class ReadQueries(Sequence[ReadQuery]):
    """The columns of many `ReadQuery`. Reads of single items need no `limits`. `may_defer`: see `ReadPages`."""

    __slots__ = ("keys", "limits", "may_defer", "timelines")

    def __init__(
        self, timelines: list[bytes], keys: list[bytes], limits: Sequence[int] = (), may_defer: bool = False
    ) -> None:
        self.may_defer = may_defer
        self.timelines = timelines
        self.keys = keys
        self.limits = limits

    @classmethod
    def of(cls, queries: Iterable[ReadQuery]) -> ReadQueries:
        """Convert queries to columns."""
        rows = list(queries)
        return cls([row.timeline for row in rows], [row.key for row in rows], [row.limit for row in rows])

    def __len__(self) -> int:
        return len(self.timelines)

    @overload
    def __getitem__(self, index: int) -> ReadQuery: ...
    @overload
    def __getitem__(self, index: slice) -> ReadQueries: ...
    def __getitem__(self, index: int | slice) -> ReadQuery | ReadQueries:
        if isinstance(index, slice):
            return ReadQueries(self.timelines[index], self.keys[index], self.limits[index])
        return ReadQuery(self.timelines[index], self.keys[index], self.limits[index] if self.limits else 1)


class ReadResults(msgspec.Struct, Generic[T], eq=False):
    """The columns of results.

    `versions`: of the timelines. `items`: for each read its item (None if there is none), or the items of its page,
    newest first. `more`: for each page 1 if older items may exist; empty for single items. `errors`: of the reads that
    failed, by index.
    """

    versions: list[int]
    items: list[T]
    more: bytes | bytearray = b""
    errors: dict[int, TimeTierError] = {}

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, part: slice) -> ReadResults[T]:
        results = ReadResults(self.versions[part], self.items[part], self.more and self.more[part])
        if self.errors:
            low, high, _ = part.indices(len(self))
            results.errors = {index - low: error for index, error in self.errors.items() if low <= index < high}
        return results


ItemResults = ReadResults[Item | None]
PageResults = ReadResults[list[Item]]


def item_results(answer: FoundItems) -> ItemResults:
    """Take over the columns of a node's response."""
    return ReadResults(unpack_i64(answer.timeline_versions), answer.items)


def page_results(answer: Pages) -> PageResults:
    """Take over the columns of a node's response, which must not be used afterwards."""
    deque(map(list.reverse, answer.items), maxlen=0)
    return ReadResults(unpack_i64(answer.timeline_versions), answer.items, answer.more)


def with_deferred(results: ReadResults[T], outcomes: bytes) -> ReadResults[T]:
    """Return results in which the deferred reads have the error `SEND_AGAIN`."""
    if DEFERRED in outcomes:
        results.errors = {index: SEND_AGAIN for index, outcome in enumerate(outcomes) if outcome == DEFERRED}
    return results


class ReadShape(Generic[T]):
    """Merges and splits calls that read (see `batchers.BatchShape`).

    `empty`: stands in `items` for a read that failed.
    """

    def __init__(self, empty: T, *, has_more: bool) -> None:
        self._empty = empty
        self._has_more = has_more

    def merged(self, calls: Sequence[ReadQueries]) -> ReadQueries:
        timelines: list[bytes] = []
        keys: list[bytes] = []
        limits: list[int] = []
        for call in calls:
            timelines += call.timelines
            keys += call.keys
            limits += call.limits
        return ReadQueries(timelines, keys, limits, all(call.may_defer for call in calls))

    def taken(self, requests: ReadQueries, indices: Sequence[int]) -> ReadQueries:
        timelines, keys, limits = requests.timelines, requests.keys, requests.limits
        return ReadQueries(
            [timelines[index] for index in indices],
            [keys[index] for index in indices],
            [limits[index] for index in indices] if limits else (),
        )

    def gathered(self, count: int, parts: Iterable[tuple[Sequence[int], ReadResults[T]]]) -> ReadResults[T]:
        versions, items, more = [0] * count, [self._empty] * count, bytearray(count * self._has_more)
        errors: dict[int, TimeTierError] = {}
        for indices, part in parts:
            for index, version, found in zip(indices, part.versions, part.items, strict=True):
                versions[index], items[index] = version, found
            for index, flag in zip(indices, part.more, strict=False):
                more[index] = flag
            errors |= {indices[at]: error for at, error in part.errors.items()}
        return ReadResults(versions, items, more, errors)

    def failed(self, count: int, error: TimeTierError) -> ReadResults[T]:
        results = self.gathered(count, [])
        results.errors = dict.fromkeys(range(count), error)
        return results

    def errors(self, results: ReadResults[T]) -> list[TimeTierError]:
        return list(results.errors.values())


ITEM_SHAPE: ReadShape[Item | None] = ReadShape(None, has_more=False)
PAGE_SHAPE: ReadShape[list[Item]] = ReadShape([], has_more=True)
