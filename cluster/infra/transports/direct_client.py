"""The connecting side of the direct transport."""

from __future__ import annotations

import asyncio
import logging
import math
import random
import socket
import ssl
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from ...base.support.backoff import doubled_s
from ...base.support.counters import Counters
from ...base.support.formatting import seconds
from ...errors import ProtocolError
from ...model.messages import MAX_FRAME_BYTES, Message, decode, encode
from ...model.placement.address import Address
from .base import CallError, Then, begin_task, decode_answer, resolve
from .connection import BoundedLog, FrameConnection
from .framing import HEADER, ONE_WAY, REPLY, REQUEST, FrameError
from .handshake import ClientHandshake, check_secret, new_nonce
from .reserved_places import uses_reserved_places

CONNECT_TIMEOUT_S = 2.0
MAX_QUEUE_BYTES = 64 << 20
MAX_CALLS = 65_536  # maximum number of calls in flight to one node
FIRST_BACK_OFF_S, LAST_BACK_OFF_S = 0.02, 0.5

logger = logging.getLogger(__name__)

_CHECK_S = 0.1  # interval between checks of a peer's process
_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid of a peer; unix(7)
_RUNNABLE = b"R"


class NodeTls(NamedTuple):
    """TLS identity of the nodes.

    `context`: trusts their certificates. `name`: DNS name in each certificate; "" for the host by which the node is
    reached.
    """

    context: ssl.SSLContext
    name: str = ""


class DirectTransport:
    """Sends messages over sockets: one connection to each node, opened on demand and shared by all calls.

    After a failed attempt to connect, calls to the node fail at once for 20 ms, doubling up to 0.5 s.

    `secret`: the cluster's. `host_id`: identity of this machine (see `host_id()`); a node's Unix socket is tried if
    its address has the same one, then TCP. `max_queue_bytes`: limit of the send queue for one node, plus one frame.
    `tls`: for TCP, which is not encrypted without it. `compress`: offer nodes on other machines to compress large
    frames. `is_reserved`: take reserved places, whichever process this is. `before_connect` may be set to bring
    secret and addresses up to date before each attempt, which fails if that raises OSError.

    Counters: connections, failed_connections, silent_peers, malformed_frames, oversized_frames, dropped_frames, calls,
    timeouts, late_replies, uncompressed_bytes, compressed_bytes.
    """

    def __init__(
        self,
        secret: bytes,
        *,
        host_id: str,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        max_queue_bytes: int = MAX_QUEUE_BYTES,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        tls: NodeTls | None = None,
        compress: bool = False,
        is_reserved: bool = False,
    ) -> None:
        self.secret = check_secret(secret)
        self.host_id = host_id
        self.connect_timeout_s = connect_timeout_s
        self.max_queue_bytes = max_queue_bytes
        self.max_frame_bytes = max_frame_bytes
        self.tls = tls
        self.compress = compress
        self.is_reserved = is_reserved or uses_reserved_places()
        self.before_connect: Callable[[], Awaitable[None]] | None = None
        self.counters = Counters()
        self.log = BoundedLog(logger)
        self._peers: dict[str, Peer] = {}
        self._closed = False

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Return the response of `node`. Raises CallError without one in time, TooLarge above the frame limit."""
        frame = encode(message)
        self.counters.totals["calls"] += 1
        peer = self._peers.get(node)
        if peer is None:
            why = "the transport is closed" if self._closed else f"no address of {node} is known"
            raise CallError(why, sent=False)
        connection = peer.connection
        if connection is None:
            started_s = asyncio.get_running_loop().time()
            connection = await peer.connect(timeout_s)
            timeout_s -= asyncio.get_running_loop().time() - started_s
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        call_id = connection.begin(frame, timeout_s, partial(resolve, answer))
        try:
            return await answer
        finally:
            connection.forget(call_id)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`, without a task if the connection is open."""
        peer = self._peers.get(node)
        if peer is None or peer.connection is None:
            begin_task(self.call(node, message, timeout_s), then)
            return
        frame = encode(message)
        self.counters.totals["calls"] += 1
        try:
            peer.connection.begin(frame, timeout_s, then)
        except CallError as error:
            then(error)

    def send(self, node: str, message: Message) -> bool:
        """Send a one-way message. If the connection is being opened, the frame is queued, up to `max_queue_bytes`."""
        frame = encode(message)
        peer = self._peers.get(node)
        if peer is not None and peer.send(frame):
            return True
        self.counters.add("dropped_frames")
        return False

    def connection_to(self, node: str) -> ClientConnection | None:
        """Return the connection to a node, None unless it is open."""
        peer = self._peers.get(node)
        return None if peer is None else peer.connection

    def is_at_work(self, node: str) -> bool:
        """Return whether the process of a node on this machine is busy. False if unknown, as for other machines."""
        return (connection := self.connection_to(node)) is not None and connection.is_at_work()

    def use_secret(self, secret: bytes) -> None:
        """Connect with this secret from now on. Calls in flight end on their old connections."""
        if secret != self.secret:
            self.secret = check_secret(secret)
            for peer in self._peers.values():
                peer.retire()

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Replace the addresses; connections to removed or moved nodes are closed."""
        if self._closed:
            return
        for name, peer in list(self._peers.items()):
            if addresses.get(name) != peer.address:
                self._peers.pop(name).close("the node has moved")
        for name, address in addresses.items():
            if name not in self._peers:
                self._peers[name] = Peer(self, name, address)

    async def close(self) -> None:
        """Close all connections; calls in flight end with CallError."""
        self._closed = True
        peers = list(self._peers.values())
        self._peers.clear()
        for peer in peers:
            peer.close("the transport is closed")
        await asyncio.gather(*(peer.ended() for peer in peers))


class Peer:
    """State of one node: its address, and the connection or the current attempt to connect."""

    def __init__(self, transport: DirectTransport, name: str, address: Address) -> None:
        self.address = address
        self.connection: ClientConnection | None = None
        self._transport = transport
        self._name = name
        self._attempt: asyncio.Task[None] | None = None
        self._waiting: deque[bytes] = deque()  # one-way frames for the connection that is being opened
        self._waiting_bytes = 0
        self._failures = 0
        self._not_before_s = 0.0
        self._reason = ""  # of the last failure
        self._last: ClientConnection | None = None
        self._retired: set[ClientConnection] = set()

    async def connect(self, timeout_s: float) -> ClientConnection:
        """Return the connection; all callers share one attempt. Raises CallError(sent=False)."""
        attempt = self._attempt_or_none()
        if attempt is not None:
            await asyncio.wait({attempt}, timeout=max(timeout_s, 0.0))
        if self.connection is not None:
            return self.connection
        reason = self._reason or f"no connection within {seconds(timeout_s)}"
        raise CallError(f"{self._name} can't be reached: {reason}", sent=False)

    def send(self, frame: bytes) -> bool:
        """Send a one-way frame, or queue it while the connection is being opened."""
        if self.connection is not None:
            return self.connection.send(frame)
        if self._attempt_or_none() is None or self._waiting_bytes >= self._transport.max_queue_bytes:
            return False
        self._waiting.append(frame)
        self._waiting_bytes += HEADER.size + len(frame)
        return True

    def lost(self, connection: ClientConnection, reason: str) -> None:
        """Remove a connection that has ended."""
        self._retired.discard(connection)
        if self.connection is connection:
            self.connection = None
            self._reason = reason

    def retire(self) -> None:
        """Leave the connection to its calls in flight; the next call opens another one."""
        if (connection := self.connection) is not None:
            self.connection = None
            self._retired.add(connection)
            connection.end_when_idle()

    def close(self, reason: str) -> None:
        """Close the connections and cancel the attempt."""
        for connection in list(self._retired):
            connection.end(reason)
        self._reason = reason
        self._not_before_s = float("inf")
        if self._attempt is not None:
            self._attempt.cancel()
        if self.connection is not None:
            self.connection.end(reason)
            self.connection = None

    async def ended(self) -> None:
        """Wait until connection and attempt of a closed peer have ended."""
        if self._attempt is not None:
            await asyncio.wait({self._attempt})
        if self._last is not None:
            await self._last.ended
        for connection in list(self._retired):
            await connection.ended

    def _attempt_or_none(self) -> asyncio.Task[None] | None:
        """Return the current attempt, or a new one; None during the back-off."""
        if self._attempt is None:
            loop = asyncio.get_running_loop()
            if loop.time() < self._not_before_s:
                return None
            self._reason = ""
            self._attempt = loop.create_task(self._open())
        return self._attempt

    async def _open(self) -> None:
        counters = self._transport.counters
        try:
            if self._transport.before_connect is not None:
                await self._transport.before_connect()
            connection = await self._open_one()
            if connection.closing:  # it was lost before this task resumed
                raise ConnectionError(connection.end_reason or "closed by the peer")
            self.connection = connection
            self._failures = 0
            counters.add("connections")
            while self._waiting and connection.send(self._waiting[0]):
                self._waiting.popleft()
        except (OSError, ValueError, OverflowError) as error:  # an invalid host or port raises one of the latter
            self._reason = str(error)
            counters.add("failed_connections")
            back_off_s = doubled_s(FIRST_BACK_OFF_S, self._failures, LAST_BACK_OFF_S) * random.uniform(0.75, 1.25)
            self._failures = min(self._failures + 1, 10)
            self._not_before_s = asyncio.get_running_loop().time() + back_off_s
        finally:
            counters.add("dropped_frames", len(self._waiting))
            self._waiting.clear()
            self._waiting_bytes = 0
            self._attempt = None

    async def _open_one(self) -> ClientConnection:
        """Connect by the first way that works: the Unix socket on the same machine, else TCP. Raises OSError.

        Containers on one machine share its identity but not its files, so TCP is tried if the socket does not work.
        """
        transport, address = self._transport, self.address
        loop = asyncio.get_running_loop()
        reasons: list[str] = []
        if address.unix_path and address.host and address.host == transport.host_id:
            try:
                async with asyncio.timeout(transport.connect_timeout_s):
                    _, connection = await loop.create_unix_connection(self._new_connection, address.unix_path)
                    return await self._await_handshake(connection)
            except OSError as error:
                reasons.append(f"its local socket: {error.strerror or str(error) or 'timeout'}")
        if address.tcp_host and address.tcp_port:
            try:
                async with asyncio.timeout(transport.connect_timeout_s):
                    _, connection = await loop.create_connection(
                        self._new_connection,
                        address.tcp_host,
                        address.tcp_port,
                        ssl=transport.tls.context if transport.tls else None,
                        server_hostname=(transport.tls.name or None) if transport.tls else None,
                    )
                    return await self._await_handshake(connection)
            except OSError as error:
                reasons.append(f"{address.tcp_host}:{address.tcp_port}: {str(error) or 'timeout'}")
        raise ConnectionError("; ".join(reasons) or "it has neither a local socket nor a TCP port")

    def _new_connection(self) -> ClientConnection:
        return ClientConnection(self, self._name, self._transport)

    async def _await_handshake(self, connection: ClientConnection) -> ClientConnection:
        """Wait for the end of the handshake. Raises OSError if it fails."""
        self._last = connection
        try:
            await connection.ready
        except BaseException:
            connection.end("the attempt to connect was cancelled")
            raise
        return connection


class _InFlight(msgspec.Struct):
    """A call that waits for its response."""

    then: Then
    deadline_s: float
    timeout_s: float


class ClientConnection(FrameConnection):
    """An open connection to one node, with the calls in flight on it."""

    def __init__(self, peer: Peer, name: str, transport: DirectTransport) -> None:
        compresses = transport.compress and peer.address.host != transport.host_id
        nonce = new_nonce(offers_compression=compresses, is_reserved=transport.is_reserved)
        handshake = ClientHandshake(transport.secret, name, nonce)
        super().__init__(handshake, transport.counters, transport.log, transport.max_frame_bytes)
        self.ready: asyncio.Future[None] = self.loop.create_future()
        self.address = peer.address
        self._peer = peer
        self._name = name
        self._max_queue_bytes = transport.max_queue_bytes
        self._calls: dict[int, _InFlight] = {}
        self._last_id = 0
        self._timer: asyncio.TimerHandle | None = None  # one for all calls, since few of them time out
        self._wakes_s = math.inf  # when it fires
        self._checked_s = float("-inf")  # when the peer's process was last checked, and the result
        self._is_at_work = False

    def begin(self, frame: bytes, timeout_s: float, then: Then) -> int:
        """Send a request and return the call's number. `then` gets the response, or CallError.

        Raises CallError if it can't be sent.
        """
        if self.closing:
            raise CallError(f"the connection to {self._name} ended: {self.end_reason}", sent=False)
        if timeout_s <= 0:
            raise CallError(f"no time was left to call {self._name}", sent=False)
        if self.queued_bytes() >= self._max_queue_bytes or len(self._calls) >= MAX_CALLS:
            raise CallError(f"the send queue of {self._name} is full", sent=False)
        self._last_id = call_id = self._last_id + 1
        deadline_s = self.loop.time() + timeout_s
        self._calls[call_id] = _InFlight(then, deadline_s, timeout_s)
        if len(self._calls) == 1:  # the peer is idle, and can begin while the caller goes on
            self.send_frame(call_id, REQUEST, frame)
        else:
            self.write_frame(call_id, REQUEST, frame)
        if deadline_s < self._wakes_s:
            self._wake_at(deadline_s)
        return call_id

    def expect(self, timeout_s: float, then: Then) -> int:
        """Add a call whose request went another way, and return its number. It fails as the other calls do."""
        self._last_id = call_id = self._last_id + 1
        deadline_s = self.loop.time() + timeout_s
        self._calls[call_id] = _InFlight(then, deadline_s, timeout_s)
        if self.closing:
            self._fail_calls(self.end_reason or "closed by the peer")
        elif deadline_s < self._wakes_s:
            self._wake_at(deadline_s)
        return call_id

    def end_call(self, call_id: int, outcome: Message | Exception) -> None:
        """Complete a call from `expect`."""
        self._complete(self._calls.pop(call_id), outcome)

    def forget(self, call_id: int) -> None:
        """Drop a call whose response is no longer needed."""
        self._calls.pop(call_id, None)

    def send(self, frame: bytes) -> bool:
        """Send a one-way frame. Return False if the queue is full."""
        if self.closing or self.queued_bytes() >= self._max_queue_bytes:
            return False
        self.send_frame(0, ONE_WAY, frame)  # senders batch their messages themselves, and use their disk meanwhile
        return True

    def is_at_work(self) -> bool:
        """Return whether the peer is a busy process on this machine."""
        now = self.loop.time()
        if now >= self._checked_s + _CHECK_S:
            sock = self.transport.get_extra_info("socket")
            self._checked_s, self._is_at_work = now, sock is not None and is_at_work(peer_pid(sock))
        return self._is_at_work

    def end(self, reason: str) -> None:
        """Close, and fail the calls in flight at once."""
        self.close(reason)
        self._fail_calls(reason)

    def end_when_idle(self) -> None:
        """Close once no call is in flight. It polls, so that responses need no further check."""
        if self.closing:
            return
        if self._calls:
            self.loop.call_later(_CHECK_S, self.end_when_idle)
        else:
            self.end("the secret was replaced")

    def opened(self) -> None:
        if not self.ready.done():
            self.ready.set_result(None)

    def take_frame(self, call_id: int, kind: int, payload: bytes | memoryview) -> None:
        if kind != REPLY or call_id > self._last_id:
            raise FrameError("malformed_frames", "a reply without a request")
        call = self._calls.pop(call_id, None)
        if call is None:
            self.counters.add("late_replies")
            return
        try:
            answer = decode(payload) if payload else decode_answer(payload)
        except ProtocolError as error:
            self._calls[call_id] = call  # so that it fails with the others
            raise FrameError("malformed_frames", str(error)) from None
        self._complete(call, answer)

    def lost(self, reason: str) -> None:
        if not self.ready.done():
            refused = reason if self.end_reason else "closed during the handshake: wrong secret, or wrong node"
            self.ready.set_exception(ConnectionError(refused))
            self.ready.exception()  # avoids a warning if the attempt was cancelled
        self._fail_calls(reason)
        self._peer.lost(self, reason)

    def _fail_calls(self, reason: str) -> None:
        calls, self._calls = self._calls, {}
        if self._timer is not None:
            self._timer.cancel()
        for call in calls.values():
            self._complete(call, CallError(f"the connection to {self._name} ended: {reason}", sent=True))

    def _complete(self, call: _InFlight, outcome: Message | Exception) -> None:
        """Call back with an outcome. Errors of the callback must not affect the connection, which other calls share."""
        try:
            call.then(outcome)
        except Exception:
            logger.exception("the callback of a call to %s failed", self._name)

    def _wake_at(self, deadline_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._wakes_s = self.loop.call_at(deadline_s, self._expire), deadline_s

    def _expire(self) -> None:
        """Fail the calls that have timed out."""
        self._timer, self._wakes_s = None, math.inf
        now_s = self.loop.time()
        over = [number for number, call in self._calls.items() if call.deadline_s <= now_s]
        calls = [self._calls.pop(number) for number in over]
        if self._calls:
            self._wake_at(min(call.deadline_s for call in self._calls.values()))
        for call in calls:
            self.counters.add("timeouts")
            self._complete(call, CallError(f"no answer from {self._name} within {seconds(call.timeout_s)}", sent=True))


def peer_pid(sock: socket.socket) -> int:
    """Return the id of the process at the other end of a Unix socket, 0 if the system does not provide it."""
    if sock.family != socket.AF_UNIX or not hasattr(socket, "SO_PEERCRED"):
        return 0
    pid: int = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[0]
    return pid


def is_at_work(pid: int) -> bool:
    """Return whether any thread of a process is runnable. False if the system does not provide that.

    On an overloaded machine a node may not respond for seconds, not even to a ping. The kernel knows why: a busy
    process has a runnable thread; one that is stopped, or waits for an event that never occurs, has none
    (proc_pid_stat(5)). A node that waits for a disk counts as silent: another replica may have a better disk.
    """
    if pid <= 0:
        return False
    try:
        return any(_state(thread / "stat") == _RUNNABLE for thread in Path(f"/proc/{pid}/task").iterdir())
    except OSError:
        return False


def _state(stat: Path) -> bytes:
    try:
        return stat.read_bytes().rpartition(b") ")[2][:1]
    except OSError:  # the thread has ended meanwhile
        return b""
