"""Timelines that were wiped, as a whole or in spans, while cold blocks still hold their rows (*pure*).

A WIPE or an ERASE hides rows in blocks at once. They are removed when the sink writes the window's next generation. The
sink must be notified of them, since the timeline may have no row left in the storage tier by which a scan would find
it.

| key | value | meaning |
|---|---|---|
| `V timeline` | version, deleted spans | what was deleted; kept, as a link may arrive that was read before |
| `W timeline` | version | links hold deleted rows of it (`Link.holds_deleted`): a scan reports it |

Both are written by tasks: by that of the deletion (or of the state that brought one), in the write that deletes the
task's own record, and by that of each link. So from the deletion being chosen to the last block being rewritten there
is always a record on disk. A `W` row is deleted when no link of the table holds such rows: each link names the timeline
as of a later version, or not at all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np

from ....model.blocks.link import Link
from ....model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, split_timeline, timeline_hash
from ....model.timelines.deleted_spans import DeletedSpans, decode_spans, encode_spans
from .engine import NAME
from .isolation import Isolation
from .replica_state import ReplicaState
from .row_kinds import HELD, WIPED, end_of
from .rows import VERSION_BYTES, prefix_end
from .sink_bounds import table_prefix_of
from .slice_budget import take_slice

_BYTES_PER_SLICE = 16 << 10


class Wipes:
    """Wipe records of one replica. `held`: number of `W` rows by bucket and table (`sink_bounds.table_prefix`)."""

    def __init__(self, core: ReplicaState, visit: Callable[[bytes], None], isolation: Isolation) -> None:
        """`visit`: schedules a visit to a timeline whose deleted spans may be needless now (`TrimQueue.note`)."""
        self._core, self._isolation = core, isolation
        self._visit = visit
        self.held: dict[bytes, int] = {}
        for name, _ in core.engine.scan(HELD, end_of(HELD)):
            self._count(table_prefix_of(name[1:]), 1)

    def note(self, timeline: bytes, wiped: int, deleted_spans: DeletedSpans, links: Sequence[Link]) -> None:
        """Record that a timeline was wiped up to a version, and in some spans."""
        row = wiped.to_bytes(VERSION_BYTES, "big") + encode_spans(deleted_spans)
        if not deleted_spans:  # so that erasure rewrites the files with the bounds of earlier spans
            self._core.engine.delete(WIPED + timeline)
        self._core.engine.put(WIPED + timeline, row)
        self._check([(timeline, row)], links)

    def clear(self, timeline: bytes) -> None:
        """Record that a timeline has no wipe and no deleted span, whatever was recorded before."""
        noted, held = self._core.engine.get_many([WIPED + timeline, HELD + timeline])
        if noted is not None:
            self._core.engine.delete(WIPED + timeline)
        if held is not None:
            self._core.engine.delete(HELD + timeline)
            self.forget(timeline)

    def check_all(self, place: bytes, links: Sequence[Link]) -> Iterator[bool]:
        """Determine which wiped timelines the links of a table in a bucket hold, after the links have changed.

        Yields True after each slice.
        """
        at = WIPED + place
        while part := self._notes(at, prefix_end(WIPED + place)):
            notes = [(timeline, note) for timeline, note in part if not self._core.quarantine.covers(timeline)]
            try:
                self._check(notes, links)
            except Exception as error:
                if not self._isolation.can_isolate(error):
                    raise
                self._check_each(notes, links)
            at = WIPED + part[-1][NAME] + b"\x00"
            yield True

    def _notes(self, low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
        """Return a slice of timelines with their `V` rows, one of which may have a thousand spans."""
        settings = replace(self._core.settings, slice_bytes=_BYTES_PER_SLICE)
        rows, _ = take_slice(self._core.engine.scan(low, high), settings)
        return [(name[1:], row) for name, row in rows]

    def _check_each(self, notes: Sequence[tuple[bytes, bytes]], links: Sequence[Link]) -> None:
        """Check one timeline after the other, to find the timeline that fails."""
        for timeline, note in notes:
            try:
                self._check([(timeline, note)], links)
            except Exception as error:
                self._isolation.isolate(timeline, error)

    def forget(self, timeline: bytes) -> None:
        """Update the count after the `W` row of a timeline was deleted."""
        self._count(table_prefix_of(timeline), -1)

    def tables_of(self, bucket_bytes: bytes) -> list[bytes]:
        """Return the tables with `W` rows in a bucket, by the bucket as a timeline's key begins with it."""
        tables = []
        at, end = HELD + bucket_bytes, prefix_end(HELD + bucket_bytes)
        while (row := next(iter(self._core.engine.scan(at, end)), None)) is not None:
            place = table_prefix_of(row[NAME][1:])
            tables.append(place[5:])
            at = prefix_end(HELD + place)
        return tables

    def next(self, place: bytes, cursor: bytes) -> bytes | None:
        """Return the first timeline from `cursor` (a timeline) on that is to be reported."""
        if place not in self.held:
            return None
        low = max(HELD + cursor, HELD + place)
        row = next(iter(self._core.engine.scan(low, prefix_end(HELD + place))), None)
        return None if row is None else row[NAME][1:]

    def _check(self, notes: Sequence[tuple[bytes, bytes]], links: Sequence[Link]) -> None:
        """Determine which of these timelines have deleted rows in linked blocks: in columns, as both may be many.

        `notes`: timelines and their `V` rows.
        """
        hashes: list[int] = []
        deletions: list[tuple[int, int, int, int]] = []  # index of the timeline, version, first and last instant
        for at, (timeline, note) in enumerate(notes):
            hashes.append(timeline_hash(*split_timeline(timeline)[1:]))
            deletions.append((at, int.from_bytes(note[:VERSION_BYTES], "big"), MIN_TIMESTAMP, MAX_TIMESTAMP))
            deletions += [(at, span.version, *span.instants) for span in decode_spans(note[VERSION_BYTES:])]
        of, versions, firsts, lasts = np.array(deletions, dtype=np.int64).reshape(-1, 4).T
        owners = np.array(hashes, dtype=np.uint64)[of]
        are_held = np.zeros(len(notes), dtype=np.bool_)
        for link in links:
            held = link.hold_wiped(owners, versions) & (firsts < link.window_end) & (lasts >= link.window_start)
            are_held[of[held]] = True
        rows = self._core.engine.get_many([HELD + timeline for timeline, _ in notes])
        for (timeline, note), is_held, row in zip(notes, are_held.tolist(), rows, strict=True):
            if is_held:
                self._core.engine.put(HELD + timeline, note[:VERSION_BYTES])
            elif row is not None:
                self._core.engine.delete(HELD + timeline)
                if len(note) > VERSION_BYTES:
                    self._visit(timeline)
            self._count(table_prefix_of(timeline), is_held - (row is not None))

    def _count(self, place: bytes, more: int) -> None:
        count = self.held.get(place, 0) + more
        if count:
            self.held[place] = count
        else:
            self.held.pop(place, None)
