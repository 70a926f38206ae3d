"""Estimates what rows take in the engine's files once these are compacted (*pure*).

RocksDB does not tell which part of a file is alive, or whose rows it has. So rows are packed as in its tables: keys
without the prefix that they share with the one before, in blocks that are compressed one by one.
"""

from __future__ import annotations

import pyarrow as pa

_BLOCK_BYTES = 8 << 10
_FIRST_BLOCKS = 16  # are all packed
_EVERY = 8  # of the later blocks, one in so many is packed, and stands for the others
_RESTART_ROWS = 16  # after which a key is stored whole
_LEAST_GAIN = 7 / 8  # a block that does not shrink to this is stored as it is
_BLOCK_OVERHEAD = 40  # checksum, and entry in the index
_FILTER_BYTES = 1.25  # of a row


class PackedSize:
    """The size of the rows that were added, in order of their names."""

    def __init__(self) -> None:
        self._block: list[tuple[bytes, bytes]] = []
        self._block_bytes = 0
        self._blocks = 0
        self._plain = 0  # bytes of all closed blocks
        self._sample_plain = self._sample_packed = 0.0

    def add(self, name: bytes, row: bytes) -> None:
        """Add a row."""
        self._block.append((name, row))
        self._block_bytes += len(name) + len(row)
        if self._block_bytes >= _BLOCK_BYTES:
            self._close_block()

    def total(self) -> int:
        """Return the bytes of all rows."""
        if self._block:
            self._close_block()
        return round(self._plain * self._sample_packed / self._sample_plain) if self._plain else 0

    def _close_block(self) -> None:
        weight = 1 if self._blocks < _FIRST_BLOCKS else _EVERY if self._blocks % _EVERY == 0 else 0
        if weight:
            self._sample_plain += weight * self._block_bytes
            self._sample_packed += weight * _packed(self._block)
        self._plain += self._block_bytes
        self._blocks += 1
        self._block, self._block_bytes = [], 0


def _packed(rows: list[tuple[bytes, bytes]]) -> float:
    parts: list[bytes] = []
    before = b""
    for number, (name, row) in enumerate(rows):
        shared = _shared(before, name) if number % _RESTART_ROWS else 0
        lengths = bytes((shared % 256, (len(name) - shared) % 256, len(row) % 256))
        sequence = (number * 257 << 8 | 1).to_bytes(8, "little")  # and kind; two bytes differ from row to row
        parts += lengths, name[shared:], sequence, row
        before = name
    block = b"".join(parts)
    size: int = pa.Codec("lz4_raw").compress(block).size
    return (size if size < _LEAST_GAIN * len(block) else len(block)) + _BLOCK_OVERHEAD + _FILTER_BYTES * len(rows)


def _shared(one: bytes, other: bytes) -> int:
    """Return the length of the common prefix."""
    length = min(len(one), len(other))
    difference = int.from_bytes(one[:length], "big") ^ int.from_bytes(other[:length], "big")
    return length - (difference.bit_length() + 7) // 8
