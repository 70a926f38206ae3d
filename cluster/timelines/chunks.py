"""Compatibility code: the old format of a large value, a short item that refers to *chunks*, also items (*pure*).

Only clients of earlier releases write it. `LargeValues` reads it, and the sink converts it (`sink/chunk_migration.py`).
All that code is in files named `chunk_*.py`, and in `client/values/large.py`.
`docs/reference/releases.md` says how long it stays.

Chunks are immutable. They have the same timeline and timestamp as their item, and sort directly above it. Chunk 0 is
empty and is written first. A writer *commits* by writing the reference, conditional on a version at which chunk 0 still
existed.

A chunk's id is the item's id padded with zero bytes, then `timetier:`, then four hexadecimal fields: the length of the
item's id, a random upload id, the number of chunks with data, and the chunk's own number.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from .. import keys
from .packed_items import Item

MAX_ID_BYTES = 224  # of an item with chunks
MIN_CHUNK_KEY_BYTES = keys.MIN_ITEM_KEY_BYTES + keys.MAX_ID_BYTES
REFERENCE = b"\x00timetier:large\x00"  # the prefix of a large item's value; on its own, a placeholder for an append

_ESCAPE = REFERENCE + b"="
_TAG = re.compile(rb"timetier:([0-9a-f]{2})([0-9a-f]{16})([0-9a-f]{2})([0-9a-f]{2})")
_UPLOAD = re.compile(REFERENCE + rb"([0-9a-f]{16})([0-9a-f]{2})")
_LOOKALIKE = re.compile(rb"(?:%b)*+%b(?:[0-9a-f]{18})?" % (_ESCAPE, REFERENCE))

Place = tuple[int, bytes]  # timestamp and id


class Chunks(NamedTuple):
    """The chunks of one upload of the item at `timestamp` and `id`. `size` does not count the empty chunk 0."""

    timestamp: int
    id: bytes
    upload: bytes
    size: int

    @property
    def places(self) -> list[Place]:
        """Where the chunks are, beginning with the empty one."""
        return [(self.timestamp, self.prefix + b"%02x" % number) for number in range(self.size + 1)]

    @property
    def span(self) -> tuple[Place, Place]:
        """Bounds with nothing but these chunks between them."""
        return (self.timestamp, self.prefix), (self.timestamp, self.prefix + b"g")

    @property
    def prefix(self) -> bytes:
        """What the ids of the chunks begin with."""
        return self.id.ljust(MAX_ID_BYTES, b"\x00") + b"timetier:%02x%s%02x" % (len(self.id), self.upload, self.size)


def chunks_of(item: Item | None) -> Chunks | None:
    """Return the chunks that an item refers to, or None if the item is not a reference."""
    found = None if item is None else _UPLOAD.fullmatch(item.value)
    return None if item is None or found is None else Chunks(item.timestamp, item.id, found[1], int(found[2], 16))


def chunks_around(item: Item) -> Chunks | None:
    """If the item is a chunk, return all chunks of its upload. Otherwise return None."""
    return chunks_at(item.timestamp, item.id)


def chunks_at(timestamp: int, id: bytes) -> Chunks | None:
    """If `id` is a chunk's id, return all chunks of its upload. Otherwise return None."""
    found = _TAG.fullmatch(id, MAX_ID_BYTES)
    if found is None:
        return None
    chunks = Chunks(timestamp, id[: int(found[1], 16)], found[2], int(found[3], 16))
    return chunks if id.startswith(chunks.prefix) and found[4] <= found[3] else None


def is_chunk_key(key: bytes) -> bool:
    """Return whether an item key is that of a chunk."""
    return len(key) >= MIN_CHUNK_KEY_BYTES and chunks_at(*keys.split_item_key(key)) is not None


def is_in_chunks(id: bytes, value: bytes) -> bool:
    """Return whether an item may be a chunk or refer to some, so that its value means nothing alone."""
    return value.startswith(REFERENCE) or chunks_at(0, id) is not None


def is_reserved(item: Item) -> bool:
    """Return whether an item is only the placeholder of a large append."""
    return item.value == REFERENCE and b"~" in item.id


def span_above(after: bytes) -> list[tuple[Place, Place]]:
    """Return the bounds around the chunks of the item that `after`, a result of `after_key`, points behind.

    The list is empty if `after` does not refer to an item that could have chunks.
    """
    if not keys.follows_item_key(after):  # the bound is a plain timestamp
        return []
    timestamp, id = keys.split_item_key(after[:-1])
    filled = id.ljust(MAX_ID_BYTES, b"\x00")
    return [((timestamp, filled + b"timetier:"), (timestamp, filled + b"timetier;"))] if len(id) <= MAX_ID_BYTES else []


def escaped(value: bytes) -> bytes:
    """Escape a value if it could be mistaken for a reference or a placeholder."""
    return _ESCAPE + value if _LOOKALIKE.fullmatch(value) else value


def unescaped(stored: bytes) -> bytes:
    """Undo `escaped`."""
    return stored.removeprefix(_ESCAPE) if _LOOKALIKE.fullmatch(stored) else stored
