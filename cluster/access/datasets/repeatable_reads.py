"""Reads of a range of buckets that give the same batches when they are repeated, although the table changes.

Ray Data repeats a task that failed, and skips as many outputs as it has delivered. That is right only if the task gives
the same rows in the same order, and the store keeps no snapshots. So a task reads a *segment*, some whole buckets, into
a temporary file, and records it in a `ReadJournal` before it hands out any row. A later attempt replays the recorded
segments, and reads only the remaining buckets from the table. No timeline is in two segments.

The journal keeps the digest of every segment, but the bytes of only the latest ones. An older segment is read from the
table again, and is used only if it has the same digest.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import IO, NamedTuple, Protocol

import pyarrow as pa
import xxhash

from ...errors import Unavailable
from ...former_paths import pickled_by_former_path

JOURNAL_BYTES = 4 << 30
SEGMENT_BYTES = 8 << 20  # a segment ends with the scan by which it reaches this size, before compression
_CHUNK_BYTES = 2 << 20  # of one call to the journal
_GROWTH = 8  # from one scan of a segment to the next, in buckets: the size of a bucket is not known beforehand
_COMPRESSED = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)

Scan = Callable[[range], Iterable[pa.RecordBatch]]
"""Reads the present items of some buckets."""


@pickled_by_former_path
class Chunk(NamedTuple):
    """Where a part of a segment was written in the journal's file."""

    offset: int
    size: int


@pickled_by_former_path
class Segment(NamedTuple):
    """The items of some buckets as an Arrow stream. `end`: the bucket after the last."""

    end: int
    digest: bytes
    chunks: list[Chunk]


class Journal(Protocol):
    """A `ReadJournal`, which may be in another process."""

    def find(self, start: int) -> Segment | None: ...
    def record(self, start: int, segment: Segment) -> Segment: ...
    def write(self, data: bytes) -> Chunk: ...
    def read(self, chunk: Chunk) -> bytes: ...


@pickled_by_former_path
class ReadJournal:
    """The segments of one pass over a table, at most one for each bucket.

    Their bytes are in a ring buffer on disk. Its file has no name, so it goes with the process, however that ends.
    """

    def __init__(self, capacity: int = JOURNAL_BYTES) -> None:
        self._capacity = min(capacity, shutil.disk_usage(tempfile.gettempdir()).free // 4)
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        self._offset = 0
        self._segments: dict[int, Segment] = {}

    def close(self) -> None:
        self._file.close()

    def find(self, start: int) -> Segment | None:
        """Return the segment that begins with the bucket `start`, if one is recorded."""
        return self._segments.get(start)

    def record(self, start: int, segment: Segment) -> Segment:
        """Return the segment that counts, which is the first: an attempt that was given up may still be running."""
        return self._segments.setdefault(start, segment)

    def write(self, data: bytes) -> Chunk:
        """Keep some bytes, in the place of the oldest ones if the file is full."""
        if self._offset + len(data) > self._capacity:
            self._offset = 0
        chunk = Chunk(self._offset, len(data))
        self._offset += len(data)
        with contextlib.suppress(OSError):  # a full disk need not fail a job that may never ask for these bytes
            os.pwrite(self._file.fileno(), data, chunk.offset)
        return chunk

    def read(self, chunk: Chunk) -> bytes:
        """Return what is now in the place of a chunk. The digest of its segment tells whether that is still it."""
        return os.pread(self._file.fileno(), chunk.size, chunk.offset)


class RepeatableRead:
    """Reads a table through a journal."""

    def __init__(self, table: str, schema: pa.Schema, scan: Scan, journal: Journal) -> None:
        self._table = table
        self._schema = schema
        self._scan = scan
        self._journal = journal

    def batches(self, buckets: range) -> Iterator[pa.RecordBatch]:
        """Yield the same batches as every other call with these buckets and this journal, or raise Unavailable."""
        while buckets:
            with tempfile.SpooledTemporaryFile(SEGMENT_BYTES) as file:
                segment = self._journal.find(buckets.start) or self._record(buckets, file)
                if _digest(file) != segment.digest:
                    self._recover(segment, range(buckets.start, segment.end), file)
                file.seek(0)
                yield from pa.ipc.open_stream(pa.PythonFile(file, mode="r"))
            buckets = range(segment.end, buckets.stop)

    def _record(self, buckets: range, file: IO[bytes]) -> Segment:
        end = self._read_segment(buckets, file)
        chunks = [self._journal.write(data) for data in _contents(file)]
        return self._journal.record(buckets.start, Segment(end, _digest(file), chunks))

    def _recover(self, segment: Segment, buckets: range, file: IO[bytes]) -> None:
        """Fill the file with a segment that another attempt has recorded."""
        _clear(file)
        for chunk in segment.chunks:
            file.write(self._journal.read(chunk))
        if _digest(file) == segment.digest:
            return
        _clear(file)
        self._read_segment(buckets, file)
        if _digest(file) != segment.digest:
            raise Unavailable(
                f"a task that read table {self._table!r} can't be repeated: its rows are no longer kept, and have "
                "changed or moved in the table. Run the job again"
            )

    def _read_segment(self, buckets: range, file: IO[bytes]) -> int:
        """Write the items of the first buckets to the file. Returns the bucket after them."""
        end, width, size = buckets.start, 1, 0
        with pa.ipc.new_stream(pa.PythonFile(file, mode="w"), self._schema, options=_COMPRESSED) as writer:
            while end < buckets.stop and size < SEGMENT_BYTES:
                part = range(end, min(end + width, buckets.stop))
                for batch in self._scan(part):
                    writer.write_batch(batch)
                    size += batch.nbytes
                end, width = part.stop, width * _GROWTH
        return end


def _contents(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    return iter(partial(file.read, _CHUNK_BYTES), b"")


def _digest(file: IO[bytes]) -> bytes:
    digest = xxhash.xxh3_128()
    for data in _contents(file):
        digest.update(data)
    return digest.digest()


def _clear(file: IO[bytes]) -> None:
    file.seek(0)
    file.truncate()
