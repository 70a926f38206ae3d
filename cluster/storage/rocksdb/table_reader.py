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

from bisect import bisect_right
from collections.abc import Callable, Iterator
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


class TableLayout:
    """The blocks of a table file of `size` bytes. `rows_end`: the offset after those of rows. Raises BadBlock."""

    def __init__(self, read: Read, size: int) -> None:
        footer = Block(size - _FOOTER.size, size, None)
        _, self._base, metaindex_bytes = _FOOTER.unpack(_checked(read, footer))
        metaindex = Block(footer.start - _TRAILER.size - metaindex_bytes, footer.start, self._base)
        named = {name: self._handle(value, 0)[0] for name, value in _entries(_content(read, metaindex))}
        self._footer = footer
        self._deleted_ranges = named.get(_DELETED_RANGES)
        others = [footer, metaindex, *named.values()]
        for name, block in named.items():
            if name.startswith(_PARTITIONED_FILTER):
                others += self._listed_in(read, block)
        indexes = [named[_INDEX]]
        if _INDEX_PARTITIONS in dict(_entries(_content(read, named[_PROPERTIES]))):
            indexes = self._listed_in(read, named[_INDEX])
            others += indexes
        starts = {0, size, *(block.start for block in others)}
        for index in indexes:
            starts.update(block.start for block in self._listed_in(read, index))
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

    def _listed_in(self, read: Read, index: Block) -> list[Block]:
        """Return the blocks that an index lists. Each of its entries has a whole key and a handle."""
        content = _content(read, index)
        blocks = []
        at = 0
        while at < len(content):
            shared, at = read_varint(content, at)
            assert not shared, "an index has another restart interval than 1"
            key_bytes, at = read_varint(content, at)
            block, at = self._handle(content, at + key_bytes)
            blocks.append(block)
        return blocks

    def _handle(self, content: bytes, at: int) -> tuple[Block, int]:
        """Decode the offset and the size of a block. Return it, and the offset after them."""
        start, at = read_varint(content, at)
        size, at = read_varint(content, at)
        return Block(start, start + size + _TRAILER.size, self._base), at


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
