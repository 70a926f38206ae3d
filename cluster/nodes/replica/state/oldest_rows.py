"""Reads the oldest rows of many timelines with one iterator, for the sink's scans and evictions (*pure*).

A scheduled run takes a few rows from each timeline, so what counts is the cost of a timeline, not that of a row.
"""

from __future__ import annotations

from typing import NamedTuple

from .core import Core
from .engine import NAME, VALUE, Row
from .row_kinds import ITEM
from .rows import prefix_end, rows_prefix
from .timeline import Timeline

_SEEK_ROWS = 6  # cost of a timeline, in rows


class OldRows(NamedTuple):
    """A timeline with all its old rows. `has_more`: it has others too."""

    timeline: Timeline
    rows: list[Row]
    has_more: bool


class OldestRows(NamedTuple):
    """One slice, valid until it ends.

    `young`: the least item key, with its version, that is not old; b"" for none. `following`: the name at which to go
    on, b"" at the end. `is_stuck`: the timeline there has to be read by itself, since it has many old rows, or can't be
    loaded. `cost`: in rows.
    """

    found: list[OldRows]
    young: bytes
    following: bytes
    is_stuck: bool
    cost: int


def oldest_rows(core: Core, place: bytes, at: bytes, stop: bytes, until: bytes, *, load: bool) -> OldestRows:
    """Return the rows with item keys below `stop` of a table in a bucket (`place`), from the name `at` on.

    `until`: the slice ends at this timeline at the latest. `load`: keep the timelines in memory, as an answer with
    their versions requires: only the version cache may know that the last entry is chosen.
    """
    seek, owner_at, most = core.engine.seeker(prefix_end(ITEM + place)), len(ITEM + place), core.settings.slice_rows
    read: dict[bytes, tuple[list[Row], bool]] = {}
    young: list[bytes] = []
    start, end, cost, room, is_stuck = at, ITEM + until, 0, core.settings.slice_bytes, False
    while cost < most and room > 0 and (at < end or not cost):
        scan = seek(at)
        if (row := next(scan, None)) is None:
            at = b""
            break
        prefix = row[NAME][: owner_at + 1 + row[NAME][owner_at]]
        high, rows = prefix + stop, list[Row]()
        while row is not None and (room := room - len(row[VALUE])) > 0 and row[NAME] < high and cost + len(rows) < most:
            rows.append(row)
            row = next(scan, None)
        cost += _SEEK_ROWS + len(rows)
        if row is not None and row[NAME] < high:
            is_stuck = at == start or 4 * len(rows) >= most  # else it is likely to fit into the next slice
            break
        following = row[NAME][len(prefix) :] if row is not None and row[NAME].startswith(prefix) else b""
        if following:
            young.append(following)
        if rows:
            read[prefix[len(ITEM) :]] = rows, bool(following)
        at = prefix_end(prefix)
    if load:
        core.timelines.load(list(read))
    absent = {} if load else {timeline.key: timeline for timeline in core.timelines.read_absent(list(read))}
    found = []
    for key, (rows, has_more) in read.items():
        if (timeline := absent.get(key) or core.timelines.peek(key)) is None:
            at, is_stuck = max(start, rows_prefix(key)), True
            break
        found.append(OldRows(timeline, rows, has_more))
    return OldestRows(found, min(young, default=b""), at, is_stuck, cost if room > 0 else most)
