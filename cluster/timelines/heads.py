"""The *head* of a large value: a small reference that the item stores instead of the value (*pure*).

The value itself is split into *parts*, which are items of the same owner in the parts table (`keys.parts_table`). Nodes
treat heads and parts as ordinary values. `large/` writes, reassembles and garbage-collects them.
docs/internals/cold-format.md has the layout.

A user's value is never mistaken for a head, because a value that looks like a head is itself stored in parts.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import xxhash

from ..keys import MAX_VALUE_BYTES, MIN_TIMESTAMP, item_key

MARKER = bytes.fromhex("c1f59e3ab7d40862") + b"tt:head1"
UPLOAD_ID_BYTES = 12
PART_BYTES = MAX_VALUE_BYTES  # only the last part of a value may be shorter
MANIFEST_TIMESTAMP = MIN_TIMESTAMP + 1  # of the items that describe uploads; the least one that sinks

_LAYOUT = struct.Struct(f">{len(MARKER)}s{UPLOAD_ID_BYTES}sIqQ16s")
HEAD_BYTES = _LAYOUT.size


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
        """The number of parts."""
        return -(-self.length // PART_BYTES)

    def part_keys(self) -> list[bytes]:
        """Return the item keys of the parts, in their order."""
        return [part_key(self.upload, self.timestamp, self.first + number) for number in range(self.parts)]

    def encode(self) -> bytes:
        """Return the value that the item stores."""
        return _LAYOUT.pack(MARKER, *self)


def is_head(value: bytes) -> bool:
    """Return whether a stored value is a head."""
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
