"""Bounds below which no row is old enough to sink yet, so that the sink need not scan again (*pure*).

A scan that has read all rows of a table in a bucket and found none that may sink yields a *bound* (E, W, O):

* Each row has a timestamp >= E or was written >= W, so cut-offs up to these let no row sink.
* Each row has a timestamp >= O, so none has expired by a horizon up to O.

Later rows are checked against the bound when they are written: one that lies below E and was written before W lowers W,
one below O lowers O, in the same write. Any other change to rows only removes some, which leaves a bound true; a state
that is installed as a whole removes it.

Rows below the retention horizon count for O alone: they are invisible, and never sink.

Readers have similar records, which are updated with the same rows: see `hidden_spans.py`.

One engine row for each table of a bucket: `Q bucket table` -> (E, W, O). All of them are in memory; their number
depends on buckets and tables, not on the amount of data.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from ....model.keys import MAX_TIMESTAMP, split_item_key, timestamp_floor
from .hidden_spans import HiddenSpans
from .replica_state import ReplicaState
from .row_kinds import SINK_BOUNDS, end_of

MAX_BOUNDS = 500_000  # about 330 bytes each
_BOUND = struct.Struct("<qqq")


class Bound(NamedTuple):
    """See the module's docstring. `floor`: O as the least byte string that an item key of that instant begins with."""

    event: int
    written: int
    floor: bytes


class SinkBounds:
    """Bounds of one replica, by bucket and table as a timeline's key begins with them."""

    def __init__(self, core: ReplicaState) -> None:
        self._core = core
        self.bounds: dict[bytes, Bound] = {}
        self.hidden = HiddenSpans()
        self._scans: dict[bytes, int] = {}  # the last full scan of a table in a bucket, while nothing was written
        self._last_scan = 0
        for key, row in core.engine.scan(SINK_BOUNDS, end_of(SINK_BOUNDS)):
            event, written, oldest = _BOUND.unpack(row)
            self.bounds[key[1:]] = Bound(event, written, timestamp_floor(oldest))

    def covers(self, place: bytes, event_before: int, written_before: int) -> bool:
        """Return whether nothing of a table in a bucket may sink by these cut-offs."""
        bound = self.bounds.get(place)
        return bound is not None and event_before <= bound.event and written_before <= bound.written

    def may_be_below(self, place: bytes, floor: bytes) -> bool:
        """Return whether a table may have rows in a bucket with a key below `floor`."""
        bound = self.bounds.get(place)
        return bound is None or bound.floor < floor

    def begin(self, place: bytes) -> int:
        """Start a scan of all rows. Return its number, for `end`."""
        self._last_scan += 1
        self._scans[place] = self._last_scan
        return self._last_scan

    def end(self, place: bytes, scan: int, event: int, written: int, oldest: int) -> None:
        """End a scan that has found nothing to sink, and store its bound.

        `event`: least timestamp of the rows that it did not read, MAX_TIMESTAMP without any. `written`: least time
        at which one of the others was written. `oldest`: least timestamp of all rows.
        """
        if self._scans.get(place) != scan:
            return  # something was written meanwhile
        del self._scans[place]
        if place in self.bounds or len(self.bounds) < MAX_BOUNDS:
            self.put(place, Bound(event, written, timestamp_floor(oldest)))

    @property
    def watches(self) -> bool:
        """Whether writes have to be reported to `note`."""
        return bool(self.bounds or self._scans or self.hidden)

    def note(self, timeline: bytes, written: int, keys: Sequence[bytes]) -> None:
        """Update the bounds for rows of items that are written in the pending batch."""
        if self.hidden:
            self.hidden.cut(timeline, keys)
        if not (self.bounds or self._scans):
            return
        place = table_prefix_of(timeline)
        self._scans.pop(place, None)
        bound = self.bounds.get(place)
        if bound is None:
            return
        event, bound_written, floor = bound
        least = keys[0] if len(keys) == 1 else min(filter(None, keys), default=b"")
        if not least or (least >= floor and written >= bound_written):
            return
        if written < bound_written and least < timestamp_floor(event):
            bound_written = written
        if least < floor:
            floor = least[:8]
        if (bound_written, floor) != bound[1:]:
            self.put(place, Bound(event, bound_written, floor))

    def nothing_below(self, place: bytes, floor: bytes) -> None:
        """Raise the bound after all rows with keys below `floor` were deleted."""
        bound = self.bounds.get(place)
        if bound is not None and bound.floor < floor:
            self.put(place, bound._replace(floor=floor))

    def forget(self, timeline: bytes) -> None:
        """Drop the bound, since rows of a timeline are replaced in the pending batch by others, of any age."""
        self.hidden.forget(timeline)
        self.forget_table(table_prefix_of(timeline))

    def forget_table(self, place: bytes) -> None:
        """Drop the bound of a table in a bucket."""
        self._scans.pop(place, None)
        if self.bounds.pop(place, None) is not None:
            self._core.engine.delete(SINK_BOUNDS + place)

    def put(self, place: bytes, bound: Bound) -> None:
        """Store a bound, in memory and on disk."""
        self.bounds[place] = bound
        event, written, floor = bound
        oldest = split_item_key(floor[:8])[0] if len(floor) == 8 else MAX_TIMESTAMP
        row = _BOUND.pack(min(event, MAX_TIMESTAMP), min(written, MAX_TIMESTAMP), oldest)
        self._core.engine.put(SINK_BOUNDS + place, row)


def table_prefix_of(timeline: bytes) -> bytes:
    """Return the *table prefix* of a timeline's key: its bucket and table. Variables call it `place`."""
    return timeline[: 5 + timeline[4]]


def table_prefix(bucket_bytes: bytes, table: bytes) -> bytes:
    """Return the table prefix, given a bucket (`bucket_prefix`) and a table's name."""
    return bucket_bytes + bytes((len(table),)) + table
