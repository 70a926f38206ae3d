"""The hot loops that convert arguments to columns, and results to page tokens (*pure*).

`messages/_native.c` has `item_columns`, `put_columns`, `page_tokens` and `has_head` in C; this code specifies them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import Any

from ..keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    encode_tokens,
    item_key,
    item_keys,
    owner_bytes,
    timeline_key,
)
from ..messages import native
from ..support.lazy_numpy import has_numpy, np
from ..timelines.heads import HEAD_BYTES, is_head
from ..timelines.packed_items import Item

_MOST_TIMELINES = 1 << 15  # about 10 MB when full; callers use the same owners again and again


class TimelineKeys(dict[str | bytes, bytes]):
    """A cache of the timeline keys of one table, by owner.

    Owners must be exactly `str` or `bytes`: an instance of a subclass that compares equal to another text, say by
    ignoring case, would get that text's timeline. Access raises InvalidRequest or TooLarge.
    """

    __slots__ = ("_buckets", "_table")

    def __init__(self, table: bytes, buckets: int) -> None:
        super().__init__()
        self._table = table
        self._buckets = buckets

    def __missing__(self, owner: str | bytes) -> bytes:
        timeline = timeline_key(self._table, owner_bytes(owner), self._buckets)
        if sum(map(len, _timelines.values())) >= _MOST_TIMELINES:
            for known in list(_timelines.values()):
                for oldest in list(islice(known, (len(known) + 1) // 2)):
                    known.pop(oldest, None)
        self[owner] = timeline
        return timeline


_timelines: dict[tuple[bytes, int], TimelineKeys] = {}


def timeline_keys_of(table: bytes, buckets: int) -> TimelineKeys:
    """Return the key cache of a table. All tables share one size limit, at which the older half is evicted."""
    known = _timelines.get((table, buckets))
    if known is None:
        known = _timelines.setdefault((table, buckets), TimelineKeys(table, buckets))
    return known


def are_plain(owners: Sequence[Any], timestamps: Sequence[Any]) -> bool:
    """Return whether owners and timestamps are of plain types and in range. The length of owners is not checked."""
    return (
        set(map(type, owners)) <= {str, bytes}
        and set(map(type, timestamps)) == {int}
        and min(timestamps) >= MIN_TIMESTAMP
        and max(timestamps) <= MAX_TIMESTAMP
    )


def item_columns_in_python(addresses: list[Any], timelines: TimelineKeys) -> tuple[list[bytes], list[bytes]] | None:
    """Return the timelines and keys of items, for plain tuples of owner and timestamp; None if any is something else.

    Raises InvalidRequest or TooLarge for an owner.
    """
    if set(map(type, addresses)) != {tuple} or set(map(len, addresses)) != {2}:
        return None
    owners, timestamps = map(list, zip(*addresses, strict=True))
    if not are_plain(owners, timestamps):
        return None
    return list(map(timelines.__getitem__, owners)), _keys_of(timestamps)


def _keys_of(timestamps: list[int]) -> list[bytes]:
    return item_keys(np.array(timestamps, dtype=np.int64)) if has_numpy() else list(map(item_key, timestamps))


PutColumns = tuple[list[bytes], list[bytes], list[bytes], int, int, tuple[int, int]]
"""Timelines, keys and values; bytes of all values, and of the largest; the oldest and the newest timestamp."""


def put_columns_in_python(items: list[Any], timelines: TimelineKeys, put: type) -> PutColumns | None:
    """Return the columns of plain tuples of owner, timestamp and value, or of objects of the class `put` without ids.

    None if any is something else. Raises InvalidRequest or TooLarge for an owner.
    """
    kinds = set(map(type, items))
    if not (kinds == {put} or (kinds == {tuple} and set(map(len, items)) == {3})):
        return None
    # Not by `zip(*items)`: its iterator for each item would start the garbage collector.
    owners, timestamps, values, *ids = [list(map(itemgetter(at), items)) for at in range(len(items[0]))]
    if not are_plain(owners, timestamps) or set(map(type, values)) != {bytes}:
        return None
    if ids and (set(map(type, ids[0])) != {bytes} or any(ids[0])):
        return None
    sizes, span = list(map(len, values)), (min(timestamps), max(timestamps))
    return list(map(timelines.__getitem__, owners)), _keys_of(timestamps), values, sum(sizes), max(sizes), span


def page_tokens_in_python(pages: list[list[Item]], more: bytes) -> list[str | None] | None:
    """Return the token after the last item of each page, None without `more`.

    None instead of the list if one of these items has an id.
    """
    lasts = [items[-1] for items, has_more in zip(pages, more, strict=True) if has_more]
    if any(map(_id_of, lasts)):
        return None
    each = iter(encode_tokens(list(map(_timestamp_of, lasts))))
    return [next(each) if has_more else None for has_more in more]


def has_head_in_python(things: list[Any]) -> bool:
    """Return whether there is the head of a large value in a list: of values, of items and None, or of such lists."""
    found = list(filter(None, chain.from_iterable(things) if things and type(things[0]) is list else things))
    values = list(map(_value_of, found)) if found and isinstance(found[0], tuple) else found
    return HEAD_BYTES in map(len, values) and any(map(is_head, values))


_timestamp_of, _value_of, _id_of = itemgetter(0), itemgetter(1), itemgetter(2)

has_head = has_head_in_python
item_columns = item_columns_in_python
put_columns = put_columns_in_python
page_tokens = page_tokens_in_python
if native.module is not None and native.IN_USE:
    has_head = native.module.has_head
    item_columns = native.module.item_columns
    put_columns = native.module.put_columns
    page_tokens = native.module.page_tokens
