"""Age distribution of the data that a replica holds, in the storage tier and behind cold links (*pure*).

Computed in slices (`slices.py`), with a bounded number of rows per answer. A row that a link covers counts for the cold
tier alone, although it may not be evicted yet. Rows that sink or are written during the scan of their bucket may be
missed. If the caller names the timelines, the answer says whether its numbers of items are exact (`exact_counts.py`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Set
from itertools import islice

import pyarrow as pa

from ....errors import InvalidRequest, Unavailable
from ....model.blocks.link import EvictionRule, evict_up_to
from ....model.keys import MAX_TIMESTAMP, bucket_prefix, is_parts_table, split_item_key, system_timeline, timeline_hash
from ....model.messages import PUT, Ages, AskAges, BucketSizes, pack_i64, unpack_i64, unpack_u32
from ....model.timelines.ages import MAX_BUCKETS, add_to, bin_of, spread
from ....model.timelines.deleted_spans import is_deleted
from ..state.core import Core
from ..state.engine import NAME
from ..state.link_index import LinkIndex, TableLinks
from ..state.loops import is_newest
from ..state.row_kinds import ITEM, LOG, Trait, having
from ..state.rows import VERSION_BYTES, TimelineMeta, meta_key, prefix_end, row_head_of, version_of
from ..state.sink_bounds import table_prefix
from ..state.slice_budget import take_slice
from ..state.timeline import Timeline
from .exact_counts import ComingStates, ExactCounts
from .slices import Slices, forgetting

_BLOCK_BYTES = 8 << 10
_FIRST_BLOCKS = 16  # this many blocks are all packed
_EVERY = 8  # of the later blocks, every eighth is packed as a sample
_RESTART_ROWS = 16  # after which a key is stored whole
_LEAST_GAIN = 7 / 8  # a block that does not shrink to this is stored as it is
_BLOCK_OVERHEAD = 40  # checksum, and entry in the index
_FILTER_BYTES = 1.25  # of a row


class PackedSize:
    """Estimates the size of rows, added in order of their names, in the engine's files after compaction.

    RocksDB does not report which part of a file is live, or whose rows it holds. So rows are packed as in its tables:
    keys without the prefix that they share with the one before, in blocks that are compressed one by one.
    """

    def __init__(self) -> None:
        self._block: list[tuple[bytes, bytes]] = []
        self._block_bytes = 0
        self._blocks = 0
        self._plain = 0  # bytes of all closed blocks
        self._sample_plain = self._sample_packed = 0.0

    def add(self, name: bytes, row: bytes) -> None:
        """Add a row."""
        self._block.append((name, row))
        self._block_bytes += len(name) + len(row)
        if self._block_bytes >= _BLOCK_BYTES:
            self._close_block()

    def total(self) -> int:
        """Return the bytes of all rows."""
        if self._block:
            self._close_block()
        return round(self._plain * self._sample_packed / self._sample_plain) if self._plain else 0

    def _close_block(self) -> None:
        weight = 1 if self._blocks < _FIRST_BLOCKS else _EVERY if self._blocks % _EVERY == 0 else 0
        if weight:
            self._sample_plain += weight * self._block_bytes
            self._sample_packed += weight * _packed(self._block)
        self._plain += self._block_bytes
        self._blocks += 1
        self._block, self._block_bytes = [], 0


def _packed(rows: list[tuple[bytes, bytes]]) -> float:
    parts: list[bytes] = []
    before = b""
    for number, (name, row) in enumerate(rows):
        shared = _shared(before, name) if number % _RESTART_ROWS else 0
        lengths = bytes((shared % 256, (len(name) - shared) % 256, len(row) % 256))
        sequence = (number * 257 << 8 | 1).to_bytes(8, "little")  # and kind; two bytes differ from row to row
        parts += lengths, name[shared:], sequence, row
        before = name
    block = b"".join(parts)
    size: int = pa.Codec("lz4_raw").compress(block).size
    return (size if size < _LEAST_GAIN * len(block) else len(block)) + _BLOCK_OVERHEAD + _FILTER_BYTES * len(rows)


def _shared(first: bytes, other: bytes) -> int:
    """Return the length of the common prefix."""
    length = min(len(first), len(other))
    difference = int.from_bytes(first[:length], "big") ^ int.from_bytes(other[:length], "big")
    return length - (difference.bit_length() + 7) // 8


MAX_EDGES = 64
ROWS_PER_ANSWER = 50_000  # rows scanned, which bounds the duration of an answer
_ROW_BYTES = 1_024  # a part of a large value counts as one row scanned for each of these
_SEEK_ROWS = 8  # cost of a seek, in rows scanned
_BESIDE_ITEMS = sorted(having(Trait.COUNTED))  # a cursor among these rows is a whole name, so it sorts last
_LINKED_BLOCK_BYTES = 80  # in a link, besides its owners


class _Sums:
    """Counts and bytes, by age bin and by scanned bucket; one column for each of `_ITEMS`, `_NBYTES`, ..."""

    def __init__(self, bins: int, per_second: int) -> None:
        self.per_second = per_second
        self.sizes = BucketSizes()
        self.items, self.log, self.timelines = PackedSize(), PackedSize(), PackedSize()
        self.link_version = 0
        self.by_bin = [[0] * bins for _ in range(5)]
        self.by_bucket: list[list[int]] = [[] for _ in range(5)]

    def begin_bucket(self) -> None:
        for column in self.by_bucket:
            column.append(0)

    def add(self, what: int, parts: list[int]) -> None:
        add_to(self.by_bin[what], parts)
        self.by_bucket[what][-1] += sum(parts)

    def add_item(self, at: int, items: int, nbytes: int) -> None:
        self.by_bin[_ITEMS][at] += items
        self.by_bin[_NBYTES][at] += nbytes
        self.by_bucket[_ITEMS][-1] += items
        self.by_bucket[_NBYTES][-1] += nbytes

    def add_unsunk(self, name: bytes, row: bytes, timestamp: int, written: int) -> None:
        """Note more about a visible item, if sizes are wanted."""
        if self.per_second:
            self.items.add(name, row)
            since_us, least = max(timestamp * 1_000_000 // self.per_second, written), self.sizes.unsunk_since_us
            if least is None or since_us < least:
                self.sizes.unsunk_since_us = min(since_us, MAX_TIMESTAMP)

    def message(self, done: int, cursor: bytes, exact_counts: ExactCounts | None) -> Ages:
        items, nbytes, cold_items, cold_raw, cold_bytes = map(pack_i64, self.by_bin)
        columns = items, nbytes, cold_items, cold_raw, cold_bytes
        items, nbytes, cold_items, cold_raw, cold_bytes = map(pack_i64, self.by_bucket)
        ages = Ages(*columns, items, nbytes, cold_items, cold_raw, cold_bytes, done, cursor)
        ages.link_version = self.link_version if cursor else 0
        if self.per_second:
            ages.sizes = sizes = self.sizes
            sizes.items, sizes.log = self.items.total(), self.log.total()
            sizes.timelines += self.timelines.total()
        return ages if exact_counts is None else exact_counts.added_to(ages)


_ITEMS, _NBYTES, _COLD_ITEMS, _COLD_RAW, _COLD_BYTES = range(5)


class AgeScans:
    """Answers of one replica to `AskAges`."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self.core = core
        self.links = links

    def slices(self, message: AskAges, owned: Set[int]) -> Slices[tuple[Ages, int]]:
        """Return the answer; it does not depend on any engine batch being durable.

        Raises InvalidRequest, Unavailable.
        """
        states = ComingStates(self.core, message.timelines)
        return forgetting(self._answer(message, owned, states), states.forget)

    def _answer(self, message: AskAges, owned: Set[int], states: ComingStates) -> Slices[tuple[Ages, int]]:
        buckets, edges = unpack_u32(message.buckets), unpack_i64(message.edges)
        if len(buckets) > MAX_BUCKETS or len(edges) > MAX_EDGES or edges != sorted(edges):
            raise InvalidRequest(
                f"malformed AskAges: {len(buckets)} buckets, {len(edges)} edges; pass at most {MAX_BUCKETS} buckets, "
                f"and at most {MAX_EDGES} edges in ascending order"
            )
        if strange := [bucket for bucket in buckets if bucket not in owned]:
            raise Unavailable(f"bucket {strange[0]} belongs to another group: the caller's topology is stale")
        sums = _Sums(len(edges) + 1, message.per_second)
        exact_counts = ExactCounts(self.core, self.links, message, states) if message.timelines else None
        if exact_counts is not None and not (yield from exact_counts.is_current()):
            return sums.message(0, message.cursor, exact_counts), 0
        left = ROWS_PER_ANSWER
        since = 0  # rows scanned since the last slice
        cursor = message.cursor
        for done, bucket in enumerate(buckets):
            if left <= 0:
                return sums.message(done, b"", exact_counts), 0
            sums.begin_bucket()
            links = self.links.of_table(bucket, message.table)
            sums.link_version = self.core.timelines.of(system_timeline(bucket)).chosen
            if cursor and sums.link_version < message.link_version:
                raise Unavailable(f"this replica has not applied the latest links of bucket {bucket}")
            if not cursor:
                _add_links(sums, links, edges)
            if exact_counts is not None:
                yield from exact_counts.begin_bucket(bucket, links, is_first_part=not cursor)
            rows = _Rows(self.core, bucket, message.table, links, sums, edges, exact_counts)
            seen, cursor = (0, cursor) if cursor >= _BESIDE_ITEMS[0] else (yield from rows.read(cursor, left))
            if message.per_second and (not cursor or cursor >= _BESIDE_ITEMS[0]):
                place = table_prefix(bucket_prefix(bucket), message.table)
                more, cursor = yield from self._measure_others(place, sums, cursor, left - seen)
                seen += more
            sums.sizes.rows += seen
            if exact_counts is not None:
                exact_counts.end_bucket(bucket)
            left -= seen + _SEEK_ROWS
            since += seen + _SEEK_ROWS
            if cursor:
                return sums.message(done, cursor, exact_counts), 0
            if since >= self.core.settings.slice_rows:
                since = 0
                yield
        return sums.message(len(buckets), b"", exact_counts), 0

    def _measure_others(self, place: bytes, sums: _Sums, cursor: bytes, at_most: int) -> Slices[tuple[int, bytes]]:
        """Do the same as `_Rows.read` for the rows of a table in a bucket that are no items."""
        rows_a_slice = self.core.settings.slice_rows
        seen = 0
        for kind in _BESIDE_ITEMS:
            size = sums.log if kind == LOG else sums.timelines
            low, high = max(cursor, kind + place), prefix_end(kind + place)
            while low < high:
                part = list(islice(self.core.engine.scan(low, high), rows_a_slice))
                for name, row in part:
                    size.add(name, row)
                seen += len(part) + _SEEK_ROWS
                if len(part) < rows_a_slice:
                    break
                low = part[-1][NAME] + b"\x00"
                if seen >= at_most:
                    return seen, low
                yield
        return seen, b""


def _add_links(sums: _Sums, links: TableLinks, edges: list[int]) -> None:
    for link in links.links:
        raw_left, rows_left = link.raw_bytes, link.rows
        sums.sizes.blocks += len(link.blocks)
        hashes = len(link.owners) + sum(len(part.owners) for part in link.carried)
        stored = hashes + hashes // 4 + _LINKED_BLOCK_BYTES * len(link.blocks)  # versions compress well
        sums.sizes.timelines += 2 * stored  # once more in the directory of links
        for block in link.blocks:
            low, high = split_item_key(block.low)[0], split_item_key(block.high)[0] + 1
            raw = raw_left * block.rows // rows_left if rows_left else 0  # links have only total raw bytes
            raw_left, rows_left = raw_left - raw, rows_left - block.rows
            sums.add(_COLD_ITEMS, spread(block.rows, low, high, edges))
            sums.add(_COLD_RAW, spread(raw, low, high, edges))
            sums.add(_COLD_BYTES, spread(block.length, low, high, edges))


class _Rows:
    """Rows of one table in one bucket."""

    def __init__(
        self,
        core: Core,
        bucket: int,
        table: bytes,
        links: TableLinks,
        sums: _Sums,
        edges: list[int],
        exact_counts: ExactCounts | None,
    ) -> None:
        self._core = core
        self._census = exact_counts
        self._prefix = ITEM + bucket_prefix(bucket) + bytes((len(table),)) + table
        self._table = table
        self._links = links
        self._rules: dict[int, list[EvictionRule]] = {}  # of the timeline, by the index of a link
        self._sums = sums
        self._edges = edges
        self._item = b""  # name of the current item's rows, without their versions
        self._newest = (b"", b"")  # name and row
        self._nbytes = 0
        self._timeline = b""
        self._state: Timeline | TimelineMeta = TimelineMeta()  # of the timeline

    def read(self, cursor: bytes, at_most: int) -> Slices[tuple[int, bytes]]:
        """Count rows from `cursor` on. Return how many were scanned and the cursor to continue from, b"" at the end.

        An item is not split, so slightly more than `at_most` rows may be scanned.
        """
        low, high = max(ITEM + cursor, self._prefix), prefix_end(self._prefix)
        has_parts = is_parts_table(self._table)
        seen = 0
        while True:
            part, is_full = take_slice(self._core.engine.scan(low, high), self._core.settings)
            for name, row in part:
                item = name[:-VERSION_BYTES]
                if item != self._item:
                    self._count()
                    if seen >= at_most:
                        return seen, name[1:]
                    self._begin(item)
                seen += 1 + len(row) // _ROW_BYTES if has_parts else 1
                if self._census is None or is_newest(item, version_of(name), self._state.chosen, b""):
                    self._newest = name, row
                self._nbytes += len(name) + len(row)
            if not is_full:
                self._count()
                return seen, b""
            low = part[-1][NAME] + b"\x00"
            yield

    def _begin(self, item: bytes) -> None:
        """Advance to the rows of another item."""
        self._item, self._newest = item, (b"", b"")
        owner_at = len(self._prefix)
        timeline = item[1 : owner_at + 1 + item[owner_at]]
        if timeline != self._timeline:
            self._timeline = self._core.isolation.subject = timeline
            self._rules = {}
            self._state = self._state_of(timeline) if self._census is None else self._census.states.of(timeline)
            self._core.isolation.subject = b""

    def _count(self) -> None:
        """Count the current item, all of whose rows have been scanned."""
        if not self._item:
            return
        self._core.isolation.subject = self._timeline
        key = self._item[1 + len(self._timeline) :]
        timestamp = split_item_key(key)[0]
        name, row = self._newest
        version, (written, kind) = (version_of(name), row_head_of(row)) if name else (0, (0, 0))
        is_there = not is_deleted(self._state.wiped, self._state.deleted_spans, key, version)
        is_visible = is_there and timestamp >= self._links.horizon and kind == PUT
        if self._census is not None and is_there:
            self._census.see(self._timeline, key, is_visible=is_visible)
        if is_there and self._has_sunk(timestamp, version, written):
            self._sums.sizes.sunk_items += is_visible
        else:
            self._sums.add_item(bin_of(timestamp, self._edges), is_visible, self._nbytes)
            if is_visible:
                self._sums.add_unsunk(name, row, timestamp, written)
        self._item, self._nbytes = b"", 0
        self._core.isolation.subject = b""

    def _has_sunk(self, timestamp: int, version: int, written: int) -> bool:
        """Return whether one of the links that were counted covers the newest row of an item."""
        at = bisect_right(self._links.starts, timestamp) - 1
        if at < 0:
            return False
        link = self._links.links[at]
        if timestamp >= link.window_end:
            return False
        rules = self._rules.get(at)
        if rules is None:
            rules = self._rules[at] = link.rules_of(timeline_hash(self._table, self._timeline[len(self._prefix) :]))
        return evict_up_to(rules, timestamp, [(version, written)]) > 0

    def _state_of(self, timeline: bytes) -> Timeline | TimelineMeta:
        """Return the timeline or its meta row, which say how far it is wiped, and in which spans.

        It does not load timelines that are not in memory, since that would evict timelines which are in use.
        """
        held = self._core.timelines.peek(timeline)
        if held is not None:
            return held
        row = self._core.engine.get(meta_key(timeline))
        return TimelineMeta.decode(row) if row is not None else TimelineMeta()
