"""Blocking connections: a second connection to a node, which a thread uses without the event loop, one call at a time.

The loop opens one beside the `DirectTransport`'s shared connection, ends it with that, and takes over a call that is
late. So it knows nothing of addresses, pings or time-outs. It belongs to whoever has taken it out of `idle`, and only
its owner closes it.
"""

from __future__ import annotations

import asyncio
import logging
import select
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack

from ...base.support.client_threads import unless_forking
from ...base.support.counters import Counters
from ...base.support.event_loop import monotonic
from ...base.support.per_process import this_process
from ...base.support.task_runner import TaskRunner
from ...errors import ProtocolError
from ...model.messages import Message, encode
from .base import CallError, Then, decode_answer
from .compression import COMPRESSED, MIN_BYTES, Compressor, DecompressingParser
from .direct_client import ClientConnection, DirectTransport
from .framing import HEADER, REPLY, REQUEST, FrameError, FrameParser
from .handshake import ClientHandshake, new_nonce

MAX_REQUEST_BYTES = 32 << 10  # a socket takes this much at once
IDLE_S = 10.0  # a connection that is not used in a period of this length is closed
CALLS_TO_OPEN = 8  # to one node in such a period: opening costs about as much as these would have saved
_READ_BYTES = 96 << 10  # the C library would map a larger buffer anew for each read
_NO_SIGNAL: int = getattr(socket, "MSG_NOSIGNAL", 0)  # the default action of SIGPIPE would kill the application

logger = logging.getLogger(__name__)


class _Tls:
    """TLS in memory: `ssl.SSLSocket` can't send without SIGPIPE. The first uses also make the handshake."""

    def __init__(self, context: ssl.SSLContext, name: str | None) -> None:
        self._received, self._to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._received, self._to_send, server_hostname=name)

    def encrypt(self, data: bytes) -> bytes:
        if data:
            self._session.write(data)
        return self._to_send.read()

    def decrypt(self, data: bytes) -> bytes:
        """Raises OSError."""
        self._received.write(data)
        parts = []
        try:
            while part := self._session.read(_READ_BYTES):
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)


class BlockingConnection:
    """A connection beside a `shared` one. After an error or an interrupt it must be closed.

    `is_used`: in the current period. `is_over`: its owner is to close it.
    """

    def __init__(self, node: str, shared: ClientConnection, sock: socket.socket) -> None:
        self.socket, self._process = sock, this_process()
        self.node = node
        self.shared = shared
        self.is_used = True
        self.is_over = False
        self._call_id = 0
        self._parser: FrameParser
        self._compressor: Compressor | None = None
        self._tls: _Tls | None = None
        self._readable = select.poll()
        self._readable.register(sock, select.POLLIN)
        sock.setblocking(False)

    async def connect(self, transport: DirectTransport) -> None:
        """Go the way of the shared connection. Raises OSError and FrameError."""
        loop, sock, shared = asyncio.get_running_loop(), self.socket, self.shared
        if sock.family == socket.AF_UNIX:
            await loop.sock_connect(sock, shared.address.unix_path)
        else:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.sock_connect(sock, shared.transport.get_extra_info("peername"))
            if transport.tls is not None:
                self._tls = _Tls(transport.tls.context, transport.tls.name or shared.address.tcp_host)
        nonce = new_nonce(offers_compression=shared.handshake.compresses, is_spare=True)
        handshake, tls, data = ClientHandshake(transport.secret, self.node, nonce), self._tls, b""
        while True:
            answer = handshake.receive(data if tls is None else tls.decrypt(data))
            if handshake.done:
                break
            await loop.sock_sendall(sock, answer if tls is None else tls.encrypt(answer))
            if not (data := await loop.sock_recv(sock, _READ_BYTES)):
                raise ConnectionError("closed during the handshake")
        self._parser = (DecompressingParser if handshake.compresses else FrameParser)(transport.max_frame_bytes)
        self._compressor = Compressor(Counters()) if handshake.compresses else None

    def send(self, payload: bytes) -> bool:
        """Send a request. Return False if the node surely does not get it."""
        if self._process != this_process() or self._readable.poll(0):  # the node has closed it
            return False
        self.is_used = True
        self._call_id += 1
        compressor = self._compressor
        if compressor is not None and len(payload) >= MIN_BYTES and (pieces := compressor.split(payload)):
            header = HEADER.pack(len(payload), self._call_id, REQUEST | COMPRESSED)
            frame: bytes | None = header + b"".join(map(compressor.encode, pieces))
        else:
            frame = HEADER.pack(len(payload), self._call_id, REQUEST) + payload
        try:
            if self._tls is not None:
                frame = unless_forking(self._tls.encrypt, frame)
            return frame is not None and self.socket.send(frame, _NO_SIGNAL) == len(frame)
        except OSError as error:
            if error.errno is None:  # a signal handler's TimeoutError
                raise
            return False

    def wait(self, until: float) -> Message | CallError | None:
        """Return the outcome of the request, None if there is none by that monotonic time."""
        while (left_s := until - monotonic()) > 0 and self._readable.poll(1000 * left_s):
            if self._process != this_process():  # a signal handler has forked
                break
            if (outcome := self.receive() if self._tls is None else unless_forking(self.receive)) is not None:
                return outcome
        return None

    def receive(self) -> Message | CallError | None:
        """Read once. Return the outcome of the request, None if more has to arrive."""
        try:
            if not (data := self.socket.recv(_READ_BYTES)):
                raise FrameError("", "closed by the peer")
            if self._tls is not None:
                data = self._tls.decrypt(data)
            frame: tuple[int, int, bytes | memoryview] | None = self._parser.sole(data)
            if frame is None:
                self._parser.feed(data)
                if (frame := self._parser.next()) is None:
                    return None
            if frame[0] != self._call_id or frame[1] != REPLY:
                raise FrameError("", "a reply without a request")
            return decode_answer(frame[2])
        except BlockingIOError:
            return None
        except (OSError, FrameError, ProtocolError) as error:
            if isinstance(error, OSError) and error.errno is None:  # a signal handler's TimeoutError
                raise
            return CallError(f"the connection to {self.node} ended: {error}", sent=True)

    def close(self) -> None:
        """End it, also if forked children have copies of the socket. In a child, leave it to the parent."""
        if self._process == this_process():
            try:
                self.socket.shutdown(socket.SHUT_RDWR)
            except OSError as error:
                if error.errno is None:  # a signal handler's TimeoutError
                    raise
            self.socket.close()

    def __del__(self, this_process: Callable[[], int] = this_process) -> None:  # names may be gone at exit
        """An interrupt may come just when it changes hands."""
        if self._process == this_process():
            self.socket.close()
        else:  # a daemon has closed it already, and may use its number for something else
            self.socket.detach()


class BlockingConnections:
    """The blocking connections of a transport, at most one to each node. Needs a running event loop.

    Any thread may call `send` and `release`. The other methods, and all state but `idle`, belong to the loop.
    """

    def __init__(self, transport: DirectTransport) -> None:
        self.idle: dict[str, BlockingConnection] = {}
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._open: dict[str, BlockingConnection] = {}
        self._missed: Counter[str] = Counter()  # calls of the current period that have found no connection
        self._tasks = TaskRunner("client")
        self._timer: asyncio.TimerHandle | None = None

    def send(self, node: str, message: Message) -> BlockingConnection | None:
        """Send a request, and return its connection; None if the node surely does not get it."""
        if node not in self.idle or len(payload := encode(message)) > MAX_REQUEST_BYTES:
            return None
        if (connection := self.idle.pop(node, None)) is None or connection.send(payload):
            return connection
        connection.close()
        return None

    def release(self, connection: BlockingConnection) -> None:
        """Return a connection whose request has got its response."""
        if self.idle.setdefault(connection.node, connection) is not connection:
            connection.close()
        elif connection.is_over:  # `_end` sets the flag and then looks into `idle`, so one of the two sees the other
            self._close_idle(connection.node)

    def take_over(self, connection: BlockingConnection, timeout_s: float, then: Then) -> None:
        """Wait on the loop for the response to a request, as for a call of the shared connection."""

        def read() -> None:
            if (outcome := connection.receive()) is not None:
                connection.shared.end_call(call_id, outcome)

        def end(outcome: Message | Exception) -> None:
            self._loop.remove_reader(connection.socket)
            if isinstance(outcome, Exception):
                connection.close()
            else:
                self.release(connection)
            then(outcome)

        self._loop.add_reader(connection.socket, read)
        call_id = connection.shared.expect(timeout_s, end)

    def note_miss(self, node: str) -> None:
        """Record a call that would have used a connection. After a failure none is opened until the next period."""
        if _NO_SIGNAL and node not in self.idle and (shared := self._transport.connection_to(node)) is not None:
            self._missed[node] += 1
            if self._missed[node] == CALLS_TO_OPEN:
                self._tasks.spawn("connect", self._connect(node, shared))
            self._timer = self._timer or self._loop.call_later(IDLE_S, self._end_period)

    async def close(self) -> None:
        """Close the connections, after the transport. One that is in use is closed when its call ends."""
        await self._tasks.stop()
        if self._timer is not None:
            self._timer.cancel()
        for node in list(self._open):
            self._end(node)

    async def _connect(self, node: str, shared: ClientConnection) -> None:
        if shared.closing:
            return
        try:
            with ExitStack() as unless_open:
                sock = socket.socket(shared.transport.get_extra_info("socket").family)
                unless_open.callback((opened := BlockingConnection(node, shared, sock)).close)
                async with asyncio.timeout(self._transport.connect_timeout_s):
                    await opened.connect(self._transport)
                unless_open.pop_all()
        except (OSError, FrameError) as error:
            logger.debug("no second connection to %s: %s", node, error)
            return
        if node in self._open:  # it has failed, or a call has kept it for long
            self._end(node)
        self._open[node] = opened
        del self._missed[node]
        self._timer = self._timer or self._loop.call_later(IDLE_S, self._end_period)
        shared.ended.remove_done_callback(self._follow_shared)  # of an earlier connection
        shared.ended.add_done_callback(self._follow_shared)
        self.release(opened)

    def _follow_shared(self, _: object) -> None:
        for node, connection in list(self._open.items()):
            if connection.shared.closing:
                self._end(node)

    def _end_period(self) -> None:
        self._missed.clear()
        for node, connection in list(self._open.items()):
            if not connection.is_used:
                self._end(node)
            connection.is_used = False
        self._timer = self._loop.call_later(IDLE_S, self._end_period) if self._open else None

    def _end(self, node: str) -> None:
        self._open.pop(node).is_over = True
        self._close_idle(node)

    def _close_idle(self, node: str) -> None:
        if (connection := self.idle.pop(node, None)) is not None:
            connection.close()
