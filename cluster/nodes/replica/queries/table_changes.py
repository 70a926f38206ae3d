"""A replica's answers about the changed timelines of one table (*pure*); see `catalog/table_changes.py`."""

from __future__ import annotations

from itertools import repeat

import numpy as np

from ....errors import InvalidRequest, Unavailable
from ....model.keys import bucket_of
from ....model.messages import IS_OPEN, NO_BALLOT, AskTableChanges, OwnersList, TableChanges, pack_i64
from ....model.messages.owners import MAX_UNREAD
from ....model.timelines.partitions import ALL_PARTITIONS, PARTITIONS, numbers_in
from ..state.core import Core
from ..state.sink_bounds import table_prefix
from ..state.timeline import Timeline
from .bulk_reads import meta_rows_of_table, versions_of
from .owners import MAX_TIMELINES
from .slices import Slices

SLICES_PER_SCAN = 80  # in one answer


def changes_of_table(core: Core, message: AskTableChanges, placed: int) -> Slices[tuple[TableChanges, int]]:
    """Return the answer, and the engine batch that must be durable first. `placed`: the placement version."""
    if message.partitions:
        core.journal.keep_for_clients()
    is_whole, partitions = core.journal.reaches(message.since), message.partitions or ALL_PARTITIONS
    answer = TableChanges(core.journal.end(), False, is_whole, [], None, placed, core.incarnations())
    if not is_whole:
        return answer, 0
    answer.unread = None if message.unread is None else []
    head, versions = table_prefix(b"", message.table), _Versions(core, answer.unread)
    names, answer.reached, answer.more = core.journal.read(message.since, head, message.limit, partitions)
    for count, key in enumerate([*(message.unread or ()), *names], 1):
        if bucket_of(key) in core.owned:
            answer.changed.append(versions.of(key))
        if not count % core.settings.slice_rows:
            yield
    if message.scan:
        answer.listed = yield from _scan(core, message, versions)
    return answer, versions.after


class _Versions:
    """Reads the versions of timelines without loading them. `after`: the engine batch that these depend on."""

    def __init__(self, core: Core, unread: list[bytes] | None) -> None:
        self.after = 0
        self._core = core
        self._unread = unread

    def of(self, key: bytes) -> tuple[bytes, int, bool]:
        """Return a row of `TableChanges.changed`. That of a timeline in quarantine says nothing. Raises Unavailable."""
        try:
            timeline = self._core.timelines.read_only(key)
        except Unavailable:
            if self._unread is None or len({key, *self._unread}) > MAX_UNREAD:
                raise
            if key not in self._unread:
                self._unread.append(key)
            return key, 0, False
        return self._row_of(timeline)

    def of_meta_rows(self, keys: list[bytes], rows: list[bytes]) -> list[tuple[bytes, int, bool]]:
        """Do the same for many."""
        try:
            versions, timelines = versions_of(self._core, keys, rows)
        except Unavailable:
            return list(map(self.of, keys))
        found = list(zip(keys, versions, repeat(False)))
        for at, timeline in timelines.items():
            found[at] = self._row_of(timeline)
        return found

    def _row_of(self, timeline: Timeline) -> tuple[bytes, int, bool]:
        self.after = max(self.after, timeline.last_write_batch)
        return timeline.key, timeline.chosen, timeline.accepted != NO_BALLOT


def _scan(core: Core, message: AskTableChanges, versions: _Versions) -> Slices[OwnersList]:
    """List the next timelines of a table. Every timeline with any state has a meta row. Raises InvalidRequest."""
    if len(message.scan) < 4 or message.limit < 1:
        raise InvalidRequest(f"malformed AskTableChanges: scan={message.scan!r}, limit={message.limit}")
    owned = np.flatnonzero(core.owned.mask)
    buckets = owned[np.isin(owned % PARTITIONS, numbers_in(message.partitions or ALL_PARTITIONS))].tolist()
    head, at, limit = table_prefix(b"", message.table), message.scan, min(message.limit, MAX_TIMELINES)
    found: list[tuple[bytes, int, bool]] = []
    for _ in range(SLICES_PER_SCAN):
        most = min(limit - len(found), 2 * core.settings.slice_rows)
        keys, rows, at, _ = yield from meta_rows_of_table(core, head, buckets, at, most)
        found += versions.of_meta_rows(keys, rows)
        if not at or len(found) >= limit:
            break
        yield
    core.counters.add("owners_listed", len(found))
    keys = [key for key, _, _ in found]
    chosen = pack_i64([version for _, version, _ in found])
    flags = bytes([IS_OPEN * is_open for _, _, is_open in found])
    return OwnersList(keys, chosen, flags, b"", b"", b"", at, core.incarnations())
