"""Loops over the reads of one message, on cached pages and in columns (*pure*).

They are the innermost loops of a cache node.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from heapq import heappush, heapreplace
from itertools import accumulate

from ....model.keys import MAX_ID_BYTES, MIN_ITEM_KEY_BYTES, MIN_TIMESTAMP
from ....model.messages import pack_i64, pack_u32
from ....model.timelines.packed_items import NO_ITEM, array_head, pack_items
from .page import CachedPage, TimelineRows, is_plain

BUCKET_BYTES = 4  # of a timeline key, before its name
MAX_KEY_BYTES = 8 + 2 * MAX_ID_BYTES + 2
_KEY_BYTES, _MOST_JOINED_KEYS = MIN_ITEM_KEY_BYTES, 160  # no look-ups of names where this is compiled
NO_PAGE = CachedPage(-1, b"", b"", MIN_TIMESTAMP, [], b"", array("q", (0,)))


def plain_columns(
    keys: list[bytes],
    kinds: bytes,
    values: list[bytes],
    versions: list[int],
    written: list[int],
    wiped: int,
    low: bytes,
) -> tuple[list[bytes], bytes, bytes] | None:
    """Return `keys`, `packed` and `starts` (int64 column) of a page, given the columns of `TimelineRows`, newest first.

    None unless each row is an item of its own that is visible as it is, with a key from `low` on.
    """
    if not is_plain(TimelineRows(keys, kinds, values, versions, written), wiped, low):
        return None
    items = pack_items(keys, values, versions, written)[::-1]
    return keys[::-1], b"".join(items), pack_i64(list(accumulate(map(len, items), initial=0)))


def find_items(
    cached: Mapping[bytes, CachedPage], timelines: Sequence[bytes], keys: Sequence[bytes]
) -> tuple[list[CachedPage], list[int], list[int]]:
    """Find items in cached pages, and flag the pages as used.

    Return the page of each, `NO_PAGE` if none covers its key; the item's index in the page, -1 if there is no such
    item; and the indices of the reads without a page.
    """
    pages: list[CachedPage] = []
    places: list[int] = []
    rest: list[int] = []
    found = list(map(cached.get, timelines))  # in a loop of its own, the CPU waits for the memory of several at once
    for index in range(len(keys)):
        page, key = found[index], keys[index]
        if page is not None:
            page.used = True
            place = _place_of(page, key)
            if place >= 0 or (page.contains(key) and MIN_ITEM_KEY_BYTES <= len(key) <= MAX_KEY_BYTES):
                pages.append(page)
                places.append(place)
                continue
        rest.append(len(pages))
        pages.append(NO_PAGE)
        places.append(-1)
    return pages, places, rest


def _place_of(page: CachedPage, key: bytes) -> int:
    """Return the index of an item in its page, -1 if it is not there.

    A binary search waits for the memory of one key after the other. So a short page without ids is first searched as
    one string, which takes half as long.
    """
    if len(key) == _KEY_BYTES:
        if page.joined_keys is None:
            joined = b"".join(page.keys) if len(page.keys) <= _MOST_JOINED_KEYS else b""
            page.joined_keys = joined if len(joined) == _KEY_BYTES * len(page.keys) else b""
        at = page.joined_keys.find(key)
        if at % _KEY_BYTES == 0:
            return at // _KEY_BYTES
    known = page.keys
    low, high = 0, len(known)
    while low < high:  # compiled, this is faster than `bisect_left`
        middle = (low + high) >> 1
        other = known[middle]
        if other < key:
            low = middle + 1
        else:
            high = middle
    return low if low < len(known) and known[low] == key else -1


def find_newest(
    cached: Mapping[bytes, CachedPage], timelines: Sequence[bytes], before: Sequence[bytes], limits: Sequence[int]
) -> tuple[list[CachedPage], list[int]]:
    """Find the cached page of each timeline, `NO_PAGE` if there is none, and flag it as used.

    Also return the indices of the reads that are not the common case. In that case `before[i]` is empty, and the page
    has at least `limits[i]` items.
    """
    pages: list[CachedPage] = []
    others: list[int] = []
    for page, bound, limit in zip(map(cached.get, timelines), before, limits, strict=True):
        if page is not None:
            page.used = True
        if page is None or bound or not 0 < limit <= len(page.keys):
            others.append(len(pages))
        pages.append(NO_PAGE if page is None else page)
    return pages, others


def item_columns(
    pages: Sequence[CachedPage], places: Sequence[int], others: Mapping[int, tuple[int, bytes]], max_bytes: int
) -> tuple[bytes, bytes, int]:
    """Return versions and items as columns of a response, and how many of the items fit into `max_bytes`.

    Item i is the one at `places[i]` of its page; none if that is -1. `others`: version and packed item by index, for
    reads with `NO_PAGE`. The first item that does not fit, and all after it, are left out and get version -1.
    """
    versions = [page.version for page in pages]
    items = []
    for index, page in enumerate(pages):
        if (place := places[index]) >= 0:
            low, high = page.starts[place], page.starts[place + 1]
            assert 0 <= low <= high <= len(page.packed), "An item lies within its page"
            packed = page.packed  # compiled, a pointer, whose slices are cheap but not checked
            items.append(packed[low:high])
        else:
            items.append(NO_ITEM)
    for index, (version, item) in others.items():
        versions[index], items[index] = version, item
    fitting = _fitting(items, max_bytes)
    if fitting < len(items):
        rest = len(items) - fitting
        versions[fitting:] = [-1] * rest
        items[fitting:] = [NO_ITEM] * rest
    return pack_i64(versions), b"".join([array_head(len(items)), *items]), fitting


def newest_columns(
    pages: Sequence[CachedPage], limits: Sequence[int], max_page_bytes: int, max_bytes: int
) -> tuple[bytes, bytes, bytes] | None:
    """Return the newest `limits[i]` items of each page as columns of a response: versions, `more`, and items.

    None if the items of one page exceed `max_page_bytes`, or all of them `max_bytes`.
    """
    parts: list[bytes] = [array_head(len(pages))]
    more = bytearray()
    size = 0
    for page, limit in zip(pages, limits, strict=True):
        packed, count = page.packed, len(page.keys)
        if count > limit:
            packed, count = packed[page.starts[count - limit] :], limit
            more.append(1)
        else:
            more.append(page.low != b"")
        size += len(packed)
        if len(packed) > max_page_bytes or size > max_bytes:
            return None
        parts += (array_head(count), packed)
    return pack_i64([page.version for page in pages]), bytes(more), b"".join(parts)


def newest_of_all(
    pages: Sequence[CachedPage],
    timelines: Sequence[bytes],
    position: tuple[bytes, bytes, bytes, bytes, bytes],
    limit: int,
    max_bytes: int,
) -> tuple[bytes, bytes, bool, list[int]]:
    """Merge the newest `limit` items of all pages, in the order and between the positions of a `messages.ReadFeed`.

    `position`: (`before`, `name`, `after`, `after_name`, `floor`); items of a key below `floor` are left out.

    Return the page index of each item (uint32 column) and the items as columns of a response, newest first, of at most
    `max_bytes` (but at least one); whether there may be older items; and the indices of the pages that end too early:
    an item below their range might belong to the result.
    """
    before, name, after, after_name, floor = position
    best: list[tuple[bytes, bytes, int, int]] = []  # a heap with the oldest one first
    more = False
    open_ends = []  # pages below which the timeline may have wanted items
    for index, page in enumerate(pages):
        keys = page.keys
        end = len(keys)
        if end and not after and len(best) == limit and keys[end - 1] < best[0][0] and not before:  # as most pages
            more = True
            if page.low:
                open_ends.append(index)
            continue
        own = timelines[index][BUCKET_BYTES:]
        if before:
            end = bisect_left(keys, before)
            end += end < len(keys) and keys[end] == before and own < name
        first = after + b"\x00" if after and own <= after_name else after  # the least key that is wanted
        if page.low > first:
            more = True
            open_ends.append(index)
        for place in range(end - 1, -1, -1):
            key = keys[place]
            if first and key < first:
                break
            item = (key, own, index, place)
            if key >= floor and len(best) < limit:
                heappush(best, item)
                continue
            more = True
            if key < floor or item < best[0]:
                break
            heapreplace(best, item)
    least = best[0][0] if len(best) == limit else b""
    short = [index for index in open_ends if pages[index].low > least]
    best.sort(reverse=True)
    items = [pages[index].packed_item(place) for _, _, index, place in best]
    fitting = max(_fitting(items, max_bytes), min(1, len(items)))
    places = pack_u32([index for _, _, index, _ in best[:fitting]])
    return places, b"".join([array_head(fitting), *items[:fitting]]), more or fitting < len(items), short


def _fitting(items: Sequence[bytes], max_bytes: int) -> int:
    """Return how many leading items fit into `max_bytes`."""
    total = 0
    for index, item in enumerate(items):
        total += len(item)
        if total > max_bytes:
            return index
    return len(items)
