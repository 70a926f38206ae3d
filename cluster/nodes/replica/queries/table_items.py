"""A replica's answers to readers of a whole table: rows of timelines, and the blocks that have the others (*pure*).

Rows and blocks of a timeline are of one instant, so together they are its items, whatever the sink does. The answer is
read in bulk (`bulk_reads.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import partial
from itertools import accumulate, chain, groupby, pairwise

import msgspec

from ....model.blocks.link import Block, encode_link
from ....model.keys import (
    bucket_of,
    owner_in,
    split_timeline,
    system_timeline,
    table_in,
    timeline_hash,
    timestamp_floor,
)
from ....model.messages import PUT, AskItems, BucketItems, ItemColumns, Items, TimelineItems
from ..state.core import Core
from ..state.link_index import LinkIndex, TableLinks
from ..state.row_kinds import ITEM
from ..state.rows import VERSION_BYTES, decode_row, version_of
from .bulk_reads import BulkAnswer, ShortTimelines, State, VisibleColumns, bucket_in, last_batch, states_of
from .slices import PinnedTimeline, Slices, read_pinned
from .visible_rows import VisibleRows

MAX_ANSWER_BYTES = 8 << 20  # regardless of the requested limit; the last timeline may add as much again
_BLOCK_BYTES = 200  # of a block's place in an answer


class TableItems(BulkAnswer):
    """One answer to `AskItems`."""

    def __init__(self, core: Core, links: LinkIndex, message: AskItems) -> None:
        super().__init__(core)
        self._links = links
        self._message = message
        self._limit = min(message.limit_bytes, MAX_ANSWER_BYTES)
        self._size = self._after = 0
        self._rows = VisibleRows(core)
        self._looked = 0  # at links and blocks, in the current slice
        self._answer = Items()
        self._parts: dict[tuple[int, int, bytes], tuple[ItemColumns, TableLinks]] = {}

    @property
    def is_full(self) -> bool:
        return self._size >= self._limit and self.done > 0

    def slices(self) -> Slices[tuple[Items, int]]:
        """Return the answer, and the engine batch that must be durable first."""
        message, answer = self._message, self._answer
        yield from self.read(message.timelines, (ITEM,), message.low, message.high)
        answer.done = self.done
        for (_, _, high), (columns, links) in self._parts.items():
            encoded = yield from self._links_of(columns.timelines, links, high)
            if not message.in_columns:
                answer.parts.append(BucketItems(links.horizon, high, _by_timeline(columns), encoded))
            elif columns.rows or encoded or high < message.high:
                answer.parts.append(BucketItems(links.horizon, high, [], encoded, columns))
        return answer, self._after

    def add_short(self, keys: Sequence[bytes]) -> bool:
        core, table, high = self.core, table_in(keys[0]), self._message.high
        short, buckets = ShortTimelines(core, keys), []
        for prefix, alike in groupby(keys, bucket_in):
            bucket, start = bucket_of(prefix), len(short.keys)
            links = self._links.of_table(bucket, table)
            has_room = short.take(list(alike), self._low(links), high)
            buckets.append((core.timelines.of(system_timeline(bucket)), links, start, len(short.keys)))
            if not has_room:
                break
        states = states_of(core, short.keys)
        visible = short.visible(states)
        before = list(accumulate(map(len, chain.from_iterable(short.stored)), initial=0))
        sizes = [before[2 * end] - before[2 * start] for start, end in pairwise([0, *short.ends])]
        for system, links, start, end in buckets:
            stop, is_current = start, system.chosen >= self._message.floors[system.key]
            for floor in self._floors(short.keys[start:end], links) if is_current else ():
                state, size = states[stop], sizes[stop]
                if state.chosen < floor or size >= self._limit or self._size >= self._limit:
                    break
                self._size += size + _span_bytes(state) if state.deleted_spans else size
                stop += 1
            if stop > start:
                its = states[start:stop]
                self._add(system.chosen, links, high, short.keys[start:stop], its, visible.part(start, stop))
                self._after = max(self._after, system.last_write_batch, last_batch(its))
                self.done += stop - start
            if stop < end:
                return True
        return short.is_stuck

    def add_one(self, key: bytes) -> Slices[bool]:
        self.core.isolation.set_subject(key)
        pinned, links, visible, high = yield from read_pinned(partial(self._read, key))
        if visible is None:
            self._answer.behind.append(key)
            return True
        self._add(pinned.system_version, links, high, [key], [pinned], visible)
        system = self.core.timelines.of(system_timeline(bucket_of(key)))
        self._after = max(self._after, pinned.last_write_batch, system.last_write_batch)
        return len(visible.rows) >= self.core.settings.slice_rows

    def _read(
        self, key: bytes, whole: bool
    ) -> Slices[tuple[PinnedTimeline, TableLinks, VisibleColumns | None, bytes] | None]:
        """Read a timeline for `read_pinned`, and return where its rows end. No rows if this replica is behind."""
        core, message = self.core, self._message
        bucket, table, _ = split_timeline(key)
        timeline, system = core.timelines.read_only(key), core.timelines.of(system_timeline(bucket))
        pinned, links = PinnedTimeline(core, timeline, system, timeline.chosen), self._links.of_table(bucket, table)
        (floor,), system_floor = self._floors([key], links), message.floors[system.key]
        if timeline.chosen < floor or system.chosen < system_floor:
            needed = (timeline, floor), (system, system_floor)
            self._answer.lacking |= {state.key: version for state, version in needed if state.chosen < version}
            return pinned, links, None, b""
        found, size, high = [], 0, message.high
        for part in self._rows.of(timeline, pinned.version, self._low(links), high, limit_bytes=self._limit):
            found += part.visible
            size += part.nbytes
            high = part.cut_at or high
            if part.has_more and not whole:
                yield
                if not pinned.holds():
                    return None
        self._size += size + _span_bytes(pinned)
        visible = VisibleColumns([name for name, _ in found], [row for _, row in found], [0, len(found)])
        return pinned, links, visible, high

    def _floors(self, keys: list[bytes], links: TableLinks) -> list[int]:
        """Return the versions that this replica must have of timelines of one bucket; see `Link.needed_version`."""
        floors = list(map(self._message.floors.__getitem__, keys))
        if not (links.links and keys):
            return floors
        _, table, owner = split_timeline(keys[0])
        at, needed = len(keys[0]) - len(owner), links.needed.of
        return [max(floor, needed(timeline_hash(table, key[at:]))) for key, floor in zip(keys, floors, strict=True)]

    def _low(self, links: TableLinks) -> bytes:
        return min(max(self._message.low, timestamp_floor(links.horizon)), self._message.high)

    def _add(
        self,
        system_version: int,
        links: TableLinks,
        high: bytes,
        keys: list[bytes],
        states: Sequence[State | PinnedTimeline],
        visible: VisibleColumns,
    ) -> None:
        """Add timelines of one bucket."""
        place = bucket_of(keys[0]), system_version, high
        if place not in self._parts:
            self._parts[place] = ItemColumns(), links
            blocks = sum(len(link.blocks) for link in links.links)
            self._size += min(_BLOCK_BYTES * blocks, self._limit // 2)  # room is left for its timelines
        columns, _ = self._parts[place]
        columns.timelines += keys
        columns.counts += visible.counts
        columns.row_keys += visible.row_keys
        columns.rows += visible.rows
        for key, state in zip(keys, states, strict=True):
            if state.wiped or state.deleted_spans:
                columns.cleared[key] = state.wiped, state.deleted_spans

    def _links_of(self, timelines: list[bytes], links: TableLinks, high: bytes) -> Slices[list[bytes]]:
        """Return the links with the blocks that may have items of some timelines below `high`."""
        owners, found = list(map(owner_in, timelines)) if links.links else [], []

        def is_wanted(block: Block) -> bool:
            has_owner = owners[-1] >= block.first_owner and (
                owners[bisect_left(owners, block.first_owner)] <= block.last_owner
            )
            return has_owner and block.may_have(self._message.low, high, self._message.written)

        for link in links.links:
            blocks = link.blocks_of(owners[0]) if len(owners) == 1 else link.blocks
            if wanted := list(filter(is_wanted, blocks)):
                found.append(encode_link(msgspec.structs.replace(link.without_owners(), blocks=wanted)))
            self._looked += 2 + len(blocks)
            if self._looked >= self.core.settings.slice_rows:
                self._looked = 0
                yield
        return found


def _span_bytes(state: State | PinnedTimeline) -> int:
    return sum(len(span.low) + len(span.high) + 16 for span in state.deleted_spans)


def _by_timeline(columns: ItemColumns) -> list[TimelineItems]:
    """Return the form that release 0.9 reads."""
    timelines = []
    for key, (start, end) in zip(columns.timelines, pairwise(accumulate(columns.counts, initial=0)), strict=True):
        timelines.append(items := TimelineItems(key, *columns.cleared.get(key, (0, ()))))
        for name, row in zip(columns.row_keys[start:end], columns.rows[start:end], strict=True):
            written, kind, value = decode_row(row)
            (items.keys if kind == PUT else items.deleted).append(name[:-VERSION_BYTES])
            if kind == PUT:
                items.values.append(value)
                items.versions.append(version_of(name))
                items.written.append(written)
    return timelines
