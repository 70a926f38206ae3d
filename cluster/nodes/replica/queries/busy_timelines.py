"""What a replica tells a scan with a filter about one table in one bucket (*pure*); see `datasets/whole_table.py`.

The scan gets the blocks that may have wanted rows, and the names of the *busy* timelines, which it reads one by one. Of
all others it takes the rows in those blocks. A timeline is busy if the storage tier has a wanted row of it, or anything
that may hide a row of those blocks: another row in their span of keys, a wipe, or a deleted span.

Rows count from the moment they are accepted, and leave only when a later row, a deletion or a link takes their place.
So a timeline that no replica of a majority names, at the same version of the links, has every acknowledged write of a
wanted item in the blocks. Write times are those of the rows themselves: nothing assumes that clocks run forward.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import msgspec
import numpy as np

from ....model.keys import bucket_of
from ....model.messages import ERASE, WIPE, RowFilter
from ..state.core import Core
from ..state.engine import NAME
from ..state.link_index import TableLinks
from ..state.row_kinds import ITEM
from ..state.rows import VERSION_BYTES, end_of_rows, prefix_end
from ..state.timeline import Timeline
from .bulk_reads import (
    ABOVE_ALL,
    State,
    announce,
    announce_rows,
    as_timeline,
    first_names,
    meta_rows_of_table,
    states_of,
)

_TIMELINES_AT_ONCE = 128
_ROWS_PER_TIMELINE = 16  # whose write times are checked in the time that it takes to look at a timeline
_PARTS_PER_SLICE = 8  # to check a row's write time costs a fraction of what `slice_rows` is meant for
_WRITTEN_BYTES = 8  # begin a row


class Step(NamedTuple):
    """The result of one slice. `quiet`: how many others it has passed. `looked`: its cost, in timelines.

    `following`: where to continue, b"" at the end.
    """

    busy: list[Timeline]
    quiet: int
    looked: int
    following: bytes


class BusyTimelines:
    """The search in one bucket, valid while its links stay the same. `links`: only with wanted blocks, no owners."""

    def __init__(self, core: Core, links: TableLinks, wanted: RowFilter) -> None:
        self._core = core
        self._wanted = wanted
        self._slices = replace(core.settings, slice_rows=_PARTS_PER_SLICE * core.settings.slice_rows)
        self.links = TableLinks(horizon=links.horizon)
        for link in links.links:
            if blocks := [block for block in link.blocks if block.may_have(wanted.low, wanted.high, wanted.written)]:
                self.links.links.append(msgspec.structs.replace(link.without_owners(), blocks=blocks))
        blocks = [block for link in self.links.links for block in link.blocks]
        self._span = (wanted.low, wanted.high) if wanted.written is None else None  # any row in it makes busy
        if wanted.written is not None and blocks:
            low, high = min(block.low for block in blocks), max(block.high for block in blocks)
            self._span = max(wanted.low, low), min(wanted.high, end_of_rows(b"", high))

    def steps(self, table: bytes, cursor: bytes) -> Iterator[Step | None]:
        """Search the timelines with a table prefix. `cursor`: b"", or that of a step: a timeline, or a place in it.

        None only ends a slice.
        """
        core, end = self._core, prefix_end(table)
        at = cursor or table
        while at:
            first = _timeline_in(at, len(table)) if at != table else at
            listing = meta_rows_of_table(core, table[4:], [bucket_of(table)], first, _TIMELINES_AT_ONCE)
            keys, _, following, _ = yield from listing
            stop = following or end
            while at < stop:
                if self._wanted.written is None:
                    yield from announce(core, keys, (ITEM,), self._wanted.low, self._wanted.low + b"\0")
                else:
                    yield from announce_rows(core, ranges=[(ITEM + at, ITEM + stop)])
                busy, rows, at = self._written_within(at, stop, len(table))
                count = bisect_right(keys, at, key=lambda key: key + ABOVE_ALL)
                passed, keys = keys[:count], keys[count:]
                busy.update(self._busy_among(passed))
                quiet, looked, found = len(set(passed) - busy), count + rows // _ROWS_PER_TIMELINE, sorted(busy)
                timelines = list(map(as_timeline, found, states_of(core, found)))
                yield Step(timelines, quiet, looked, at if at < stop else following)
            at = following

    def _busy_among(self, keys: list[bytes]) -> list[bytes]:
        """Return those of some neighbours that are busy for another reason than a write time.

        This is done in one slice, since a wipe may take the place of tombstones.
        """
        core = self._core
        for key in keys if core.quarantine.has_timelines else ():
            core.quarantine.require_free(key)
        with_rows = first_names(core, dict.fromkeys(keys, self._span)) if self._span else ()
        return [*with_rows, *(compress(keys, map(_has_deletions, states_of(core, keys))) if self.links.links else ())]

    def _written_within(self, at: bytes, stop: bytes, table_bytes: int) -> tuple[set[bytes], int, bytes]:
        """Check a slice of rows. Return the timelines with a wanted one, the number of rows, and where to go on."""
        wanted = self._wanted
        if wanted.written is None:
            return set(), 0, stop
        earliest, latest = wanted.written
        rows = self._core.engine.slice_once(ITEM + at, ITEM + stop, self._slices)
        if not rows:
            return set(), 0, stop
        found: set[bytes] = set()
        times = np.frombuffer(b"".join([row[:_WRITTEN_BYTES] for _, row in rows]), "<i8")
        for name, _ in compress(rows, ((earliest <= times) & (times <= latest)).tolist()):
            key = _timeline_in(name[1:], table_bytes)
            if wanted.low <= name[1 + len(key) : -VERSION_BYTES] < wanted.high:
                found.add(key)
        last = rows[-1][NAME][1:]
        key = _timeline_in(last, table_bytes)
        is_done = key in found or last >= key + wanted.high
        at = key + ABOVE_ALL if is_done else max(last + b"\x00", key + wanted.low)
        return found, len(rows), at


def _timeline_in(name: bytes, table_bytes: int) -> bytes:
    """Return the timeline that a name begins with: a table prefix, the length of the owner, and the owner."""
    return name[: table_bytes + 1 + name[table_bytes]]


def _has_deletions(state: State) -> bool:
    """Return whether a timeline has a wipe or a deleted span, also in its open entry."""
    kinds = state.record.kinds if isinstance(state, Timeline) and state.record is not None else b""
    return bool(state.wiped or state.deleted_spans) or WIPE in kinds or ERASE in kinds
