"""Sends the states of a restore to all replicas of their groups, while the next ones are being decoded."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from ....model.messages import TimelineState

_OBJECT_BYTES = 100  # memory of a row, an entry's ids or a state, beside their content
_RECEIPT_WEIGHT = 8  # a replica takes so many times as long for a byte of receipts, and serves nobody meanwhile
_BYTES_A_TURN = 1 << 17  # after so many, the messages under way get a turn of the event loop


@dataclass(slots=True)
class _Message:
    states: list[TimelineState] = field(default_factory=list)
    nbytes: int = 0


class StateSender:
    """Collects states in rounds of about `round_bytes` of memory. One round is under way while the next is collected.

    Each replica gets its states in order. `send(node, states)` returns when that replica has them.
    """

    def __init__(
        self,
        send: Callable[[str, list[TimelineState]], Awaitable[object]],
        nodes_of: Callable[[int], Sequence[str]],
        *,
        message_bytes: int,
        round_bytes: int,
    ) -> None:
        self._send = send
        self._nodes_of = nodes_of
        self._message_bytes = message_bytes
        self._round_bytes = round_bytes
        self._waiting: dict[int, list[_Message]] = {}  # by storage group
        self._waiting_bytes = 0
        self._next_turn = _BYTES_A_TURN
        self._under_way: list[asyncio.Task[None]] = []

    async def add(self, group: int, state: TimelineState, nbytes: int) -> None:
        """Queue a state of that size. Raises the errors of `send`, for earlier states."""
        messages = self._waiting.setdefault(group, [])
        weight = nbytes + _RECEIPT_WEIGHT * len(state.receipts or b"")
        if not messages or messages[-1].nbytes + weight > self._message_bytes:
            messages.append(_Message())
        messages[-1].states.append(state)
        messages[-1].nbytes += weight
        self._waiting_bytes += nbytes + _OBJECT_BYTES * (1 + len(state.rows) + len(state.request_ids))
        if self._waiting_bytes >= self._round_bytes:
            await self._begin_round()
        elif self._waiting_bytes >= self._next_turn:
            self._next_turn = self._waiting_bytes + _BYTES_A_TURN
            await asyncio.sleep(0)

    async def finish(self) -> None:
        """Return when all replicas have all their states. Raises the errors of `send`."""
        await self._begin_round()
        await asyncio.gather(*self._under_way)

    async def close(self) -> None:
        """Give up what is under way, after an error."""
        for task in self._under_way:
            task.cancel()
        await asyncio.gather(*self._under_way, return_exceptions=True)

    async def _begin_round(self) -> None:
        await asyncio.gather(*self._under_way)
        self._under_way = [
            asyncio.create_task(self._send_all(node, messages))
            for group, messages in self._waiting.items()
            for node in self._nodes_of(group)
        ]
        self._waiting = {}
        self._waiting_bytes = 0
        self._next_turn = 0

    async def _send_all(self, node: str, messages: list[_Message]) -> None:
        for message in messages:
            await self._send(node, message.states)
