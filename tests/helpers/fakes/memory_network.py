"""An in-memory network for tests: the same frames, no sockets, and faults on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass

from timetier.cluster.errors import ProtocolError
from timetier.cluster.infra.transports.base import CallError, Handler, Then, answer_frame, begin_task, decode_answer
from timetier.cluster.model.messages import Message, encode
from timetier.cluster.model.placement.address import Address

MAX_HELD = 10_000  # messages on one held link; further ones are dropped


@dataclass(eq=False)
class _Exchange:
    """One frame in transit, and its reply (None for a one-way message)."""

    source: str
    target: str
    frame: bytes
    answer: asyncio.Future[Message] | None
    reply: bytes | None = None  # set when the handler has responded

    def fail(self, reason: str) -> None:
        if self.answer is not None and not self.answer.done():
            self.answer.set_exception(CallError(reason, sent=True))


class MemoryNetwork:
    """Nodes by name, on one event loop. Every frame is encoded and decoded, as on a socket.

    Faults between two nodes act in both directions:
    `cut`   connections end: calls in flight fail at once (they may have been executed), further ones are not sent
    `hold`  messages and replies are queued, in order, until `heal`: callers only see their time-outs
    `kill`  a node's handlers are cancelled, its calls in flight fail; it is back when it is registered again
    """

    def __init__(self) -> None:
        self._handlers: dict[str, Handler] = {}
        self._cut: set[frozenset[str]] = set()
        self._held: dict[frozenset[str], list[_Exchange]] = {}
        self._under_way: dict[_Exchange, None] = {}
        self._tasks: dict[asyncio.Task[None], str] = {}  # running handlers, and the node of each

    def register(self, name: str, handler: Handler) -> None:
        """Set the handler of the node `name`, also after a `kill`."""
        self._handlers[name] = handler

    def transport(self, name: str) -> MemoryTransport:
        """Return the transport of the node or client `name`."""
        return MemoryTransport(self, name)

    def cut(self, a: str, b: str) -> None:
        """End the connection of two nodes and prevent new ones."""
        self._cut.add(frozenset((a, b)))
        for exchange in list(self._under_way):
            if {exchange.source, exchange.target} == {a, b}:
                self._lose(exchange, f"the connection of {a} and {b} ended")

    def hold(self, a: str, b: str) -> None:
        """Queue all messages between two nodes until `heal`."""
        self._held.setdefault(frozenset((a, b)), [])

    def heal(self) -> None:
        """End all cuts and holds; held messages are delivered in order."""
        self._cut.clear()
        held, self._held = self._held, {}
        for exchanges in held.values():
            for exchange in exchanges:
                if exchange in self._under_way:
                    self._go_on(exchange)

    def kill(self, name: str) -> None:
        """Stop a node abruptly."""
        self._handlers.pop(name, None)
        for task, node in self._tasks.items():
            if node == name:
                task.cancel()
        for exchange in list(self._under_way):
            if exchange.target == name:
                self._lose(exchange, f"the connection to {name} ended")
            elif exchange.source == name:
                self._lose(exchange, f"{name} was killed")

    # ------------------------------------------------------------ used by the transports

    def unreachable(self, source: str, target: str) -> str | None:
        """Return why no connection is possible, or None if one is."""
        if target not in self._handlers:
            return f"{target} does not run"
        if frozenset((source, target)) in self._cut:
            return f"{source} is cut off from {target}"
        return None

    def deliver(self, exchange: _Exchange) -> None:
        """Deliver a frame to its target, now or after `heal`."""
        self._under_way[exchange] = None
        self._go_on(exchange)

    def end_calls(self, source: str) -> None:
        """Fail the calls of a transport that closes."""
        for exchange in list(self._under_way):
            if exchange.source == source:
                self._lose(exchange, "the transport is closed")

    def _lose(self, exchange: _Exchange, reason: str) -> None:
        """Drop an exchange; its handler continues to run."""
        self._under_way.pop(exchange, None)
        exchange.fail(reason)

    def _go_on(self, exchange: _Exchange) -> None:
        held = self._held.get(frozenset((exchange.source, exchange.target)))
        if held is not None:
            if len(held) < MAX_HELD:
                held.append(exchange)
            else:
                self._lose(exchange, "too many messages are held")
        elif exchange.reply is None:
            task = asyncio.get_running_loop().create_task(self._answer(exchange))
            self._tasks[task] = exchange.target
            task.add_done_callback(self._tasks.pop)
        else:
            self._hand_over(exchange, exchange.reply)

    async def _answer(self, exchange: _Exchange) -> None:
        handler = self._handlers.get(exchange.target)
        if handler is None:  # killed meanwhile
            self._lose(exchange, f"the connection to {exchange.target} ended")
            return
        try:
            exchange.reply = await answer_frame(handler, exchange.frame)
        except ProtocolError as error:
            self._lose(exchange, f"the connection to {exchange.target} ended: {error}")
            return
        if exchange not in self._under_way:
            return
        if exchange.answer is None:
            self._under_way.pop(exchange)
        else:
            self._go_on(exchange)

    def _hand_over(self, exchange: _Exchange, reply: bytes) -> None:
        self._under_way.pop(exchange, None)
        answer = exchange.answer
        if answer is None or answer.done():  # the caller timed out
            return
        try:
            answer.set_result(decode_answer(reply))
        except ProtocolError as error:
            exchange.fail(f"the connection to {exchange.target} ended: {error}")


class MemoryTransport:
    """A `Transport` on a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, name: str) -> None:
        self._network = network
        self._name = name
        self._closed = False

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Return the response of `node`. Raises CallError if there is none in time."""
        frame = encode(message)
        reason = "the transport is closed" if self._closed else self._network.unreachable(self._name, node)
        if reason is not None:
            raise CallError(reason, sent=False)
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._network.deliver(_Exchange(self._name, node, frame, answer))
        try:
            async with asyncio.timeout(timeout_s):
                return await answer
        except TimeoutError:
            raise CallError(f"no answer from {node} within {timeout_s:.3f} s", sent=True) from None

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`."""
        begin_task(self.call(node, message, timeout_s), then)

    def send(self, node: str, message: Message) -> bool:
        """Send a one-way message, in order per node."""
        frame = encode(message)
        if self._closed or self._network.unreachable(self._name, node) is not None:
            return False
        self._network.deliver(_Exchange(self._name, node, frame, None))
        return True

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Do nothing: on this network a name is the address."""

    async def close(self) -> None:
        """Close; calls in flight end with CallError."""
        self._closed = True
        self._network.end_calls(self._name)
