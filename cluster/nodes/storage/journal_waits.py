"""Requests that wait until the replica's journal names a timeline of their table (`AwaitTableChanges`)."""

from __future__ import annotations

import asyncio

from ...base.support.admission import overloaded
from ...model.messages import AwaitTableChanges, Pong
from ...model.timelines.partitions import partition_of
from ..replica.replica import Replica
from ..replica.state.sink_bounds import table_prefix
from .copying import ReplicaStep

MAX_WAITING = 10_000
LONGEST_WAIT_S = 60.0


class JournalWaits:
    """The waiting requests of one node. Those of a boot that has ended wait for their time-out: peers wake them."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._waiting: dict[bytes, dict[asyncio.Future[None], int]] = {}  # by table: the partitions of each request
        self._count = 0

    async def answer(self, replica: Replica, step: ReplicaStep, message: AwaitTableChanges) -> Pong:
        """Return the response once it is due. Raises Unavailable."""
        if self._count >= MAX_WAITING:
            raise overloaded(f"{self._name} is overloaded: {MAX_WAITING} requests wait for changes of tables")
        journal, head = replica.core.journal, table_prefix(b"", message.table)
        if not journal.reaches(message.since):
            return Pong()
        # This also ends the journal's generation, so the next change of any timeline is listed.
        names, _, more = step(lambda _: journal.read(message.since, head, 1, message.partitions))
        if names or more:
            return Pong()
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(head, {})[woken] = message.partitions
        self._count += 1
        journal.on_row = self._wake
        try:
            await asyncio.wait([woken], timeout=min(message.timeout_ms / 1_000, LONGEST_WAIT_S))
        finally:
            self._count -= 1
            del self._waiting[head][woken]
            if not self._waiting[head]:
                del self._waiting[head]
            if not self._count:
                journal.on_row = None
        return Pong()

    def _wake(self, timelines: list[bytes]) -> None:
        changed: dict[bytes, int] = {}  # by table: partitions
        for timeline in timelines:
            if (head := timeline[4 : 5 + timeline[4]]) in self._waiting:
                changed[head] = changed.get(head, 0) | 1 << partition_of(timeline)
        for head, partitions in changed.items():
            for woken, wanted in self._waiting[head].items():
                if partitions & wanted and not woken.done():
                    woken.set_result(None)
