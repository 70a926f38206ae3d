"""One request for a feed: the newest items of many timelines, merged (*pure*).

Cached pages usually answer it. For the other timelines the replicas merge their hot rows (`reader/excerpts.py`), so
most get a page without items, which only says where the timeline begins. All pages are revalidated. Those that may have
further items in the result are extended by another excerpt, once.

What is left takes strong reads, only as deep as the result needs: first a few items of each timeline without a
revalidated page, from the storage tier only; then those that are still too short, doubling the depth each time. From
the cold tier, the timelines with the newest blocks are read first, since their items may show that the others
contribute nothing.

Each timeline's part is of one version that was revalidated after the request began, so it is linearizable by itself.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import msgspec

from ...errors import InvalidRequest
from ...model.keys import MAX_BATCH_ITEMS
from ...model.messages import ITEM_BYTES, OK, FeedPart, ReadFeed, pack_u32, unpack_u32
from ...model.timelines.packed_items import Item
from .client_reads import ClientRead, checked_count
from .lookups import FeedLookup, damages_of, is_page_read, outcome_of, raw
from .pages.page import CachedPage
from .pages.page_cache import PageCache
from .pages.page_columns import BUCKET_BYTES, NO_PAGE, newest_of_all
from .read_stats import ReadStats
from .reader.excerpts import ExcerptQuery, Place, ends_at_blocks
from .reader.requests import PartAnswer, Read

MAX_FEED_BYTES = 4 << 20  # items of one response: a slow node has to send it before its caller times out
_MIN_FIRST_ITEMS = 4  # per timeline, in its first read
_TIMELINES_AT_ONCE = 256
_FIRST_COLD_TIMELINES = 16  # timelines whose older items are read at once; doubles each round
_PARTS_BYTES = 16 << 20  # of the parts of all timelines, unless single items are larger than their share
_MAX_HELD_BYTES = 40 << 20  # beyond that, further timelines fail: the client asks for them in another message

_decode_items = msgspec.msgpack.Decoder(list[Item]).decode


class _Merged(NamedTuple):
    """The result so far, as in `FeedPart`. `short`: the timelines that may have further items in it."""

    places: bytes
    items: bytes
    more: bool
    short: list[int]


class FeedRead(ClientRead):
    """How deep each timeline has to be read depends on the others, so all reads come after the revalidation, in rounds.

    `fetched`: the indices of the timelines whose newest excerpts have come. `longer`: revalidated pages that were
    extended, by timeline, each with its successor. The caller takes both.
    """

    def __init__(self, message: ReadFeed, cache: PageCache, now: float, deadline: float) -> None:
        self.outcomes = bytearray(checked_count(message.timelines))
        for key, name in ((message.before, message.name), (message.after, message.after_name)):
            if not is_page_read(key, message.limit) or (name and not key):
                raise InvalidRequest(
                    f"malformed ReadFeed: limit {message.limit} (1 to {MAX_BATCH_ITEMS}), position {key!r}"
                )
        self.timelines = message.timelines
        self.lookup = FeedLookup(cache, message.timelines)
        self._before, self._name, self._limit = message.before, message.name, message.limit
        self._after, self._after_name = message.after, message.after_name
        self.began, self.deadline, self._max_bytes = now, deadline, message.max_bytes
        self.fetched: list[int] = []
        self.longer: list[tuple[bytes, CachedPage, CachedPage]] = []
        self._first_items = max(_MIN_FIRST_ITEMS, 2 * message.limit // max(1, len(message.timelines)))
        self._held_bytes = 0  # of the parts
        self._pages = self.lookup.pages
        self._unread: list[int] = []
        self._hot: set[int] = set()  # timelines that were read as far as is possible without blocks
        self._ended: set[int] = set()  # timelines that were read as far as one response can hold
        self._cold_timelines = _FIRST_COLD_TIMELINES
        self._round: dict[int, Read] = {}  # the reads in progress
        self._damaged: dict[int, Read] = {}
        self._merged = _Merged(b"", b"", False, [])
        self._is_merged = False  # whether that is of the present pages
        self._places: dict[Place, int] = {}  # the excerpts that are being fetched, with the indices of their timelines
        self._extended: set[int] = set()  # timelines for which a further excerpt was requested

    # ------------------------------------------------------------ excerpts

    def first_excerpts(self, indices: list[int]) -> ExcerptQuery:
        """Return the query for timelines without a page. It comes before the revalidation."""
        return self._query({(self.timelines[index], b""): index for index in indices})

    def next_excerpts(self) -> ExcerptQuery | None:
        """Return the query for revalidated pages that are too short, if excerpts may extend any."""
        self._take_round()
        if self._unread or not (short := self._merge()) or self._held_bytes >= _PARTS_BYTES:
            return None
        pages = self._pages
        self._hot.update([index for index in short if ends_at_blocks(pages[index]) and self._reaches_position(index)])
        short = [index for index in short if index not in self._extended and index not in self._hot]
        short.sort(key=lambda index: pages[index].low, reverse=True)
        if not self._extended:  # most heads are right above an item, so as many as the result has items are enough
            del short[self._limit + sum([not self._reaches_position(index) for index in short]) :]
        self._extended.update(short)
        places = {
            (self.timelines[index], pages[index].low if self._reaches_position(index) else self._bound_of(index)): index
            for index in short
        }
        return self._query(places) if places else None

    def _query(self, places: dict[Place, int]) -> ExcerptQuery:
        self._places = places
        return ExcerptQuery(list(places), self._after, self._limit)

    def take_excerpts(self, found: Mapping[Place, CachedPage]) -> None:
        """Record some of the excerpts of the last query."""
        self._is_merged = False
        for place, excerpt in found.items():
            if self._held_bytes >= _MAX_HELD_BYTES:
                break
            self._held_bytes += len(excerpt.packed)
            if excerpt.high:
                self._extend(self._places[place], excerpt)
            else:
                self._pages[index := self._places[place]] = excerpt
                self.fetched.append(index)
        if self.fetched:
            self.lookup.rest = [index for index in self.lookup.rest if self._pages[index] is NO_PAGE]

    def _extend(self, index: int, excerpt: CachedPage) -> None:
        """Add an excerpt to a revalidated page. One of that version and horizon needs no revalidation of its own."""
        page = self._pages[index]
        if excerpt.low == excerpt.high:  # blocks begin right there
            self._hot.add(index)
        elif excerpt.version == page.version and excerpt.horizon == page.horizon:
            if excerpt.high == page.low:
                excerpt = page.extend(excerpt)
                self.longer.append((self.timelines[index], page, excerpt))
            self._pages[index] = excerpt

    def _bound_of(self, index: int) -> bytes:
        """Return the key below which a timeline's items are wanted, b"" for all."""
        if self._before and self.timelines[index][BUCKET_BYTES:] < self._name:
            return self._before + b"\x00"  # include its item with exactly that key
        return self._before

    def _reaches_position(self, index: int) -> bool:
        """Return whether the page of a timeline reaches down to where the result begins."""
        return not self._before or self._pages[index].low <= self._bound_of(index)

    # ------------------------------------------------------------ strong reads

    def reads_of(self, indices: list[int]) -> Collection[Read]:
        self._unread += indices
        return ()

    def next_reads(self) -> Collection[Read]:
        self._take_round()
        self._round = self._next_round()
        return self._round.values()

    def _next_round(self) -> dict[int, Read]:
        """Return the reads that the result needs next, by index of their timeline; none if it is complete."""
        if self._unread:
            part, self._unread = self._unread[:_TIMELINES_AT_ONCE], self._unread[_TIMELINES_AT_ONCE:]
            return self._reads(part, in_part=True)
        short = self._merge()
        known = [index for index in short if index not in self._hot][:_TIMELINES_AT_ONCE]
        if known:
            return self._reads(known, in_part=True)
        open_ends = [index for index in short if index not in self._ended]
        if not open_ends:
            if short:  # large items: the result ends where the first of these timelines does
                self._merge(max([self._pages[index].low for index in short]))
            return {}
        open_ends.sort(key=lambda index: self._pages[index].low, reverse=True)
        self._cold_timelines, count = 2 * self._cold_timelines, self._cold_timelines
        return self._reads(open_ends[: min(count, _TIMELINES_AT_ONCE)], in_part=False)

    def _merge(self, floor: bytes = b"") -> list[int]:
        if floor or not self._is_merged:
            position = self._before, self._name, self._after, self._after_name, floor
            self._merged = _Merged(*newest_of_all(self._pages, self.timelines, position, self._limit, MAX_FEED_BYTES))
            self._is_merged = True
        return self._merged.short

    def _reads(self, indices: Sequence[int], *, in_part: bool) -> dict[int, Read]:
        reads = {}
        max_bytes = _PARTS_BYTES // len(self.timelines)
        for index in indices:
            timeline, bound = self.timelines[index], self._bound_of(index)
            keys = self._pages[index].keys
            known = bisect_left(keys, bound) if bound else len(keys)
            limit = min(self._limit, known + self._first_items if in_part else max(self._first_items, 2 * known))
            after = b"" if b"" < bound <= self._after else self._after  # a read can't have an empty span
            reads[index] = Read(
                timeline, bound, limit, self.deadline, max_bytes, part=self._limit, in_part=in_part, after=after
            )
        return reads

    def _take_round(self) -> None:
        """Record the answers and failures of the last reads."""
        if not self._round:
            return
        reads, self._round, self._is_merged = self._round, {}, False
        for index, read in reads.items():
            if isinstance(read.answer, PartAnswer) and self._held_bytes < _MAX_HELD_BYTES:
                page = self._pages[index] = read.answer.page
                self._held_bytes += len(page.packed)
                self._hot.add(index)
                if not read.in_part and (read.limit == self._limit or len(page) < read.limit):
                    self._ended.add(index)
            else:
                self._pages[index] = NO_PAGE
                self.outcomes[index] = outcome_of(read)
                self._damaged[index] = read

    # ------------------------------------------------------------ the answer

    def count(self, stats: ReadStats) -> None:
        stats.count_found(self.timelines, unpack_u32(self._merged.places), self._merged.items)

    def answer(self) -> FeedPart:
        places, items, more, _ = self._merged
        outcomes = self.outcomes
        failed = [index for index, outcome in enumerate(outcomes) if outcome != OK] if any(outcomes) else []
        part = FeedPart(
            places,
            raw(items),
            more,
            pack_u32(failed),
            bytes([outcomes[index] for index in failed]),
            damages_of(self._damaged),
        )
        if 0 < self._max_bytes < len(items) + ITEM_BYTES * len(places) // 4:
            _cut(part, _decode_items(items), self._max_bytes)
        return part


def _cut(part: FeedPart, items: list[Item], max_bytes: int) -> None:
    """End a part with the first of its items that does not fit, if there is one."""
    fitting = bisect_right(list(accumulate(len(item.id) + len(item.value) + ITEM_BYTES for item in items)), max_bytes)
    if fitting < len(items):
        part.items = [*items[:fitting], items[fitting]._replace(value=b"")]
        part.places = part.places[: 4 * len(part.items)]
        part.more = part.is_cut = True
