"""Hidden spans, and the scans that skip them, so that readers don't pass the same deleted rows again (*pure*).

A span [low, high) of item keys is *hidden* if none of its rows in the storage tier is visible as of the last chosen
entry. A scan that passes a long one records it, and the next scan skips it. A span says nothing about blocks: where
they may hold an item of it, its deletions must still be reported.

A recorded span stays correct: rows that are written cut it, even before they are chosen; a state that is installed as a
whole removes it; and any other change to rows only removes some. Items with an open entry are in no span, since the
entry may be chosen without a further write.

Spans are kept in memory only: after a restart the first readers record them again, each request a part.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from ....model.keys import MAX_TIMESTAMP, timestamp_floor
from ....model.timelines.deleted_spans import DeletedSpan
from .engine import NAME, Engine
from .loops import is_newest
from .rows import (
    TIMESTAMP_BYTES,
    VERSION_BYTES,
    decode_record,
    end_of_rows,
    keys_with_rows,
    log_key,
    rows_prefix,
    version_of,
)
from .timeline import Timeline

_MOST_TIMELINES = 1_000
_MOST_SPANS = 32  # per timeline, about 250 bytes each
ABOVE = b"\xff"  # an item key with this suffix sorts above all rows of the item, and below the next item


class HiddenSpan(NamedTuple):
    """All rows with low <= item key < high are hidden."""

    low: bytes
    high: bytes


class HiddenSpans:
    """Hidden spans of one replica: by timeline, the lower and the upper ends of its spans, ascending."""

    def __init__(self) -> None:
        self._spans: OrderedDict[bytes, tuple[list[bytes], list[bytes]]] = OrderedDict()

    def __bool__(self) -> bool:
        """Return whether there are any."""
        return bool(self._spans)

    def around(self, timeline: bytes, key: bytes) -> HiddenSpan | None:
        """Return the span that contains an item key, or None."""
        lows, highs = self._spans.get(timeline, ((), ()))
        at = bisect_right(lows, key) - 1
        return HiddenSpan(lows[at], highs[at]) if at >= 0 and key < highs[at] else None

    def add(self, timeline: bytes, low: bytes, high: bytes) -> None:
        """Record that everything between two item keys is hidden. Adjoining spans are merged."""
        lows, highs = self._spans.setdefault(timeline, ([], []))
        self._spans.move_to_end(timeline)
        first, end = bisect_left(highs, low), bisect_right(lows, high)
        if first < end:
            low, high = min(low, lows[first]), max(high, highs[end - 1])
        lows[first:end], highs[first:end] = [low], [high]
        self._bound(lows, highs)
        if len(self._spans) > _MOST_TIMELINES:
            self._spans.popitem(last=False)

    def cut(self, timeline: bytes, keys: Sequence[bytes]) -> None:
        """Remove written items from the spans. A key b"" belongs to no item."""
        if timeline not in self._spans:
            return
        lows, highs = self._spans[timeline]
        for key in keys:
            at = bisect_right(lows, key) - 1
            if key and at >= 0 and key < highs[at]:
                pieces = [(low, high) for low, high in ((lows[at], key), (key + ABOVE, highs[at])) if low < high]
                lows[at : at + 1], highs[at : at + 1] = [low for low, _ in pieces], [high for _, high in pieces]
        self._bound(lows, highs)
        if not lows:
            del self._spans[timeline]

    def forget(self, timeline: bytes) -> None:
        """Drop the spans of a timeline whose rows are replaced by others."""
        self._spans.pop(timeline, None)

    @staticmethod
    def _bound(lows: list[bytes], highs: list[bytes]) -> None:
        """Keep the newest spans: pages begin there."""
        if len(lows) > _MOST_SPANS:
            del lows[:-_MOST_SPANS], highs[:-_MOST_SPANS]


LEAST_ROWS = 200  # minimum length of a recorded run: scanning past fewer is cheaper than a new seek
LARGE_ROW_BYTES = 4_096  # a larger row counts as several
_MOST_LATER = 10_000  # entries and items since a deletion that may be looked up in the log


def note_deleted(engine: Engine, hidden: HiddenSpans, timeline: Timeline, key: bytes) -> None:
    """Record the deleted span around an item as hidden, so that scans need not pass its rows until they are cleared.

    What was written into the span later stays out of it. Nothing is recorded if the log no longer has those writes.
    """
    span = next(
        (deleted for deleted in timeline.deleted_spans if deleted.covers(key)), DeletedSpan(b"", b"", timeline.wiped)
    )
    if not span.version or span.version < timeline.floor:
        return
    later: list[bytes] = []
    records = engine.scan(log_key(timeline.key, span.version + 1), log_key(timeline.key, timeline.chosen + 2))
    for entries, (_, encoded) in enumerate(records):
        record = decode_record(encoded)
        later += keys_with_rows(record.kinds, record.keys)
        if entries + len(later) > _MOST_LATER:
            return
    low = end_of_rows(b"", span.low) if span.low else bytes(TIMESTAMP_BYTES)
    high = end_of_rows(b"", span.high) if span.high else timestamp_floor(MAX_TIMESTAMP + 1)
    hidden.add(timeline.key, low, high)
    hidden.cut(timeline.key, later)


class DescendingScan:
    """One scan, newest item first, from the items below `before` (b"": from the newest) down to `stop`.

    It skips spans that are recorded as hidden, and records the hidden spans that it finds. The caller reports which
    items are visible (`sees`), and where the scan ended (`end`).
    """

    def __init__(
        self,
        engine: Engine,
        hidden: HiddenSpans,
        timeline: Timeline,
        before: bytes,
        is_needed: Callable[[bytes, bytes], bool],
        stop: bytes = b"",
    ) -> None:
        """`is_needed`: whether the deletions between two item keys must be returned nevertheless."""
        self._engine = engine
        self._hidden = hidden
        self._timeline = timeline
        self._before = before
        self._stop = stop
        self._is_needed = is_needed
        # The current run of hidden items: all from `low` on, below `top`. Whether the last item belongs to it is not
        # known yet.
        self._top = before
        self._low = self._last = b""
        self._rows = 0

    def rows(self) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield (item key, version, row), for each item its newest version first."""
        prefix = rows_prefix(self._timeline.key)
        chosen, start = self._timeline.chosen, len(prefix)
        low = end_of_rows(prefix, self._stop) if self._stop else prefix
        high: bytes | None = end_of_rows(prefix, self._before)
        key = needed_from = b""
        while high is not None and high > low:
            rows, high = self._engine.scan(low, high, reverse=True), None
            for name, row in rows:
                self._rows += 1 + len(row) // LARGE_ROW_BYTES
                if name[start:-VERSION_BYTES] != key:
                    key = name[start:-VERSION_BYTES]
                    self._comes_to(key)
                    span = self._hidden.around(self._timeline.key, key) if self._hidden else None
                    if span is not None and span.low != needed_from:
                        if not self._is_needed(*span):
                            self._last, self._rows = span.low, self._rows + LEAST_ROWS
                            high = prefix + span.low
                            break
                        needed_from = span.low
                version = version_of(name)
                if version > chosen:
                    self.sees(key)  # it becomes visible when chosen, without a further write
                yield key, version, row

    def _comes_to(self, key: bytes) -> None:
        """Advance to an item; the one before it counts as hidden unless `sees` was called for it."""
        self._top = self._top or key + ABOVE
        self._low, self._last = self._last, key

    def sees(self, key: bytes) -> None:
        """Mark the current item as visible, now or possibly soon."""
        self._note()
        self._top, self._low, self._last, self._rows = key, b"", b"", 0

    def end(self, *, is_whole: bool) -> None:
        """End the scan. `is_whole`: no rows were left; otherwise the last item was not examined."""
        if is_whole:
            self._low = self._last or self._low
        self._note()

    def _note(self) -> None:
        if self._low and self._rows >= LEAST_ROWS:
            self._hidden.add(self._timeline.key, self._low, self._top)


class AscendingScan:
    """One scan, oldest item first, of the items in [low, high) (`high` b"": up to the newest).

    It skips a recorded hidden span at its beginning, and records the one that it finds there: applications that take
    the oldest items and delete them leave a long one. The caller reports what is visible, and where the scan ended.
    `skipped`: end of the span to skip, b"" for none. `seen`: number of rows so far.
    """

    def __init__(self, engine: Engine, hidden: HiddenSpans, timeline: Timeline, low: bytes, high: bytes) -> None:
        self.seen = 0
        self._engine = engine
        self._hidden = hidden
        self._timeline = timeline
        self._low = end_of_rows(b"", low) if low else bytes(TIMESTAMP_BYTES)  # above the rows of items below it
        self._high = high
        self._is_hidden = True  # everything so far
        span = hidden.around(timeline.key, self._low) if hidden else None
        self.skipped = span.high if span is not None else b""

    def items(self) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield (item key, version, row) of the last chosen version of each item."""
        prefix = rows_prefix(self._timeline.key)
        start, chosen = len(prefix), self._timeline.chosen
        low, high = end_of_rows(prefix, max(self._low, self.skipped)), end_of_rows(prefix, self._high)
        rows = self._engine.scan(low, high) if low < high else ()
        for key, versions in groupby(rows, key=lambda row: row[NAME][start:-VERSION_BYTES]):
            last = 0
            for name, row in versions:  # oldest first
                self.seen += 1 + len(row) // LARGE_ROW_BYTES
                if is_newest(key, version := version_of(name), chosen, b""):  # so far
                    last, found = version, row
                else:
                    self.sees(key)  # it becomes visible when chosen, without a further write
            if last:
                yield key, last, found

    def sees(self, key: bytes) -> None:
        """Mark an item as visible, now or possibly soon."""
        if self._is_hidden:
            self._is_hidden = False
            self._note(key)

    def end(self, last: bytes) -> None:
        """End the scan after an item (b"": there was none)."""
        if self._is_hidden and last:
            self._note(last + ABOVE)

    def _note(self, high: bytes) -> None:
        if self.seen >= LEAST_ROWS:
            self._hidden.add(self._timeline.key, self._low, high)
