"""The visible rows of one timeline of any length, a slice at a time (*pure*). `bulk_reads.py` has many short ones."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import TypeVar

from ....model.timelines.deleted_spans import is_deleted
from ..state import loops
from ..state.core import Core
from ..state.engine import NAME, Row
from ..state.receipts import receipt_key
from ..state.row_kinds import ITEM, POPPED
from ..state.rows import VERSION_BYTES, Record, decode_record, log_entry, log_key, prefix_end, version_of
from ..state.slice_budget import take_slice
from ..state.timeline import Timeline
from .slices import PinnedTimeline, Slices, forgetting

T = TypeVar("T")

_RANGE_ROWS = 20  # cost of a scan, in rows scanned
_ROW_BYTES = 1_024  # a larger row counts as several
_PARTS_PER_SLICE = 4  # rows that are only passed on cost a fraction of those that `slice_rows` is meant for


class NewestRows:
    """The newest row of each item as of a version, from a timeline's rows in key order; tombstones are included.

    Rows that are wiped or in a deleted span are left out. Names come without `prefix`: item key and version.
    """

    __slots__ = ("_deleted_spans", "_known", "_start", "_version", "_wiped")

    def __init__(self, prefix: bytes, timeline: PinnedTimeline | Timeline, version: int) -> None:
        self._start = len(prefix)
        self._wiped = timeline.wiped
        self._deleted_spans = timeline.deleted_spans
        self._version = version
        self._known: list[Row] = []  # the last row so far, if any

    def of(self, rows: list[Row]) -> list[Row]:
        """Return the rows of the items that are complete: the last one may have newer rows among those that follow."""
        start, wiped, spans = self._start, self._wiped, self._deleted_spans
        found, _ = loops.newest_rows(self._known + rows, start, self._version)
        if wiped or spans:
            found = [
                (name, row)
                for name, row in found
                if not is_deleted(wiped, spans, name[start:-VERSION_BYTES], version_of(name))
            ]
        self._known = found[-1:]
        return [(name[start:], row) for name, row in found[:-1]]

    def last(self) -> list[Row]:
        """Return the row of the last item, if there is one."""
        known, self._known = self._known, []
        return [(name[self._start :], row) for name, row in known]


@dataclass(slots=True)
class RowsPart:
    """Some `stored` rows of a timeline, and the result of `NewestRows` for the items that are complete with them.

    `has_more`: further rows may follow. The caller should end its slice, and then check that the version still holds.
    `nbytes`: of the stored rows, with their names. `cut_at`: the first item that a limit has left out, if any.
    """

    stored: list[Row]
    visible: list[Row]
    has_more: bool
    nbytes: int
    cut_at: bytes = b""


class VisibleRows:
    """The reads of one answer."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._cost = 0  # of the current slice, in rows scanned

    def in_slices(self, answer: Slices[T]) -> Slices[T]:
        """Return an answer that ends its slices by `is_slice_over`."""
        return forgetting(answer, self._forget)

    def _forget(self) -> None:
        self._cost = 0

    @property
    def is_slice_over(self) -> bool:
        """Whether enough was read for one slice."""
        return self._cost >= _PARTS_PER_SLICE * self._core.settings.slice_rows

    def of(
        self, timeline: Timeline, version: int, low: bytes = b"", high: bytes | None = None, *, limit_bytes: float = inf
    ) -> Iterator[RowsPart]:
        """Yield a timeline's rows as of a version, with low <= item key < high (None: no bound), in parts.

        They end before the first item that begins after `limit_bytes` of stored rows.
        """
        prefix = ITEM + timeline.key
        newest = NewestRows(prefix, timeline, version)
        room, before = limit_bytes, b""
        for stored, has_more in self.stored(timeline.key, low, high):
            part = RowsPart(stored, [], has_more, bytes_of(stored))
            if part.nbytes >= room:
                _cut(part, room, before, len(prefix))
            part.visible += newest.of(part.stored)
            if not part.has_more:
                part.visible += newest.last()
                yield part
                return
            room, before = room - part.nbytes, stored[-1][NAME]
            yield part

    def stored(self, key: bytes, low: bytes = b"", high: bytes | None = None) -> Iterator[tuple[list[Row], bool]]:
        """Yield the `stored` and `has_more` of the same parts."""
        prefix = ITEM + key
        start, end = prefix + low, prefix_end(prefix) if high is None else prefix + high
        while True:
            rows, has_more = self._read(start, end)
            yield rows, has_more
            if not has_more:
                return
            start = rows[-1][NAME] + b"\x00"

    def records(self, key: bytes, entries: range) -> list[tuple[int, Record]]:
        """Return those of some entries that the log has, each with its record."""
        found: list[tuple[int, Record]] = []
        while entries:
            rows, has_more = self._read(log_key(key, entries.start), log_key(key, entries.stop))
            numbers = entries if len(rows) == len(entries) else [log_entry(name) for name, _ in rows]
            found += zip(numbers, [decode_record(row) for _, row in rows], strict=True)
            entries = range(numbers[-1] + 1 if has_more else entries.stop, entries.stop)
        return found

    def receipts(self, key: bytes, versions: range) -> tuple[list[Row], bool]:
        """Return the first receipts of some versions, and whether more may follow."""
        return self._read(receipt_key(key, versions.start), receipt_key(key, versions.stop))

    def has_popped(self, key: bytes) -> bool:
        """Return whether any receipt of a timeline may have a popped item."""
        return any(self._core.engine.scan_once(POPPED + key, prefix_end(POPPED + key)))

    def _read(self, low: bytes, high: bytes) -> tuple[list[Row], bool]:
        """Return a slice of rows, and whether it is full. Fingerprints depend on where it ends."""
        rows, is_full = take_slice(self._core.engine.scan_once(low, high) if low < high else (), self._core.settings)
        self._cost += _RANGE_ROWS + len(rows) + bytes_of(rows) // _ROW_BYTES
        return rows, is_full


def bytes_of(rows: list[Row]) -> int:
    """Return the size of rows with their names."""
    return sum(map(len, chain.from_iterable(rows)))


def _cut(part: RowsPart, room: float, before: bytes, item_at: int) -> None:
    """End a part before the first item that begins after `room` bytes. `before`: name of the row before the part."""
    size = 0
    for count, (name, row) in enumerate(part.stored):
        if size >= room and name[:-VERSION_BYTES] != before[:-VERSION_BYTES]:
            part.stored, part.has_more, part.nbytes = part.stored[:count], False, size
            part.cut_at = name[item_at:-VERSION_BYTES]
            return
        size += len(name) + len(row)
        before = name
