"""Installs whole states of a backup in timelines that the replica has never heard of (*pure*); see `restores.py`.

Such a state replaces nothing, and nobody waits for it. So it enters neither memory nor journal. Peers need no journal
for it, since each gets all states, and the read-back shows that.

In a large restore, the rows of items are *buffered*: they go straight into a table file of the engine, past its log,
write buffers and compactions. When the file is full the engine ingests it, and then the timelines get their versions.
Until then they don't exist, and a crash loses them: the read-back shows that too, and they are sent again. A crash
between the two steps leaves rows that nobody reads, and that the same states write again. The replica does not pass
for empty then, since it has installed other states before its first file.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

from ...messages import DELETE, TimelineState
from ..paxos.whole_states import put_state
from ..state.core import Core
from ..state.engine import TableFile
from ..state.native import loops
from ..state.rows import ROW_HEAD_BYTES, TimelineMeta, meta_key, rows_prefix
from ..state.timeline import IncomingState, Timeline

MOST_HEAD_ROWS = 32_000  # of one file: they wait in memory, and are written in one step
_SMALL_SHARE = 1 / 4  # of a full file. The engine never merges ingested files for their size, so few may be smaller.
_UNUSED = TimelineMeta()
_kind_of = itemgetter(ROW_HEAD_BYTES - 1)


class _Head(NamedTuple):
    """A state without its items. `needs_visit`: maintenance may find something to remove."""

    timeline: bytes
    state: IncomingState
    needs_visit: bool


@dataclass(slots=True)
class _Buffer:
    """A file with the items of `heads`, which ascend. `head_rows`: see `_head_rows`."""

    file: TableFile
    heads: list[_Head] = field(default_factory=list)
    head_rows: int = 0


class BulkInstall:
    """`watched`: the timelines that watches wait for."""

    def __init__(self, core: Core, watched: Container[bytes]) -> None:
        self._core = core
        self._watched = watched
        self._buffer: _Buffer | None = None
        self._put_bytes = self._put_head_rows = 0  # since the last small file: they show whether files would fill up

    def are_known(self, keys: list[bytes]) -> list[bool]:
        """Return for each timeline whether the replica may have heard of it."""
        core = self._core
        meta_rows = core.engine.get_many(list(map(meta_key, keys)))
        return [
            bool(meta_row) or core.holds(key) or key in self._watched or core.quarantine.has_timelines
            for key, meta_row in zip(keys, meta_rows, strict=True)
        ]

    def put(self, states: list[TimelineState]) -> int:
        """Install states in one write. Return its engine batch."""
        for state in states:  # first, since it may read, and each read commits
            self._put_receipts(state)
        self._core.is_half_written = True
        for state in states:
            self._core.engine.put_all(_row_names(state), state.rows)
            self._put_bytes += sum(map(len, state.rows))
            self._put_head_rows += _head_rows(state)
        return self._put_heads(list(map(_head_of, states)))

    def try_buffer(self, state: TimelineState) -> bool:
        """Add a state to the file, or begin one. Return False if it has to be `put` instead."""
        self.end_file_from(state.timeline)
        buffer = self._buffer or self._new_buffer()
        if buffer is None:
            return False
        self._put_receipts(state)
        buffer.heads.append(_head_of(state))
        self._buffer = buffer  # only now: it is never without a head
        buffer.file.add(_row_names(state), state.rows)
        buffer.head_rows += _head_rows(state)
        if buffer.file.nbytes >= self._core.settings.table_file_bytes or buffer.head_rows >= MOST_HEAD_ROWS:
            self.end_file()
        return True

    def make_way(self) -> None:
        """Called before rows are written in another way: a file that reaches across them would be rewritten."""
        if self._buffer is not None and not self._is_small(self._buffer.file.nbytes):
            self.end_file()

    def end_file_from(self, key: bytes) -> None:
        """End the file if it has this timeline or a greater one."""
        if self._buffer is not None and key <= self._buffer.heads[-1].timeline:
            self.end_file()

    def end_file(self) -> None:
        """Install the buffered states; drop them all if the replica has heard of one meanwhile, as from a peer."""
        if self._buffer is None:
            return
        buffer, self._buffer = self._buffer, None
        if self._is_small(buffer.file.nbytes):
            self._put_bytes = self._put_head_rows = 0
        if any(self.are_known([head.timeline for head in buffer.heads])):
            buffer.file.discard()
            return
        buffer.file.ingest()
        self._core.is_half_written = True
        self._put_heads(buffer.heads)

    def _is_small(self, nbytes: int) -> bool:
        return nbytes < _SMALL_SHARE * self._core.settings.table_file_bytes

    def _new_buffer(self) -> _Buffer | None:
        """Begin a file, if the states so far suggest that it will fill up, and the engine takes one."""
        of_most_heads = self._put_bytes * MOST_HEAD_ROWS // max(self._put_head_rows, 1)
        if self._is_small(self._put_bytes) or of_most_heads < self._core.settings.table_file_bytes:
            return None
        file = self._core.engine.begin_file()
        return None if file is None else _Buffer(file)

    def _put_receipts(self, state: TimelineState) -> None:
        if state.request_ids:
            rows = zip(state.row_keys, state.rows, strict=True)
            self._core.receipts.restore(state.timeline, state.request_ids, rows)

    def _put_heads(self, heads: list[_Head]) -> int:
        """Give timelines their versions, which ends a half-written batch. Return that batch."""
        core = self._core
        core.versions.forget(head.timeline for head in heads)  # the cache may know them as empty
        timelines = [Timeline(head.timeline, _UNUSED) for head in heads]
        now_us = core.wall_us()
        for timeline, head in zip(timelines, heads, strict=True):
            assert head.state.version > 0, "a state has a version"
            put_state(core, timeline, head.state, now_us)
            if head.needs_visit:
                core.trim_queue.note(timeline.key)
            else:
                timeline.checked = head.state.version
        core.engine.put_all(*loops.meta_rows(timelines))
        core.journal.skip()
        core.is_half_written = False
        core.counters.add("states_installed", len(heads))
        core.copied_batch = core.engine.sequence  # whoever loads one of them waits for it
        return core.copied_batch


def first_state(piece: TimelineState) -> IncomingState:
    """Return the state that begins with a piece, without its rows."""
    state = IncomingState(
        piece.version, wiped=piece.wiped, deleted_spans=piece.deleted_spans, request_ids=piece.request_ids
    )
    if len(piece.request_ids) < piece.version:
        state.forgotten = piece.forgotten
    return state


def _head_of(state: TimelineState) -> _Head:
    incoming = first_state(state)
    incoming.first_row = state.row_keys[0] if state.rows else b""
    has_deletions = state.wiped or state.deleted_spans or DELETE in map(_kind_of, state.rows)
    return _Head(state.timeline, incoming, bool(state.request_ids or has_deletions))


def _head_rows(state: TimelineState) -> int:
    """Return the number of rows that a state has beside its items: its meta row, and its log."""
    return 1 + len(state.request_ids)


def _row_names(state: TimelineState) -> Iterator[bytes]:
    return map(rows_prefix(state.timeline).__add__, state.row_keys)
