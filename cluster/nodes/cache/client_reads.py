"""The reads of one message of a client (*pure*). All kinds take the same steps, which `service.py` runs.

This file has the reads of items and of pages. The other kinds are in `feeds.py` and `spans.py`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from itertools import compress

from ...errors import InvalidRequest, TooLarge
from ...model.keys import MAX_BATCH_ITEMS, MIN_ITEM_KEY_BYTES
from ...model.messages import DEFERRED, INVALID, FoundItems, Message, Pages, ReadItems, ReadPages, unpack_u32
from .lookups import MAX_ANSWER_BYTES, ItemLookup, Lookup, PageLookup, is_page_read
from .pages.page_cache import PageCache
from .pages.page_columns import MAX_KEY_BYTES
from .read_stats import ReadStats
from .reader.requests import Read

_MIN_PAGE_BYTES = 256 << 10
_MAX_PAGE_BYTES = 4 << 20  # limit of a page in a response: a slow node has to send it before its caller times out


class ClientRead(ABC):
    """A kind is created as `Kind(message, cache, now, deadline)`, which raises InvalidRequest or TooLarge.

    `lookup`: the cached pages that answer it, once they are revalidated. `outcomes`: by timeline, OK until it fails.
    `loaded`: the timelines whose pages have just come from the disk. `may_defer`: see `ReadPages`.
    """

    timelines: list[bytes]
    lookup: Lookup
    outcomes: bytearray
    loaded: Collection[bytes] = ()
    may_defer = False

    @abstractmethod
    def reads_of(self, indices: list[int]) -> Collection[Read]:
        """Return the strong reads for timelines without a page: first for misses, then for pages that were outdated."""

    def next_reads(self) -> Collection[Read]:
        """Return the reads that the answer still needs, after the revalidation and all earlier reads."""
        return ()

    @abstractmethod
    def answer(self) -> Message:
        """Return the response."""

    @abstractmethod
    def count(self, stats: ReadStats) -> None:
        """Count what the response had."""


class ItemsRead(ClientRead):
    lookup: ItemLookup

    def __init__(self, message: ReadItems, cache: PageCache, now: float, deadline: float) -> None:
        self.timelines = message.timelines
        self.outcomes = bytearray(checked_count(message.timelines, message.keys))
        self.lookup = ItemLookup(cache, message.timelines, message.keys)
        self._message, self._deadline, self.may_defer = message, deadline, message.may_defer
        self._reads: dict[int, Read] = {}

    def reads_of(self, indices: list[int]) -> Collection[Read]:
        keys, new = self._message.keys, {}
        for index in indices:
            if MIN_ITEM_KEY_BYTES <= len(keys[index]) <= MAX_KEY_BYTES:
                new[index] = Read(self.timelines[index], keys[index], 0, self._deadline)
            else:
                self.outcomes[index] = INVALID
        self._reads.update(new)
        return new.values()

    def answer(self) -> FoundItems:
        return self.lookup.answer(self.outcomes, self._reads)

    def count(self, stats: ReadStats) -> None:
        timelines, keys = self.timelines, self._message.keys
        if DEFERRED in self.outcomes:  # those count when they come again
            answered = list(map(DEFERRED.__ne__, self.outcomes))
            timelines, keys = list(compress(timelines, answered)), list(compress(keys, answered))
        if not self._message.own:
            stats.count_items(timelines, keys)


class PagesRead(ClientRead):
    lookup: PageLookup

    def __init__(self, message: ReadPages, cache: PageCache, now: float, deadline: float) -> None:
        self.timelines, self._limits = message.timelines, unpack_u32(message.limits)
        count = checked_count(message.timelines, message.before, self._limits)
        self.outcomes = bytearray(count)
        self.lookup = PageLookup(cache, message.timelines, message.before, self._limits)
        self._max_bytes = share_of_answer(count)
        self._message, self._deadline, self.may_defer = message, deadline, message.may_defer
        self._reads: dict[int, Read] = {}

    def reads_of(self, indices: list[int]) -> Collection[Read]:
        bounds, limits, new = self._message.before, self._limits, {}
        for index in indices:
            if is_page_read(bounds[index], limits[index]):
                new[index] = Read(self.timelines[index], bounds[index], limits[index], self._deadline, self._max_bytes)
            else:
                self.outcomes[index] = INVALID
        self._reads.update(new)
        return new.values()

    def answer(self) -> Pages:
        return self.lookup.answer(self.outcomes, self._reads, self._max_bytes)

    def count(self, stats: ReadStats) -> None:
        if not self._message.own:
            stats.count_pages(self.timelines, self.lookup, self._message.before, self._limits, self._reads)


def share_of_answer(count: int) -> int:
    """Return the most bytes of each of `count` pages in one response, packed."""
    return min(max(_MIN_PAGE_BYTES, MAX_ANSWER_BYTES // 2 // max(count, 1)), _MAX_PAGE_BYTES)


def checked_count(timelines: list[bytes], *columns: Sequence[object]) -> int:
    """Return the number of requests in a message. Raises TooLarge, InvalidRequest."""
    count = len(timelines)
    if count > MAX_BATCH_ITEMS:
        raise TooLarge(f"{count} requests in a message, the limit is {MAX_BATCH_ITEMS}", limit=MAX_BATCH_ITEMS)
    for column in columns:
        if len(column) != count:
            raise InvalidRequest(f"the columns of the message differ in length: {count}, {[*map(len, columns)]}")
    return count
