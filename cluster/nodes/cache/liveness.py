"""Liveness of nodes: any response proves that a node is alive.

A busy node responds in the order of the requests, so a `Ping` waits behind the work that it already has. As long as it
responds to anything, it is working, and its requests are not moved to another node.
"""

from __future__ import annotations

from functools import partial

from ...infra.transports.base import Then, Transport
from ...infra.transports.layer import TransportLayer
from ...model.messages import Message, Ping, Pong
from .reader.read_timeouts import ReadTimeouts

_PONG = Pong()


class LivenessTransport(TransportLayer):
    """A transport on which any response of a node also answers a `Ping` to it.

    It reports response times to `timeouts`.
    """

    def __init__(self, transport: Transport, timeouts: ReadTimeouts) -> None:
        super().__init__(transport)
        self._timeouts = timeouts
        self._now = timeouts.clock
        self._pinged: set[str] = set()  # nodes with an outstanding ping
        self._waiting: dict[str, list[Then]] = {}  # by node, callbacks that wait for the ping

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Pass the call on to the transport below."""
        return await self._transport.call(node, message, timeout_s)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`."""
        if isinstance(message, Ping):
            self._ping(node, message, timeout_s, then)
            return
        began = self._now()
        self._transport.begin(node, message, timeout_s, partial(self._on_response, node, began, then))

    def _ping(self, node: str, message: Ping, timeout_s: float, then: Then) -> None:
        """Ping a node; concurrent pings to it share the response."""
        self._waiting.setdefault(node, []).append(then)
        self._send_ping(node, message, timeout_s)

    def _send_ping(self, node: str, message: Ping, timeout_s: float) -> None:
        if node not in self._pinged:
            self._pinged.add(node)
            began = self._now()
            self._transport.begin(node, message, timeout_s, partial(self._on_pong, node, began))

    def _on_pong(self, node: str, began: float, outcome: Message | Exception) -> None:
        self._pinged.discard(node)
        if isinstance(outcome, Exception):
            for then in self._waiting.pop(node, []):
                then(outcome)
        else:
            if isinstance(outcome, Pong) and outcome.majority_flush_us:
                self._timeouts.flushes.note(self._now(), outcome.majority_flush_us / 1e6)
            self._record_alive(node, began)

    def _on_response(self, node: str, began: float, then: Then, outcome: Message | Exception) -> None:
        if not isinstance(outcome, Exception):
            self._record_alive(node, began)
            if (took_s := self._now() - began) > self._timeouts.usual_s:
                self._send_ping(node, Ping(), 2 * took_s)  # only its answer says whether disks are the cause
        then(outcome)

    def _record_alive(self, node: str, began: float) -> None:
        """Record that a node responded to a request sent at `began`, and complete the pings that wait for it."""
        self._timeouts.note(node, began)
        if node in self._waiting:
            for then in self._waiting.pop(node):
                then(_PONG)

    async def close(self) -> None:
        """Do nothing: the transport below belongs to its creator."""
