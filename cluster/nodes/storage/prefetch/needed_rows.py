"""Finds the rows behind needs (`replica/state/needs.py`), and has their blocks loaded. Runs in a prefetcher's thread.

Only reads by key can run there, so the keys are found step by step: a meta row has the timeline's version, and its log
records have the keys of its items. For a scan it takes one item in every few kilobytes, and loads the blocks that a
seek to that item would read. The keys of a range over many timelines come from the indexes of the files. All of this is
a guess from rows that may change meanwhile, and nothing is returned.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Protocol

from ....base.support.key_ranges import KeyRange
from ....model.messages import NO_BALLOT
from ...replica.queries.reads import MAX_PROBED_VERSIONS, RECORDS_BY_KEY
from ...replica.state.link_directory import decode_head, entries_in, head_key, owner_hash_of, shard_key_of, window_key
from ...replica.state.needs import Need, Part
from ...replica.state.request_ids import FEW_ENTRIES
from ...replica.state.row_kinds import META, RECEIPT_INDEX, end_of
from ...replica.state.rows import (
    TimelineMeta,
    decode_record,
    end_of_rows,
    keys_with_rows,
    log_key,
    meta_key,
    row_key,
    rows_prefix,
)
from ...replica.state.sink_bounds import table_prefix_of
from ...replica.upkeep.old_entries import SHORT_LOG

MOST_BYTES = 1 << 20  # of the items of one need, as far as their size is known
MOST_RECORDS = 64  # of one need
MOST_KEYS = 4_096  # that are taken from the records of one need
_SPACING_BYTES = 3 << 10  # between two seeks; well below the size of a block, since sizes are estimates
_ENTRY_BYTES = 512  # assumed where the meta row does not tell
_ROW_BYTES = 50  # of a row, besides the item's key and value
_LONGEST_STRIDE = 8
_SMALL_ENTRIES = 8  # up to this many, which together fill no block, are found by seeks to both ends
_ROWS_AT_ONCE = 4  # each may have a megabyte
_NAMES_BYTES = 64 << 10  # of the meta rows that a slice lists

_Items = list[tuple[int, list[bytes]]]
"""Log entries, each with the keys of its items."""


class Blocks(Protocol):
    """Loads blocks of an engine into its cache, in any thread. All methods raise EngineFailed."""

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the committed values of rows."""

    def seek_many(self, keys: list[bytes]) -> None:
        """Load the blocks that a scan reads when it begins at one of these keys."""

    def scan_many(self, ranges: Sequence[KeyRange], most_bytes: int) -> None:
        """Load the first blocks that scans of some ascending ranges read."""


def load(blocks: Blocks, needs: Sequence[Need]) -> None:
    """Load the blocks for some needs, with as few calls as possible: each has to get the interpreter back."""
    _load_links(blocks, [need for need in needs if need.part is Part.LINKS])
    for need in needs:
        if need.names:
            blocks.get_many(list(need.names))
        if need.part is Part.NAMES:
            blocks.scan_many([(meta_key(need.timeline), end_of(META))], _NAMES_BYTES)
        elif need.ranges:
            blocks.scan_many(need.ranges, need.count)
    needs = [need for need in needs if need.part not in (Part.LINKS, Part.NAMES, Part.ROWS)]
    reads = [_Reads(need, meta) for need, meta in zip(needs, _metas(blocks, needs), strict=True) if meta is not None]
    names = [log_key(one.need.timeline, entry) for one in reads for entry in one.entries]
    records = iter(blocks.get_many(names) if names else ())
    for one in reads:
        one.take(_items_of(one.entries, list(islice(records, len(one.entries)))))
    rows = [name for one in reads for name in one.rows]
    for at in range(0, len(rows), _ROWS_AT_ONCE):
        blocks.get_many(rows[at : at + _ROWS_AT_ONCE])
    if seeks := [name for one in reads for name in one.seeks]:
        blocks.seek_many(seeks)


def _load_links(blocks: Blocks, needs: Sequence[Need]) -> None:
    """Load the rows of directories: the heads, by these the shards, and by those the windows."""
    rows = blocks.get_many([head_key(table_prefix_of(need.timeline)) for need in needs]) if needs else []
    known = [(need, head) for need, head in zip(needs, map(decode_head, rows), strict=True) if head is not None]
    shards = blocks.get_many([shard_key_of(need.timeline, head) for need, head in known]) if known else []
    windows: dict[bytes, None] = {}
    for (need, _), shard in zip(known, shards, strict=True):
        starts = sorted({entry[0] for entry in entries_in(shard or b"", owner_hash_of(need.timeline))})
        windows.update({window_key(table_prefix_of(need.timeline), start): None for start in starts[-need.count :]})
    if windows:
        blocks.get_many(list(windows))


def first_read(need: Need) -> tuple[bytes, bool]:
    """Return a key that is read for a need, and whether a scan begins there."""
    match need.part:
        case Part.NEWEST:
            return end_of_rows(rows_prefix(need.timeline), need.key), True
        case Part.OLDEST:
            return rows_prefix(need.timeline) + need.key, True
        case Part.ITEM:
            if need.meta is not None and need.meta.chosen <= MAX_PROBED_VERSIONS:
                return row_key(need.timeline, need.key, need.meta.chosen), False
            return rows_prefix(need.timeline) + need.key, True
        case Part.CHANGES if need.meta is not None:
            return log_key(need.timeline, need.meta.chosen), False
        case Part.RECEIPT:
            return RECEIPT_INDEX + need.timeline + need.key, False
        case Part.LINKS:
            return head_key(table_prefix_of(need.timeline)), False
        case Part.ROWS:
            return (need.ranges[0][0], True) if need.ranges else (need.names[0], False)
        case _:
            return meta_key(need.timeline), False


def _metas(blocks: Blocks, needs: Sequence[Need]) -> list[TimelineMeta | None]:
    """Return the state of each need's timeline, None if it has none."""
    absent = [need.timeline for need in needs if need.meta is None]
    # Loading a timeline looks for an entry after its meta row. That takes the same Bloom filters as any other entry.
    names = [*map(meta_key, absent), *[log_key(timeline, 0) for timeline in absent]]
    names += [RECEIPT_INDEX + need.timeline + need.key for need in needs if need.part is Part.RECEIPT]
    rows = dict(zip(absent, blocks.get_many(names) if names else (), strict=False))
    return [need.meta or (TimelineMeta.decode(row) if (row := rows.get(need.timeline)) else None) for need in needs]


def _items_of(entries: list[int], records: list[bytes | None]) -> _Items:
    found: _Items = []
    room = MOST_KEYS
    for entry, encoded in zip(entries, records, strict=True):
        if encoded is not None and room > 0:
            record = decode_record(encoded)
            found.append((entry, keys_with_rows(record.kinds, record.keys)[:room]))
            room -= len(record.keys)
    return found


class _Reads:
    """The reads for one need: the records of `entries`; then, once it has taken those, `rows` by key, and `seeks`."""

    def __init__(self, need: Need, meta: TimelineMeta) -> None:
        self.need = need
        self.entries: list[int] = []
        self.rows: list[bytes] = []
        self.seeks: list[bytes] = []
        self._meta = meta
        self._part = Part.NEWEST if need.part is Part.CHANGES and need.version < meta.floor else need.part
        self._prefix = rows_prefix(need.timeline)
        self._stride = 1  # each of `entries` stands for this many
        counted = meta.chosen - meta.log_split + 1
        self._entry_bytes = meta.log_bytes // counted + 1 if meta.log_bytes > 0 < counted else _ENTRY_BYTES
        if self._part is Part.NEWEST or self._part is Part.OLDEST:
            self._sample_log()
            if need.stop and meta.log_low <= meta.chosen:  # an eviction deletes the first records too
                self.seeks.append(log_key(need.timeline, meta.log_low))
        elif self._part is Part.ITEM:
            self._find_item()
        elif self._part is Part.CHANGES:
            self._read_log(need.version + 1, RECORDS_BY_KEY)
        elif self._part is Part.VISIT:
            self._read_log(meta.checked + 1 if self._visit_reads_rows else 1, FEW_ENTRIES)
            if meta.log_low <= meta.floor:
                self.seeks += [log_key(need.timeline, meta.log_low), self._prefix]
        if need.meta is None and meta.ballot == NO_BALLOT and meta.log_low <= meta.chosen:
            self.rows.append(log_key(need.timeline, meta.chosen))  # for the ballot

    def take(self, items: _Items) -> None:
        """Take what the records of `entries` contain."""
        if self._part is Part.NEWEST or self._part is Part.OLDEST:
            self._seek_range(items)
        elif self._part is Part.CHANGES:
            self.rows += [row_key(self.need.timeline, key, entry) for entry, keys in items for key in keys[:256]]
        elif self._part is Part.VISIT and self._visit_reads_rows and items:
            keys = sorted([key for _, keys in items for key in keys])
            self._seek_along(keys, len(keys), self._row_bytes(items))

    @property
    def _visit_reads_rows(self) -> bool:
        return bool(self._meta.floor) or self._meta.checked > SHORT_LOG

    def _find_item(self) -> None:
        timeline, key, chosen = self.need.timeline, self.need.key, self._meta.chosen
        if chosen <= MAX_PROBED_VERSIONS:
            self.rows += [row_key(timeline, key, version) for version in range(chosen, 0, -1)]
        else:
            self.seeks.append(self._prefix + key)

    def _read_log(self, first: int, by_key: int) -> None:
        """Read the log from an entry on. The replica scans it if that is more than `by_key` entries."""
        first, last = max(first, self._meta.log_low), self._meta.chosen
        self.entries += range(first, last + 1)[: self._most_records]
        if last - first >= by_key:
            self.seeks.append(log_key(self.need.timeline, first))

    @property
    def _most_records(self) -> int:
        return max(1, min(MOST_RECORDS, MOST_BYTES // self._entry_bytes))

    def _sample_log(self) -> None:
        """Choose entries whose items are spread over the range. Most timelines are written in the order of time."""
        first, last = self._meta.log_low, self._meta.chosen
        if first > last or (last <= _SMALL_ENTRIES and self._meta.log_bytes <= _SPACING_BYTES):
            return
        self._stride = max(1, min(_LONGEST_STRIDE, _SPACING_BYTES // (self._entry_bytes + _ROW_BYTES)))
        if self._part is Part.NEWEST and not self.need.key:
            first = max(first, last - self.need.count - 1, last - self._stride * (self._most_records - 1))
        else:
            self._stride = max(self._stride, (last - first) // self._most_records + 1)
        self.entries += [*range(last, first, -self._stride), first]

    def _seek_range(self, items: _Items) -> None:
        need, is_down = self.need, self._part is Part.NEWEST
        low, high = (b"", need.key) if is_down else (need.key, need.stop)
        ends = [self._prefix + low, end_of_rows(self._prefix, high)]
        self.seeks.append(ends[is_down])
        keys = sorted([key for _, keys in items for key in keys if low <= key and (not high or key < high)])
        count = (need.count + 2) // self._stride + 2  # a scan looks a little further than it returns
        if keys:
            self._seek_along(keys[::-1] if is_down else keys, count, self._stride * self._row_bytes(items))
        if not items or (len(keys) < count and (not is_down or self.entries[-1] == self._meta.log_low)):
            self.seeks.append(ends[not is_down])

    def _seek_along(self, keys: list[bytes], count: int, apart_bytes: int) -> None:
        """Seek often enough to load all blocks from the first of `keys` to number `count`."""
        keys = keys[: min(count, MOST_BYTES // apart_bytes + 1)]
        self.seeks += [self._prefix + key for key in keys[:: max(1, _SPACING_BYTES // apart_bytes)] + keys[-1:]]

    def _row_bytes(self, items: _Items) -> int:
        return self._entry_bytes * len(items) // max(1, sum([len(keys) for _, keys in items])) + _ROW_BYTES
