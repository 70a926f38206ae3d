"""Asks a storage node's peers for retention horizons that its replica may have missed.

A retention refuses all that its horizon hides, so a replica that lags needs no peer to judge a write. That ends when
the retention is raised or removed, which may also have happened while the node was down. So after a start and after a
change of the policies it asks, until a peer has the same horizons (`replica/writes/expired_writes.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from ...errors import Unavailable
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query
from ...infra.transports.base import Reply
from ...model.messages import AskHorizons, Horizons
from .context import NodeContext
from .copying import GrowingTimeout
from .life_cycle import LifeCycle

_ASK_TIMEOUT_S, _LONGEST_TIMEOUT_S = 1.0, 16.0
_QUIET_S = 0.5
_LONGEST_WAIT_S = 0.25  # of a write
_MOST_WAITING = 64
_AGAIN_S = 0.5
_IDLE_S = 3_600.0


class PeerHorizons:
    """The background task, and the writes that wait for its first answer."""

    def __init__(self, node: NodeContext, life_cycle: LifeCycle) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._wake = asyncio.Event()
        self._is_outdated = False  # the answer that is under way may be from before the latest change
        self._timeout = GrowingTimeout(_ASK_TIMEOUT_S, _LONGEST_TIMEOUT_S)
        self._waiting: list[Callable[[], None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._node.tasks.repeat("horizons", self._compare, wake=self._wake)

    def note_change(self) -> None:
        """To be called for a new boot of the replica, and for a new topology."""
        self._is_outdated = True
        self._wake.set()

    def delays(self, write: Callable[[], object], reply: Reply) -> bool:
        """Ask now, and begin a write afterwards. Return False if too many wait.

        A replica that has heard no peer refuses most writes. Its peers may only just have started too, and would do the
        same.
        """
        if len(self._waiting) >= _MOST_WAITING:
            return False

        def begin() -> None:
            try:
                write()
            except Exception as error:
                reply(error)

        self._waiting.append(begin)
        self._timer = self._timer or asyncio.get_running_loop().call_later(_LONGEST_WAIT_S, self._end_waits)
        self._wake.set()
        return True

    def _end_waits(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, [], None
        for begin in waiting:
            begin()

    async def _compare(self) -> float:
        """Return the pause until the next attempt."""
        self._wake.clear()
        self._is_outdated = False
        if self._life_cycle.replica is None:
            return _AGAIN_S
        expired = self._life_cycle.replica.intake.expired
        if not expired.needs_peer:
            return _IDLE_S
        began = self._node.now()
        answer = await drive(self._first_answer(), self._node.transport)
        # A busy peer with many links may be slow, and until it has answered this replica is of little use. Peers that
        # are down say nothing about that, and a long time-out would only delay the next question after a lost one.
        if answer:
            self._timeout.reset()
        elif self._node.now() - began >= self._timeout.seconds:
            self._timeout.double()
        if answer is not None and not self._is_outdated:
            expired.hear(answer)
        if not (expired.has_heard_none and self._wake.is_set()):  # else the next attempt follows at once
            self._end_waits()
        return _AGAIN_S

    def _first_answer(self) -> Script[Horizons | None]:
        """One peer is enough: with this replica it is a majority."""
        for peer in self._node.peers().values():
            with suppress(Unavailable):
                return (yield from Query(AskHorizons(), Horizons, self._timeout.timeouts(_QUIET_S)).ask(peer))
        return None
