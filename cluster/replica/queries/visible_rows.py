"""The visible rows of one timeline after the other, for answers about many timelines (*pure*).

Opening a scan of the engine costs as much as reading dozens of rows, and most timelines have fewer. So neighbours share
a scan: it goes on from one timeline to the next, until the slice ends. That changes only the cost. Whatever is asked
for, and in whichever order, the rows are those that a scan of just that range would give, and so is an error.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import TypeVar

from ...keys import bucket_of
from ...timelines.deleted_spans import is_deleted
from ..state import loops
from ..state.core import Core
from ..state.engine import NAME, VALUE, RowsUnreadable
from ..state.receipts import receipt_key
from ..state.row_kinds import ITEM, LOG, POPPED, RECEIPT
from ..state.rows import VERSION_BYTES, Record, decode_record, log_entry, log_key, prefix_end, version_of
from ..state.timeline import Timeline
from .slices import PinnedTimeline, Slices, forgetting

T = TypeVar("T")
Row = tuple[bytes, bytes]  # name and value

_NEIGHBOURS = 32  # that share a scan: one step of it may pass over the evicted rows of them all
_STATES_AT_ONCE = 16
PASSED_ROWS = 8  # that a scan passes over on its way to a range; beyond these, a new scan is cheaper
_PASSED_BYTES = 16 << 10
_RANGE_ROWS = 12  # cost of turning to a timeline's rows, in rows scanned
_STATE_ROWS = 8  # and of its state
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


class _Scan:
    """A scan up to `end`. While it is open, `rows` and before them `ahead` are all the rows from `at` on."""

    __slots__ = ("ahead", "at", "end", "rows")

    def __init__(self, end: bytes) -> None:
        self.end = end
        self.at = b""
        self.rows: Iterator[Row] | None = None
        self.ahead: Row | None = None

    def close(self) -> None:
        self.rows = self.ahead = None


class _Neighbours:
    """Timelines that share one scan of each kind of rows."""

    __slots__ = ("keys", "scans")

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = keys
        self.scans = {kind: _Scan(prefix_end(kind + max(keys))) for kind in (ITEM, LOG, RECEIPT, POPPED)}


class VisibleRows:
    """The reads of one answer. An answer that pauses must run through `in_slices`."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._neighbours: dict[bytes, _Neighbours] = {}
        # All that follows is of the current slice.
        self._open: list[_Scan] = []
        self._states: dict[bytes, Timeline] = {}
        self._last_request: tuple[bytes, bytes, bytes | None] | None = None
        self._last_part: tuple[list[Row], bool] = [], False
        self._cost = 0  # in rows scanned

    def in_slices(self, answer: Slices[T]) -> Slices[T]:
        """Return an answer. What was read ahead is dropped at each pause: it gets stale, and a scan keeps old files."""
        return forgetting(answer, self._forget)

    def _forget(self) -> None:
        """Close the scans, and drop what was read ahead."""
        for scan in self._open:
            scan.close()
        self._open.clear()
        self._states.clear()
        self._last_request = None
        self._cost = 0

    @property
    def is_slice_over(self) -> bool:
        """Whether enough was read for one slice."""
        return self._cost >= _PARTS_PER_SLICE * self._core.settings.slice_rows

    def expect(self, keys: Sequence[bytes]) -> None:
        """Name timelines that will be read in this order, which is that of their keys, with few others between them."""
        if self._core.upcoming.is_slow:
            return  # threads have read only the ranges that will be asked for
        runs: list[list[bytes]] = []
        before = 0
        for key in keys:
            bucket = bucket_of(key)
            # A bucket between two may have moved away, and left any number of deleted rows.
            if not runs or len(runs[-1]) == _NEIGHBOURS or bucket > before + 1:
                runs.append([])
            runs[-1].append(key)
            before = bucket
        for run in runs:
            if len(run) > 1:
                self._neighbours.update(dict.fromkeys(run, _Neighbours(run)))

    def timeline(self, key: bytes) -> Timeline:
        """Do the same as `Core.read_only`. The states of the next timelines are read with it."""
        core = self._core
        self._cost += _STATE_ROWS
        if key not in self._states and key in self._neighbours and not core.holds(key):
            keys = self._neighbours[key].keys
            start = keys.index(key)
            self._states.update((state.key, state) for state in core.read_absent(keys[start : start + _STATES_AT_ONCE]))
        return core.peek(key) or self._states.get(key) or core.read_only(key)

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
        while True:
            rows, has_more = self.part(key, low, high)
            yield rows, has_more
            if not has_more:
                return
            low = rows[-1][NAME][len(ITEM + key) :] + b"\x00"

    def part(self, key: bytes, low: bytes, high: bytes | None) -> tuple[list[Row], bool]:
        """Return the first result of `stored`. It ends where `take_slice` would, on which fingerprints depend."""
        request = key, low, high
        if request != self._last_request:  # a scan can't go back, and callers may look at a part before they take it
            prefix = ITEM + key
            end = prefix_end(prefix) if high is None else prefix + high
            self._cost += _RANGE_ROWS
            self._last_part = self._read(ITEM, key, prefix + low, end, self._core.settings.slice_rows)
            self._last_request = request
        return self._last_part

    def first(self, key: bytes) -> Row | None:
        """Return the first stored row of a timeline's items, visible or not."""
        prefix = ITEM + key
        rows, _ = self._read(ITEM, key, prefix, prefix_end(prefix), 1)
        return rows[0] if rows else None

    def records(self, key: bytes, entries: range) -> list[tuple[int, Record]]:
        """Return those of some entries that the log has, each with its record."""
        found: list[tuple[int, Record]] = []
        while entries:
            low, high = log_key(key, entries.start), log_key(key, entries.stop)
            rows, has_more = self._read(LOG, key, low, high, len(entries))
            numbers = entries if len(rows) == len(entries) else [log_entry(name) for name, _ in rows]
            found += zip(numbers, [decode_record(row) for _, row in rows], strict=True)
            entries = range(numbers[-1] + 1 if has_more else entries.stop, entries.stop)
        return found

    def receipts(self, key: bytes, versions: range) -> tuple[list[Row], bool]:
        """Return the first receipts of some versions, and whether more may follow."""
        low, high = receipt_key(key, versions.start), receipt_key(key, versions.stop)
        return self._read(RECEIPT, key, low, high, self._core.settings.slice_rows)

    def has_popped(self, key: bytes) -> bool:
        """Return whether any receipt of a timeline may have a popped item."""
        rows, _ = self._read(POPPED, key, POPPED + key, prefix_end(POPPED + key), 1)
        return bool(rows)

    def _read(self, kind: bytes, key: bytes, low: bytes, high: bytes, most: int) -> tuple[list[Row], bool]:
        """Return a timeline's first rows with low <= name < high, and whether they fill `most` or `slice_bytes`."""
        if low >= high:
            return [], False
        if (neighbours := self._neighbours.get(key)) is not None:
            scan = neighbours.scans[kind]
            try:
                return self._take(scan, low, high, most)
            except RowsUnreadable:  # the damage may lie outside this range; if not, the error comes again
                scan.close()
        return self._take(_Scan(high), low, high, most)

    def _take(self, scan: _Scan, low: bytes, high: bytes, most: int) -> tuple[list[Row], bool]:
        source, row = self._advance(scan, low)
        rows: list[Row] = []
        size, limit, is_full = 0, self._core.settings.slice_bytes, False
        while row is not None and row[NAME] < high:
            rows.append(row)
            size += len(row[VALUE])
            if size >= limit or len(rows) == most:
                is_full, high, row = True, row[NAME] + b"\x00", None
                break
            row = next(source, None)
        scan.at, scan.ahead = high, row
        if is_full and len(rows[-1][VALUE]) > _PASSED_BYTES:  # the next row may be as large
            scan.close()
        self._cost += len(rows) + (size if row is None else size + len(row[VALUE])) // _ROW_BYTES
        return rows, is_full

    def _advance(self, scan: _Scan, low: bytes) -> tuple[Iterator[Row], Row | None]:
        """Return a scan's rows after the first one from `low` on, and that row. It starts anew unless it is near."""
        if scan.rows is not None and scan.at <= low:
            passed = size = 0
            row = scan.ahead or next(scan.rows, None)
            while row is not None and row[NAME] < low:
                passed += 1
                size += len(row[VALUE])
                if passed == PASSED_ROWS or size > _PASSED_BYTES:
                    break
                row = next(scan.rows, None)
            else:
                return scan.rows, row
            self._cost += passed + size // _ROW_BYTES
        scan.rows = self._core.engine.scan_once(low, scan.end)
        self._open.append(scan)
        return scan.rows, next(scan.rows, None)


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
