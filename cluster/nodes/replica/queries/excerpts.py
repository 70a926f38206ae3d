"""A replica's part of a feed: the newest hot items of many timelines together, and where each goes on (*pure*).

Most timelines have no item in a feed. For those the answer is a *head*: a version, and a key from which on the timeline
has nothing. A head is only an upper bound, so any row will do for it: a tombstone, a deleted item, or one of the open
entry. It takes one seek, and all seeks share an iterator. Only the timelines with the newest heads are scanned.

A row from before a wipe will not do. A head names its item, and may be written to a disk cache after the purge that
has removed all such names. So a timeline gets no excerpt while such a row is in the way.

Versions, links and visible rows are found by the functions of `reads.py`, so no rule is repeated here.
"""

from __future__ import annotations

from heapq import nlargest
from typing import NamedTuple

from ....errors import InvalidRequest
from ....model.keys import MIN_TIMESTAMP, timestamp_floor
from ....model.messages import (
    MAX_EXCERPTS,
    MAX_EXCERPTS_BYTES,
    AskExcerpts,
    Excerpts,
    Versions,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ..state.rows import TIMESTAMP_BYTES, VERSION_BYTES, end_of_rows, rows_prefix, version_of
from ..state.timeline import Timeline
from .reads import RANGE_BYTES, CheckAnswer, Reads, add_newest
from .timeline_blocks import TimelineBlocks

_MAX_SCANS = 128  # in one step


class _Head(NamedTuple):
    """A timeline whose newest hot row has the item `key`. `least`: no lower row is wanted, or known to be the next."""

    key: bytes
    at: int  # in the request
    least: bytes
    end_of_blocks: bytes
    timeline: Timeline
    blocks: TimelineBlocks


def check_request(message: AskExcerpts) -> None:
    """Raise InvalidRequest if a request is malformed."""
    keys = [message.stop, *message.bounds]
    if len(message.bounds) != len(message.timelines) or any(0 < len(key) < TIMESTAMP_BYTES for key in keys):
        raise InvalidRequest("malformed AskExcerpts: a bound that is not an item key, or too few of them")
    if message.limit < 1 or len(message.timelines) + len(message.others) > MAX_EXCERPTS:
        raise InvalidRequest(f"malformed AskExcerpts: pass a limit of 1 or more, and at most {MAX_EXCERPTS} timelines")


class ExcerptsAnswer:
    """An `Excerpts` under construction, within one step. `after`: the engine batch that has to be durable for it."""

    def __init__(self, reads: Reads, request: AskExcerpts, versions: Versions) -> None:
        """`versions`: of the request's `timelines`, and then its `others`."""
        self.after = 0
        self._reads, self._core, self._request = reads, reads.core, request
        self._chosen = [max(version, -1) for version in unpack_i64(versions.chosen)]
        for index in unpack_u32(versions.unsure):
            self._chosen[index] = -1
        self._horizons = unpack_i64(versions.horizons) or [MIN_TIMESTAMP] * len(self._chosen)
        self._lows = [b""] * len(request.timelines)
        self._counts: dict[int, int] = {}  # of the items, by timeline
        self._rows = CheckAnswer()
        self._rows.size = RANGE_BYTES - MAX_EXCERPTS_BYTES  # a scan ends when that reaches `RANGE_BYTES`
        self._last_row = self._core.engine.reverse_seeker()

    def read(self, now: float) -> Excerpts:
        core, request, rows = self._core, self._request, self._rows
        served = [index for index in range(len(request.timelines)) if self._chosen[index] >= 0]
        core.timelines.load([request.timelines[index] for index in served])
        heads = [head for index in served if (head := self._head(index, now))]
        self._merge(sorted(heads, reverse=True))
        core.isolation.subject = b""
        core.counters.add("pieces", len(served))
        facts = pack_i64(self._chosen), pack_i64(self._horizons), core.summaries.horizon_hash
        places, counts = pack_u32(list(self._counts)), pack_u32(list(self._counts.values()))
        versions, written = pack_i64(rows.versions), pack_i64(rows.written)
        return Excerpts(*facts, self._lows, places, counts, rows.keys, rows.values, versions, written)

    def _head(self, index: int, now: float) -> _Head | None:
        """Set the low of a timeline without any items. Return its head if it may have some to add."""
        self._core.isolation.subject = key = self._request.timelines[index]
        timeline, bound = self._core.timelines.of(key), self._request.bounds[index]
        links = self._reads.links_of(timeline, now)
        if links is None:
            self._chosen[index] = -1
            return None
        self._chosen[index], self._horizons[index] = timeline.chosen, links.horizon
        self.after = max(self.after, timeline.last_write_batch)
        blocks = TimelineBlocks(links, timeline)
        sunk = blocks.newest_timestamp(bound)
        end_of_blocks = b"" if sunk is None else timestamp_floor(sunk + 1)
        newest = self._go_on_below(index, timeline, bound, end_of_blocks)
        least = max(self._request.stop, end_of_blocks, timestamp_floor(links.horizon))
        return _Head(newest, index, least, end_of_blocks, timeline, blocks) if newest >= least else None

    def _go_on_below(self, index: int, timeline: Timeline, bound: bytes, end_of_blocks: bytes) -> bytes:
        """Lower a timeline's low from `bound` to its next row or block. Return that row's item key, b"" for none."""
        prefix = rows_prefix(timeline.key)
        name = self._last_row(prefix, end_of_rows(prefix, bound))
        if timeline.wiped and name and version_of(name) <= timeline.wiped:
            self._chosen[index], self._lows[index] = -1, b""
            return b""
        key = name[len(prefix) : -VERSION_BYTES]
        if self._horizons[index] > MIN_TIMESTAMP and key < timestamp_floor(self._horizons[index]):
            key = b""
        self._lows[index] = max(key and key + b"\x00", end_of_blocks)
        return key

    def _merge(self, heads: list[_Head]) -> None:
        """Add the items of the timelines that may have any of the newest ones. `heads`: newest first."""
        rows, limit = self._rows, self._request.limit
        newest: list[bytes] = []  # the keys of the newest items so far
        cut = heads[limit - 1].key if len(heads) > limit else b""  # most heads are items, so that many are enough
        for head in heads[:_MAX_SCANS]:
            if head.key < cut or rows.size >= RANGE_BYTES:
                return
            start = len(rows.keys)
            self._scan(head, max(cut, head.least))
            newest = nlargest(limit, newest + rows.keys[start:])
            if len(newest) == limit:
                cut = newest[-1]

    def _scan(self, head: _Head, least: bytes) -> None:
        """Add the newest items of a timeline from `least` on, where it has no blocks."""
        rows, request, start = self._rows, self._request, len(self._rows.keys)
        timeline, span = head.timeline, (request.bounds[head.at], least)
        self._core.isolation.subject = timeline.key
        reached = add_newest(self._core, rows, timeline, head.blocks.may_hold, span, request.limit) or least
        assert max(rows.versions[start:], default=0) <= timeline.chosen, "A reader sees an item's newest chosen row"
        rows.drop_tombstones(start)
        if rows.size > RANGE_BYTES and len(rows.keys) > start:  # the last item may be of any size
            reached = rows.keys[-1] + b"\x00"
            for column in (rows.kinds, rows.keys, rows.values, rows.versions, rows.written):
                column.pop()
        if len(rows.keys) > start:
            self._counts[head.at] = len(rows.keys) - start
        self._go_on_below(head.at, timeline, reached, head.end_of_blocks)
