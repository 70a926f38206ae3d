"""The items of some tables as they were visible at a backup, from its parts and its cold blocks. All methods block.

Rows are merged in a temporary SQLite database, some buckets at a time: memory holds one part and one block, however
long a timeline is.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Collection, Generator, Iterator
from contextlib import closing

from ....errors import Corrupt, Unavailable
from ....model.blocks.block import decode_block
from ....model.blocks.link import Link
from ....model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    is_parts_table,
    is_system,
    owner_text,
    parts_table,
    parts_timeline,
    split_timeline,
    timeline_key,
    timestamp_floor,
)
from ....model.messages import PUT, TimelineState
from ....model.timelines.deleted_spans import decode_spans, encode_spans, is_deleted
from ....model.timelines.heads import Head, checksum_of
from ....nodes.replica.state.rows import VERSION_BYTES, decode_row, version_of
from .format import Manifest, buckets_in
from .reader import ColdSource, horizon_in, links_of, read_part
from .target import Target

BATCH_BYTES = 32 << 20  # after which no further bucket joins a batch
_ROW_BYTES = 100
_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE timelines (timeline BLOB PRIMARY KEY, wiped INTEGER, spans BLOB, floor BLOB, has_parts INTEGER);
CREATE TABLE items (timeline BLOB, key BLOB, version INTEGER, value BLOB, UNIQUE (timeline, key));
CREATE INDEX history ON items (timeline, version, key);
"""
_ADD = (
    "INSERT INTO items VALUES (?, ?, ?, ?) ON CONFLICT (timeline, key) DO UPDATE "
    "SET version = excluded.version, value = excluded.value WHERE excluded.version > version"
)
_BETWEEN = (
    "SELECT key, version, value FROM items WHERE timeline = ? AND key BETWEEN ? AND ? AND +version > ? "
    "ORDER BY key DESC"
)
_HISTORY = (
    "SELECT key, version, value FROM items INDEXED BY history WHERE timeline = ? AND key BETWEEN ? AND ? "
    "AND version > ? ORDER BY version, key"
)
_ABOVE_ALL = timestamp_floor(MAX_TIMESTAMP + 1)


class TableItems:
    """Reads `tables` from a backup, or only the timelines of `owner`. `parts_done`: its progress."""

    def __init__(
        self, target: Target, manifest: Manifest, source: ColdSource, tables: Collection[bytes], owner: bytes | None
    ) -> None:
        self.parts_done = 0
        self._target = target
        self._manifest = manifest
        self._source = source
        self._tables = {*tables, *map(parts_table, tables)}
        self._owner = owner
        self._buckets = None if owner is None else {bucket_of(self.timeline_of(table, owner)) for table in tables}
        self._rows = sqlite3.connect("", check_same_thread=False)  # a file without a name, gone with the process
        self._rows.executescript(_SCHEMA)
        self._nbytes = 0
        self._timelines = self._batches()
        self._reading = threading.Lock()
        self._is_closed = False

    def timeline_of(self, table: bytes, owner: bytes) -> bytes:
        """Return the key that a timeline has in the backup."""
        return timeline_key(table, owner, self._manifest.buckets)

    def close(self) -> None:
        """Remove the temporary database. After Ctrl-C another thread may still be in `next_timelines`."""
        self._is_closed = True
        with self._reading:
            self._timelines.close()
            self._rows.close()

    def next_timelines(self) -> list[bytes]:
        """Return more timelines, [] at the end, for `items` until the next call. Raises Corrupt, Unavailable."""
        with self._reading:
            return next(self._timelines, [])

    def _batches(self) -> Generator[list[bytes], None, None]:
        try:
            bucket, horizons = -1, dict[bytes, int]()
            for state in self._states():
                if bucket_of(state.timeline) != bucket:
                    if self._nbytes >= BATCH_BYTES:
                        yield from self._hand_over()
                    bucket, horizons = bucket_of(state.timeline), dict.fromkeys(self._tables, MIN_TIMESTAMP)
                if is_system(state.timeline):  # it comes first in its bucket
                    horizons = {one: max(horizons[one], horizon_in([state], one)) for one in self._tables}
                    for link in links_of(state):
                        self._add_blocks(link)
                else:
                    self._add_timeline(state, horizons)
            yield from self._hand_over()
        except sqlite3.Error as error:
            raise Unavailable(f"can't buffer items on disk: {error} (set TMPDIR to use another folder)") from None

    def items(self, timeline: bytes, low: bytes = b"", high: bytes = _ABOVE_ALL) -> Iterator[tuple[bytes, bytes]]:
        """Yield key and stored value of the visible items with low <= key <= high, newest first."""
        return ((key, value) for key, value, _ in self._visible(_BETWEEN, timeline, low, high))

    def history(self, timeline: bytes) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield key, stored value and version of the visible items, in the order in which they were written."""
        return self._visible(_HISTORY, timeline, b"", _ABOVE_ALL)

    def _visible(self, select: str, timeline: bytes, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes, int]]:
        query = "SELECT wiped, spans, floor FROM timelines WHERE timeline = ?"
        for wiped, encoded, floor in self._rows.execute(query, (timeline,)).fetchall():
            deleted_spans = decode_spans(encoded)
            for key, version, value in self._rows.execute(select, (timeline, max(low, floor), high, wiped)):
                if value is not None and not is_deleted(wiped, deleted_spans, key, version):
                    yield key, value, version

    def large_value(self, timeline: bytes, head: Head) -> bytes:
        """Join the parts of a head that `items` has yielded. Raises Corrupt."""
        keys = head.part_keys()
        value = b"".join([part for _, part in self.items(parts_timeline(timeline), keys[0], keys[-1])][::-1])
        if checksum_of(value) != head.checksum:
            _, table, owner = split_timeline(timeline)
            raise Corrupt(
                f"a large value of {owner_text(owner)} in table {table.decode()!r} is damaged in the backup: its "
                f"parts have {len(value):,} of {head.length:,} bytes, and another checksum"
            )
        return value

    def _hand_over(self) -> Iterator[list[bytes]]:
        with closing(self._rows.execute("SELECT timeline FROM timelines WHERE NOT has_parts")) as timelines:
            while found := timelines.fetchmany(10_000):
                yield [timeline for (timeline,) in found]
        self._rows.execute("DELETE FROM timelines")
        self._rows.execute("DELETE FROM items")
        self._nbytes = 0

    def _states(self) -> Iterator[TimelineState]:
        for part in self._manifest.parts:
            if self._is_closed:
                return
            if self._buckets is None or self._buckets & buckets_in(self._target, part):
                for state in read_part(self._target, part, self._manifest.buckets):
                    if self._buckets is None or bucket_of(state.timeline) in self._buckets:
                        yield state
            self.parts_done += 1

    def _add_blocks(self, link: Link) -> None:
        if link.table not in self._tables:
            return
        for block in link.blocks if self._owner is None else link.blocks_of(self._owner):
            if self._is_closed:
                return
            rows = decode_block(self._source.checked_block(block), link.format).all_rows()
            owners = set(rows.owners) if self._owner is None else {self._owner}
            timelines = {owner: self.timeline_of(link.table, owner) for owner in owners}
            columns = zip(map(timelines.get, rows.owners), rows.keys, rows.versions, rows.values, strict=True)
            self._rows.executemany(_ADD, (row for row in columns if row[0] is not None))
            self._nbytes += rows.raw_bytes() + _ROW_BYTES * len(rows)

    def _add_timeline(self, state: TimelineState, horizons: dict[bytes, int]) -> None:
        _, table, owner = split_timeline(state.timeline)
        if table not in self._tables or self._owner not in (None, owner):
            return
        if not state.before:
            floor = timestamp_floor(horizons[table])
            facts = state.timeline, state.wiped, encode_spans(state.deleted_spans), floor, is_parts_table(table)
            self._rows.execute("INSERT OR IGNORE INTO timelines VALUES (?, ?, ?, ?, ?)", facts)
        rows = zip(state.row_keys, map(decode_row, state.rows), strict=True)
        self._rows.executemany(
            _ADD,
            (
                (state.timeline, name[:-VERSION_BYTES], version_of(name), value if kind == PUT else None)
                for name, (_, kind, value) in rows
            ),
        )
        self._nbytes += state.nbytes() + _ROW_BYTES * len(state.rows)
