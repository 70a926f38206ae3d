"""The items of a long timeline in the order of their versions, for an owner that is further behind than its log.

Items are stored in the order of time, and a late one can lie anywhere. So the spans that may have any are read once,
which divides them into *segments* with their lowest version. From these come the keys of the next items, a bounded
number at a time. A segment is read again only when its turn comes, so the work for a timeline that was
appended to grows no faster than its length. Watches use this too (`../watches/newer_items.py`).

Items up to the backlog's version can only disappear meanwhile, and then a later change says so.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from ....access.consumers.change_batches import BATCH_BYTES, BATCH_CHANGES, as_changes
from ....access.consumers.group_calls import OwnerChanges
from ....access.requests.pages import Page
from ....access.requests.read_requests import ReadQueries, ReadResults
from ....access.requests.spans import TimelineSpan
from ....model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, decode_token, item_key, timestamp_floor
from ....model.timelines.packed_items import Item

PAGE_ITEMS = 1_000
KEYS_IN_MEMORY = 25_000  # and up to twice as many while they are collected

LaterSpans = Callable[[bytes, int, int], Awaitable[list[tuple[int, int]]]]
"""See `GroupCalls.later_spans`."""


class ItemReads(Protocol):
    """What a backlog needs of a `TableStore`."""

    async def read_span(self, span: TimelineSpan, limit: int) -> Page[Any]: ...

    async def read_all_items(self, queries: ReadQueries) -> ReadResults[Item[Any] | None]: ...


class _Key(NamedTuple):
    """The `version` and `key` of an item, and the `size` of its value."""

    version: int
    key: bytes
    size: int


class _Segment(NamedTuple):
    """The part of a `span` below the key `end`, whose items of the backlog have versions `lowest` to `highest`."""

    lowest: int
    highest: int
    span: TimelineSpan
    end: bytes


class Backlog:
    """The items of one owner after a position, up to the version of a batch that `is_long`."""

    def __init__(self, store: ItemReads, later_spans: LaterSpans, timeline: bytes, long: OwnerChanges) -> None:
        self.position = long.position
        self._store = store
        self._later_spans = later_spans
        self._timeline = timeline
        self._owner, self._version = long.owner, long.version
        self._segments: list[_Segment] | None = None
        self._keys: deque[_Key] = deque()  # of all items after `position` up to the version `_known`
        self._known = long.position

    def covers(self, position: int) -> bool:
        """Return whether it can continue at a position."""
        return self.position <= position < self._version

    async def batch_after(self, position: int, most: int | None, *, keeps_keys: bool) -> OwnerChanges:
        """Return the next batch, of about `most` changes. After an error the backlog must not be used again."""
        self.position, most = position, min(most or BATCH_CHANGES, BATCH_CHANGES)
        while self._keys and self._keys[0].version <= position:
            self._keys.popleft()
        if not self._keys:
            await self._collect_keys(KEYS_IN_MEMORY if keeps_keys else most)
        taken, size, version = list[_Key](), 0, self._known
        for key in self._keys:
            if (len(taken) >= most or size >= BATCH_BYTES) and key.version != taken[-1].version:
                version = taken[-1].version
                break
            taken.append(key)
            size += key.size
        if not keeps_keys:
            self._keys.clear()
        queries = ReadQueries([self._timeline] * len(taken), [entry.key for entry in taken])
        found = (await self._store.read_all_items(queries)).items if taken else []
        items = [item for item, entry in zip(found, taken, strict=True) if item and item.version == entry.version]
        return OwnerChanges(self._owner, position, version, as_changes(self._owner, items))

    async def _collect_keys(self, most: int) -> None:
        """Find the keys of the next items."""
        self._known = self._version
        keys: list[_Key] = []
        if self._segments is None:
            self._segments = []
            for first, last in await self._later_spans(self._owner, self.position, self._version):
                after, end = timestamp_floor(first) if first > MIN_TIMESTAMP else b"", timestamp_floor(last + 1)
                span = TimelineSpan(self._timeline, after, end if last < MAX_TIMESTAMP else b"", oldest=True)
                await self._scan(span, end, keys, most, self._segments)
            self._segments.sort(key=attrgetter("lowest"))
        else:
            self._segments = [segment for segment in self._segments if segment.highest > self.position]
            for segment in self._segments:
                if segment.lowest <= self._known:
                    await self._scan(segment.span, segment.end, keys, most, [])
        self._keys = deque(sorted(keys))

    async def _scan(
        self, span: TimelineSpan, end: bytes, keys: list[_Key], most: int, segments: list[_Segment]
    ) -> None:
        """Add the `keys` and `segments` of a span below `end`. Lower `_known` if the keys get too many."""
        while span.after < end:
            page = await self._store.read_span(span, PAGE_ITEMS)
            reached = end if page.next is None else min(end, decode_token(page.next) + b"\x00")
            found = [_Key(item.version, item_key(item.timestamp, item.id), len(item.value)) for item in page.items]
            found = [entry for entry in found if self.position < entry.version <= self._version and entry.key < reached]
            if found:
                segments.append(_Segment(min(found).version, max(found).version, span, reached))
            keys += [entry for entry in found if entry.version <= self._known]
            if len(keys) >= 2 * most:
                keys.sort()
                self._known = keys[most].version
                del keys[bisect_right(keys, self._known, key=attrgetter("version")) :]
            span = span.beyond(reached)
