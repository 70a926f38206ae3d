"""Takes the items that a survivor lacks from blocks of cold files that its links don't name.

These rows become rows of the storage tier in the backup, and sink again after the restore. An unlinked block may also
be an old one, with items that were deleted since. So no row is taken that another file replaces (`current_blocks.py`),
or that the survivor knows to be deleted. Beyond that, there are two cases.

*The survivor has lagged*, and the sink went on. Its files have writes that the survivor never got, and the rows of
files that it has since removed. A row is taken only if it is certainly later than what the survivor knows:

- its version is above that of the survivor's timeline, and no link has it; or
- the link that had it names a file that is gone, and its block is of a later generation.

*The links of a bucket were in a damaged block.* Some may be missing, and replaced ones may be back. The latter are
deleted, and every row is taken that no other link has. If all rows of a window were deleted, no block replaces them,
so they come back until erasure has rewritten their file. The bucket is therefore reported as damaged.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence, Set
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain, groupby

import numpy as np
from msgspec.structs import replace

from ....errors import TimeTierError, Unavailable
from ....model.blocks.link import Link, evict_up_to
from ....model.keys import bucket_of, is_system, main_table, split_item_key, timeline_hash, timeline_key
from ....model.messages import DELETE, PUT, TimelineState
from ....model.timelines.deleted_spans import is_deleted
from ....nodes.replica.state.rows import VERSION_BYTES, encode_row, version_of, written_of
from ..archive.cold_files import ColdTier
from ..archive.current_blocks import FileWindow, Window, overlap, replaced_parts, windows_in
from ..archive.format import UnlinkedFile
from ..archive.reader import horizon_in, links_of
from ..archive.spool import Spool
from .survivors import LoneReplica

_PIECE_BYTES = 4 << 20
_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE found (timeline BLOB, key BLOB, version INTEGER, row BLOB, file TEXT, is_lost INTEGER,
                    UNIQUE (timeline, key));
CREATE TABLE receipts (saved BLOB);
"""
_ADD = (
    "INSERT INTO found VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (timeline, key) DO UPDATE SET version = excluded.version, "
    "row = excluded.row, file = excluded.file, is_lost = excluded.is_lost "
    "WHERE (excluded.version, excluded.file = '') > (version, 0)"
)


@dataclass(slots=True)
class UnlinkedFiles:
    """The `copies` of such files, one after the other: they may be more than a process can keep open.

    `in_doubt`: the buckets whose links may have been in a damaged block. `windows`: by bucket. `problems`: why a file
    is not used.
    """

    copies: Spool
    buckets: int
    in_doubt: Set[int]
    windows: dict[int, list[FileWindow]] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    _intact: set[str] = field(default_factory=set)
    _tables: dict[str, bytes] = field(default_factory=dict)
    _taken: Counter[str] = field(default_factory=Counter)  # rows, by file

    async def fetch(
        self,
        cold: ColdTier,
        groups: Iterable[int],
        lone: Sequence[LoneReplica],
        *,
        linked: Set[str],
        gone: Collection[str],
        incomplete: Set[int],
    ) -> None:
        """Copy the files that may have unlinked blocks of the buckets that were read from one replica.

        `linked`, `gone`: files that links name, and that are in the backup, or not. `incomplete`: the buckets with
        links to the latter. Buckets share files, so one that is linked may have what another bucket lacks.
        """
        lone_buckets = {bucket for replica in lone for bucket in np.flatnonzero(replica.buckets).tolist()}
        lacking = self.in_doubt | incomplete
        self._intact |= linked
        for group in groups:
            for file in sorted(await cold.names(group)):
                if file in linked or file in gone:
                    wanted = lacking if file in linked else self.in_doubt
                    if not wanted or not await _may_have(cold, file, group, wanted):
                        continue
                for window in await self._copy(
                    cold, file, group, lone_buckets & lacking if file in linked else lone_buckets
                ):
                    self.windows.setdefault(window.about.bucket, []).append(window)

    async def _copy(self, cold: ColdTier, file: str, group: int, buckets: Set[int]) -> list[FileWindow]:
        """Return a file's windows of these buckets, and keep a copy if it has any; none if it can't be read."""
        try:
            with closing(Spool()) as spool:
                if await cold.fetch(file, group, spool) is None:
                    return []
                windows = await asyncio.to_thread(windows_in, spool, file)
                wanted = [window for window in windows if window.about.bucket in buckets]
                offset = await asyncio.to_thread(self.copies.append, spool.pieces()) if wanted else 0
            self._intact.add(file)
            self._tables.update((file, window.table) for window in windows)
            return [FileWindow(file, self.copies, offset, one.table, one.about, one.entries) for one in wanted]
        except TimeTierError as error:
            self.problems[file] = error.message
        except OSError as error:
            self.problems[file] = f"it can't be buffered: {error.strerror} (set TMPDIR to use another folder)"
        return []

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
        unseen = set(self.windows)
        for bucket, of_bucket in groupby(states, lambda state: bucket_of(state.timeline)):
            unseen.discard(bucket)
            yield from self._add_to_bucket(bucket, of_bucket, gone)
        for bucket in sorted(unseen):
            yield from self._add_to_bucket(bucket, (), gone)

    def _add_to_bucket(
        self, bucket: int, states: Iterable[TimelineState], gone: Collection[str]
    ) -> Iterator[TimelineState]:
        if bucket not in self.windows:
            yield from states
            return
        system: list[TimelineState] = []
        rest: Iterator[TimelineState] = iter(states)
        for state in rest:
            if not is_system(state.timeline):
                rest = chain([state], rest)
                break
            system.append(state)
        try:
            links = [link for state in system for link in links_of(state)]
            if bucket in self.in_doubt:
                outdated = {link.key for link in links if self._is_outdated(link, links)}
                links = [link for link in links if link.key not in outdated]
                system = [_without_links(state, outdated) for state in system]
            yield from system
            with closing(sqlite3.connect("")) as rows:  # a file without a name, gone with the process
                rows.executescript(_SCHEMA)
                for window in self.windows[bucket]:
                    rows.executemany(_ADD, self._candidates(window, links, gone, horizon_in(system, window.table)))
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

    def _is_outdated(self, link: Link, links: Sequence[Link]) -> bool:
        """Return whether another link or a file has replaced a link."""
        window = link.window_start, link.window_end
        if any(other.generation > link.generation for other in _links_into(window, link.table, links)):
            return True
        files = {block.file for block in link.blocks}
        of_bucket = self.windows[link.bucket]
        named = (one for one in of_bucket if one.file in files and overlap(one.window, window))
        return any(replaced_parts(one, of_bucket, self._intact) for one in named)

    def _candidates(
        self, found: FileWindow, links: Sequence[Link], gone: Collection[str], horizon: int
    ) -> Iterator[tuple[bytes, bytes, int, bytes, str, bool]]:
        """Yield the rows of a window that nothing replaces, and no intact link has, as rows of the table `found`."""
        bucket, table = found.about.bucket, found.table
        links = _links_into(found.window, table, links)
        if any(block.file == found.file for link in links for block in link.blocks):
            return
        replaced = replaced_parts(found, self.windows[bucket], self._intact)
        for rows in found.blocks():
            columns = zip(rows.owners, rows.keys, rows.values, rows.versions, rows.written, strict=True)
            for owner, key, value, version, written in columns:
                timestamp = split_item_key(key)[0]
                if timestamp < horizon or any(start <= timestamp < end for start, end in replaced):
                    continue
                is_lost = bucket in self.in_doubt
                link = next((link for link in links if link.window_start <= timestamp < link.window_end), None)
                if link and evict_up_to(link.rules_of(timeline_hash(table, owner)), timestamp, [(version, written)]):
                    if not any(linked.file in gone for linked in link.blocks_of(owner)):
                        continue
                    if found.about.generation <= link.generation:
                        self.problems[found.file] = "it has rows of a missing file, but may be the older of the two"
                        continue
                    is_lost = True
                timeline = timeline_key(table, owner, self.buckets)
                yield timeline, key, version, encode_row(written, PUT, value), found.file, is_lost

    def _merged(self, rows: sqlite3.Connection, pieces: Iterable[TimelineState]) -> Iterator[TimelineState]:
        """Yield the pieces of one timeline anew, with the rows in `found` that it lacks."""
        pieces = iter(pieces)
        first = next(pieces)
        timeline = first.timeline
        known = "DELETE FROM found WHERE timeline = ? AND version <= ? AND NOT is_lost"
        rows.execute(known, (timeline, first.version))
        rows.execute("DELETE FROM receipts")
        for piece in chain([first], pieces):
            if piece.receipts:
                rows.execute("INSERT INTO receipts VALUES (?)", (piece.receipts,))
            own = zip(piece.row_keys, piece.rows, strict=True)
            rows.executemany(
                _ADD, [(timeline, name[:-VERSION_BYTES], version_of(name), row, "", 0) for name, row in own]
            )
        (highest,) = rows.execute("SELECT max(version) FROM found WHERE timeline = ?", (timeline,)).fetchone()
        state = replace(first, row_keys=[], rows=[], more=False, fingerprint=b"", receipts=first.receipts and b"")
        if (highest or 0) > first.version:
            state.version, state.request_ids = highest, []  # a log has no gaps
            state.is_doubtful = True
        for (saved,) in rows.execute("SELECT saved FROM receipts ORDER BY rowid"):
            yield (piece := replace(state, more=True, receipts=saved))
            state = replace(state, request_ids=[], before=piece.after, row_keys=[], rows=[])
        size, select = 0, "SELECT key, version, row, file FROM found WHERE timeline = ? ORDER BY key"
        for key, version, row, file in rows.execute(select, (timeline,)):
            if file and is_deleted(first.wiped, first.deleted_spans, key, version):
                continue
            if size >= _PIECE_BYTES:
                yield replace(state, more=True)
                state = replace(state, request_ids=[], before=state.after, row_keys=[], rows=[])
                size = 0
            state.row_keys.append(key + version.to_bytes(VERSION_BYTES, "big"))
            state.rows.append(row)
            size += len(key) + len(row)
            if file:
                self._taken[file] += 1
        if state.version:
            yield state


async def _may_have(cold: ColdTier, file: str, group: int, buckets: Set[int]) -> bool:
    """Return False if a file certainly has no block of these buckets."""
    found = await cold.buckets_of(file, group)
    return found is None or not buckets.isdisjoint(found)


def _links_into(window: Window, table: bytes, links: Iterable[Link]) -> list[Link]:
    return [link for link in links if link.table == table and overlap((link.window_start, link.window_end), window)]


def _without_links(system: TimelineState, keys: Set[bytes]) -> TimelineState:
    rows = [
        encode_row(written_of(row), DELETE, b"") if name[:-VERSION_BYTES] in keys else row
        for name, row in zip(system.row_keys, system.rows, strict=True)
    ]
    return replace(system, rows=rows)


def _never_written(timeline: bytes) -> TimelineState:
    return TimelineState(timeline, 0, 0, [], 0, False, [], [])
