"""One range of a timeline: hot rows and links from one instant, and the blocks behind the links (*pure*).

Rows and links come from one response of one replica, so together they are everything that was visible in the range at
the response's version. A block is immutable and its file is never rewritten under the same name; it may be read at
any later time and still belongs to that instant. So hot rows, plus blocks that are read afterwards, are one
consistent result that needs no further check. (If a file is missing, the link is outdated: then the read restarts.)

In a long range, rows of a block that no other row and no deletion comes near need no merge, and stay in their columns.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from typing import cast

from ....model.blocks.block import BlockRun, DecodedBlock
from ....model.blocks.visible import visible_end
from ....model.keys import timestamp_floor
from ....model.messages import PUT, LinkRef
from ....model.timelines.deleted_spans import DeletedSpans, erases_any
from ..pages.page import CachedPage, TimelineRows, joined_rows, merge
from ..pages.runs import ColumnPart, Run, newest_runs, page_of_runs

_CHUNK_ITEMS = 64  # additional rows taken from a block, because some may be hidden
_MAX_CHUNK_ITEMS = 1_024  # the same, once many rows have turned out to be hidden
_LONG_ITEMS = 256  # limit from which a range looks for runs
_MIN_RUN_ITEMS = 16
HIDDEN_AT_ONCE = 1_024  # hidden rows after which a range pauses: the event loop serves others meanwhile


class StartOver(Exception):
    """The links of a response can't be used: the read restarts at another replica.

    `file`, `offset`: a block that no cold node has.
    """

    def __init__(self, reason: str, *, file: str = "", offset: int = 0) -> None:
        super().__init__(reason)
        self.file = file
        self.offset = offset


@dataclass(slots=True)
class _Source:
    """A block, read or not, or its rows of the owner. Its rows with key >= `edge` are already in the range."""

    ref: LinkRef
    edge: bytes
    block: DecodedBlock | None = None


@dataclass(slots=True)
class _Rows:
    """Rows, newest first, of which those from index `start` on are not merged yet."""

    rows: TimelineRows
    start: int = 0

    def take(self, low: bytes) -> TimelineRows:
        """Remove and return the rows with key >= `low`."""
        rows, keys = self.rows, self.rows.keys
        end = len(keys) if keys[-1] >= low else bisect_left(keys, True, self.start, key=low.__gt__)
        part, self.start = slice(self.start, end), end
        if part.start == 0 and end == len(keys):
            return rows
        return TimelineRows(keys[part], rows.kinds[part], rows.values[part], rows.versions[part], rows.written[part])


class MergedRange:
    """The range [floor, before) of one timeline at `version`; blocks are read newest first, as far as needed.

    `owner`: of the timeline. `limit`: number of visible items wanted, 0 to read no block. Blocks of
    one window overlap in time (they are sorted by owner first), so an item counts only above the edge of every block.
    Each row is merged once, and the parts of blocks that lie in deleted spans are skipped. `max_bytes`: unless 0, a
    long range wants no further block once it has so many bytes of values from blocks.

    `is_paused`: `needed` has stopped after many hidden rows, and does nothing until `resume` is called.
    """

    def __init__(
        self,
        owner: bytes,
        hot: TimelineRows,
        refs: list[LinkRef],
        *,
        version: int,
        floor: bytes,
        before: bytes,
        limit: int,
        wiped: int,
        horizon: int,
        deleted_spans: DeletedSpans = (),
        max_bytes: int = 0,
    ) -> None:
        self.version = version
        self.before = before
        self.is_paused = False
        self._owner = owner
        self._floor = floor
        self._limit = limit
        self._is_long = limit >= _LONG_ITEMS
        self._max_bytes = max_bytes
        self._cold_bytes = 0
        self._wiped = wiped
        self._deleted_spans = deleted_spans
        self._horizon = horizon
        self._hot = _Rows(hot)
        self._cold: list[_Rows] = []
        self._visible: list[Run] = []  # merged, newest first
        self._has_runs = False  # of blocks, among these
        self._found = 0  # rows in `_visible`
        self._held = len(hot)  # those, plus the rows that are not merged yet
        self._last_rows = 0  # taken from the last block
        self._hidden = 0  # rows that merging has dropped
        self._pause_at = HIDDEN_AT_ONCE
        self._low = max(floor, timestamp_floor(horizon))
        self._sources: list[_Source] = []
        for ref in refs:
            edge = self._edge(ref, min(ref.high, before) if before else ref.high)
            if edge:
                self._sources.append(_Source(ref, edge))

    def needed(self) -> list[LinkRef]:
        """Return the blocks to read next; none if the limit is met, or if it `is_paused`.

        These are the one with the newest items, and those of its window that overlap it in time. Raises StartOver if a
        block holds a version that the replica with the link has not applied yet.
        """
        while self._sources and self._limit and not self.is_paused:
            first = max(self._sources, key=lambda source: source.edge)
            if self._held >= self._limit:  # with fewer rows, merging can wait
                self._merge(first.edge)
                if self._found >= self._limit:
                    return []
            if first.block is None:
                return self._overlapping(first)
            self.is_paused = self._hidden >= self._pause_at
            if not self.is_paused and not (self._is_long and self._take_run(first, first.block)):
                self._pull(first, first.block)
        return []

    def resume(self) -> None:
        """Resume a range that `is_paused`."""
        self.is_paused, self._pause_at = False, self._hidden + HIDDEN_AT_ONCE

    def ahead(self) -> list[LinkRef]:
        """Return the unread blocks that it will take to meet the limit, by the rows that their links expect.

        A link of an earlier release expects none. Then its block counts for as many as the last one had.
        """
        missing = self._limit - self._held
        found = []
        for source in sorted(self._sources, key=lambda source: source.edge, reverse=True):
            if missing <= 0:
                break
            if source.block is None:
                found.append(source.ref)
            missing -= source.ref.rows or self._last_rows or missing
        return found

    def _overlapping(self, first: _Source) -> list[LinkRef]:
        """Return an unread block, and those of its window that overlap it in time."""
        low, window = first.ref.low, first.ref.window_start
        refs = [source.ref for source in self._sources if source.block is None and source.ref.high > low]
        return [ref for ref in refs if ref.window_start == window]

    def add(self, ref: LinkRef, block: DecodedBlock) -> None:
        """Add the block of a needed reference."""
        for source in self._sources:
            if source.ref.offset == ref.offset and source.ref == ref:
                source.block = block
                if self._is_long:  # a link's bounds are those of all owners, so blocks only seem to overlap
                    first, last = block.places_of(self._owner, self._low, source.edge, 1)
                    high = BlockRun(block, first, last).newest_key + b"\x00" if first < last else b""
                    source.edge = high and self._edge(ref, high)
        if self._is_long:
            self._sources = [source for source in self._sources if source.edge]

    def page(self) -> CachedPage:
        """Return the complete part of the range, from its newer end. Call it when nothing is needed."""
        low = max([self._floor, *[source.edge for source in self._sources]])
        self._merge(low)
        if self._has_runs:
            return page_of_runs(self._visible, version=self.version, low=low, high=self.before, horizon=self._horizon)
        rows = joined_rows(cast("list[TimelineRows]", self._visible))
        return CachedPage.of(rows, version=self.version, low=low, high=self.before, horizon=self._horizon)

    def columns(self, after: bytes, limit: int, least: int) -> ColumnPart | None:
        """Return the newest `limit` items from the key `after` on, in place of a `page`.

        None unless it has more than `least` items, all of that span, and is short only of what `max_bytes` excludes.
        """
        low = max([self._floor, *[source.edge for source in self._sources]])
        self._merge(low)
        is_whole = low <= max(after, timestamp_floor(self._horizon))
        if self._found <= least or self._floor < after or not (is_whole or self._found >= min(limit, self._limit)):
            return None
        runs, end = newest_runs(self._visible, limit)
        return ColumnPart(self.version, self._horizon, runs, end or (b"" if is_whole else low))

    def _take_run(self, source: _Source, block: DecodedBlock) -> bool:
        """Take the next rows of the newest source as they are, if they are visible. Return whether there were any."""
        if self._held > self._found:
            self._merge(source.edge)
        waiting = [part.rows.keys[part.start] for part in (self._hot, *self._cold) if part.start < len(part.rows)]
        edges = [other.edge for other in self._sources if other is not source]
        low = max([self._low, *edges, *[key + b"\x00" for key in waiting]])
        wanted = max(self._limit - self._found, _MIN_RUN_ITEMS)
        first, last = block.places_of(self._owner, low, source.edge, wanted)
        if last - first < _MIN_RUN_ITEMS:
            return False
        run = BlockRun(block, first, last)
        least, greatest = run.versions()
        later_spans = [span for span in self._deleted_spans if span.version >= least]
        if not self._wiped < least <= greatest <= self.version:
            return False
        if later_spans and erases_any(tuple(later_spans), (run.oldest_key, run.newest_key)):
            return False
        source.edge = self._edge(source.ref, run.oldest_key if len(run) == wanted else low)
        if not source.edge:
            self._sources.remove(source)
        self._visible.append(run)
        self._has_runs, self._last_rows = True, len(run)
        self._found += len(run)
        self._held += len(run)
        self._count_bytes(run.value_bytes)
        return True

    def _count_bytes(self, size: int) -> None:
        self._cold_bytes += size
        if 0 < self._max_bytes < self._cold_bytes:
            self._limit = 1

    def _merge(self, low: bytes) -> None:
        """Merge the rows with key >= `low`: no block has further ones."""
        hot = self._hot.take(low) if self._hot.rows.keys else self._hot.rows
        cold = [part.take(low) for part in self._cold]
        self._cold = [part for part in self._cold if part.start < len(part.rows)]
        visible = merge(hot, cold, wiped=self._wiped, horizon=self._horizon, deleted_spans=self._deleted_spans)
        hidden = len(hot) + sum(map(len, cold)) - len(visible)
        self._hidden += hidden
        self._held -= hidden
        if visible.keys:
            self._visible.append(visible)
            self._found += len(visible)

    def _edge(self, ref: LinkRef, high: bytes) -> bytes:
        """Return the upper bound, at most `high`, of a block's visible rows in the range; b"" if it has none."""
        low = max(self._low, ref.low)
        if self._deleted_spans and ref.version:
            high = visible_end(self._deleted_spans, ref.version, low, high)
        return high if high > low else b""

    def _pull(self, source: _Source, block: DecodedBlock) -> None:
        """Take the next rows of a block. A large block of one owner is not converted as a whole."""
        want = self._limit + min(_CHUNK_ITEMS + self._hidden, _MAX_CHUNK_ITEMS)
        keys, values, versions, written = block.rows_of(self._owner, self._low, source.edge, want)
        if versions and max(versions) > self.version:
            raise StartOver(f"a block holds version {max(versions)}, but the response is of version {self.version}")
        source.edge = self._edge(source.ref, keys[-1]) if len(keys) == want else b""
        if not source.edge:
            self._sources.remove(source)
        if keys:
            self._last_rows = len(keys)
            self._held += len(keys)
            self._cold.append(_Rows(TimelineRows(keys, bytes((PUT,)) * len(keys), values, versions, written)))
            if self._is_long:
                self._count_bytes(sum(map(len, values)))
