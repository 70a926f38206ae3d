"""Brings each owner's rows together, for `Table.write` and `timetier load`.

A call of `put_many` makes one log entry for each owner, and an entry costs many times as much as an item in it. Rows in
time order would get an entry each. The order of owners doesn't matter, so rows that don't fit in memory are not merged,
but spread over files by a hash of the owner. A file that is still too large is spread again.

The files have no name and only their creator's permissions, and end with the process however that ends.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from itertools import chain, groupby, islice, zip_longest
from operator import itemgetter
from typing import IO, Any

import msgspec
import xxhash

from ...errors import Unavailable

Row = tuple[Any, ...]
"""Owner, timestamp, value and id, which any further numbers may follow."""

MEMORY_BYTES = 16 << 20  # of rows that are sorted at a time
SAMPLE_ROWS = 2_000  # by which the order is judged: as many as a call has at least
ENTRY_ROWS = 6  # an entry with fewer rows costs more than an entry for each, which replicas handle in columns

_FILES = 32
_SAMPLE_BYTES = 4 << 20  # rows that exceed it are so large that their entries don't matter
_WELL_FILLED_ROWS = 32  # of an entry
_ROW_BYTES = 300  # memory for a row in addition to its bytes
_LENGTH_BYTES = 8

_owner_of = itemgetter(0)
_decode = msgspec.msgpack.Decoder(list[Row]).decode


class NoTemporarySpace(Exception):
    """A temporary file has failed. `error`: for the user, who must not take it for a failure of the store."""

    def __init__(self, job: str, cause: OSError) -> None:
        folder = tempfile.tempdir or "a temporary folder"  # None if no folder is usable
        problem = cause.strerror or cause
        self.error = Unavailable(f"can't {job} in {folder}: {problem} (set TMPDIR to use another folder)")


class OwnerSort:
    """The rows of a source, of which those of one owner keep their order.

    They pass as they are until a sample shows that sorting pays. Then the rest of the source is read, and sorted.
    `sorted_rows`: the numbers of those rows in the source, once the first of them has come out.
    """

    def __init__(self, source: Iterable[Row]) -> None:
        self.sorted_rows = range(0)
        self._source = iter(source)

    def rows(self) -> Generator[Row, None, None]:
        """Yield all rows. Closing the generator removes the files. Raises NoTemporarySpace."""
        passed = 0
        while sample := take_rows(self._source, SAMPLE_ROWS, _SAMPLE_BYTES):
            if len(sample) == SAMPLE_ROWS and _is_scattered(sample):
                yield from _sorted(self._counted(chain(sample, self._source), passed), level=0)
                return
            passed += len(sample)
            yield from sample

    def _counted(self, rows: Iterator[Row], first: int) -> Iterator[Row]:
        count = 0
        for row in rows:
            count += 1
            yield row
        self.sorted_rows = range(first, first + count)


def take_rows(rows: Iterator[Row], count: int | None, room: int) -> list[Row]:
    """Return the next rows, until they are `count` or fill `room` bytes of memory."""
    taken = []
    for row in islice(rows, count):
        taken.append(row)
        room -= _ROW_BYTES + len(row[0]) + len(row[2]) + len(row[3])
        if room <= 0:
            break
    return taken


def _is_scattered(sample: list[Row]) -> bool:
    """Return whether the rows would make small entries, and don't look sorted already."""
    owners = len(set(map(_owner_of, sample)))
    is_sorted = 2 * owners <= len(sample) and sum(1 for _ in groupby(sample, _owner_of)) == owners
    return owners * _WELL_FILLED_ROWS > len(sample) and not is_sorted


class _SpillFile:
    """Pieces of rows in a temporary file. `memory_bytes`: about what they would need in memory."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        with reporting_failures():
            self._file: IO[bytes] = tempfile.TemporaryFile(prefix="timetier-sort-")  # noqa: SIM115

    def add(self, rows: list[Row]) -> None:
        data = msgspec.msgpack.encode(rows)
        self.memory_bytes += len(data) + _ROW_BYTES * len(rows)
        with reporting_failures():
            self._file.writelines([len(data).to_bytes(_LENGTH_BYTES), data])
            self._file.flush()  # so that a full disk shows before any row comes out

    def rows(self) -> Iterator[Row]:
        """Yield what was added, and remove the file."""
        with reporting_failures():
            self._file.seek(0)
            while length := self._file.read(_LENGTH_BYTES):
                yield from _decode(self._file.read(int.from_bytes(length)))
        self.close()

    def close(self) -> None:
        with contextlib.suppress(OSError):  # it repeats a write that has failed
            self._file.close()


@contextlib.contextmanager
def reporting_failures(job: str = "sort rows by owner") -> Iterator[None]:
    """Raise NoTemporarySpace for a failure of a temporary file."""
    try:
        yield
    except OSError as error:
        raise NoTemporarySpace(job, error) from None


def _sorted(rows: Iterator[Row], level: int) -> Iterator[Row]:
    """Yield the rows by owner. `level`: how often they were spread before."""
    piece = take_rows(rows, None, MEMORY_BYTES)
    following = list(islice(rows, 1))
    if not following:
        yield from _arranged(piece)
        return
    rows = chain(following, rows)
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(contextlib.closing(_SpillFile())) for _ in range(_FILES)]
        while piece:
            _spread(piece, files, level)
            piece.clear()  # before the next one is read
            piece = take_rows(rows, None, MEMORY_BYTES)
        yield from _read_back(files, level)


def _spread(rows: list[Row], files: list[_SpillFile], level: int) -> None:
    shares: list[list[Row]] = [[] for _ in files]
    for row in rows:
        shares[xxhash.xxh3_64_intdigest(_owner_of(row), level) % len(files)].append(row)
    for file, share in zip(files, shares, strict=True):
        if share:
            file.add(share)


def _read_back(files: list[_SpillFile], level: int) -> Iterator[Row]:
    """Yield the rows of the files by owner. Small files share the memory, so that a call finds enough owners."""
    all_bytes = sum(file.memory_bytes for file in files)
    held: list[Row] = []
    held_bytes = 0
    for file in files:
        if held_bytes + file.memory_bytes > MEMORY_BYTES:
            yield from _arranged(held)
            held = []
            held_bytes = 0
        rows = file.rows()
        if file.memory_bytes <= MEMORY_BYTES:
            held += rows
            held_bytes += file.memory_bytes
        elif 2 * file.memory_bytes <= all_bytes:
            yield from _sorted(rows, level + 1)
        else:  # most of it is of one owner, whom no hash divides
            while piece := take_rows(rows, None, MEMORY_BYTES):
                yield from _arranged(piece)
                piece.clear()
    yield from _arranged(held)


def _arranged(rows: list[Row]) -> Iterator[Row]:
    """Yield the rows of each owner together. Owners with few take turns instead, so that a call has one of each."""
    by_owner = defaultdict(list)
    for row in rows:
        by_owner[_owner_of(row)].append(row)
    yield from chain.from_iterable(own for own in by_owner.values() if len(own) >= ENTRY_ROWS)
    turns = zip_longest(*(own for own in by_owner.values() if len(own) < ENTRY_ROWS))
    yield from filter(None, chain.from_iterable(turns))
