"""Lone calls: a short blocking call that has the store to itself runs its scripts in its caller's thread.

That saves two hand-overs between threads, a task, a batcher and its timers. The coroutines and scripts are the usual
ones (`support/callers.py`), and nothing here looks into a response. A round of a script goes over blocking connections
(`transports/blocking.py`). Once a node lacks one, is late or has gone, or the script pauses, the call moves to the
event loop with the requests that it has sent. There it goes on as if it had begun there, so no request is sent twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, TypeVar

import msgspec

from ...base.support.callers import Callers, Wait
from ...base.support.event_loop import monotonic
from ...infra.scripting.drive import Begun, OnPingReply, drive
from ...infra.scripting.effects import Call, CallFailed, Script, Sleep
from ...infra.scripting.health.speed_watch import LATE_S, TICK_S, SpeedWatch
from ...infra.scripting.view import View
from ...infra.transports.base import CallError, Then, Transport
from ...infra.transports.blocking import BlockingConnection, BlockingConnections
from ...infra.transports.direct import DirectTransport
from ...infra.transports.handshake import SPARE_CONNECTIONS
from ...infra.transports.layer import TransportLayer
from ...model.messages import Message
from .loop_thread import call_soon

T = TypeVar("T")

WAIT_S = 0.05  # for the responses of a round; less than the `quiet_s` after which nodes are pinged
_GRACE_S = 1.0  # that calls get to end by themselves when the store closes


class _Round(msgspec.Struct, eq=False):
    """One effect of a script. Awaiting it has the caller's thread `complete` it, or move to the loop.

    `sent`: for the first of its calls the connection, until there is an outcome. `answers`: for the script.
    """

    effect: list[Call] | Sleep
    complete: Callable[[_Round], bool]
    sent: list[BlockingConnection | Message | CallError | None] = []
    answers: list[Any] | None = None
    began: float = 0.0

    def __await__(self) -> Generator[Wait, None, None]:
        yield partial(self.complete, self)


class LoneCalls:
    """The lone calls of one store. Needs a running event loop. `heard`: see `OnPingReply`."""

    def __init__(self, view: View, watch: SpeedWatch, callers: Callers, heard: OnPingReply) -> None:
        self.connections = BlockingConnections(watch.below) if isinstance(watch.below, DirectTransport) else None
        self._view = view
        self._watch = watch
        self._callers = callers
        self._heard = heard
        self._loop = asyncio.get_running_loop()
        self._moved: set[asyncio.Task[Any]] = set()
        self._noted_at: dict[str, float] = {}  # when `SpeedWatch` was last told of a call to each node

    async def drive(self, script: Script[T], transport: Transport) -> T:
        """Run a script that begins in a caller's thread. `transport`: the store's."""
        complete: Callable[[_Round], bool] = self._complete if transport is self._watch else lambda _: False
        answers: list[Any] | None = None
        while True:
            try:
                this = _Round(script.send(answers), complete)
            except StopIteration as stop:
                result: T = stop.value
                return result
            try:
                await this
                if (answers := this.answers) is None:
                    return await self._take_over(script, this, transport)
            finally:
                for one in this.sent:
                    if type(one) is BlockingConnection:
                        one.close()

    def on_loop(self, work: Callable[[], object]) -> None:
        """Do some work now; from a caller's thread, leave it to the loop. See `View.on_loop`."""
        if self._callers.is_caller():
            call_soon(self._loop, work)
        else:
            work()

    async def close(self) -> None:
        """Close the connections, after the transport, and let the calls that have moved end."""
        if self.connections is not None:
            await self.connections.close()
        if self._moved:
            await asyncio.wait(self._moved, timeout=_GRACE_S)

    # ------------------------------------------------------------ in a caller's thread

    def _complete(self, this: _Round) -> bool:
        """Send the calls of a round, and wait for their responses. Return whether the script can go on."""
        calls, sent, connections = this.effect, this.sent, self.connections
        if isinstance(calls, Sleep) or connections is None:
            return False
        this.began = began = monotonic()
        waiting = []
        for call in calls:
            if (connection := connections.send(call.node, call.message)) is None:
                return self._ends_by_close(this, calls)
            sent.append(connection)
            waiting.append((call, connection))
        for at, (call, connection) in enumerate(waiting):
            if (outcome := connection.wait(began + min(WAIT_S, call.timeout_s))) is None:
                return self._ends_by_close(this, calls)
            sent[at] = outcome
            if isinstance(outcome, CallError):
                connection.close()
                return self._ends_by_close(this, calls)
            connections.release(connection)
            now = monotonic()
            if (now - began > LATE_S or self._watch.is_watching) and now >= self._noted_at.get(call.node, 0) + TICK_S:
                self._noted_at[call.node] = now  # on a busy machine most calls are late, and must not all wake the loop
                call_soon(self._loop, partial(self._watch.note_call, call.node, now - began))
        this.answers = sent
        return True

    def _ends_by_close(self, this: _Round, calls: list[Call]) -> bool:
        """Fail the calls of a store that was closed meanwhile: its loop may be gone. Return whether that is so."""
        if self._view.closing:
            reason, sent = "the store was closed", len(this.sent)
            this.answers = [CallFailed(call.node, reason, sent=at < sent) for at, call in enumerate(calls)]
        return this.answers is not None

    # ------------------------------------------------------------ on the loop

    async def _take_over(self, script: Script[T], this: _Round, transport: Transport) -> T:
        begun = Begun(this.effect)
        if this.began and self.connections is not None and not isinstance(this.effect, Sleep):
            if SPARE_CONNECTIONS.is_open(self._view.routing.topology.cluster_version):
                for call in this.effect[len(this.sent) :]:
                    self.connections.note_miss(call.node)
            if this.sent:
                begun = Begun(this.effect, min(monotonic() - this.began, WAIT_S))
                transport = _TakingOver(self._watch, self.connections, this.effect, this.sent, begun.waited_s)
        task = asyncio.current_task()
        assert task is not None, "it has moved"
        self._moved.add(task)
        try:
            return await drive(script, transport, self._heard, begun=begun)
        finally:
            self._moved.discard(task)


class _TakingOver(TransportLayer):
    """A transport that only awaits those of the `calls` that were `sent`, and takes their connections out of there."""

    def __init__(
        self,
        watch: SpeedWatch,
        connections: BlockingConnections,
        calls: list[Call],
        sent: list[BlockingConnection | Message | CallError | None],
        waited_s: float,
    ) -> None:
        super().__init__(watch)
        self._watch = watch
        self._connections = connections
        self._places = {(call.node, id(call.message)): at for at, call in enumerate(calls[: len(sent)])}
        self._sent = sent
        self._waited_s = waited_s

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a call, or go on with it."""
        if (at := self._places.pop((node, id(message)), None)) is None:
            self._watch.begin(node, message, timeout_s, then)
            return
        known, self._sent[at] = self._sent[at], None
        if isinstance(known, BlockingConnection):
            self._watch.note_call(node, self._waited_s)
            wait = partial(self._connections.take_over, known, timeout_s - self._waited_s)
            self._watch.follow(node, message, wait, then)
        elif known is not None:
            then(known)

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Return the response of `node`. Raises CallError."""
        return await self._watch.call(node, message, timeout_s)

    async def close(self) -> None:
        """Do nothing: the transport below is the store's."""
