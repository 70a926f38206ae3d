"""Takes the items that a lagging survivor lacks from cold files that its links don't name.

The sink went on while the survivor was away. Its files have writes that the survivor never got, and the rows of files
that it has since removed. These rows become rows of the storage tier in the backup, and sink again after the restore.

An unlinked file may also be an old one that waits for its removal, with items that were deleted since. So a row is
taken only if it is certainly later than what the survivor knows:

- its version is above that of the survivor's timeline, and no link has it; or
- the link that had it names a file that is gone, and its block is of a later generation, or of a merged window.

The blocks of a window in several files have no generation. If they may have the rows of a lost file, it is only named.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain, groupby
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from ..blocks.block import PARTIAL, IndexEntry, decode_block, read_index
from ..blocks.link import Link, evict_up_to
from ..errors import TimeTierError, Unavailable
from ..keys import bucket_of, is_system, main_table, split_item_key, timeline_hash, timeline_key
from ..messages import PUT, TimelineState
from ..replica.state.rows import VERSION_BYTES, encode_row, version_of
from ..timelines.deleted_spans import is_deleted
from .cold_files import ColdTier
from .format import UnlinkedFile
from .reader import links_of
from .survivors import LoneReplica

_PIECE_BYTES = 4 << 20
_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE found (timeline BLOB, key BLOB, version INTEGER, row BLOB, file TEXT, is_lost INTEGER,
                    UNIQUE (timeline, key));
"""
_ADD = (
    "INSERT INTO found VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (timeline, key) DO UPDATE SET version = excluded.version, "
    "row = excluded.row, file = excluded.file, is_lost = excluded.is_lost "
    "WHERE (excluded.version, excluded.file = '') > (version, 0)"
)


class _Block(NamedTuple):
    """A block of an unlinked file."""

    file: str
    table: bytes
    entry: IndexEntry

    @property
    def window(self) -> tuple[bytes, int, int]:
        return self.table, self.entry.window_start, self.entry.window_end

    def replaces(self, link: Link) -> bool:
        """Return whether it was written after a link whose window it overlaps."""
        if (self.entry.window_start, self.entry.window_end) == (link.window_start, link.window_end):
            return self.entry.generation > link.generation
        return self.entry.window_start <= link.window_start and link.window_end <= self.entry.window_end


@dataclass(slots=True)
class UnlinkedFiles:
    """Copies of such files in a temporary `folder`. `blocks`: by bucket. `problems`: why a file is not used."""

    folder: Path
    buckets: int
    blocks: dict[int, list[_Block]] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    _tables: dict[str, bytes] = field(default_factory=dict)
    _taken: Counter[str] = field(default_factory=Counter)  # rows, by file

    async def fetch(
        self, cold: ColdTier, groups: Iterable[int], linked: Collection[str], lone: Sequence[LoneReplica]
    ) -> None:
        """Copy the files that are not `linked`, and have blocks of buckets that were read from one replica."""
        is_lone = np.logical_or.reduce([replica.buckets for replica in lone])
        for group in groups:
            for file in sorted(set(await cold.names(group)).difference(linked)):
                path, blocks = self.folder / file, []
                try:
                    if await cold.fetch(file, group, path) is not None:
                        index = await asyncio.to_thread(read_index, str(path))
                        blocks = [_Block(file, index.table, entry) for entry in index.blocks if is_lone[entry.bucket]]
                        self._tables[file] = index.table
                except TimeTierError as error:
                    self.problems[file] = error.message
                except OSError as error:
                    self.problems[file] = f"it can't be buffered: {error.strerror} (set TMPDIR to use another folder)"
                for block in blocks:
                    self.blocks.setdefault(block.entry.bucket, []).append(block)
                if not blocks:
                    path.unlink(missing_ok=True)

    def report(self) -> list[UnlinkedFile]:
        """Return the files that have given rows, or that may have some and were not used."""
        return [
            UnlinkedFile(
                file, main_table(self._tables.get(file, b"")).decode(), self._taken[file], self.problems.get(file, "")
            )
            for file in sorted({*self._taken, *self.problems})
        ]

    def added_to(self, states: Iterable[TimelineState], gone: Collection[str]) -> Iterator[TimelineState]:
        """Yield all states of a backup, with the rows that they lack. Blocks. Raises Corrupt, Unavailable."""
        unseen = set(self.blocks)
        for bucket, of_bucket in groupby(states, lambda state: bucket_of(state.timeline)):
            unseen.discard(bucket)
            yield from self._add_to_bucket(bucket, of_bucket, gone)
        for bucket in sorted(unseen):
            yield from self._add_to_bucket(bucket, (), gone)

    def _add_to_bucket(
        self, bucket: int, states: Iterable[TimelineState], gone: Collection[str]
    ) -> Iterator[TimelineState]:
        if bucket not in self.blocks:
            yield from states
            return
        links: list[Link] = []
        rest: Iterator[TimelineState] = iter(states)
        for state in rest:
            if not is_system(state.timeline):
                rest = chain([state], rest)
                break
            links += links_of(state)
            yield state
        try:
            with closing(sqlite3.connect("")) as rows:  # a file without a name, gone with the process
                rows.executescript(_SCHEMA)
                for block in _current(self.blocks[bucket]):
                    rows.executemany(_ADD, self._candidates(block, links, gone))
                waiting = [key for (key,) in rows.execute("SELECT DISTINCT timeline FROM found ORDER BY 1 DESC")]
                for timeline, pieces in groupby(rest, lambda state: state.timeline):
                    while waiting and waiting[-1] < timeline:
                        yield from self._merged(rows, [_never_written(waiting.pop())])
                    if has_rows := waiting[-1:] == [timeline]:
                        waiting.pop()
                    yield from self._merged(rows, pieces) if has_rows else pieces  # noqa: B031 (only one is used)
                while waiting:
                    yield from self._merged(rows, [_never_written(waiting.pop())])
        except (sqlite3.Error, OSError) as error:
            raise Unavailable(f"can't buffer items on disk: {error} (set TMPDIR to use another folder)") from None

    def _candidates(
        self, block: _Block, links: list[Link], gone: Collection[str]
    ) -> Iterator[tuple[bytes, bytes, int, bytes, str, bool]]:
        """Yield the rows of a block that no intact link has, as rows of the table `found`."""
        table, start, end = block.window
        links = [link for link in links if link.table == table and link.window_start < end and start < link.window_end]
        with (self.folder / block.file).open("rb") as opened:
            opened.seek(block.entry.offset)
            rows = decode_block(opened.read(block.entry.length)).all_rows()
        columns = zip(rows.owners, rows.keys, rows.values, rows.versions, rows.written, strict=True)
        for owner, key, value, version, written in columns:
            timestamp, is_lost = split_item_key(key)[0], False
            link = next((link for link in links if link.window_start <= timestamp < link.window_end), None)
            if link and evict_up_to(link.rules_of(timeline_hash(table, owner)), timestamp, [(version, written)]):
                if not any(linked.file in gone for linked in link.blocks_of(owner)):
                    continue
                if not (is_lost := block.replaces(link)):
                    if block.entry.generation == PARTIAL:
                        self.problems[block.file] = "it has rows of a missing file, but may be the older of the two"
                    continue
            timeline = timeline_key(table, owner, self.buckets)
            yield timeline, key, version, encode_row(written, PUT, value), block.file, is_lost

    def _merged(self, rows: sqlite3.Connection, pieces: Iterable[TimelineState]) -> Iterator[TimelineState]:
        """Yield the pieces of one timeline anew, with the rows in `found` that it lacks."""
        pieces = iter(pieces)
        first = next(pieces)
        timeline = first.timeline
        known = "DELETE FROM found WHERE timeline = ? AND version <= ? AND NOT is_lost"
        rows.execute(known, (timeline, first.version))
        for piece in chain([first], pieces):
            own = zip(piece.row_keys, piece.rows, strict=True)
            rows.executemany(
                _ADD, [(timeline, name[:-VERSION_BYTES], version_of(name), row, "", 0) for name, row in own]
            )
        (highest,) = rows.execute("SELECT max(version) FROM found WHERE timeline = ?", (timeline,)).fetchone()
        state = replace(first, row_keys=[], rows=[], more=False, fingerprint=b"")
        if (highest or 0) > first.version:
            state.version, state.request_ids = highest, []  # a log has no gaps
        size, select = 0, "SELECT key, version, row, file FROM found WHERE timeline = ? ORDER BY key"
        for key, version, row, file in rows.execute(select, (timeline,)):
            if file and is_deleted(first.wiped, first.deleted_spans, key, version):
                continue
            if size >= _PIECE_BYTES:
                yield replace(state, more=True)
                state = replace(state, request_ids=[], before=state.before + len(state.rows), row_keys=[], rows=[])
                size = 0
            state.row_keys.append(key + version.to_bytes(VERSION_BYTES, "big"))
            state.rows.append(row)
            size += len(key) + len(row)
            if file:
                self._taken[file] += 1
        if state.version:
            yield state


def _current(blocks: list[_Block]) -> list[_Block]:
    """Leave out the blocks that others have replaced: they may have items that were deleted in between."""
    latest: dict[tuple[bytes, int, int], int] = {}
    for block in blocks:
        latest[block.window] = max(latest.get(block.window, PARTIAL), block.entry.generation)
    return [block for block in blocks if block.entry.generation in (PARTIAL, latest[block.window])]


def _never_written(timeline: bytes) -> TimelineState:
    return TimelineState(timeline, 0, 0, [], 0, False, [], [])
