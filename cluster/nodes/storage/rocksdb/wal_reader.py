"""Reader for RocksDB's write-ahead log that works without RocksDB (*pure*).

RocksDB silently skips pages of zeros in a log, and can't report where a log is damaged. Both must be known to
distinguish what a power failure may remove from data that was lost. The format is that of RocksDB's `db/log_format.h`:
blocks of 32 KiB, with records that begin with a checksum, a length and a type and may span several blocks. A manifest
has the same format.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import NamedTuple

import google_crc32c

_BLOCK_BYTES = 32 << 10
_HEADER = Struct("<IHB")  # masked checksum, length, type
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_WITH_NUMBER = range(5, 9)  # the same four in a recycled log file, followed by four bytes of its number
_BATCH = Struct("<QI")  # number of its first write, number of writes

_DB_ID, _COMPARATOR, _LOG_NUMBER, _NEXT_FILE, _LAST_WRITE, _PREVIOUS_LOG = (1 << 13) + 1, 1, 2, 3, 4, 9
_DELETED_FILE = 6


class LoggedBatch(NamedTuple):
    """A batch of a log. `first`: number of its first write; `writes`: how many; `start`: offset of its record."""

    first: int
    writes: int
    start: int


class LogFile:
    """The complete records of one log, from its beginning.

    After iteration over all of them, `end` is the offset after the last one, and `broken` is whether anything other
    than a record follows there. A record that is truncated by the end of the file, as after a crash of the process,
    does not count as broken.
    """

    def __init__(self, content: bytes) -> None:
        self.end = 0
        self.broken = False
        self._content = content

    def batches(self) -> Iterator[LoggedBatch]:
        """Yield each batch of a write-ahead log."""
        start = 0
        for record in self.records():
            if len(record) < _BATCH.size:
                self.end, self.broken = start, True
                return
            first, writes = _BATCH.unpack_from(record)
            yield LoggedBatch(first, writes, start)
            start = self.end

    def records(self) -> Iterator[bytes]:
        """Yield each record, assembled from its parts."""
        at, size, parts = 0, len(self._content), list[bytes]()
        while True:
            left = _BLOCK_BYTES - at % _BLOCK_BYTES
            if left < _HEADER.size:
                at += left
                left = _BLOCK_BYTES
            if at + _HEADER.size > size:
                return
            checksum, length, kind = _HEADER.unpack_from(self._content, at)
            after = at + _HEADER.size + length + (4 if kind in _WITH_NUMBER else 0)
            if after - at <= left and after > size and kind:
                return
            body = self._content[at + _HEADER.size - 1 : after]  # the checksum includes the type
            if not kind or after - at > left or checksum != _masked(google_crc32c.value(body)):
                self.broken = True
                return
            if kind in _WITH_NUMBER:
                kind, body = kind - 4, body[4:]
            at = after
            if kind > _LAST:  # metadata of the log itself
                continue
            if (kind in (_FULL, _FIRST)) == bool(parts):
                self.broken = True
                return
            parts.append(body[1:])
            if kind in (_FULL, _LAST):
                record, parts = b"".join(parts), []
                self.end = at
                yield record


def _masked(crc: int) -> int:
    """Return a checksum in the form in which RocksDB stores it."""
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def read_engine_manifest(manifest: LogFile) -> tuple[int, int]:
    """Return (number of the oldest log still needed, number of the last write when the manifest was written)."""
    log_number = last_write = 0
    for record in manifest.records():
        at = 0
        while at < len(record):
            tag, at = read_varint(record, at)
            if tag in (_DB_ID, _COMPARATOR):
                length, at = read_varint(record, at)
                at += length
            elif tag in (_LOG_NUMBER, _NEXT_FILE, _LAST_WRITE, _PREVIOUS_LOG):
                value, at = read_varint(record, at)
                log_number = max(log_number, value) if tag == _LOG_NUMBER else log_number
                last_write = max(last_write, value) if tag == _LAST_WRITE else last_write
            else:
                break  # entries about files, which follow the numbers
    return log_number, last_write


def manifest_without(manifest: bytes, tables: Iterable[tuple[int, int]]) -> bytes:
    """Return a manifest with further records that delete tables, each given by its level and number."""
    log = LogFile(manifest)
    deque(log.records(), maxlen=0)
    content = bytearray(manifest[: log.end])
    for table in tables:
        edit = b"".join(map(_as_varint, (_DELETED_FILE, *table)))
        if (left := -len(content) % _BLOCK_BYTES) < _HEADER.size:
            content += bytes(left)
        room = _BLOCK_BYTES - len(content) % _BLOCK_BYTES - _HEADER.size
        parts = [(_FULL, edit)] if len(edit) <= room else [(_FIRST, edit[:room]), (_LAST, edit[room:])]
        for kind, part in parts:
            content += _HEADER.pack(_masked(google_crc32c.value(bytes((kind,)) + part)), len(part), kind) + part
    return bytes(content)


def _as_varint(value: int) -> bytes:
    return bytes((value,)) if value < 0x80 else bytes((value & 0x7F | 0x80,)) + _as_varint(value >> 7)


def read_varint(record: bytes, at: int) -> tuple[int, int]:
    """Decode a variable-length integer. Return (value, offset after it)."""
    value = shift = 0
    while at < len(record):
        byte = record[at]
        value |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            break
    return value, at
