"""Migration: the old format of a large value, a short item that refers to *chunks*, also items (*pure*).

Releases up to 0.2 wrote it. `heads.py` recognises it, so that writes in this form are refused, and no reader is given
it.

Chunks are immutable. They have the same timeline and timestamp as their item, and sort directly above it. Chunk 0 is
empty and is written first. A writer *commits* by writing the reference, conditional on a version at which chunk 0 still
existed.

A chunk's id is the item's id padded with zero bytes, then `timetier:`, then four hexadecimal fields: the length of the
item's id, a random upload id, the number of chunks with data, and the chunk's own number.
"""

from __future__ import annotations

from typing import NamedTuple

from ...model.timelines.heads import CHUNK_FIELDS, CHUNK_FIELDS_AT, REFERENCE_FIELDS, is_chunk_id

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
        return self.id.ljust(CHUNK_FIELDS_AT, b"\x00") + b"timetier:%02x%s%02x" % (len(self.id), self.upload, self.size)


def chunks_of(timestamp: int, id: bytes, value: bytes) -> Chunks | None:
    """Return the chunks that an item refers to, or None if the item is not a reference."""
    found = REFERENCE_FIELDS.fullmatch(value)
    return None if found is None else Chunks(timestamp, id, found[1], int(found[2], 16))


def chunks_at(timestamp: int, id: bytes) -> Chunks | None:
    """If `id` is a chunk's id, return all chunks of its upload. Otherwise return None."""
    found = CHUNK_FIELDS.fullmatch(id, CHUNK_FIELDS_AT) if is_chunk_id(id) else None
    return None if found is None else Chunks(timestamp, id[: int(found[1], 16)], found[2], int(found[3], 16))
