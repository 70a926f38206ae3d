"""Keeps the names of erased owners out of a backup, by leaving out their empty timelines.

A restored cluster has no such timeline then, and gives its first write a version above all earlier ones
(`timelines/version_bases.py`). A timeline stays while it is needed:

- Its version hides rows that cold blocks still have, until a purge or a round of erasure.
- A consumer group that knew the owner has yet to get the erasure as work.

Links list an owner also when they have no rows of it any more, and no replica answers by a link before it has that
owner's version. Links come first, and name owners by another hash than the records. So they lose all such entries,
which only serve replicas that lag: after a restore none does.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ....model.blocks.link import Link, encode_link
from ....model.keys import (
    is_parts_table,
    is_system,
    main_table,
    main_timeline,
    parts_table,
    split_timeline,
    timeline_hash,
)
from ....model.messages import PUT, TimelineState
from ....model.timelines.erasures import decode_record, record_id
from ....nodes.replica.state.rows import encode_row, written_of
from ..archive.format import SavedGroups, StoredState, read_group_rows
from ..archive.reader import link_in
from ..archive.target import Target

_State = TimelineState | StoredState

Erased = Mapping[bytes, Mapping[bytes, int]]
"""By table and `record_id`, the version of each erasure that no consumer group waits for."""


def find_erased(target: Target, saved: SavedGroups) -> Erased:
    """Return the erasures whose timelines a backup with these groups does not need. Blocks, and raises Corrupt."""
    records = {row.id: decode_record(row.value) for file in saved.erased for row in read_group_rows(target, file)}
    for group in saved.groups if records else ():
        prefix = f"{group.table}/".encode()
        rows = (row for file in group.positions for row in read_group_rows(target, file))
        positions = {prefix + row.id: int.from_bytes(row.value) for row in rows if prefix + row.id in records}
        for name, record in list(records.items()):
            position = positions.get(name, 0)
            if name.startswith(prefix) and position < record.version and (position or group.name in record.groups):
                del records[name]
    erased: dict[bytes, dict[bytes, int]] = {}
    for name, record in records.items():
        erased.setdefault(name.partition(b"/")[0], {})[name] = record.version
    return erased


class NameFilter:
    """Takes the states of one bucket in their order, and returns those that the backup is to have."""

    def __init__(self, erased: Erased) -> None:
        self._erased = erased
        self._links: dict[bytes, list[Link]] = {}  # by table, without the owners of whom they have no rows
        self._left_out: set[bytes] = set()  # timelines
        self._held: list[_State] = []  # the installments of a timeline that have had only receipts so far
        self._last_kept = b""  # its further installments are kept too

    def take(self, state: _State) -> list[_State]:
        if not self._erased:
            return [state]
        if is_system(state.timeline):
            assert isinstance(state, TimelineState), "links are never reused"
            return [msgspec.structs.replace(state, rows=list(map(self._system_row, state.row_keys, state.rows)))]
        _, table, owner = split_timeline(state.timeline)
        if is_parts_table(table):  # no item refers to them
            return [] if main_timeline(state.timeline) in self._left_out else [state]
        if not self._is_erased(state, table, owner):
            installments, self._held, self._last_kept = [*self._held, state], [], state.timeline
            return installments
        if isinstance(state, TimelineState) and state.more:
            self._held.append(state)
        else:
            self._held = []
            self._left_out.add(state.timeline)
        return []

    def _is_erased(self, state: _State, table: bytes, owner: bytes) -> bool:
        """Return whether a timeline is as its erasure has left it, so far, and has nothing in the cold tier."""
        if table not in self._erased or (state.items if isinstance(state, StoredState) else state.rows):
            return False
        version = (
            state.tables.timelines["version"][state.row].as_py() if isinstance(state, StoredState) else state.version
        )
        if version != self._erased[table].get(record_id(table.decode(), owner)):
            return False
        if self._last_kept == state.timeline:
            return False
        return not any(
            link.lists(timeline_hash(its_table, owner))
            for its_table in (table, parts_table(table))
            for link in self._links.get(its_table, ())
        )

    def _system_row(self, name: bytes, row: bytes) -> bytes:
        if (link := link_in(name, row)) is None or main_table(link.table) not in self._erased:
            return row
        if link.emptied:
            link = link.without_emptied()
            row = encode_row(written_of(row), PUT, encode_link(link))
        self._links.setdefault(link.table, []).append(link)
        return row
