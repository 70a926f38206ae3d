"""Replicas of a group compact in turns, so that a majority always has a free disk."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ..drive import drive
from ..effects import Call, Script
from ..messages import AskTurn, Turn
from .context import NodeContext

CALL_S = 2.0  # a peer that does not respond by then has no say
AGAIN_S = 0.1
LONGEST_WAIT_S = 300.0  # a peer's disk may hang


class Turns:
    """The turns of one replica. Of two that ask at the same time, the one with the lower number goes first."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._has_turn = False
        self._is_asking = False

    def answer(self, message: AskTurn) -> Turn:
        """Tell a peer whether it may compact."""
        if message.replica < self._node.number:
            self._is_asking = False  # the answers that are under way no longer count
        return Turn(not (self._has_turn or self._is_asking))

    @asynccontextmanager
    async def taken(self) -> AsyncIterator[None]:
        """Wait for a turn, and have it within the block."""
        deadline = self._node.now() + LONGEST_WAIT_S
        try:
            while not await drive(self._ask(), self._node.carrier):
                if self._node.now() >= deadline:
                    break
                await asyncio.sleep(AGAIN_S)
            self._has_turn = True
            yield
        finally:
            self._has_turn = self._is_asking = False

    def _ask(self) -> Script[bool]:
        calls = [Call(peer, AskTurn(self._node.number), CALL_S) for peer in self._node.peers().values()]
        self._is_asking = True
        answers = (yield calls) if calls else []
        self._has_turn = self._is_asking and Turn(False) not in answers
        self._is_asking = False
        return self._has_turn
