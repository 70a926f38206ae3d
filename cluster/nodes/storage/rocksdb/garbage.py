"""Where deleted rows still take space in RocksDB's files, and which ranges to compact for that (*pure*).

Deletions are summed up by *cell*: the keys with the same first bytes, which are the kind of row and its bucket. A *job*
takes cells out of the ledger, and compacts their ranges piece by piece. Bytes are those of rows before compression.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ...replica.state.row_kinds import Trait, end_of, having

CELL_BYTES = 5
MAX_CELLS = 1_024  # beyond that, neighbours are merged
REWRITTEN_PER_FREED = 10  # a compaction that writes more for each byte that it frees has to wait
END = b"\xff" * (CELL_BYTES + 1)  # above all keys


class SstFile(NamedTuple):
    """A table file with the keys low <= key < high."""

    level: int
    low: bytes
    high: bytes
    size: int
    tombstones: int = 0

    def bytes_of(self, cell: bytes) -> int:
        """Estimate its bytes in a cell, rather too low: as if all possible cells in its range had the same share."""
        first, last = self.low[:CELL_BYTES], self.high[:CELL_BYTES]
        return self.size // (_number_of(last) - _number_of(first) + 1) if first <= cell <= last else 0


class KeyRange(NamedTuple):
    """The keys low <= key < high, of which `rows` with `size` bytes were deleted."""

    low: bytes
    high: bytes
    size: int = 0
    rows: int = 0


_OF_ITEMS = [KeyRange(kind, end_of(kind)) for kind in having(Trait.HOLDS_ITEMS)]


class GarbageLedger(msgspec.Struct):
    """The deleted rows of one database whose space is not freed yet.

    `cells`: (bytes, rows) by a key's first bytes as a number, without its last `shift` bits. `is_partial`: some
    deletions are in no cell, because of a crash. `job`: what is left of the job, None if there is none.
    `job_until_us`: what `erased_until_us` will be after it. `swept_us`: when the last job for all cells began.
    """

    cells: dict[int, tuple[int, int]] = {}
    shift: int = 0
    is_partial: bool = False
    job: list[KeyRange] | None = None
    job_until_us: int = 0
    erased_until_us: int = 0
    swept_us: int = 0

    def add(self, key: bytes, size: int, rows: int) -> None:
        """Record the deletion of rows in the cell of `key`."""
        self._add(_number_of(key) >> self.shift, size, rows)
        while len(self.cells) > MAX_CELLS:
            cells, self.cells = self.cells, {}
            self.shift += 1
            for cell, counts in cells.items():
                self._add(cell >> 1, *counts)

    def _add(self, cell: int, size: int, rows: int) -> None:
        before = self.cells.get(cell, (0, 0))
        self.cells[cell] = before[0] + size, before[1] + rows

    def spans(self) -> dict[int, KeyRange]:
        """Return the span of each cell, in the order of keys."""
        return {
            cell: KeyRange(self._start(cell), self._start(cell + 1), *self.cells[cell]) for cell in sorted(self.cells)
        }

    def _start(self, cell: int) -> bytes:
        number = cell << self.shift
        # Without the zeros that padded a shorter key.
        return END if number >> 8 * CELL_BYTES else number.to_bytes(CELL_BYTES, "big").rstrip(b"\0")

    def pending(self) -> tuple[int, int]:
        """Return (bytes, rows) of all cells and of the job."""
        counts = [*self.cells.values(), *(span[2:] for span in self.job or ())]
        return sum(size for size, _ in counts), sum(rows for _, rows in counts)

    @property
    def needs_sweep(self) -> bool:
        """Whether items may have been deleted. The rows of a replica's own bookkeeping are not worth a sweep."""
        return self.is_partial or any(_overlap(span, kind) for span in self.spans().values() for kind in _OF_ITEMS)

    def begin_job(self, cells: Iterable[int]) -> None:
        """Begin a job for some cells."""
        assert self.job is None, "one job at a time"
        spans = self.spans()
        self.job = [spans[cell] for cell in sorted(cells)]
        for cell in cells:
            del self.cells[cell]
        if not self.cells:
            self.shift = 0

    def widen_job(self) -> None:
        """Add all cells to the job."""
        merged: list[KeyRange] = []
        for span in sorted([*(self.job or ()), *self.spans().values()]):
            if merged and _overlap(last := merged[-1], span):
                merged[-1] = KeyRange(last.low, max(last.high, span.high), last.size + span.size, last.rows + span.rows)
            else:
                merged.append(span)
        self.job, self.cells, self.shift = merged, {}, 0

    def begin_sweep(self, now_us: int, until_us: int) -> None:
        """Begin a job for all that was deleted. `until_us`: up to when the engine has all deletions; 0 if unknown."""
        pending = self.pending()
        self.begin_job(list(self.cells) if self.needs_sweep else [])
        if self.is_partial:
            self.job = [KeyRange(b"", END, *pending)]
        self.is_partial, self.swept_us, self.job_until_us = False, now_us, until_us

    def compacted(self, piece: KeyRange) -> None:
        """Take one of `pieces` out of the job."""
        left: list[KeyRange] = []
        for span in self.job or ():
            if not _overlap(span, piece):
                left.append(span)
                continue
            ends = [(span.low, piece.low), (piece.high, span.high)]
            rest = [(low, high) for low, high in ends if low < high]
            size, rows = max(0, span.size - piece.size), max(0, span.rows - piece.rows)
            left += [KeyRange(low, high, size // len(rest), rows // len(rest)) for low, high in rest]
        self.job = left

    def end_job(self) -> None:
        """End the job, when its ranges are compacted and the old files are gone."""
        self.erased_until_us = max(self.erased_until_us, self.job_until_us)
        self.job, self.job_until_us = None, 0


class SstLayout:
    """The table files of a database at one moment. `buffered`: bytes in its write buffers.

    The tables of the largest level divide the keys into *parts*. Keys are spread by a hash, so each part has its share
    of the other levels too.
    """

    def __init__(
        self, tables: Sequence[SstFile], buffered: int = 0, top_level: int = 1, step_bytes: float = math.inf
    ) -> None:
        """`top_level`: the one that level 0 is merged into. `step_bytes`: see `TreeShape`."""
        self._top_level = top_level
        self._step_bytes = step_bytes
        self.buffered = buffered
        self._levels: dict[int, list[SstFile]] = {}
        for table in sorted(tables):
            self._levels.setdefault(table.level, []).append(table)
        self.size = sum(table.size for table in tables) + buffered
        largest = max((level for number, level in self._levels.items() if number), key=_size, default=[])
        self._starts = [b"", *(table.high for table in largest[:-1])]
        level_bytes = _size(largest)
        self._sizes = [table.size * self.size // level_bytes for table in largest] or [self.size]

    def _parts(self, span: KeyRange) -> range:
        return range(bisect_right(self._starts, span.low) - 1, bisect_left(self._starts, span.high))

    def _within(self, number: int, span: KeyRange) -> list[SstFile]:
        """Return the tables of a level that overlap a span. By bisection: a job may ask once for each table."""
        level = self._levels.get(number, [])
        if not number:
            return [table for table in level if _overlap(table, span)]
        first = bisect_right(level, span.low, key=attrgetter("high"))
        return level[first : bisect_left(level, span.high, key=attrgetter("low"))]

    def _overlapping(self, span: KeyRange) -> list[SstFile]:
        return [table for number in self._levels for table in self._within(number, span)]

    def worth_compacting(self, spans: dict[int, KeyRange], compression: float, spare_bytes: float) -> list[int]:
        """Return the cells whose compaction frees enough for what it writes; all if it writes at most `spare_bytes`."""
        garbage: dict[int, float] = {}
        for span in spans.values():
            parts = self._parts(span)
            for part in parts:
                garbage[part] = garbage.get(part, 0.0) + span.size / compression / len(parts)
        if self._cost(garbage) <= spare_bytes:
            return list(spans)
        rich = {part for part, size in garbage.items() if REWRITTEN_PER_FREED * size >= self._sizes[part]}
        if REWRITTEN_PER_FREED * sum(garbage[part] for part in rich) < self._cost(rich):
            return []
        return [cell for cell, span in spans.items() if not rich.isdisjoint(self._parts(span))]

    def _cost(self, parts: Iterable[int]) -> int:
        """Estimate the bytes that a compaction of parts reads. Any of them takes level 0 into the next level."""
        top = self.buffered + sum(_size(self._levels.get(level, ())) for level in sorted({0, *self._levels})[:2])
        return min(self.size, top + sum(self._sizes[part] for part in parts))

    def pieces(self, job: Sequence[KeyRange], most_bytes: int) -> Iterator[KeyRange]:
        """Divide a job into ranges of neighbouring parts: as many as have `most_bytes`, but at least one."""
        piece: KeyRange | None = None
        last = size = 0
        for span in job:
            parts = self._parts(span)
            for part in parts:
                low = max(span.low, self._starts[part])
                high = span.high if part == parts[-1] else self._starts[part + 1]
                share = span.size // len(parts), span.rows // len(parts)
                more = self._sizes[part] if piece is None or part != last else 0
                if piece is not None and more and (part > last + 1 or size + more > most_bytes):
                    yield piece
                    piece, size = None, 0
                before = piece or KeyRange(low, high)
                piece = KeyRange(before.low, high, before.size + share[0], before.rows + share[1])
                last, size = part, size + more
        if piece is not None:
            yield piece

    def is_clean(self, span: KeyRange) -> bool:
        """Return whether the tables have no deleted row in a span: the last level has each key only once."""
        last = max(self._levels, default=0)
        return all(last == table.level > 0 and not table.tombstones for table in self._overlapping(span))

    def read_by(self, span: KeyRange) -> int:
        """Return the bytes that a compaction of a span reads: its tables, and what they overlap in the next level."""
        size, reach = self.buffered, KeyRange(b"", END) if self.buffered else span
        for number, level in self._levels.items():
            size += _size(self._within(number, reach) if number else level)
            moved: list[KeyRange | SstFile] = [span, *(self._within(number, span) if number else level)]
            if not number:
                moved.append(reach)
            reach = KeyRange(min(one.low for one in moved), max(one.high for one in moved))
        return size

    def largest_step(self, span: KeyRange) -> float:
        """Estimate the most bytes that a compaction of a span reads at once: each step frees what it has read.

        The first one merges all of level 0. The others take files of one level, with what they overlap in the next,
        until they have `step_bytes`. New files are cut so that they overlap no more than that.
        """
        upper = self.buffered + _size(self._levels.get(0, ()))
        first = upper + _size(self._levels.get(self._top_level, ())) if upper else 0
        of_one_file = 0
        for table in self._overlapping(span):
            if table.level:
                below = self._within(table.level + 1, KeyRange(table.low, table.high))
                of_one_file = max(of_one_file, table.size + _size(below))
        return max(first, self._step_bytes + max(of_one_file, self._step_bytes))


def _number_of(key: bytes) -> int:
    return int.from_bytes(key[:CELL_BYTES].ljust(CELL_BYTES, b"\0"), "big")


def _overlap(one: KeyRange | SstFile, other: KeyRange) -> bool:
    return one.low < other.high and other.low < one.high


def _size(tables: Iterable[SstFile]) -> int:
    return sum(table.size for table in tables)
