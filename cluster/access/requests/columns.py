"""The hot loops that convert arguments to the columns of requests, and results to page tokens (*pure*)."""

from __future__ import annotations

from itertools import islice
from operator import itemgetter
from typing import Any

from ...base.support.lazy_numpy import has_numpy, np
from ...model.keys import (
    MAX_ID_BYTES,
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    NO_ID,
    encode_tokens,
    item_key,
    item_keys,
    owner_bytes,
    timeline_key,
)
from ...model.timelines.heads import HEAD_BYTES, REFERENCE, REFERENCE_BYTES, is_chunk_id, is_head, is_reference
from ...model.timelines.packed_items import Item

_HEAD_BYTES, _LEAST, _MOST = HEAD_BYTES, MIN_TIMESTAMP, MAX_TIMESTAMP  # no look-ups of names where this is compiled
_REFERENCE_BYTES, _PLACEHOLDER_BYTES, _CHUNK_ID_BYTES = REFERENCE_BYTES, len(REFERENCE), MAX_ID_BYTES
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


def _is_plain(owner: object, timestamp: object) -> bool:
    """Return whether an owner and a timestamp are of plain types and in range. The owner's length is not checked."""
    return (type(owner) is str or type(owner) is bytes) and type(timestamp) is int and _LEAST <= timestamp <= _MOST


def item_columns(addresses: list[Any], timelines: TimelineKeys) -> tuple[list[bytes], list[bytes]] | None:
    """Return the timelines and keys of items, for plain tuples of owner and timestamp; None if any is something else.

    Raises InvalidRequest or TooLarge for an owner.
    """
    for address in addresses:
        if type(address) is not tuple or len(address) != 2:
            return None
    # In short loops, the CPU waits for the memory of several items at once.
    owners, timestamps = [owner for owner, _ in addresses], [timestamp for _, timestamp in addresses]
    for index in range(len(owners)):
        if not _is_plain(owners[index], timestamps[index]):
            return None
    return [timelines[owner] for owner in owners], _keys_of(timestamps)


def _keys_of(timestamps: list[int]) -> list[bytes]:
    if has_numpy():
        return item_keys(np.fromiter(timestamps, np.int64, len(timestamps)))
    return list(map(item_key, timestamps))


PutColumns = tuple[list[bytes], list[bytes], list[bytes], int, int, tuple[int, int]]
"""Timelines, keys and values; bytes of all values, and of the largest; the oldest and the newest timestamp."""


def put_columns(items: list[Any], timelines: TimelineKeys, put: type) -> PutColumns | None:
    """Return the columns of plain tuples of owner, timestamp and value, or of objects of the class `put` without ids.

    None if any is something else. Raises InvalidRequest or TooLarge for an owner.
    """
    owners, timestamps, values = [], [], []
    for item in items:
        kind: object = type(item)
        if not (kind is tuple and len(item) == 3) and not (kind is put and _is_empty(item[3])):
            return None
        if not _is_plain(item[0], item[1]) or type(item[2]) is not bytes:
            return None
        owners.append(item[0])
        timestamps.append(item[1])
        values.append(item[2])
    if not items:
        return None
    sizes, span = [len(value) for value in values], (min(timestamps), max(timestamps))
    return [timelines[owner] for owner in owners], _keys_of(timestamps), values, sum(sizes), max(sizes), span


def _is_empty(item_id: object) -> bool:
    return item_id is NO_ID or (type(item_id) is bytes and not item_id)


def page_tokens(pages: list[list[Item]], more: bytes) -> list[str | None] | None:
    """Return the token after the last item of each page, None without `more`.

    None instead of the list if one of these items has an id.
    """
    lasts = [items[-1] for items, has_more in zip(pages, more, strict=True) if has_more]
    if any(map(_id_of, lasts)):
        return None
    each = iter(encode_tokens(list(map(_timestamp_of, lasts))))
    return [next(each) if has_more else None for has_more in more]


def has_head(things: list[Any]) -> bool:
    """Return whether there is the head of a large value in a list: of values, of items and None, or of such lists.

    The rows of a value in chunks count as heads (`chunks/layout.py`): reads convert them, and writes refuse them.
    """
    for thing in things:
        if isinstance(thing, list):
            if has_head(thing):
                return True
        elif thing is not None:
            is_item = isinstance(thing, tuple)
            value = thing.value if is_item else thing  # an index is slow in a subclass of tuple
            size = len(value)
            if size == _HEAD_BYTES:
                if is_head(value):
                    return True
            elif (size == _REFERENCE_BYTES or size == _PLACEHOLDER_BYTES) and value[0] == 0 and is_reference(value):  # noqa: SIM109
                return True
            if is_item and len(thing.id) == _CHUNK_ID_BYTES and is_chunk_id(thing.id):
                return True
    return False


_timestamp_of, _id_of = itemgetter(0), itemgetter(2)
