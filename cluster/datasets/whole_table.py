"""Reads every live item of a table once, from all tiers, with bounded memory.

A majority lists the timelines, each with a version that includes all acknowledged writes. A replica that has applied
that version then returns the timeline's rows and names its blocks, both as of one instant
(`replica/queries/table_items.py`). A row hides its item in the blocks. Each piece of work is a span of keys of some
timelines, and no two overlap: so no item comes twice or is missed, whatever moves it between two requests.

No cache node is asked, and the storage nodes answer as background work. The parts of large values are read in the same
way, when their heads have come.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import groupby, repeat
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ..blocks.block import SCHEMA, decode_block
from ..blocks.link import decode_link
from ..blocks.rows import Rows, batch_of
from ..errors import Unavailable
from ..keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    buckets_of,
    item_key,
    main_table,
    parts_table,
    split_item_key,
    split_timeline,
    system_timeline,
    timeline_key,
    timestamp_floor,
)
from ..messages import AskItems, BucketItems, Items, Settle, pack_i64
from ..placement.bucket_set import BucketSet
from ..scripting.bucket_ownership import MOVE_ATTEMPTS, await_move, served_versions
from ..scripting.drive import drive
from ..scripting.effects import Call, CallFailed, Script, reason_of
from ..timelines.deleted_spans import bound_position
from .access import RunOnLoop, TableAccess
from .block_source import BlockSource
from .dataset import DatasetColumns
from .large_values import with_large_values
from .live_blocks import LiveBlock, blocks_of, visible_rows
from .overlays import HiddenRows

LISTED = 10_000  # timelines that are listed at a time
ASKED = 1_000  # timelines in a request
STEP_BYTES = 2 << 20  # of an answer, of the blocks that are read at a time, and of a batch
_CALL_TIMEOUT_S = 20.0
_QUIET_S = 0.5  # a node without an answer for this long is pinged
_SETTLE_MS = 1_000
_EVERY_VERSION = MAX_TIMESTAMP


class Selection(NamedTuple):
    """The items of `owners` (None: all) with `oldest` <= timestamp <= `newest`, in `buckets` (None: all).

    `only`: narrows `buckets` further, where no `owners` are given.
    """

    owners: frozenset[bytes] | None = None
    oldest: int = MIN_TIMESTAMP
    newest: int = MAX_TIMESTAMP
    buckets: range | None = None
    only: BucketSet | None = None


class _Work(NamedTuple):
    """Items yet to be read: low <= key < high. `failures`: attempts without progress; `reason`: of the last."""

    timelines: list[bytes]
    low: bytes
    high: bytes
    failures: int = 0
    reason: str = ""


class TableScan:
    """Reads a table, in any thread but that of its event loop. It keeps nothing from one read to the next."""

    def __init__(self, table: TableAccess, run: RunOnLoop, shape: DatasetColumns) -> None:
        self.name = table.name
        self.schema = shape.schema
        self._table = table
        self._run = run
        self.shape = shape
        self.source = BlockSource(table.view, table.carrier, run, table.name.encode())
        self._turn = 0  # the replica of a group that is asked first

    def batches(
        self, selection: Selection, progress: Callable[[int, int], None] = lambda _done, _total: None
    ) -> Iterator[pa.RecordBatch]:
        """Yield the items in no order. `progress`: (buckets done, buckets).

        Raises Unavailable, Corrupt, and InvalidRequest for an owner that should be text.
        """
        for batch in self.stored(selection, progress):
            yield from self.joined(batch)

    def joined(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Yield rows of `stored` with whole values."""
        return with_large_values(batch, self.read_parts, self.read_item)

    def stored(
        self, selection: Selection, progress: Callable[[int, int], None] = lambda _done, _total: None
    ) -> Iterator[pa.RecordBatch]:
        """Like `batches`, with heads in the place of large values."""
        small: list[pa.RecordBatch] = []
        size = 0
        for batch in self._pieces(selection, progress):
            if batch.num_rows:
                small.append(batch)
                size += batch.get_total_buffer_size()
            if size >= STEP_BYTES:
                yield self.shape.cast(pa.concat_batches(small))
                small, size = [], 0
        if small:
            yield self.shape.cast(pa.concat_batches(small))

    def read_parts(self, owner: bytes, low: bytes, high: bytes) -> Iterator[pa.RecordBatch]:
        """Yield the parts of an owner's large values with low <= key < high."""
        return self._parts._between(owner, low, high)

    def read_item(self, owner: bytes, key: bytes) -> pa.RecordBatch | None:
        """Return the row of one item as `stored` would yield it now."""
        timestamp, item_id = split_item_key(key)
        rows = self._between(owner, key, item_key(timestamp, item_id + b"\x00"))
        return next((self.shape.cast(row) for row in rows if row.num_rows), None)

    @cached_property
    def _parts(self) -> TableScan:
        return TableScan(self._table._replace(name=parts_table(self.name)), self._run, self.shape)

    def _between(self, owner: bytes, low: bytes, high: bytes) -> Iterator[pa.RecordBatch]:
        left = [_Work([timeline_key(self.name.encode(), owner, self._table.view.routing.topology.buckets)], low, high)]
        floors: dict[bytes, int] = {}
        while left:
            yield from self._step(left, floors)

    def _pieces(self, selection: Selection, progress: Callable[[int, int], None]) -> Iterator[pa.RecordBatch]:
        table = self._table
        total = table.view.routing.topology.buckets
        buckets = selection.buckets or range(total)
        low, high = timestamp_floor(selection.oldest), timestamp_floor(selection.newest + 1)
        cursor, done = bucket_prefix(buckets.start) if low < high else b"", buckets.start
        while cursor:
            first = bucket_of(cursor)
            floors: dict[bytes, int] = {}
            if selection.owners is None:
                listing = table.list_timelines(
                    table.name.encode(), b"", cursor, LISTED, brief=True, end_bucket=buckets.stop, only=selection.only
                )
                found, cursor = self._run(drive(listing, table.carrier))
                floors = {one.timeline: one.version for one in found}
                timelines = list(floors)
            else:
                keys = (timeline_key(table.name.encode(), owner, total) for owner in selection.owners)
                timelines, cursor = [key for key in keys if bucket_of(key) in buckets], b""
            width = (bucket_of(cursor) if cursor else buckets.stop) - first
            timelines = self._in_order(timelines)
            left = [_Work(timelines, low, high)] if timelines else []
            while left:
                yield from self._step(left, floors)
                done = max(done, first + width - width * sum(len(work.timelines) for work in left) // len(timelines))
                progress(done, total)
        progress(buckets.stop, total)

    def _in_order(self, timelines: list[bytes]) -> list[bytes]:
        """Sort timelines by storage group, and then as in the blocks: by bucket and owner."""
        groups = self._table.view.routing.storage_groups(timelines)
        owner_at = _owner_at(timelines[0]) if timelines else 0
        places = sorted(zip(groups, [key[:4] + key[owner_at:] for key in timelines], timelines, strict=True))
        return [key for _, _, key in places]

    def _step(self, left: list[_Work], floors: dict[bytes, int]) -> Iterator[pa.RecordBatch]:
        """Yield the items of one answer about the last piece of work, and put what remains in its place."""
        work = left.pop()
        if work.failures > MOVE_ATTEMPTS:
            bucket = bucket_of(work.timelines[0])
            raise Unavailable(f"can't read bucket {bucket} of table {main_table(self.name)!r}: {work.reason}")
        try:
            answer = self._run(drive(self._ask(work, floors), self._table.carrier))
        except Unavailable as error:
            left.append(work._replace(failures=work.failures + 1, reason=error.message))
            return
        if answer.done < len(work.timelines):
            left.append(_Work(work.timelines[answer.done :], work.low, work.high))
        if answer.behind:
            left.append(_Work(answer.behind, work.low, work.high, work.failures + 1, "the replicas are behind"))
        parts = [_Part(part, work) for part in answer.parts]
        left += [_Work(part.timelines, part.high, work.high) for part in parts if part.high < work.high]
        data = self._read([block for part in parts for block in part.blocks])
        for at, part in enumerate(parts):
            try:
                for block in part.blocks:
                    yield part.cold_items(block, next(data))
            except Unavailable as error:
                if error.fields.get("reason") != "replaced":
                    raise
                left += [rest for unread in parts[at:] for rest in unread.give_up()]
                yield from part.hot_items()
                return
            yield from part.hot_items()

    def _read(self, blocks: Sequence[LiveBlock]) -> Iterator[bytes]:
        start = size = 0
        for end, block in enumerate(blocks, 1):
            size += block.length
            if size >= STEP_BYTES or end == len(blocks):
                yield from self.source.read(blocks[start:end])
                start, size = end, 0

    def _ask(self, work: _Work, floors: dict[bytes, int]) -> Script[Items]:
        """Ask one replica about the first timelines. `floors`: versions that it must have. Raises Unavailable."""
        view = self._table.view
        is_stuck = work.failures > 2  # before, another replica is the quickest remedy
        if is_stuck:
            yield from await_move(view, work.failures - 2)
        group, alike = next(groupby(view.routing.storage_groups(work.timelines[:ASKED])))
        nodes = view.routing.storage_nodes(group)
        timelines = work.timelines[: len(list(alike))]
        names = [*timelines, *map(system_timeline, set(buckets_of(timelines).tolist()))]
        # A floor may be an open entry that is never chosen; `served_versions` settles those.
        if unsure := [name for name in names if is_stuck or name not in floors]:
            served = yield from served_versions(view, nodes, unsure, _CALL_TIMEOUT_S)
            floors.update({name: min(version, floors.get(name, version)) for name, version in served.items()})
            if len(served) < len(unsure):
                raise Unavailable("it is moving to another storage group, and none serves it")
        self._turn += bool(work.failures)
        order = [nodes[(self._turn + at) % len(nodes)] for at in range(len(nodes))]
        node = order[0] if is_stuck else min(order, key=view.is_suspect)
        query = AskItems(timelines, {name: floors[name] for name in names}, work.low, work.high, STEP_BYTES)
        (answer,) = yield [Call(node, query, _CALL_TIMEOUT_S, _QUIET_S, max(1.0, view.silence_s(node, stays=False)))]
        if not isinstance(answer, Items):
            if isinstance(answer, CallFailed):
                view.suspect(node)
            raise Unavailable(f"{node}: {reason_of(answer)}")
        if answer.lacking and is_stuck:  # not sooner: it interrupts the writers of these timelines
            settle = Settle(list(answer.lacking), pack_i64(list(answer.lacking.values())), _SETTLE_MS)
            yield [Call(node, settle, _CALL_TIMEOUT_S)]
        return answer


class _Part:
    """Merges the rows of some timelines of one bucket with their blocks, which are taken in order."""

    def __init__(self, part: BucketItems, work: _Work) -> None:
        self.timelines = [one.timeline for one in part.timelines]
        self.high = part.high
        self._work = work
        owner_at = _owner_at(self.timelines[0])
        self._items = {one.timeline[owner_at:]: one for one in part.timelines}
        links = [decode_link(link) for link in part.links]
        self._ends = {link.window_start: link.window_end for link in links}
        facts = HiddenRows(bucket_of(self.timelines[0]), 0, part.horizon, links)
        end = max((block.high for link in links for block in link.blocks), default=b"")
        for owner, one in self._items.items() if links else ():
            facts.items |= {(owner, key): _EVERY_VERSION for key in (*one.keys, *one.deleted) if key < end}
            facts.deleted_spans[owner] = one.deleted_spans
            if one.wiped:
                facts.wiped[owner] = one.wiped
        self.blocks = list(blocks_of(facts))
        self._owners = pa.array(list(self._items), pa.binary()) if self.blocks else None
        self._last: tuple[LiveBlock, pa.RecordBatch] | None = None

    def cold_items(self, block: LiveBlock, data: bytes) -> pa.RecordBatch:
        """Return the items of the next block. Raises Corrupt."""
        rows = decode_block(data, block.format).batch
        self._last = block, rows.slice(rows.num_rows - 1)
        rows = rows if block.is_whole else visible_rows(rows, block)
        wanted = pc.is_in(rows.column("owner"), self._owners)
        if self._work.low > timestamp_floor(block.oldest):
            wanted = pc.and_(wanted, _are_from(rows, self._work.low))
        if self.high < timestamp_floor(block.newest + 1):
            wanted = pc.and_not(wanted, _are_from(rows, self.high))
        return rows if wanted.true_count == rows.num_rows else rows.filter(wanted)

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

    def give_up(self) -> list[_Work]:
        """Return all that follows the last block as new work, and drop its rows: its blocks were replaced."""
        low, high = self._work.low, self.high
        if self._last is None:
            self._items = {}
            return [_Work(self.timelines, low, high, self._work.failures + 1, "its blocks are being replaced")]
        block, row = self._last
        last = row.to_pylist()[0]
        start, end = timestamp_floor(block.window_start), timestamp_floor(self._ends[block.window_start])
        following = item_key(last["timestamp"], last["id"] + b"\x00")
        rest: dict[bytes, list[bytes]] = {}
        for owner, one in self._items.items():
            key = end if owner < last["owner"] else following if owner == last["owner"] else start
            rest.setdefault(max(low, key), []).append(one.timeline)
            kept = bisect_left(one.keys, key)
            del one.keys[kept:], one.values[kept:], one.versions[kept:], one.written[kept:]
        return [_Work(timelines, key, high) for key, timelines in rest.items() if key < high]


def _owner_at(timeline: bytes) -> int:
    """Return where the owner begins in the keys of a timeline's table."""
    return len(timeline) - len(split_timeline(timeline)[2])


def _are_from(rows: pa.RecordBatch, bound: bytes) -> pa.BooleanArray:
    """Return for each row whether its item key is at least `bound`."""
    timestamp, item_id = bound_position(bound) or (MIN_TIMESTAMP, b"")
    timestamps = rows.column("timestamp")
    at_that_instant = pc.and_(pc.equal(timestamps, timestamp), pc.greater_equal(rows.column("id"), item_id))
    return pc.or_(pc.greater(timestamps, timestamp), at_that_instant)
