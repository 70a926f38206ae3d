"""Statistics of a node that serves reads: ages of the items read, and of those in its cached pages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Generator, Mapping, Sequence

from ...errors import InvalidRequest
from ...model.keys import bucket_of, item_key
from ...model.messages import AskCachedAges, AskReads, CachedAges, ReadAges, pack_i64, unpack_i64, unpack_u32
from ...model.timelines.ages import add_to
from ...model.timelines.packed_items import unpack_array
from .lookups import Lookup
from .pages.page import CachedPage
from .pages.page_cache import PageCache
from .read_ages import ReadAgeCounter, ages_between
from .reader.requests import Read

_log = logging.getLogger(__name__)

_PAGES_PER_SLICE = 100  # takes a millisecond
_KEYS_PER_SLICE = 5_000
_MAX_EDGES = 64


class ReadStats:
    """Samples the reads of a node for statistics, and answers `AskReads` and `AskCachedAges`."""

    def __init__(self, cache: PageCache, read_ages: ReadAgeCounter, clock: Callable[[], float]) -> None:
        self.read_ages = read_ages
        self._cache = cache
        self._clock = clock
        self._counting = asyncio.Lock()  # one count of the cached pages at a time

    async def answer(self, message: AskReads | AskCachedAges) -> ReadAges | CachedAges:
        """Return the response.

        Counting cached pages uses at most half of the time; reads are served after each slice.
        """
        if isinstance(message, AskReads):
            return self.read_ages.read()
        async with self._counting:
            work = _count_cached_ages(self._cache, message)
            while True:
                began = self._clock()
                try:
                    next(work)
                except StopIteration as stop:
                    found: CachedAges = stop.value
                    return found
                await asyncio.sleep(self._clock() - began)

    def count_items(self, timelines: Sequence[bytes], keys: Sequence[bytes]) -> None:
        """Count requests for single items."""
        weight = self.read_ages.wants(len(keys))
        if weight:
            self._note(self.read_ages.note_items, weight, timelines, keys)

    def count_found(self, timelines: Sequence[bytes], places: Sequence[int], packed: bytes) -> None:
        """Count items that were found by other requests. `packed`: array of the items of `timelines[places[i]]`."""
        weight = self.read_ages.wants(len(places))
        if weight:
            self._note(self._note_found, weight, timelines, places, packed)

    def _note_found(self, weight: int, timelines: Sequence[bytes], places: Sequence[int], packed: bytes) -> None:
        keys = [item_key(item.timestamp, item.id) for item in unpack_array(packed)]
        self.read_ages.note_items(weight, [timelines[number] for number in places], keys)

    def count_parts(self, timelines: Sequence[bytes], parts: Mapping[int, CachedPage]) -> None:
        """Count the items of spans. `parts`: by index of their timeline."""
        weight = self.read_ages.wants(sum(map(len, parts.values())))
        if weight:
            owners = [timelines[index] for index, part in parts.items() for _ in part.keys]
            self._note(self.read_ages.note_items, weight, owners, [key for part in parts.values() for key in part.keys])

    def count_pages(
        self,
        timelines: Sequence[bytes],
        lookup: Lookup,
        before: Sequence[bytes],
        limits: Sequence[int],
        reads: Mapping[int, Read],
    ) -> None:
        """Count the items of pages."""
        weight = self.read_ages.wants(len(timelines))
        if weight:
            self._note(self.read_ages.note_pages, weight, timelines, lookup, before, limits, reads)

    @staticmethod
    def _note(note: Callable[..., None], *arguments: object) -> None:
        """Call `note`, and log any error: statistics must not make a read fail."""
        try:
            note(*arguments)
        except Exception:
            _log.exception("reads were not counted by age")


def _count_cached_ages(cache: PageCache, message: AskCachedAges) -> Generator[None, None, CachedAges]:
    """Count the cached items by age; a page counts with all of its memory. Raises InvalidRequest.

    It yields after each slice, so that reads are not delayed.
    """
    edges = unpack_i64(message.edges)
    if len(edges) > _MAX_EDGES or edges != sorted(edges):
        raise InvalidRequest(
            f"malformed AskCachedAges: {len(edges)} edges; pass at most {_MAX_EDGES}, in ascending order"
        )
    buckets = frozenset(unpack_u32(message.buckets))
    head = bytes((len(message.table),)) + message.table
    items, nbytes = [0] * (len(edges) + 1), [0] * (len(edges) + 1)
    pages = pages_bytes = counted = 0
    for number, timeline in enumerate(cache.timelines(), 1):
        if number % _KEYS_PER_SLICE == 0:
            yield
        if timeline[4 : 4 + len(head)] != head:
            continue
        page = cache.peek(timeline)
        if page is None:
            continue  # evicted meanwhile
        size = cache.size_of(timeline)
        pages, pages_bytes = pages + 1, pages_bytes + size
        if buckets and bucket_of(timeline) not in buckets:
            continue
        found = ages_between(page.keys, 0, len(page.keys), edges)
        add_to(items, found)
        add_to(nbytes, _bytes_by_bin(found, list(page.starts), size))
        counted += 1
        if counted % _PAGES_PER_SLICE == 0:
            yield
    return CachedAges(pack_i64(items), pack_i64(nbytes), counted, pages, pages_bytes)


def _bytes_by_bin(counts: list[int], starts: list[int], size: int) -> list[int]:
    """Split a page's memory by bin: packed items by their size, the overhead in equal parts per item."""
    total = len(starts) - 1
    overhead = size - starts[-1]
    parts, at = [], 0
    for count in counts:
        packed = starts[at + count] - starts[at]
        share = overhead * (at + count) // total - overhead * at // total if total else 0
        parts.append(packed + share)
        at += count
    if not total:
        parts[-1] += size  # an empty page counts as youngest
    return parts
