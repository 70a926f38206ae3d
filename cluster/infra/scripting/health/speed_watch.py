"""Measures the nodes of a group when a request to one of them is late. `suspicion.py` judges them.

It costs nothing while calls are quick. A late one starts rounds of pings to its node's group, which are few and do not
grow with the number of calls. So unlike requests that are sent twice, they can't feed an overload.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

import msgspec

from ....model.messages import (
    AskChosen,
    AskCutRanks,
    AskExcerpts,
    AskItems,
    AskNewestRows,
    AskOverlay,
    AskSame,
    AskVersions,
    BlockRead,
    Check,
    Dump,
    DumpCut,
    FileInfo,
    FileRead,
    Message,
    Ping,
    Pong,
    ReadFeed,
    ReadItems,
    ReadPages,
    ReadSpan,
    ReadSpans,
    Scan,
    Settle,
    Write,
)
from ....model.placement.topology import Topology
from ...transports.base import CallError, Then, Transport, resolve, use_secret
from ...transports.layer import TransportLayer
from .slow_nodes import MARGINS_S, Delays, delay_s, group_of
from .suspicion import Suspicion

LATE_S = min(MARGINS_S.values())
TICK_S = 0.1  # between two rounds while a node is in doubt
AVOIDING_S = 0.5  # between two rounds while a node is avoided
USUAL_S = 1.0  # between two rounds otherwise
PING_S = 2.0
IDLE_S = 2.0  # after the last call, rounds end

_PING = Ping()
_READS = (ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans)
_OF_READERS = (AskNewestRows, AskExcerpts, AskSame, AskVersions, BlockRead, Check, Settle)
_OF_JOBS = (AskChosen, AskCutRanks, AskItems, AskOverlay, Dump, DumpCut, FileInfo, FileRead, Scan)
_WATCHED = frozenset({Write, *_READS, *_OF_READERS, *_OF_JOBS})
"""Requests that another node can take over, and that don't wait for events."""


class _Call(msgspec.Struct, eq=False):
    node: str
    began: float
    then: Then
    is_write: bool


class _Group:
    """A group that has had rounds. `pinged_at`: when the last one began; infinite until it has ended."""

    def __init__(self, nodes: tuple[str, ...]) -> None:
        self.nodes = nodes
        self.pinged_at = -math.inf


class SpeedWatch(TransportLayer):
    """A transport that reports delays to `suspicion`. Calls that wait for a slow node then fail, and so move on.

    Writes keep waiting. Giving one up would leave its outcome unknown, which the next replica can't always resolve.

    `topology`: returns the current one. `now`: monotonic seconds. `is_watching`: a node is in doubt or avoided, so that
    rounds go on for as long as there are calls.
    """

    def __init__(
        self, transport: Transport, suspicion: Suspicion, topology: Callable[[], Topology], now: Callable[[], float]
    ) -> None:
        super().__init__(transport)
        self.is_watching = False
        self._suspicion = suspicion
        self._topology = topology
        self._now = now
        self._calls: dict[_Call, None] = {}
        self._late: dict[str, None] = {}  # nodes whose calls have ended late since the last tick
        self._groups: dict[tuple[str, ...], _Group] = {}
        self._called_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    @property
    def below(self) -> Transport:
        """The transport that it wraps."""
        return self._transport

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Return the response of `node`. Raises CallError."""
        if type(message) not in _WATCHED:
            return await self._transport.call(node, message, timeout_s)
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self.begin(node, message, timeout_s, partial(resolve, answer))
        return await answer

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`."""
        if type(message) not in _WATCHED:
            self._transport.begin(node, message, timeout_s, then)
            return
        self._called_at = now = self._now()
        call = _Call(node, now, then, type(message) is Write)
        self._calls[call] = None
        try:
            self._transport.begin(node, message, timeout_s, partial(self._ended, call))
        except BaseException:
            self._calls.pop(call, None)
            raise
        if self._timer is None and not self._is_stopped:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def follow(self, node: str, message: Message, wait: Callable[[Then], None], then: Then) -> None:
        """Watch a request that was sent past this transport. `wait`: passes on its outcome."""
        call = _Call(node, self._now(), then, type(message) is Write)
        self._calls[call] = None
        wait(partial(self._ended, call))

    def note_call(self, node: str, took_s: float) -> None:
        """Record a call that went past this transport. It has to hear of late ones, and of some while `is_watching`."""
        self._called_at = self._now()
        if took_s > LATE_S:
            self._late[node] = None
        self._tick_again(True)

    def use_secret(self, secret: bytes) -> None:
        """Let the transport below connect with another secret."""
        use_secret(self._transport, secret.hex())

    def stop(self) -> None:
        """Send no further pings."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        """Stop, and close the transport below."""
        self.stop()
        await self._transport.close()

    def _ended(self, call: _Call, outcome: Message | Exception) -> None:
        if call in self._calls:
            del self._calls[call]
            if self._now() - call.began > LATE_S:
                self._late[call.node] = None
            call.then(outcome)

    # ------------------------------------------------------------ rounds

    def _tick(self) -> None:
        self._timer, now, topology = None, self._now(), self._topology()
        late, self._late = self._late, {}
        late |= {call.node: None for call in self._calls if now - call.began > LATE_S}
        self.is_watching = False
        if not (late or self._groups):
            self._tick_again(bool(self._calls))
            return
        troubled = [nodes for node in late if (nodes := group_of(node, topology))]
        self._groups |= {nodes: _Group(nodes) for nodes in troubled if nodes not in self._groups}
        for group in list(self._groups.values()):
            if group_of(group.nodes[0], topology) != group.nodes:
                self._suspicion.forget_group(self._groups.pop(group.nodes).nodes)
                continue
            speeds = self._suspicion.speeds(group.nodes)
            pause_s = TICK_S / 2 if speeds.is_in_doubt else AVOIDING_S if speeds.slow else USUAL_S
            self.is_watching |= pause_s < USUAL_S
            if now >= group.pinged_at + pause_s and (pause_s < USUAL_S or group.nodes in troubled):
                self._begin_round(group, now)
        self._tick_again(bool(self._calls or late) or (self.is_watching and now < self._called_at + IDLE_S))

    def _tick_again(self, is_needed: bool) -> None:
        if is_needed and self._timer is None and not self._is_stopped:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _begin_round(self, group: _Group, began: float) -> None:
        if any(map(self._suspicion.is_down, group.nodes)):  # it takes all of them to judge one
            return
        delays: dict[str, float] = {}
        silent: list[str] = []

        def on_pong(node: str, outcome: Message | Exception) -> None:
            if isinstance(outcome, Pong):
                delays[node] = delay_s(outcome, self._now() - began)
            else:
                silent.append(node)
            if len(delays) + len(silent) == len(group.nodes):
                group.pinged_at = began + USUAL_S if silent else began
                if not silent and self._groups.get(group.nodes) is group:
                    self._end_round(group, delays)

        group.pinged_at = math.inf
        for node in group.nodes:
            try:
                self._transport.begin(node, _PING, PING_S, partial(on_pong, node))
            except Exception as error:
                on_pong(node, error)

    def _end_round(self, group: _Group, delays: Delays) -> None:
        if slow := self._suspicion.note_round(group.nodes, delays):
            for call in [call for call in self._calls if call.node == slow and not call.is_write]:
                self._ended(call, CallError(f"{call.node} is much slower than its peers", sent=True))
        self._tick_again(self._suspicion.speeds(group.nodes).is_in_doubt and self._now() < self._called_at + IDLE_S)
