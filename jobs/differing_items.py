"""Finds the items in which the replicas of a timeline differ, so that an operator can decide whom to trust. *Pure*."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from ..cluster.errors import Unavailable
from ..cluster.infra.scripting.effects import Script
from ..cluster.infra.scripting.replicas import Query, Timeouts
from ..cluster.model.keys import split_item_key
from ..cluster.model.messages import DELETE, Dump, Dumped
from ..cluster.model.placement.topology import Topology
from ..cluster.nodes.replica.state.rows import ROW_HEAD_BYTES, VERSION_BYTES, row_head_of, version_of
from ..cluster.operations.admin.compare import Difference

SHOWN_BYTES = 200
_PIECE_BYTES = 256 << 10
_CALL_S = 60.0


class ItemCopy(NamedTuple):
    """One replica's row. `excerpt`: of its value of `size` bytes, from the item's `offset` on."""

    version: int
    written_us: int
    is_deleted: bool
    size: int
    excerpt: bytes


@dataclass(frozen=True, slots=True)
class DifferingItem:
    """`copies`: by replica; None if it has no row. `offset`: a little before the first byte in which values differ."""

    timestamp: int
    id: bytes
    offset: int
    copies: dict[int, ItemCopy | None]


def differing_items(topology: Topology, difference: Difference, limit: int) -> Script[list[DifferingItem]]:
    """Return the oldest items whose rows differ, at the version that was compared. Raises Unavailable."""
    version = max(report.version for report in difference.reports.values())
    readers = {
        replica: _RowReader(topology.storage_node(difference.group, replica), difference.timeline, version)
        for replica, report in sorted(difference.reports.items())
        if report.version == version
    }
    found: list[DifferingItem] = []
    while len(found) < limit:
        for reader in readers.values():
            yield from reader.fill()
        keys = [reader.rows[0].key for reader in readers.values() if reader.rows]
        if not keys:
            break
        rows = {replica: reader.take(min(keys)) for replica, reader in readers.items()}
        if len(set(rows.values())) > 1:
            found.append(_described(min(keys), rows))
    return found


class _Row(NamedTuple):
    key: bytes
    version: int
    written_us: int
    kind: int
    value: bytes


class _RowReader:
    """The newest row of each item on one replica, a piece at a time."""

    def __init__(self, node: str, timeline: bytes, version: int) -> None:
        self.rows: deque[_Row] = deque()
        self._node = node
        self._query: Dump | None = Dump(timeline, _PIECE_BYTES, version)

    def fill(self) -> Script[None]:
        while not self.rows and (query := self._query) is not None:
            answer = yield from Query(query, Dumped, Timeouts(_CALL_S)).ask(self._node)
            state = answer.states[0] if answer.states and answer.whole else None
            if state is None or (state.timeline, state.version) != (query.cursor, query.at):
                raise Unavailable("the timeline has changed too much since it was compared: verify again")
            for name, row in zip(state.row_keys, state.rows, strict=True):
                self.rows.append(_Row(name[:-VERSION_BYTES], version_of(name), *row_head_of(row), row[ROW_HEAD_BYTES:]))
            self._query = Dump(query.cursor, _PIECE_BYTES, query.at, answer.row_cursor) if state.more else None

    def take(self, key: bytes) -> _Row | None:
        return self.rows.popleft() if self.rows and self.rows[0].key == key else None


def _described(key: bytes, rows: dict[int, _Row | None]) -> DifferingItem:
    values = [row.value for row in rows.values() if row is not None]
    low, high = min(values), max(values)
    first = next((at for at, byte in enumerate(low) if byte != high[at]), 0 if low == high else len(low))
    offset = max(0, first - SHOWN_BYTES // 2)

    def copy_of(row: _Row) -> ItemCopy:
        excerpt = row.value[offset : offset + SHOWN_BYTES]
        return ItemCopy(row.version, row.written_us, row.kind == DELETE, len(row.value), excerpt)

    copies = {replica: None if row is None else copy_of(row) for replica, row in rows.items()}
    return DifferingItem(*split_item_key(key), offset, copies)
