"""Asks a storage node's peers for retention horizons that its replica may have missed.

A retention refuses all that its horizon hides, so a replica that lags needs no peer to judge a write. That ends when
the retention is raised or removed, which may also have happened while the node was down. So after a start and after a
change of the policies it asks, until a peer has the same horizons (`replica/paxos/expired_writes.py`).
"""

from __future__ import annotations

import asyncio

from ..messages import AskHorizons, Horizons
from ..scripting.drive import drive
from ..scripting.effects import Call, Script
from .context import NodeContext
from .life_cycle import LifeCycle

_ASK_TIMEOUT_S = 1.0
_AGAIN_S = 0.5
_IDLE_S = 3_600.0


class PeerHorizons:
    """The background task. `wake` is set for a new life of the replica, and for a new topology."""

    def __init__(self, node: NodeContext, life: LifeCycle) -> None:
        self.wake = asyncio.Event()
        self._node = node
        self._life = life

    def start(self) -> None:
        self._node.tasks.repeat("horizons", self._compare, wake=self.wake)

    async def _compare(self) -> float:
        """Return the pause until the next attempt."""
        self.wake.clear()
        if self._life.replica is None:
            return _AGAIN_S
        expired = self._life.replica.intake.expired
        if not expired.needs_peer:
            return _IDLE_S
        answer = await drive(self._ask(), self._node.carrier)
        if answer is not None and not self.wake.is_set():  # else it may be from before the latest change
            expired.hear(answer)
        return _AGAIN_S

    def _ask(self) -> Script[Horizons | None]:
        """One peer is enough: with this replica it is a majority."""
        for peer in self._node.peers().values():
            (answer,) = yield [Call(peer, AskHorizons(), _ASK_TIMEOUT_S)]
            if isinstance(answer, Horizons):
                return answer
        return None
