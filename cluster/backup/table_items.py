"""The items of one table as they were visible at a backup, from its parts and its cold blocks. All methods block.

Rows are merged in a temporary SQLite database, some buckets at a time: memory holds one part and one block, however
long a timeline is.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Generator, Iterator
from contextlib import closing

from ..blocks.block import checksum, decode_block
from ..blocks.link import Link, horizon_key
from ..erasures import decode_erasures, encode_erasures, is_erased
from ..errors import Corrupt, Unavailable
from ..keys import MIN_TIMESTAMP, bucket_of, is_system, split_timeline, timeline_key, timestamp_floor
from ..messages import PUT, TimelineState
from ..replica.state.rows import VERSION_BYTES, decode_row, version_of
from .check import links_of
from .format import Manifest, buckets_in
from .reader import ColdSource, read_part
from .target import Target

BATCH_BYTES = 32 << 20  # after which no further bucket joins a batch
_ROW_BYTES = 100
_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE timelines (owner BLOB PRIMARY KEY, wiped INTEGER, erasures BLOB, floor BLOB);
CREATE TABLE items (owner BLOB, key BLOB, version INTEGER, value BLOB, UNIQUE (owner, key));
"""
_ADD = (
    "INSERT INTO items VALUES (?, ?, ?, ?) ON CONFLICT (owner, key) DO UPDATE "
    "SET version = excluded.version, value = excluded.value WHERE excluded.version > version"
)


class TableItems:
    """Reads `table` from a backup, or only the timeline of `owner`. `parts_done`: its progress."""

    def __init__(
        self, target: Target, manifest: Manifest, source: ColdSource, table: bytes, owner: bytes | None
    ) -> None:
        self.parts_done = 0
        self._target = target
        self._manifest = manifest
        self._source = source
        self._table = table
        self._owner = owner
        self._bucket = None if owner is None else bucket_of(timeline_key(table, owner, manifest.buckets))
        self._rows = sqlite3.connect("", check_same_thread=False)  # a file without a name, gone with the process
        self._rows.executescript(_SCHEMA)
        self._nbytes = 0
        self._owners = self._batches()
        self._reading = threading.Lock()
        self._is_closed = False

    def close(self) -> None:
        """Remove the temporary database. After Ctrl-C another thread may still be in `next_owners`."""
        self._is_closed = True
        with self._reading:
            self._owners.close()
            self._rows.close()

    def next_owners(self) -> list[bytes]:
        """Return more owners, [] at the end; `items` has theirs until the next call. Raises Corrupt, Unavailable."""
        with self._reading:
            return next(self._owners, [])

    def _batches(self) -> Generator[list[bytes], None, None]:
        try:
            bucket, horizon = -1, MIN_TIMESTAMP
            for state in self._states():
                if bucket_of(state.timeline) != bucket:
                    if self._nbytes >= BATCH_BYTES:
                        yield from self._hand_over()
                    bucket, horizon = bucket_of(state.timeline), MIN_TIMESTAMP
                if is_system(state.timeline):  # it comes first in its bucket
                    horizon = max(horizon, self._horizon_in(state))
                    for link in links_of(state):
                        self._add_blocks(link)
                else:
                    self._add_timeline(state, horizon)
            yield from self._hand_over()
        except sqlite3.Error as error:
            raise Unavailable(f"can't buffer items on disk: {error} (set TMPDIR to use another folder)") from None

    def items(self, owner: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield key and value of an owner's items, newest first, without those that were deleted or had expired."""
        query = "SELECT wiped, erasures, floor FROM timelines WHERE owner = ?"
        wiped, encoded, floor = self._rows.execute(query, (owner,)).fetchone()
        erasures = decode_erasures(encoded)
        query = "SELECT key, version, value FROM items WHERE owner = ? AND key >= ? AND version > ? ORDER BY key DESC"
        for key, version, value in self._rows.execute(query, (owner, floor, wiped)):
            if value is not None and not is_erased(erasures, key, version):
                yield key, value

    def _hand_over(self) -> Iterator[list[bytes]]:
        with closing(self._rows.execute("SELECT owner FROM timelines")) as owners:
            while found := owners.fetchmany(10_000):
                yield [owner for (owner,) in found]
        self._rows.execute("DELETE FROM timelines")
        self._rows.execute("DELETE FROM items")
        self._nbytes = 0

    def _states(self) -> Iterator[TimelineState]:
        for part in self._manifest.parts:
            if self._is_closed:
                return
            timelines = part.timelines
            if self._bucket is None or self._bucket in buckets_in(self._target.read(timelines), timelines.name):
                for state in read_part(self._target, part, self._manifest.buckets):
                    if self._bucket in (None, bucket_of(state.timeline)):
                        yield state
            self.parts_done += 1

    def _horizon_in(self, state: TimelineState) -> int:
        key = horizon_key(self._table)
        for name, row in zip(state.row_keys, state.rows, strict=True):
            if name[:-VERSION_BYTES] == key and (found := decode_row(row))[1] == PUT:
                return int.from_bytes(found[2], "little", signed=True)
        return MIN_TIMESTAMP

    def _add_blocks(self, link: Link) -> None:
        if link.table != self._table:
            return
        for block in link.blocks if self._owner is None else link.blocks_of(self._owner):
            if self._is_closed:
                return
            data = self._source.block(block.file, block.offset, block.length)
            if len(data) != block.length or checksum(data) != block.crc:
                raise Corrupt(f"cold file {block.file} of the backup is damaged: its block at {block.offset}")
            rows = decode_block(data, link.format).all_rows()
            columns = zip(rows.owners, rows.keys, rows.versions, rows.values, strict=True)
            self._rows.executemany(_ADD, (row for row in columns if self._owner in (None, row[0])))
            self._nbytes += rows.raw_bytes() + _ROW_BYTES * len(rows)

    def _add_timeline(self, state: TimelineState, horizon: int) -> None:
        _, table, owner = split_timeline(state.timeline)
        if table != self._table or self._owner not in (None, owner):
            return
        if not state.before:
            facts = owner, state.wiped, encode_erasures(state.erasures), timestamp_floor(horizon)
            self._rows.execute("INSERT OR IGNORE INTO timelines VALUES (?, ?, ?, ?)", facts)
        rows = zip(state.row_keys, map(decode_row, state.rows), strict=True)
        self._rows.executemany(
            _ADD,
            (
                (owner, name[:-VERSION_BYTES], version_of(name), value if kind == PUT else None)
                for name, (_, kind, value) in rows
            ),
        )
        self._nbytes += state.nbytes() + _ROW_BYTES * len(state.rows)
