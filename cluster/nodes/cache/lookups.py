"""Column-wise lookup of reads in the cached pages, and encoding of the responses (*pure*).

A message of many reads is looked up in the page cache column by column; no object is created for a read that
a page covers. The others are processed as `Read` objects by `strong_reader.py`, and their answers are inserted into the
columns.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import msgspec

from ...errors import Corrupt, TimeTierError, Unavailable
from ...model.keys import MAX_BATCH_ITEMS
from ...model.messages import (
    CORRUPT,
    DEFERRED,
    MISPLACED,
    OK,
    QUARANTINED,
    UNAVAILABLE,
    Damage,
    FoundItems,
    Pages,
    pack_i64,
)
from ...model.timelines.packed_items import NO_ITEM, array_head, packed_array
from .pages.page import CachedPage, PageSlice
from .pages.page_cache import PageCache
from .pages.page_columns import MAX_KEY_BYTES, NO_PAGE, find_items, find_newest, item_columns, newest_columns
from .pages.runs import ColumnPart
from .reader.requests import ColdGroupSilent, ItemAnswer, Moved, PageAnswer, PartAnswer, Quarantined, Read

MAX_ANSWER_BYTES = 40 << 20  # items of one response; those beyond it have to be requested again
MAX_DAMAGES = 1_000  # damage reports in one response; further damaged reads are only marked
_MIN_BOUND_BYTES = 8
_NOTHING = PageSlice(0, b"", False)


class Lookup(ABC):
    """Reads of one message, looked up in the cached pages.

    `pages`: page by read, `NO_PAGE` if none covers it. `rest`: indices of the reads that need a strong read.
    """

    def __init__(self, pages: list[CachedPage], rest: list[int]) -> None:
        self.pages = pages
        self.rest = rest

    def covered(self) -> list[CachedPage]:
        """Return the pages to revalidate, each once."""
        pages = dict.fromkeys(self.pages)
        if self.rest:
            pages.pop(NO_PAGE, None)
        return list(pages)

    def drop(self, unconfirmed: Iterable[CachedPage]) -> int:
        """Move the reads of these pages to `rest`, and return their number."""
        outdated = set(unconfirmed)
        if not outdated:
            return 0
        before = len(self.rest)
        for index, page in enumerate(self.pages):
            if page in outdated:
                self.pages[index] = NO_PAGE
                self.rest.append(index)
        return len(self.rest) - before

    @abstractmethod
    def replace(self, index: int, page: CachedPage) -> bool:
        """Answer a read from a later page of its timeline, if that covers it. Return whether it does."""


class ItemLookup(Lookup):
    """Reads of items. `places`: by read, the index of the item in the columns of its page, -1 if there is none."""

    def __init__(self, cache: PageCache, timelines: Sequence[bytes], keys: Sequence[bytes]) -> None:
        self.pages, self.places, self.rest = find_items(cache.pages, timelines, keys)
        self._keys = keys

    def replace(self, index: int, page: CachedPage) -> bool:
        _, (place,), rest = find_items({b"": page}, [b""], [self._keys[index]])
        if not rest:
            self.pages[index], self.places[index] = page, place
        return not rest

    def drop(self, unconfirmed: Iterable[CachedPage]) -> int:
        before = len(self.rest)
        dropped = super().drop(unconfirmed)
        for index in self.rest[before:]:
            self.places[index] = -1
        return dropped

    def answer(self, outcomes: bytearray, reads: Mapping[int, Read]) -> FoundItems:
        """Return the response. `reads`: the reads of `rest`, by index.

        If the outcome is not OK, there is no item and the version is -1.
        """
        found: dict[int, tuple[int, bytes]] = {}
        for index, read in reads.items():
            answer = read.answer
            if isinstance(answer, ItemAnswer):
                found[index] = answer.version, answer.packed or NO_ITEM
            else:
                outcomes[index] = outcome_of(read)
        versions, items, fitting = item_columns(self.pages, self.places, found, MAX_ANSWER_BYTES)
        if fitting < len(outcomes):
            outcomes[fitting:] = bytes((UNAVAILABLE,)) * (len(outcomes) - fitting)
        return FoundItems(bytes(outcomes), versions, raw(items), damages_of(reads) if reads else [])


class PageLookup(Lookup):
    """Reads of pages: the newest `limits[i]` items older than `before[i]`."""

    def __init__(
        self, cache: PageCache, timelines: Sequence[bytes], before: Sequence[bytes], limits: Sequence[int]
    ) -> None:
        self._before = before
        self._limits = limits
        pages, others = find_newest(cache.pages, timelines, before, limits)
        rest: list[int] = []
        for index in others:
            page, bound, limit = pages[index], before[index], limits[index]
            if page is NO_PAGE or not is_page_read(bound, limit) or not page.covers(bound, limit):
                rest.append(index)
                pages[index] = NO_PAGE
        super().__init__(pages, rest)

    def replace(self, index: int, page: CachedPage) -> bool:
        if is_covered := page.covers(self._before[index], self._limits[index]):
            self.pages[index] = page
        return is_covered

    def answer(self, outcomes: bytearray, reads: Mapping[int, Read], max_bytes: int) -> Pages:
        """Return the response. `reads`: the reads of `rest`, by index. `max_bytes`: limit of one page, packed.

        If the outcome is not OK, a request has no items and version -1.
        """
        if len(self.rest) == outcomes.count(DEFERRED) and not any(self._before):
            columns = newest_columns(self.pages, self._limits, max_bytes, MAX_ANSWER_BYTES)
            if columns is not None:
                revalidated, more, packed = columns
                return Pages(bytes(outcomes), revalidated, more, raw(packed))
        slices: list[PageSlice] = []
        versions: list[int] = []
        for index, (page, bound, limit) in enumerate(zip(self.pages, self._before, self._limits, strict=True)):
            items = page.newest(limit, bound, max_bytes) if page is not NO_PAGE else None
            version = page.version
            if items is None:
                items, version = _NOTHING, -1
                read = reads.get(index)
                if read is not None and isinstance(read.answer, PageAnswer):
                    items, version = read.answer.items, read.answer.version
                elif read is not None:
                    outcomes[index] = outcome_of(read)
                elif outcomes[index] == OK:
                    outcomes[index] = UNAVAILABLE
            slices.append(items)
            versions.append(version)
        if sum(sizes := [len(part.packed) for part in slices]) > MAX_ANSWER_BYTES:
            for index in range(bisect_right(list(accumulate(sizes)), MAX_ANSWER_BYTES), len(sizes)):
                outcomes[index], versions[index], slices[index] = UNAVAILABLE, -1, _NOTHING
        return Pages(
            bytes(outcomes),
            pack_i64(versions),
            bytes([part.more for part in slices]),
            packed_array([array_head(part.count) + part.packed for part in slices], len(slices)),
            damages_of(reads),
        )


class FeedLookup(Lookup):
    """Reads of the newest items of many timelines, merged (see `feeds.py`): any cached page helps, however short."""

    def __init__(self, cache: PageCache, timelines: Sequence[bytes]) -> None:
        count = len(timelines)
        pages, others = find_newest(cache.pages, timelines, [b""] * count, [1] * count)
        super().__init__(pages, [index for index in others if pages[index] is NO_PAGE])

    def replace(self, index: int, page: CachedPage) -> bool:
        self.pages[index] = page
        return True


def is_page_read(before: bytes, limit: int) -> bool:
    """Return whether limit and bound of a page read are valid."""
    return 1 <= limit <= MAX_BATCH_ITEMS and (not before or _MIN_BOUND_BYTES <= len(before) <= MAX_KEY_BYTES + 1)


def answer_bytes(read: Read) -> int:
    """Return the memory that the answer of a read takes, in bytes."""
    answer = read.answer
    if isinstance(answer, PageAnswer):
        return len(answer.items.packed)
    if isinstance(answer, PartAnswer):
        return len(answer.page.packed)
    if isinstance(answer, ColumnPart):
        return answer.nbytes
    return len(answer.packed) if isinstance(answer, ItemAnswer) else 0


def raw(packed: bytes) -> Any:
    """Return a packed array of items as a list for a message to be encoded (see `packed_array`)."""
    return msgspec.Raw(packed)


def outcome_of(read: Read) -> int:
    """Return the outcome of a read that failed."""
    if isinstance(read.answer, Moved):
        return MISPLACED
    if isinstance(read.answer, Quarantined):
        return QUARANTINED
    return CORRUPT if isinstance(read.answer, Corrupt) else UNAVAILABLE


def damages_of(reads: Mapping[int, Read]) -> list[Damage]:
    """Return why reads are CORRUPT or UNAVAILABLE, by their index: at most `MAX_DAMAGES`, the corrupt ones first.

    Those of silent cold groups come on top, since the client would else wait for them. Beyond that limit they have no
    reason.
    """
    silences: list[Damage] = []
    damages: list[Damage] = []
    delays: list[Damage] = []
    for index, read in reads.items():
        error = read.answer
        if error is not None and not isinstance(error, TimeTierError):
            continue
        if isinstance(error, ColdGroupSilent):
            reason = error.message if len(silences) < MAX_DAMAGES else ""
            silences.append(Damage(index, "", 0, reason, error.cold_group, int(error.silent_s * 1_000)))
        elif isinstance(error, Corrupt):
            fields = error.fields
            if len(damages) < MAX_DAMAGES:
                damages.append(Damage(index, fields.get("file", ""), fields.get("offset", 0), error.message))
        elif len(delays) < MAX_DAMAGES and (why := error.message if type(error) is Unavailable else read.waits_for):
            delays.append(Damage(index, "", 0, why))
    return damages + delays[: MAX_DAMAGES - len(damages)] + silences
