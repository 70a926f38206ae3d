"""A watch through a gateway. It reads server-sent events (see `schema/events.py`) and reconnects automatically.

The next event is read only after all earlier changes have been consumed. A slow reader therefore needs no extra memory,
and its marks are always the right position to resume from.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext

import msgspec
from msgspec import UNSET

from ....access.requests.changes import Change
from ....base.support.backoff import Backoff
from ....errors import OutcomeUnknown, ProtocolError, Unauthorized, Unavailable
from ....model.keys import owner_bytes
from ...client.changes import BaseWatch
from ...client.store_interface import check_loop
from ...client.watch_marks import NO_CLUSTER, WatchMark
from ..schema import events
from ..schema.consumers import change_of
from ..schema.errors import Problem, error_of
from ..schema.names import joined, quoted, split
from .cancellation import CancellationWatchdog
from .gateway import GatewayClient

READ_TIMEOUT_S = 3 * events.HEARTBEAT_S  # a connection that is silent for this long counts as broken
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 2.0

_decode_changes = msgspec.json.Decoder(list[events.Change]).decode


class RemoteWatch(BaseWatch):
    """An asynchronous iterator over the changes of some timelines, see `AsyncTable.watch`."""

    def __init__(
        self,
        gateway: GatewayClient,
        table: str,
        timelines: Mapping[bytes, str | bytes],
        starts: Mapping[bytes, WatchMark | None],
        timeout_s: float | None = None,
        restart_limit: int | None = None,
    ) -> None:
        super().__init__(timelines, starts, timeout_s)
        self._gateway = gateway
        self._restart_limit = restart_limit
        self._path = f"/v1/tables/{quoted(table.encode())}/watch"
        self._timelines = {owner_bytes(owner): timeline for timeline, owner in timelines.items()}
        self._events: AsyncGenerator[tuple[str, bytes], None] | None = None  # asyncio closes a discarded generator
        self._backoff = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        self._is_closed = False
        self._watchdog: AbstractContextManager[None] = CancellationWatchdog(self._hang_up)

    @property
    def is_over(self) -> bool:
        """Whether the watch, or its store, was closed."""
        return self._is_closed or self._gateway.closing

    async def begin(self) -> None:
        """Start the watch; does nothing if it has started. Earlier changes are returned only if `after` asks."""
        check_loop(self._loop)
        async with self._step_lock:
            with self._watchdog:
                while not (self._delivered or self.is_over):
                    await self._read(self._read_event, None)
            self._watchdog = nullcontext()  # no watchdog is needed: the `with` block will close the watch

    async def wait(self) -> bool:
        """Wait until there is a change to take; return False if the watch is over. Raises TimeoutError."""
        check_loop(self._loop)
        deadline = None if self._timeout_s is None else asyncio.get_running_loop().time() + self._timeout_s
        async with self._step_lock:
            with self._watchdog:
                while not (self._pending or self.is_over):
                    try:
                        await self._read(self._read_event, deadline)
                    except TimeoutError:
                        if not self._pending:  # even a time-out of 0 leaves time for an event that has arrived
                            raise
        return not self.is_over

    async def aclose(self) -> None:
        """End the watch. A pending read raises StopAsyncIteration."""
        check_loop(self._loop)
        self._is_closed = True
        self._pending.clear()
        if self._reading is not None:
            self._reading.cancel()
            try:
                await asyncio.wait([self._reading])
            except asyncio.CancelledError:  # anyio cancels every wait of a cancelled task
                self._events = None
                raise
        await self._disconnect()

    def _hang_up(self) -> None:
        """Close the stream unless a read is in progress. The next read reconnects and resumes from the marks."""
        if not self._step_lock.locked():
            if self._reading is not None:
                self._reading.cancel()
            self._reading = self._events = None

    async def _disconnect(self) -> None:
        stream, self._events = self._events, None
        if stream is not None:
            await stream.aclose()

    async def _read_event(self) -> None:
        """Process one event. Once the watch has started, an outage leads to a back-off instead of an error."""
        if self._events is None:
            self._loop = asyncio.get_running_loop()
            self._events = _events_of(self._gateway.stream(self._path, self._request()))
        try:
            self._accept(*await anext(self._events))
        except (Unavailable, OutcomeUnknown) as error:
            await self._disconnect()
            if not self._delivered or self.is_over:
                raise
            backoff_s = max(self._backoff.next_s(), getattr(error, "retry_after_s", None) or 0.0)
            # Jitter, because all watches of a gateway disconnect together.
            await asyncio.sleep(backoff_s * random.uniform(1.0, 1.5))
        except Exception:
            await self._disconnect()
            raise

    def _request(self) -> bytes:
        marks, owners = self.marks, []
        for raw, timeline in self._timelines.items():
            start = self._starts[timeline]
            given = UNSET if start is None else str(start) if start.cluster else start.version
            owners.append(events.Watched(*split(raw), marks.get(self._owners[timeline], given)))
        limit = UNSET if self._restart_limit is None else self._restart_limit
        return msgspec.json.encode(events.WatchBody(owners, restart_limit=limit))

    def _accept(self, name: str, data: bytes) -> None:
        try:
            if name == events.START:
                self._start(msgspec.json.decode(data, type=events.Start))
            elif name == events.PROBLEM:
                error = error_of(msgspec.json.decode(data, type=Problem))
                if isinstance(error, Unauthorized) and self._gateway.renews_token:
                    raise Unavailable(error.message)  # the next connection asks for a new token
                raise error
            elif data and not name:
                self._pending.extend(list(map(self._change, _decode_changes(data))))  # all of them, or none
        except (msgspec.DecodeError, KeyError, ValueError) as error:
            raise ProtocolError(f"the gateway sent an event that is none of this watch: {error!r}") from None

    def _start(self, start: events.Start) -> None:
        """Adopt the gateway's marks, because the address may now lead to a restored cluster."""
        marks = {self._timeline(one): str(one.after).partition("@") for one in start.owners}
        self._delivered = {timeline: int(version) for timeline, (version, _, _) in marks.items()}
        self._without_version = {timeline for timeline, (_, _, of) in marks.items() if of == NO_CLUSTER}
        self._cluster = start.cluster  # last: see `marks`
        self._backoff.reset()

    def _timeline(self, one: events.Watched | events.Change) -> bytes:
        return self._timelines[joined("owner", one.owner, one.owner_base64)]

    def _change(self, one: events.Change) -> tuple[bytes, Change]:
        timeline = self._timeline(one)
        return timeline, change_of(self._owners[timeline], one)


async def _events_of(
    stream: AbstractAsyncContextManager[AsyncIterator[bytes]],
) -> AsyncGenerator[tuple[str, bytes], None]:
    """Yield the name and data of each event, both empty for a heartbeat. Raises Unavailable when the stream ends."""
    name, data, unfinished = "", b"", bytearray()
    try:
        async with stream as chunks:
            while True:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    *lines, rest = (await anext(chunks)).split(b"\n")
                if lines:
                    lines[0] = bytes(unfinished + lines[0])
                    unfinished.clear()
                unfinished += rest
                for line in lines:
                    if line.startswith(b"event: "):
                        name = line[7:].decode(errors="replace")
                    elif line.startswith(b"data: "):
                        data = line[6:]
                    elif line == b":":
                        yield "", b""  # finish the pending read, so that an unreferenced watch can be freed
                    elif not line:
                        yield name, data
                        name, data = "", b""
    except (StopAsyncIteration, OSError):
        raise Unavailable("the gateway has ended the stream of changes, or sends nothing") from None
