"""Tables whose writes a node refuses for a moment, since their unit changes (`catalog/unit_change.py`)."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from ...errors import Unavailable
from ...model.keys import is_internal, main_table
from ...model.messages import PauseTables, TablesPaused
from ..replica.replica import Replica
from .context import NodeContext

_LONGEST_S = 600.0
_MOST_PAUSES = 100


class PausedTables:
    """`pauses`: by name, their tables and their ends. They end by themselves, since whoever asked may have died."""

    def __init__(self, node: NodeContext) -> None:
        self.pauses: dict[bytes, tuple[list[str], float]] = {}
        self._node = node

    def answer(self, replica: Replica, message: PauseTables) -> TablesPaused:
        """Begin, renew or end a pause. Raises Unavailable."""
        self._forget_ended()
        if self.pauses.pop(message.name, None) is None and len(self.pauses) >= _MOST_PAUSES:
            raise Unavailable("too many tables change their units at once")
        if message.tables:
            self.pauses[message.name] = message.tables, self._node.now() + min(message.seconds, _LONGEST_S)
        queued = replica.core.timelines.occupied() if message.tables and replica.proposer.answers.queued else ()
        busy = {_table_of(timeline) for timeline in self._of(message.tables, queued)}
        return TablesPaused(self._node.topology.epoch, sorted(busy))

    def refused(self, timelines: list[bytes]) -> set[bytes]:
        """Return those of a message's timelines that must wait."""
        self._forget_ended()
        return self._of({table for tables, _ in self.pauses.values() for table in tables}, timelines)

    def _of(self, tables: Collection[str], timelines: Iterable[bytes]) -> set[bytes]:
        own = self._node.topology.tables

        def is_meant(table: str) -> bool:
            return bool(table) and not is_internal(table) and (table in tables or ("" in tables and table not in own))

        return {timeline for timeline in timelines if is_meant(_table_of(timeline))}

    def _forget_ended(self) -> None:
        now = self._node.now()
        self.pauses = {name: pause for name, pause in self.pauses.items() if pause[1] > now}


def _table_of(timeline: bytes) -> str:
    """Return "" for a system timeline, and for most invalid keys."""
    return main_table(timeline[5 : 5 + timeline[4]].decode(errors="replace")) if len(timeline) > 5 else ""
