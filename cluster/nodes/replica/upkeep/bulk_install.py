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

from ....model.keys import is_system
from ....model.messages import DELETE, TimelineState
from ..paxos.whole_states import put_state
from ..state import loops
from ..state.core import Core
from ..state.engine import TableFile
from ..state.rows import ROW_HEAD_BYTES, TimelineMeta, meta_key, rows_prefix
from ..state.saved_receipts import put_saved
from ..state.timeline import IncomingState, Timeline

MOST_SUMMARY_ROWS = 32_000  # of one file: they wait in memory, and are written in one step
_SMALL_SHARE = 1 / 4  # of a full file. The engine never merges ingested files for their size, so few may be smaller.
_UNUSED = TimelineMeta()
_kind_of = itemgetter(ROW_HEAD_BYTES - 1)


class _StateSummary(NamedTuple):
    """A state without its items. `needs_visit`: maintenance may find something to remove."""

    timeline: bytes
    state: IncomingState
    needs_visit: bool


@dataclass(slots=True)
class _Buffer:
    """A file with the items of `summaries`, which ascend. `summary_rows`: see `_summary_rows`."""

    file: TableFile
    summaries: list[_StateSummary] = field(default_factory=list)
    summary_rows: int = 0


class BulkInstall:
    """`watched`: the timelines that watches wait for."""

    def __init__(self, core: Core, watched: Container[bytes]) -> None:
        self._core = core
        self._watched = watched
        self._buffer: _Buffer | None = None
        # What `put` has written since the last small file. It shows whether files would fill up.
        self._unbuffered_bytes = 0
        self._unbuffered_summary_rows = 0

    def are_known(self, keys: list[bytes]) -> list[bool]:
        """Return for each timeline whether the replica may have heard of it."""
        core = self._core
        meta_rows = core.engine.get_many(list(map(meta_key, keys)))
        return [
            bool(meta_row) or core.timelines.holds(key) or key in self._watched or core.quarantine.has_timelines
            for key, meta_row in zip(keys, meta_rows, strict=True)
        ]

    def put(self, states: list[TimelineState]) -> int:
        """Install states in one write. Return its engine batch."""
        assert all(map(is_whole_and_of_items, states)), "only whole states of items are installed in bulk"
        for state in states:  # first, since it may read, and each read commits
            self._put_receipts(state)
        self._core.is_half_written = True
        for state in states:
            self._core.engine.put_all(_row_names(state), state.rows)
            self._unbuffered_bytes += sum(map(len, state.rows))
            self._unbuffered_summary_rows += _summary_rows(state)
        return self._give_versions(list(map(_summary_of, states)))

    def try_buffer(self, state: TimelineState) -> bool:
        """Add a state to the file, or begin one. Return False if it has to be `put` instead."""
        assert is_whole_and_of_items(state), "only whole states of items are installed in bulk"
        self.ingest_or_discard_from(state.timeline)
        buffer = self._buffer or self._new_buffer()
        if buffer is None:
            return False
        assert not buffer.summaries or buffer.summaries[-1].timeline < state.timeline, "the rows of a file ascend"
        self._put_receipts(state)
        buffer.summaries.append(_summary_of(state))
        self._buffer = buffer  # only now: it is never without a summary
        buffer.file.add(_row_names(state), state.rows)
        buffer.summary_rows += _summary_rows(state)
        if buffer.file.nbytes >= self._core.settings.table_file_bytes or buffer.summary_rows >= MOST_SUMMARY_ROWS:
            self.ingest_or_discard()
        return True

    def make_way(self) -> None:
        """Called before rows are written in another way: a file that reaches across them would be rewritten."""
        if self._buffer is not None and not self._is_small(self._buffer.file.nbytes):
            self.ingest_or_discard()

    def ingest_or_discard_from(self, key: bytes) -> None:
        """Do `ingest_or_discard` if the file has this timeline or a greater one."""
        if self._buffer is not None and key <= self._buffer.summaries[-1].timeline:
            self.ingest_or_discard()

    def ingest_or_discard(self) -> None:
        """Install the buffered states; drop them all if the replica has heard of one meanwhile, as from a peer."""
        if self._buffer is None:
            return
        buffer = self._buffer
        self._buffer = None
        if self._is_small(buffer.file.nbytes):
            self._unbuffered_bytes = 0
            self._unbuffered_summary_rows = 0
        if any(self.are_known([summary.timeline for summary in buffer.summaries])):
            buffer.file.discard()
            return
        buffer.file.ingest()
        self._core.is_half_written = True
        self._give_versions(buffer.summaries)

    def _is_small(self, nbytes: int) -> bool:
        return nbytes < _SMALL_SHARE * self._core.settings.table_file_bytes

    def _new_buffer(self) -> _Buffer | None:
        """Begin a file, if the states so far suggest that it will fill up, and the engine takes one."""
        of_most_summaries = self._unbuffered_bytes * MOST_SUMMARY_ROWS // max(self._unbuffered_summary_rows, 1)
        if self._is_small(self._unbuffered_bytes) or of_most_summaries < self._core.settings.table_file_bytes:
            return None
        file = self._core.engine.begin_file()
        return None if file is None else _Buffer(file)

    def _put_receipts(self, state: TimelineState) -> None:
        if state.receipts:
            put_saved(self._core, state.timeline, state.receipts)
        elif state.receipts is None and state.request_ids:
            rows = zip(state.row_keys, state.rows, strict=True)
            self._core.receipts.restore(state.timeline, state.request_ids, rows)

    def _give_versions(self, summaries: list[_StateSummary]) -> int:
        """Give timelines their versions, which ends a half-written batch. Return that batch."""
        core = self._core
        assert core.is_half_written, "rows without their versions are a half-written batch"
        assert not any(core.timelines.holds(one.timeline) for one in summaries), "a state in bulk replaces nothing"
        core.versions.forget(summary.timeline for summary in summaries)  # the cache may know them as empty
        timelines = [Timeline(summary.timeline, _UNUSED) for summary in summaries]
        now_us = core.wall_us()
        for timeline, summary in zip(timelines, summaries, strict=True):
            assert summary.state.version > 0, "a state has a version"
            put_state(core, timeline, summary.state, now_us)
            if summary.needs_visit:
                core.trim_queue.note(timeline.key)
            else:
                timeline.checked = summary.state.version
        core.engine.put_all(*loops.meta_rows(timelines))
        core.journal.skip()
        core.is_half_written = False
        core.counters.add("states_installed", len(summaries))
        core.copied_batch = core.engine.sequence  # whoever loads one of them waits for it
        return core.copied_batch


def first_state(installment: TimelineState) -> IncomingState:
    """Return the state that begins with an installment, without its rows."""
    state = IncomingState(
        installment.version,
        wiped=installment.wiped,
        deleted_spans=installment.deleted_spans,
        request_ids=installment.request_ids,
    )
    state.deletions = installment.deletions
    if len(installment.request_ids) < installment.version:
        state.forgotten = installment.forgotten
    return state


def is_whole_and_of_items(state: TimelineState) -> bool:
    """Return whether a state is in one installment, and not of links, which the replica has to apply."""
    return not (state.before or state.more or is_system(state.timeline))


def _summary_of(state: TimelineState) -> _StateSummary:
    incoming = first_state(state)
    incoming.first_row = state.row_keys[0] if state.rows else b""
    has_deletions = state.wiped or state.deleted_spans or DELETE in map(_kind_of, state.rows)
    return _StateSummary(state.timeline, incoming, bool(state.request_ids or has_deletions))


def _summary_rows(state: TimelineState) -> int:
    """Return the number of rows that a state has beside its items: its meta row, and its log."""
    return 1 + len(state.request_ids)


def _row_names(state: TimelineState) -> Iterator[bytes]:
    return map(rows_prefix(state.timeline).__add__, state.row_keys)
