"""Reads every live item of a table once, from all tiers, with bounded memory.

A majority lists the timelines, each with a version that includes all acknowledged writes. A replica that has applied
that version then returns the timeline's rows and names its blocks, both as of one instant
(`replica/queries/table_items.py`). A row hides its item in the blocks. Each piece of work is a span of keys of some
timelines, and no two overlap: so no item comes twice or is missed, whatever moves it between two requests.

A scan with a filter on times lists only a small table. Else a majority names the blocks that may have wanted rows, and
the timelines that are *busy* (`replica/queries/busy_timelines.py`). Only these are read as above, and the items of all
others are the rows of those blocks. A bucket is listed after all where too many blocks would be read for both.

No cache node is asked, and the storage nodes answer as background work. The parts of large values are read in the same
way, when their heads have come.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import groupby, islice
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ...errors import Unavailable
from ...infra.scripting.bucket_ownership import MOVE_ATTEMPTS, await_move, despite_moves, served_versions
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts, ask_any, outcome_of, replicas_of, settle
from ...model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    buckets_of,
    item_key,
    main_table,
    owner_in,
    parts_table,
    split_item_key,
    system_timeline,
    timeline_key,
    timestamp_floor,
)
from ...model.messages import BULK_READS, AskItems, Items, RowFilter
from ...model.placement.bucket_set import BucketSet
from .access import RunOnLoop, TableAccess
from .block_source import BlockSource
from .dataset import DatasetColumns
from .large_values import with_large_values
from .live_blocks import LiveBlock
from .merged_items import MergedItems, SunkItems, hot_items, owner_at
from .overlays import HiddenRows, OverlaySettings, read_overlays

LISTED = 10_000  # timelines that are listed at a time
ASKED = 1_000  # timelines in a request
STEP_BYTES = 2 << 20  # of an answer, of the blocks that are read at a time, and of a batch
_TIMEOUTS = Timeouts(quiet_s=0.5)
_SETTLE_S = 1.0
_MOST_BUCKETS = 256  # that a scan with a filter asks about at a time
MANY_BUCKETS = 256  # from which on such a scan first looks whether the table is small
_TIMELINES_A_BUCKET = 4  # that cost less to read than it does to ask about a bucket
_TIMELINE_ROWS = 50  # of blocks, which cost as much to read as one more timeline does
ALL_TIMES = MIN_TIMESTAMP, MAX_TIMESTAMP


class Selection(NamedTuple):
    """The items of `owners` (None: all) with `oldest` <= timestamp <= `newest`, in `buckets` (None: all).

    `only`: narrows `buckets` further, where no `owners` are given. `written`: the first and the last write time, in
    microseconds; None for any.
    """

    owners: frozenset[bytes] | None = None
    oldest: int = MIN_TIMESTAMP
    newest: int = MAX_TIMESTAMP
    buckets: range | None = None
    only: BucketSet | None = None
    written: tuple[int, int] | None = None

    @property
    def keys(self) -> tuple[bytes, bytes]:
        """The bounds of its items: low <= key < high."""
        return timestamp_floor(self.oldest), timestamp_floor(self.newest + 1)


class _Work(NamedTuple):
    """Items yet to be read: low <= key < high. `failures`: attempts without progress; `reason`: of the last."""

    timelines: list[bytes]
    low: bytes
    high: bytes
    failures: int = 0
    reason: str = ""


class _Listed(NamedTuple):
    """Timelines of `width` buckets from `first` on. `floors`: where known, versions with all acknowledged writes."""

    floors: dict[bytes, int]
    timelines: list[bytes]
    first: int
    width: int


class TableScan:
    """Reads a table, in any thread but that of its event loop. It keeps nothing from one read to the next."""

    def __init__(self, table: TableAccess, run: RunOnLoop, shape: DatasetColumns) -> None:
        self.name = table.name
        self.schema = shape.schema
        self._table = table
        self._run = run
        self.shape = shape
        self.source = BlockSource(table.view, table.transport, run, table.name.encode())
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
            if selection.written is not None:
                batch = _written_within(batch, *selection.written)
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
            yield from self._step(left, floors, None)

    def _pieces(self, selection: Selection, progress: Callable[[int, int], None]) -> Iterator[pa.RecordBatch]:
        topology = self._table.view.routing.topology
        buckets, (low, high) = selection.buckets or range(topology.buckets), selection.keys
        is_filtered = selection.written is not None or (selection.oldest, selection.newest) != ALL_TIMES
        if low < high:
            may_skip = is_filtered and selection.owners is None
            lists = self._if_few(selection, buckets) if may_skip else self._lists(selection, buckets)
            if lists is None:
                yield from self._by_blocks(selection, buckets, lambda done: progress(done, topology.buckets))
            else:
                yield from self._by_timelines(selection, lists, lambda done: progress(done, topology.buckets))
        progress(buckets.stop, topology.buckets)

    def _if_few(self, selection: Selection, buckets: range) -> Iterable[_Listed] | None:
        """Return all timelines if they are few for so many buckets, each of which `_by_blocks` would ask about."""
        if len(buckets) < MANY_BUCKETS or selection.written is not None:  # which would spare no row of a long one
            return None
        listed = next(self._lists(selection, buckets, min(LISTED, _TIMELINES_A_BUCKET * len(buckets))))
        return [listed] if listed.first + listed.width == buckets.stop else None

    def _by_timelines(
        self, selection: Selection, lists: Iterable[_Listed], progress: Callable[[int], None]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the items of one timeline after the other. `progress`: the first bucket that is not done."""
        for floors, timelines, first, width in lists:
            left = [_Work(self._in_order(timelines), *selection.keys)] if timelines else []
            done = first
            while left:
                yield from self._step(left, floors, selection.written)
                done = max(done, first + width - width * sum(len(work.timelines) for work in left) // len(timelines))
                progress(done)

    def _lists(self, selection: Selection, buckets: range, most: int = 0) -> Iterator[_Listed]:
        """Yield the selected timelines of some buckets, a page at a time."""
        table, name = self._table, self.name.encode()
        if selection.owners is not None:
            keys = (timeline_key(name, owner, table.view.routing.topology.buckets) for owner in selection.owners)
            yield _Listed({}, [key for key in keys if bucket_of(key) in buckets], buckets.start, len(buckets))
            return
        cursor = bucket_prefix(buckets.start)
        while cursor:
            first = bucket_of(cursor)
            listing = table.list_timelines(
                name, b"", cursor, most or LISTED, only_versions=True, end_bucket=buckets.stop, only=selection.only
            )
            found, cursor = self._run(drive(listing, table.transport))
            floors = {one.timeline: one.version for one in found}
            yield _Listed(floors, list(floors), first, (bucket_of(cursor) if cursor else buckets.stop) - first)

    def _by_blocks(
        self, selection: Selection, buckets: range, progress: Callable[[int], None]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the same items from the blocks that may have some, and from the busy timelines."""
        table, settings = self._table, OverlaySettings(wanted=RowFilter(*selection.keys, selection.written))
        left, count = (bucket for bucket in buckets if selection.only is None or bucket in selection.only), 1
        while some := list(islice(left, count)):
            its_range = range(some[0], some[-1] + 1)
            try:
                found = self._run(drive(read_overlays(table.view, self.name.encode(), some, settings), table.transport))
            except Unavailable:  # replicas need not agree on the links for the other way
                yield from self._by_timelines(selection, self._lists(selection, its_range), progress)
                continue
            held = sum(len(facts.busy) + sum(len(link.blocks) for link in facts.links) for facts in found)
            if mixed := {facts.bucket for facts in found if _rows_read_twice(facts) > _TIMELINE_ROWS * facts.quiet > 0}:
                found = [facts for facts in found if facts.bucket not in mixed]
            yield from self._of_quiet(selection, [facts for facts in found if facts.links and facts.quiet])
            yield from self._of_busy(selection, found)
            if mixed:
                only = BucketSet.of(mixed, table.view.routing.topology.buckets)
                lists = self._lists(selection._replace(only=only), its_range)
                yield from self._by_timelines(selection, lists, lambda _: None)
            progress(its_range.stop)
            count = max(1, min(8 * count, _MOST_BUCKETS, count * LISTED // (held + 1)))

    def _of_busy(self, selection: Selection, found: Sequence[HiddenRows]) -> Iterator[pa.RecordBatch]:
        """Yield the items of the busy timelines of some buckets."""
        floors = {key: floor for facts in found for key, floor in facts.busy.items() if floor is not None}
        floors |= {system_timeline(facts.bucket): facts.system_version for facts in found}
        timelines = self._in_order([key for facts in found for key in facts.busy])
        left = [_Work(timelines, *selection.keys)] if timelines else []
        while left:
            yield from self._step(left, floors, selection.written)

    def _of_quiet(self, selection: Selection, found: Sequence[HiddenRows]) -> Iterator[pa.RecordBatch]:
        """Yield the items of all other timelines."""
        low, high = selection.keys
        left = deque((one, SunkItems(one, low, high, one.busy, are_left_out=True)) for one in found)
        data = self._read([block for _, sunk in left for block in sunk.blocks])
        try:
            while left:
                _, sunk = left[0]
                for block in sunk.blocks:
                    yield sunk.items(block, next(data))
                left.popleft()
        except Unavailable as error:
            if error.fields.get("reason") != "replaced":
                raise
        for facts, sunk in left:
            yield from self._after_replacement(selection, facts.bucket, sunk, facts.busy)

    def _after_replacement(
        self, selection: Selection, bucket: int, sunk: SunkItems, busy: Collection[bytes]
    ) -> Iterator[pa.RecordBatch]:
        """Yield what remains of the timelines of a bucket that are not busy, now that its blocks were replaced."""
        for listed in self._lists(selection, range(bucket, bucket + 1)):
            left = _unread(sunk, self._in_order([key for key in listed.timelines if key not in busy]), 0)
            while left:
                yield from self._step(left, listed.floors, selection.written)

    def _in_order(self, timelines: list[bytes]) -> list[bytes]:
        """Sort timelines by storage group, and then as in the blocks: by bucket and owner."""
        groups = self._table.view.routing.storage_groups(timelines)
        start = owner_at(timelines[0]) if timelines else 0
        places = sorted(zip(groups, [key[:4] + key[start:] for key in timelines], timelines, strict=True))
        return [key for _, _, key in places]

    def _step(
        self, left: list[_Work], floors: dict[bytes, int], written: tuple[int, int] | None
    ) -> Iterator[pa.RecordBatch]:
        """Yield the items of one answer about the last piece of work, and put what remains in its place."""
        work = left.pop()
        try:
            if work.failures > MOVE_ATTEMPTS:
                raise Unavailable(work.reason)
            asking = despite_moves(self._table.view, partial(self._ask, work, floors, written), MOVE_ATTEMPTS)
            answer = self._run(drive(asking, self._table.transport))
        except Unavailable as error:
            what = f"bucket {bucket_of(work.timelines[0])} of table {main_table(self.name)!r}"
            raise Unavailable(f"can't read {what}: {error.message}", **error.fields) from None
        if answer.done < len(work.timelines):
            left.append(_Work(work.timelines[answer.done :], work.low, work.high))
        if answer.behind:
            left.append(_Work(answer.behind, work.low, work.high, work.failures + 1, "the replicas are behind"))
        parts = [MergedItems(part, work.low) for part in answer.parts]
        left += [_Work(part.timelines, part.sunk.high, work.high) for part in parts if part.sunk.high < work.high]
        data = self._read([block for part in parts for block in part.sunk.blocks])
        for at, part in enumerate(parts):
            try:
                for block in part.sunk.blocks:
                    yield part.sunk.items(block, next(data))
            except Unavailable as error:
                if error.fields.get("reason") != "replaced":
                    raise
                left += [rest for one in parts[at:] for rest in _unread(one.sunk, one.give_up(), work.failures)]
                break
        yield from hot_items(parts)

    def _read(self, blocks: Sequence[LiveBlock]) -> Iterator[bytes]:
        start = size = 0
        for end, block in enumerate(blocks, 1):
            size += block.length
            if size >= STEP_BYTES or end == len(blocks):
                yield from self.source.read(blocks[start:end])
                start, size = end, 0

    def _ask(self, work: _Work, floors: dict[bytes, int], written: tuple[int, int] | None) -> Script[Items]:
        """Ask one replica about the first timelines. `floors`: versions that it must have. Raises Unavailable."""
        view = self._table.view
        is_stuck = work.failures > 2  # before, another replica is the quickest remedy
        if is_stuck:
            yield from await_move(view, work.failures - 2)
        group, alike = next(groupby(view.routing.storage_groups(work.timelines[:ASKED])))
        self._turn += bool(work.failures)
        nodes = replicas_of(view, group, self._turn)
        timelines = work.timelines[: len(list(alike))]
        names = [*timelines, *map(system_timeline, set(buckets_of(timelines).tolist()))]
        # A floor may be an open entry that is never chosen; `served_versions` settles those.
        if unsure := [name for name in names if is_stuck or name not in floors]:
            served = yield from served_versions(view, nodes, unsure, _TIMEOUTS.timeout_s)
            floors.update({name: min(version, floors.get(name, version)) for name, version in served.items()})
            if len(served) < len(unsure):
                raise Unavailable("it is moving to another storage group, and none serves it")
        query = AskItems(timelines, {name: floors[name] for name in names}, work.low, work.high, STEP_BYTES, written)
        query.in_columns = BULK_READS.is_open(view.routing.topology.cluster_version)
        nodes = nodes[:1] if is_stuck else nodes  # then even a suspected one gets its turn
        answer = yield from ask_any(view, nodes, Query(query, Items, _TIMEOUTS))
        if answer.lacking and is_stuck:  # not sooner: it interrupts the writers of these timelines
            yield from outcome_of(ask_any(view, nodes, settle(answer.lacking, _SETTLE_S, _TIMEOUTS)))
        return answer


def _rows_read_twice(facts: HiddenRows) -> int:
    """Return the rows of the blocks that are needed for busy timelines, and for others too."""
    busy = sorted(map(owner_in, facts.busy)) if facts.links else []
    return sum(
        block.rows
        for link in facts.links
        for block in link.blocks
        if block.first_owner < block.last_owner
        and bisect_left(busy, block.first_owner) < bisect_right(busy, block.last_owner)
    )


def _unread(sunk: SunkItems, timelines: list[bytes], failures: int) -> list[_Work]:
    """Return all that follows the last block that was read as new work: the next one was replaced."""
    rest: dict[bytes, list[bytes]] = {}
    for timeline in timelines:
        rest.setdefault(sunk.first_unread(timeline), []).append(timeline)
    failures = 0 if sunk.has_begun else failures + 1
    reason = "its blocks are being replaced"
    return [_Work(its, low, sunk.high, failures, reason) for low, its in rest.items() if low < sunk.high]


def _written_within(batch: pa.RecordBatch, earliest: int, latest: int) -> pa.RecordBatch:
    times = batch.column("written")
    return batch.filter(pc.and_(pc.greater_equal(times, earliest), pc.less_equal(times, latest)))
