"""The *head* of a large value: a small reference that the item stores instead of the value (*pure*).

The value itself is split into *parts*, which are items of the same owner in the parts table (`keys.parts_table`). Nodes
treat heads and parts as ordinary values. `large/` writes, reassembles and garbage-collects them.
docs/internals/cold-format.md has the layout.

A user's value is never mistaken for a head, because a value that looks like a head is itself stored in parts.

The earlier form of a large value (`chunks/layout.py`) is recognised here too: no reader may get it, and no writer store
it.
"""

from __future__ import annotations

import re
import struct
from typing import NamedTuple

import xxhash

from ..keys import MAX_ID_BYTES, MAX_VALUE_BYTES, MIN_ITEM_KEY_BYTES, MIN_TIMESTAMP, item_key, split_item_key

MARKER = bytes.fromhex("c1f59e3ab7d40862") + b"tt:head1"
UPLOAD_ID_BYTES = 12
PART_BYTES = MAX_VALUE_BYTES  # only the last part of a value may be shorter
MANIFEST_TIMESTAMP = MIN_TIMESTAMP + 1  # of the items that describe uploads; the least one that sinks

_LAYOUT = struct.Struct(f">{len(MARKER)}s{UPLOAD_ID_BYTES}sIqQ16s")
HEAD_BYTES = _LAYOUT.size

REFERENCE = b"\x00timetier:large\x00"  # begins the value of an item with chunks; alone, a placeholder for an append
REFERENCE_BYTES = len(REFERENCE) + 18
REFERENCE_FIELDS = re.compile(REFERENCE + rb"([0-9a-f]{16})([0-9a-f]{2})")
CHUNK_FIELDS = re.compile(rb"timetier:([0-9a-f]{2})([0-9a-f]{16})([0-9a-f]{2})([0-9a-f]{2})")
CHUNK_FIELDS_AT = 224  # in a chunk's id, after the padded id of its item
MIN_CHUNK_KEY_BYTES = MIN_ITEM_KEY_BYTES + MAX_ID_BYTES
_SIZES = frozenset((HEAD_BYTES, REFERENCE_BYTES, len(REFERENCE)))


class Head(NamedTuple):
    """Locates the parts of a large value.

    - `upload`: the random id of the upload that wrote the parts.
    - `first`: the number of the value's first part within that upload.
    - `timestamp`: the timestamp of all parts.
    - `length`, `checksum`: the size in bytes and the 128-bit XXH3 of the whole value.
    """

    upload: bytes
    first: int
    timestamp: int
    length: int
    checksum: bytes

    @property
    def parts(self) -> int:
        return -(-self.length // PART_BYTES)

    def part_keys(self) -> list[bytes]:
        """Return the item keys of the parts, in their order."""
        return [part_key(self.upload, self.timestamp, self.first + number) for number in range(self.parts)]

    def encode(self) -> bytes:
        """Return the value that the item stores."""
        return _LAYOUT.pack(MARKER, *self)


def is_head(value: bytes) -> bool:
    return len(value) == HEAD_BYTES and value.startswith(MARKER)


def head_of(value: bytes) -> Head | None:
    """Decode a stored value if it is a head."""
    return Head(*_LAYOUT.unpack(value)[1:]) if is_head(value) else None


def length_of(value: bytes) -> int:
    """Return the length of a stored value or, for a head, of the large value that it refers to."""
    head = head_of(value)
    return len(value) if head is None else head.length


def part_key(upload: bytes, timestamp: int, number: int) -> bytes:
    """Return the item key of a part."""
    return item_key(timestamp, upload + number.to_bytes(4, "big"))


def checksum_of(value: bytes) -> bytes:
    """Return the checksum of a whole value, as its head has it."""
    return xxhash.xxh3_128_digest(value)


def fingerprint(value: bytes) -> bytes:
    """Return bytes that identify a stored value by content, so that two uploads of one large value compare equal."""
    head = head_of(value)
    return value if head is None else Head(b"", 0, 0, head.length, head.checksum).encode()


def is_chunk_id(id: bytes) -> bool:
    found = CHUNK_FIELDS.fullmatch(id, CHUNK_FIELDS_AT)
    if found is None or (length := int(found[1], 16)) > CHUNK_FIELDS_AT:
        return False
    return not any(id[length:CHUNK_FIELDS_AT]) and found[4] <= found[3]


def is_chunk_key(key: bytes) -> bool:
    return len(key) >= MIN_CHUNK_KEY_BYTES and is_chunk_id(split_item_key(key)[1])


def is_reference(value: bytes) -> bool:
    """Return whether a value has the form of a reference or of a placeholder."""
    return value == REFERENCE or REFERENCE_FIELDS.fullmatch(value) is not None


def is_reserved(id: bytes, value: bytes) -> bool:
    """Return whether an item is only the placeholder of a large append."""
    return value == REFERENCE and b"~" in id


def is_in_chunks(id: bytes, value: bytes) -> bool:
    """Return whether an item is a chunk, a reference or a placeholder, so that its value means nothing alone."""
    if len(id) == MAX_ID_BYTES and is_chunk_id(id):
        return True
    return value.startswith(REFERENCE) and (REFERENCE_FIELDS.fullmatch(value) is not None or is_reserved(id, value))


def is_whole(id: bytes, value: bytes) -> bool:
    """Return whether a reader may get a stored item as it is: it is neither in chunks, nor has it a head."""
    is_ordinary = len(value) not in _SIZES and len(id) != MAX_ID_BYTES
    return is_ordinary or not (is_head(value) or is_in_chunks(id, value))
