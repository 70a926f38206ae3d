"""Turns the blocks and rows of one bucket into items, for `whole_table.py`, and knows how far that has come. *Pure*."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import reduce
from itertools import chain, compress, repeat

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ...model.blocks.block import SCHEMA, decode_block
from ...model.blocks.link import Link, decode_link
from ...model.blocks.stored_rows import item_columns, parents
from ...model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, VERSION_BYTES, bucket_of, item_key, owner_in, timestamp_floor
from ...model.messages import DELETE, PUT, BucketItems, ItemColumns, TimelineItems
from ...model.timelines.deleted_spans import bound_position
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
        self.columns = columns = part.columns or _in_columns(part.timelines)
        self.timelines = columns.timelines
        links = [decode_link(link) for link in part.links]
        facts = HiddenRows(bucket_of(self.timelines[0]), 0, part.horizon, links)
        if links:
            start, end = owner_at(self.timelines[0]), max(block.high for link in links for block in link.blocks)
            facts.items = {(timeline[start:], key): _EVERY_VERSION for timeline, key in self._places() if key < end}
            facts.wiped = {key[start:]: wiped for key, (wiped, _) in columns.cleared.items() if wiped}
            facts.deleted_spans = {key[start:]: spans for key, (_, spans) in columns.cleared.items()}
        self.sunk = SunkItems(facts, low, part.high, self.timelines)

    def _places(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the timeline and the item key of each row."""
        timelines = chain.from_iterable(map(repeat, self.timelines, self.columns.counts))
        return zip(timelines, (name[:-VERSION_BYTES] for name in self.columns.row_keys), strict=True)

    def give_up(self) -> list[bytes]:
        """Drop the rows that follow the last block, since the next one was replaced. Return the timelines."""
        columns, unread = self.columns, {key: self.sunk.first_unread(key) for key in self.timelines}
        kept = [timeline if key < unread[timeline] else None for timeline, key in self._places()]
        columns.counts = list(map(Counter(kept).__getitem__, self.timelines))
        columns.row_keys, columns.rows = list(compress(columns.row_keys, kept)), list(compress(columns.rows, kept))
        return self.timelines


def hot_items(parts: Sequence[MergedItems]) -> Iterator[pa.RecordBatch]:
    """Yield the items of the storage tier, of all buckets at once: a batch costs as much as hundreds of rows."""
    timelines, counts, row_keys, rows = (
        list(chain.from_iterable(getattr(part.columns, name) for part in parts))
        for name in ("timelines", "counts", "row_keys", "rows")
    )
    if rows:
        start = owner_at(timelines[0])
        owners = pa.array([timeline[start:] for timeline in timelines], pa.binary()).take(parents(counts))
        found = item_columns(row_keys, rows) | {"owner": owners}
        batch = pa.record_batch([found[name] for name in SCHEMA.names], schema=SCHEMA)
        yield batch.filter(~found["deleted"]) if found["deleted"].any() else batch


def _in_columns(timelines: list[TimelineItems]) -> ItemColumns:
    """Convert the answer that a cluster gives until its upgrade from release 0.9 is finished."""
    columns = ItemColumns()
    for one in timelines:
        live = zip(one.keys, one.versions, one.written, repeat(PUT), one.values)
        for key, version, written, kind, value in (*live, *((key, 0, 0, DELETE, b"") for key in one.deleted)):
            columns.row_keys.append(key + version.to_bytes(VERSION_BYTES))
            columns.rows.append(struct.pack("<qB", written, kind) + value)
        columns.timelines.append(one.timeline)
        columns.counts.append(len(one.keys) + len(one.deleted))
        columns.cleared[one.timeline] = one.wiped, one.deleted_spans
    return columns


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
