"""Turns the blocks and rows of one bucket into items, for `whole_table.py`, and knows how far that has come. *Pure*."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import reduce
from itertools import repeat

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ..blocks.block import SCHEMA, decode_block
from ..blocks.link import Link, decode_link
from ..blocks.rows import Rows, batch_of
from ..keys import MAX_TIMESTAMP, MIN_TIMESTAMP, bucket_of, item_key, owner_in, timestamp_floor
from ..messages import BucketItems
from ..timelines.deleted_spans import bound_position
from .live_blocks import LiveBlock, blocks_of, visible_rows
from .overlays import HiddenRows

_EVERY_VERSION = MAX_TIMESTAMP


class SunkItems:
    """The items with low <= key < high in the blocks of a bucket, which are taken in order.

    They are those of `timelines`, or if these `are_left_out`, of all others.
    """

    def __init__(
        self, facts: HiddenRows, low: bytes, high: bytes, timelines: Collection[bytes], *, are_left_out: bool = False
    ) -> None:
        start = owner_at(next(iter(timelines))) if timelines else 0
        owners = {timeline[start:] for timeline in timelines} if facts.links else set()
        if are_left_out and owners:
            facts = replace(facts, links=[_without_blocks_of(link, owners) for link in facts.links])
        self.blocks = list(blocks_of(facts))
        self.high = high
        self._low = low
        self._ends = {link.window_start: link.window_end for link in facts.links}
        self._owners = pa.array(owners, pa.binary()) if self.blocks and owners else None
        self._are_left_out = are_left_out
        self._last: tuple[int, pa.RecordBatch] | None = None  # window and rows of the last block

    @property
    def has_begun(self) -> bool:
        return self._last is not None

    def items(self, block: LiveBlock, data: bytes) -> pa.RecordBatch:
        """Return the items of the next block. Raises Corrupt."""
        rows = decode_block(data, block.format).batch
        self._last = block.window_start, rows
        rows = rows if block.is_whole else visible_rows(rows, block)
        masks = []
        if self._owners is not None:
            are_named = pc.is_in(rows.column("owner"), self._owners)
            masks.append(pc.invert(are_named) if self._are_left_out else are_named)
        if self._low > timestamp_floor(block.oldest):
            masks.append(_are_from(rows, self._low))
        if self.high < timestamp_floor(block.newest + 1):
            masks.append(pc.invert(_are_from(rows, self.high)))
        if not masks:
            return rows
        wanted = reduce(pc.and_, masks)
        return rows if wanted.true_count == rows.num_rows else rows.filter(wanted)

    def first_unread(self, timeline: bytes) -> bytes:
        """Return the key below which the blocks so far had all sunk items of a timeline."""
        if self._last is None:
            return self._low
        (window, rows), owner = self._last, owner_in(timeline)
        last_owner, timestamp, item_id = (rows.column(name)[-1].as_py() for name in ("owner", "timestamp", "id"))
        if owner == last_owner:
            key = item_key(timestamp, item_id + b"\x00")
        else:
            key = timestamp_floor(self._ends[window] if owner < last_owner else window)
        return max(self._low, key)


class MergedItems:
    """The items of some timelines of one bucket from `low` on: those in `sunk`, and those of the storage tier."""

    def __init__(self, part: BucketItems, low: bytes) -> None:
        self.timelines = [one.timeline for one in part.timelines]
        start = owner_at(self.timelines[0])
        self._items = {one.timeline[start:]: one for one in part.timelines}
        links = [decode_link(link) for link in part.links]
        facts = HiddenRows(bucket_of(self.timelines[0]), 0, part.horizon, links)
        end = max((block.high for link in links for block in link.blocks), default=b"")
        for owner, one in self._items.items() if links else ():
            facts.items |= {(owner, key): _EVERY_VERSION for key in (*one.keys, *one.deleted) if key < end}
            facts.deleted_spans[owner] = one.deleted_spans
            if one.wiped:
                facts.wiped[owner] = one.wiped
        self.sunk = SunkItems(facts, low, part.high, self.timelines)

    def hot_items(self) -> Iterator[pa.RecordBatch]:
        """Yield the items of the storage tier."""
        rows = Rows()
        for owner, items in self._items.items():
            rows.owners += repeat(owner, len(items.keys))
            rows.keys += items.keys
            rows.values += items.values
            rows.versions += items.versions
            rows.written += items.written
        if rows:
            yield batch_of(rows, SCHEMA)

    def give_up(self) -> list[bytes]:
        """Drop the rows that follow the last block, since the next one was replaced. Return the timelines."""
        for one in self._items.values():
            kept = bisect_left(one.keys, self.sunk.first_unread(one.timeline))
            del one.keys[kept:], one.values[kept:], one.versions[kept:], one.written[kept:]
        return self.timelines


def owner_at(timeline: bytes) -> int:
    """Return where the owner begins in the keys of a timeline's table."""
    return len(timeline) - len(owner_in(timeline))


def _without_blocks_of(link: Link, owners: set[bytes]) -> Link:
    """Return a link without the blocks that have only one of these owners."""
    blocks = [one for one in link.blocks if one.first_owner != one.last_owner or one.first_owner not in owners]
    return msgspec.structs.replace(link, blocks=blocks)


def _are_from(rows: pa.RecordBatch, bound: bytes) -> pa.BooleanArray:
    """Return for each row whether its item key is at least `bound`."""
    timestamp, item_id = bound_position(bound) or (MIN_TIMESTAMP, b"")
    timestamps = rows.column("timestamp")
    if not item_id:
        return pc.greater_equal(timestamps, timestamp)
    at_that_instant = pc.and_(pc.equal(timestamps, timestamp), pc.greater_equal(rows.column("id"), item_id))
    return pc.or_(pc.greater(timestamps, timestamp), at_that_instant)
