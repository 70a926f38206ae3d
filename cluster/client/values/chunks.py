"""How a large value is stored: as a short item that refers to *chunks*, which are items too (*pure*).

Chunks have the timeline and the timestamp of their item, and sort right above it. So whatever deletes a timeline, a
span of time or the oldest items takes the item with its chunks, or before them. Chunk 0 is empty and is written first:
as long as it exists, nothing has deleted the others. Nothing here names an owner or a version, so copies stay whole.

The id of a chunk is that of its item, filled up with zero bytes, then `timetier:` and in hex: the length of the item's
id, a random number of the upload, the number of chunks with data, and the chunk's own number. It has no `~`, which
appends would build their ids on.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from ...keys import MAX_VALUE_BYTES, MIN_ITEM_KEY_BYTES, item_key, split_item_key
from ..bounds import Bound, after_key, before_key
from ..types import Item

MAX_LARGE_BYTES = 64 << 20
MAX_ID_BYTES = 224
REFERENCE = b"\x00timetier:large\x00"  # begins the value of a large item; alone, it reserves the place of an append

_TAG = re.compile(rb"timetier:([0-9a-f]{2})([0-9a-f]{16})([0-9a-f]{2})[0-9a-f]{2}")
_UPLOAD = re.compile(re.escape(REFERENCE) + rb"([0-9a-f]{16})([0-9a-f]{2})")

Place = tuple[int, bytes]  # timestamp and id
Span = tuple[Bound | None, Bound | None]  # after and before


class Chunks(NamedTuple):
    """The chunks of one upload of the item at `timestamp` and `id`. `size`: how many have data."""

    timestamp: int
    id: bytes
    upload: bytes
    size: int

    @property
    def reference(self) -> bytes:
        """The stored value of the item."""
        return REFERENCE + b"%s%02x" % (self.upload, self.size)

    @property
    def places(self) -> list[Place]:
        """Where the chunks are, beginning with the empty one."""
        return [(self.timestamp, self._prefix + b"%02x" % number) for number in range(self.size + 1)]

    @property
    def span(self) -> tuple[Place, Place]:
        """Bounds with nothing but these chunks between them."""
        return (self.timestamp, self._prefix), (self.timestamp, self._prefix + b"g")

    @property
    def _prefix(self) -> bytes:
        return self.id.ljust(MAX_ID_BYTES, b"\x00") + b"timetier:%02x%s%02x" % (len(self.id), self.upload, self.size)


def needs_chunks(value: object) -> bool:
    """Return whether a value is too large for an item, or would be mistaken for a reference."""
    return isinstance(value, bytes) and (len(value) > MAX_VALUE_BYTES or value.startswith(REFERENCE))


def chunks_of(item: Item | None) -> Chunks | None:
    """Return the chunks that an item refers to, if it does."""
    found = None if item is None else _UPLOAD.fullmatch(item.value)
    return None if item is None or found is None else Chunks(item.timestamp, item.id, found[1], int(found[2], 16))


def chunks_around(item: Item) -> Chunks | None:
    """Return the chunks of which an item is one, if it is."""
    found = _TAG.fullmatch(item.id, MAX_ID_BYTES)
    return None if found is None else Chunks(item.timestamp, item.id[: int(found[1], 16)], found[2], int(found[3], 16))


def span_above(after: bytes) -> list[tuple[Place, Place]]:
    """Return the bounds around all chunks of the item that a result of `after_key` names, if it names one."""
    if len(after) <= MIN_ITEM_KEY_BYTES or after[-1]:  # of a time
        return []
    timestamp, id = split_item_key(after[:-1])
    filled = id.ljust(MAX_ID_BYTES, b"\x00")
    return [((timestamp, filled + b"timetier:"), (timestamp, filled + b"timetier;"))] if len(id) <= MAX_ID_BYTES else []


def without(span: Span, holes: Iterable[tuple[Place, Place]], per_second: int) -> list[Span]:
    """Return the parts of a span that lie outside of `holes`, oldest first. Raises InvalidRequest for a bad bound."""
    after, before = span
    end, parts = before_key(before, per_second), list[Span]()
    for low, high in sorted(holes):
        start = after_key(after, per_second)
        if start <= item_key(*high) and (not end or item_key(*low) < end):
            if start < item_key(*low):
                parts.append((after, low))
            if end and end <= item_key(*high) + b"\x00":
                return parts
            after = high
    return [*parts, (after, before)]
