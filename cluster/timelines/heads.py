"""The *head* of a large value: what its item stores in its place (*pure*).

The bytes themselves are *parts*: items of the same owner in the parts table (`keys.parts_table`). Nodes take heads and
parts for ordinary values. `client/large/` writes, joins and collects them.
docs/internals/cold-format.md has the layout.

No value of a user is ever mistaken for a head: one that looks like a head is stored in parts itself.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import xxhash

from ..keys import MAX_VALUE_BYTES, item_key

MARKER = bytes.fromhex("c1f59e3ab7d40862") + b"tt:head1"
UPLOAD_ID_BYTES = 12
PART_BYTES = MAX_VALUE_BYTES  # of every part but the last of a value

_LAYOUT = struct.Struct(f">{len(MARKER)}s{UPLOAD_ID_BYTES}sIqQ16s")
HEAD_BYTES = _LAYOUT.size


class Head(NamedTuple):
    """Where the parts of a value are, and what they add up to.

    `upload`: the random id of the upload that wrote them. `first`: the number of the first part within that upload.
    `timestamp`: of all parts. `length`: of the value, in bytes. `checksum`: its XXH3 of 128 bits.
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
    """Return the length that users see of a stored value."""
    head = head_of(value)
    return len(value) if head is None else head.length


def part_key(upload: bytes, timestamp: int, number: int) -> bytes:
    """Return the item key of a part."""
    return item_key(timestamp, upload + number.to_bytes(4, "big"))


def checksum_of(value: bytes) -> bytes:
    """Return the checksum of a whole value, as its head has it."""
    return xxhash.xxh3_128_digest(value)


def fingerprint(value: bytes) -> bytes:
    """Return bytes that stand for a stored value, and that are equal for two uploads of one large value."""
    head = head_of(value)
    return value if head is None else Head(b"", 0, 0, head.length, head.checksum).encode()
