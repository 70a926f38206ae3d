"""Finds and checks the blocks of a table file without RocksDB (*pure*).

rocksdict has no call that checks a file. A scan reads only blocks of rows, takes what it can from caches, and holds the
GIL while it waits for the disk.

The format is version 6 of RocksDB's `table/format.h`, which every release has written (`options.py`):

    blocks of rows | filter | index | deleted ranges | properties | metaindex | footer

The footer says where the metaindex is, that one where the other named blocks are, and the index where the rows are.
Filter and index are each a run of partitions with a list of them; in the oldest files they are single blocks. Each
block ends with its kind of compression and a checksum, which also depends on the file and the block's place in it.
The blocks leave no room between them, so their sums and that of the footer cover every byte.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from struct import Struct
from typing import NamedTuple

import lz4.block
from xxhash import xxh3_64_intdigest

from .wal_reader import read_varint

Read = Callable[[int, int], bytes]
"""Returns the bytes of a file from one offset up to another; fewer if they can't be read."""

_FOOTER = Struct("<5xIII36x")  # checksum, base of the file's checksums, size of the metaindex
_FOOTER_SUM = slice(5, 9)
_TRAILER = Struct("<BI")  # compression, checksum
_WORD = Struct("<I")
_LAST_BYTE_FACTOR = 0x6B9083D9
_LZ4 = 4
_PARTITIONS_KEPT = 4  # of a file's index: scans of several kinds of rows take turns

_INDEX = b"rocksdb.index"
_PROPERTIES = b"rocksdb.properties"
_DELETED_RANGES = b"rocksdb.range_del"
_PARTITIONED_FILTER = b"partitionedfilter."
_INDEX_PARTITIONS = b"rocksdb.index.partitions"  # a property that only a file with such an index has


class Block(NamedTuple):
    """The bytes start <= offset < end of a table file. `base`: of the file's checksums; None for the footer itself.

    `has_rows`: it has rows or their deletions, and does not just serve to find them.
    """

    start: int
    end: int
    base: int | None
    has_rows: bool = False

    def is_intact(self, content: bytes | bytearray) -> bool:
        """Return whether the content of this block has the right checksum."""
        if len(content) != self.end - self.start or len(content) < _TRAILER.size:
            return False
        if self.base is None:
            stored, base, _ = _FOOTER.unpack(content)
            summed = content[: _FOOTER_SUM.start] + bytes(_WORD.size) + content[_FOOTER_SUM.stop :]
        else:
            (stored,) = _WORD.unpack_from(content, len(content) - _WORD.size)
            base = self.base
            summed = content[: -_WORD.size]
        checksum = xxh3_64_intdigest(summed[:-1]) ^ (summed[-1] * _LAST_BYTE_FACTOR)
        context = base ^ (self.start + (self.start >> 32))
        return bool(stored == (checksum + context) & 0xFFFFFFFF)


class BadBlock(Exception):
    """A `block` can't be read, or has a wrong checksum."""

    def __init__(self, block: Block) -> None:
        super().__init__(f"its bytes {block.start:,} to {block.end:,} are damaged")
        self.block = block


class TableIndex:
    """Which keys the blocks of a table file of `size` bytes have. Raises BadBlock."""

    def __init__(self, read: Read, size: int) -> None:
        self._footer = Block(size - _FOOTER.size, size, None)
        _, self._base, metaindex_bytes = _FOOTER.unpack(_checked(read, self._footer))
        self._metaindex = Block(self._footer.start - _TRAILER.size - metaindex_bytes, self._footer.start, self._base)
        entries = _entries(_content(read, self._metaindex))
        self._named = {name: _handle(value, 0, self._base)[0] for name, value in entries}
        self._is_partitioned = _INDEX_PARTITIONS in dict(_entries(_content(read, self._named[_PROPERTIES])))
        self._top = _listed_in(read, self._named[_INDEX])
        self._partition = lru_cache(_PARTITIONS_KEPT)(partial(_listed_in, read))

    def end_of_block(self, key: bytes) -> bytes | None:
        """Return the greatest key that belongs into the same block of rows; None behind the last. Raises BadBlock."""
        keys, blocks = self._top
        if self._is_partitioned and (at := bisect_left(keys, key)) < len(keys):
            keys, _ = self._partition(blocks[at])
        return keys[at] if (at := bisect_left(keys, key)) < len(keys) else None


class TableLayout(TableIndex):
    """The blocks of a table file of `size` bytes. `rows_end`: the offset after those of rows. Raises BadBlock."""

    def __init__(self, read: Read, size: int) -> None:
        super().__init__(read, size)
        self._deleted_ranges = self._named.get(_DELETED_RANGES)
        others = [self._footer, self._metaindex, *self._named.values()]
        for name, block in self._named.items():
            if name.startswith(_PARTITIONED_FILTER):
                others += _listed_in(read, block)[1]
        indexes = [self._named[_INDEX]]
        if self._is_partitioned:
            indexes = self._top[1]
            others += indexes
        starts = {0, size, *(block.start for block in others)}
        for index in indexes:
            starts.update(block.start for block in _listed_in(read, index)[1])
        self.rows_end = min(block.start for block in others)
        self._starts = sorted(starts)  # each block reaches to the next, so no byte is left out

    def check(self, read: Read, offset: int, least_bytes: int) -> int:
        """Check the blocks from the one with `offset` on, with one read. Return the offset after them.

        That is `least_bytes` further on, or more, unless the file ends. Raises BadBlock.
        """
        assert 0 <= offset < self._footer.end, "the offset is outside of the file"
        first = bisect_right(self._starts, offset) - 1
        after = min(bisect_right(self._starts, offset + least_bytes - 1), len(self._starts) - 1)
        start = self._starts[first]
        content = read(start, self._starts[after])
        for number in range(first, after):
            block = self._block(number)
            if not block.is_intact(content[block.start - start : block.end - start]):
                raise BadBlock(block)
        return self._starts[after]

    def _block(self, number: int) -> Block:
        start = self._starts[number]
        if start == self._footer.start:
            return self._footer
        has_deletions = self._deleted_ranges is not None and start == self._deleted_ranges.start
        return Block(start, self._starts[number + 1], self._base, start < self.rows_end or has_deletions)


def _listed_in(read: Read, index: Block) -> tuple[list[bytes], list[Block]]:
    """Return the keys and the blocks that an index lists. Each of its entries has a whole key and a handle."""
    content = _content(read, index)
    keys, blocks = [], []
    at = 0
    while at < len(content):
        shared, at = read_varint(content, at)
        assert not shared, "an index has another restart interval than 1"
        key_bytes, at = read_varint(content, at)
        keys.append(bytes(content[at : at + key_bytes]))
        block, at = _handle(content, at + key_bytes, index.base)
        blocks.append(block)
    return keys, blocks


def _handle(content: bytes, at: int, base: int | None) -> tuple[Block, int]:
    """Decode the offset and the size of a block. Return it, and the offset after them."""
    start, at = read_varint(content, at)
    size, at = read_varint(content, at)
    return Block(start, start + size + _TRAILER.size, base), at


def _checked(read: Read, block: Block) -> bytes:
    content = read(block.start, block.end)
    if not block.is_intact(content):
        raise BadBlock(block)
    return content


def _content(read: Read, block: Block) -> bytes:
    """Return the entries of a block, uncompressed and without the list of restart points that follows them."""
    stored = _checked(read, block)
    content = stored[: -_TRAILER.size]
    if compression := stored[-_TRAILER.size]:
        assert compression == _LZ4, f"a block has the compression {compression}"
        size, at = read_varint(content, 0)
        content = lz4.block.decompress(content[at:], uncompressed_size=size)
    (restarts,) = _WORD.unpack_from(content, len(content) - _WORD.size)
    return content[: -_WORD.size * (restarts + 1)]


def _entries(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a block that is no index. A key may share its beginning with the one before."""
    key = b""
    at = 0
    while at < len(content):
        shared, at = read_varint(content, at)
        own, at = read_varint(content, at)
        value_bytes, at = read_varint(content, at)
        key = key[:shared] + content[at : at + own]
        at += own + value_bytes
        yield key, content[at - value_bytes : at]
