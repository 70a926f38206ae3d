"""Migration: the old format of a large value, a short item that refers to *chunks*, also items (*pure*).

Releases up to 0.2 wrote it. Now writes in this form are refused, and no reader is given it. The migration is in the
files named `chunk_*.py`, each in the layer that needs it:

- `large/chunk_joining.py` joins the rows of an old export or backup before they are written.
- `large/chunk_conversion.py` converts what is stored. A reader that meets chunks runs it, and reads again.
- `sink/chunk_migration.py` runs it for the whole cluster: at its start, after a restore, and in the sink. It follows
  the notes (`large/chunk_notes.py`) of a search (`sink/chunk_search.py`, `replica/queries/chunk_search.py`).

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
from .heads import HEAD_BYTES, is_head

MAX_ID_BYTES = 224  # of an item with chunks
MIN_CHUNK_KEY_BYTES = keys.MIN_ITEM_KEY_BYTES + keys.MAX_ID_BYTES
REFERENCE = b"\x00timetier:large\x00"  # the prefix of a large item's value; on its own, a placeholder for an append

REFERENCE_BYTES = len(REFERENCE) + 18

_SIZES = frozenset((HEAD_BYTES, REFERENCE_BYTES, len(REFERENCE)))
_TAG = re.compile(rb"timetier:([0-9a-f]{2})([0-9a-f]{16})([0-9a-f]{2})([0-9a-f]{2})")
_UPLOAD = re.compile(REFERENCE + rb"([0-9a-f]{16})([0-9a-f]{2})")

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


def chunks_of(timestamp: int, id: bytes, value: bytes) -> Chunks | None:
    """Return the chunks that an item refers to, or None if the item is not a reference."""
    found = _UPLOAD.fullmatch(value)
    return None if found is None else Chunks(timestamp, id, found[1], int(found[2], 16))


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


def is_reference(value: bytes) -> bool:
    """Return whether a value has the form of a reference or of a placeholder."""
    return value == REFERENCE or _UPLOAD.fullmatch(value) is not None


def is_reserved(id: bytes, value: bytes) -> bool:
    """Return whether an item is only the placeholder of a large append."""
    return value == REFERENCE and b"~" in id


def is_in_chunks(id: bytes, value: bytes) -> bool:
    """Return whether an item is a chunk, a reference or a placeholder, so that its value means nothing alone."""
    if len(id) == keys.MAX_ID_BYTES and chunks_at(0, id):
        return True
    return value.startswith(REFERENCE) and (_UPLOAD.fullmatch(value) is not None or is_reserved(id, value))


def is_whole(id: bytes, value: bytes) -> bool:
    """Return whether a reader may get a stored item as it is: it is neither in chunks, nor has it a head."""
    is_ordinary = len(value) not in _SIZES and len(id) != keys.MAX_ID_BYTES
    return is_ordinary or not (is_head(value) or is_in_chunks(id, value))
