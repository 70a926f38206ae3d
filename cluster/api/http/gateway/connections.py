"""Accepts connections, limits their number, and closes idle or slow ones.

Time-outs are counted in one-second ticks of the event loop instead of wall time. If the gateway itself stalls, the
ticks stop too, so no client is timed out for the gateway's delay.
"""

from __future__ import annotations

import asyncio
import asyncio.sslproto
import contextlib
import logging
import socket
import sys
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Protocol

from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import LineTooLong

from ....base.support.task_runner import TaskRunner
from ....errors import InvalidRequest, TimeTierError, TooLarge
from ..schema.errors import SlowRequest
from .responses import error_response

if TYPE_CHECKING:
    from .tls import Certificate

TICK_S = 1.0
READ_TIMEOUT_TICKS = 20  # the time allowed for the TLS handshake and the headers, and the longest pause in a body
MIN_BYTES_PER_TICK = 8 << 10  # receiving this much of a body extends its time-out by one tick
MAX_HEAD_BYTES = 64 << 10  # URL and headers together
MAX_HEADER_BYTES = 16 << 10
SLICE_BYTES = 32 << 10  # maximum size of one socket write
_READ_BYTES = 64 << 10  # maximum size of one socket read
_BUFFER_ALLOWANCE_BYTES = SLICE_BYTES + (8 << 10)  # each connection may buffer this much free of charge
_SMALL_READ_BYTES = 1 << 10
_HEAD_COPIES = 5  # a URL or a header is kept as bytes, as text, and in parts
_HEADER_BYTES = 300  # memory of a header, apart from its text
_ACCEPT_BATCH = 32  # connections accepted per iteration of the event loop
_TCP_NOTSENT_LOWAT = 0x201 if sys.platform == "darwin" else 25  # conda's Python lacks the constant

_log = logging.getLogger(__name__)


def _head_too_large() -> TooLarge:
    limits = f"{MAX_HEAD_BYTES} bytes, or one header exceeds {MAX_HEADER_BYTES}"
    return TooLarge(f"URL and headers exceed {limits}: send many owners by POST", limit=MAX_HEAD_BYTES)


class Call(Protocol):
    """The part of `limits.Call` that a connection uses."""

    request: web.BaseRequest
    stream: web.StreamResponse | None
    is_receiving: bool

    def end_waiting(self) -> None: ...

    def abandon(self) -> None: ...


class Connection(web.RequestHandler):
    """aiohttp's protocol for one socket, with time-outs added. Its errors and logs never quote the request."""

    def __init__(self, listener: Listener, sock: socket.socket) -> None:
        super().__init__(
            listener.server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]
            max_line_size=MAX_HEAD_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            read_bufsize=32 << 10,
            auto_decompress=False,
        )
        self._max_msg_queue_size, self._msg_queue_resume_size = 2, 1  # pipelined requests wait in the kernel
        self._listener = listener
        self._socket = sock
        self._last_body: StreamReader = EMPTY_PAYLOAD
        self.call: Call | None = None
        self.ticks_left: float = READ_TIMEOUT_TICKS  # until the connection times out
        self.head_bytes = 0  # bytes received so far of an incomplete request line and headers
        # aiohttp keeps the last request and its response in memory until the next request.
        self._request: web.BaseRequest | None = None
        self._response_bytes = 0

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        transport.set_write_buffer_limits(1, 0)  # the kernel has a buffer already
        if self._listener.certificate.context is None:
            transport.max_size = _READ_BYTES
        else:
            transport.set_read_buffer_limits(SLICE_BYTES)
            tcp_transport = transport._ssl_protocol._transport
            tcp_transport.set_write_buffer_limits(1, 0)

    @property
    def buffered_bytes(self) -> int:
        """The memory that is not charged to a call: headers, unread input, and short responses."""
        requests = [
            (message.path, message.raw_headers, body)
            for message, body in self._messages
            if isinstance(message, RawRequestMessage)
        ]
        if (request := self._request if self.call is None else self.call.request) is not None:
            requests.append((request.raw_path, request.raw_headers, request.content))
        size = self._response_bytes + _HEAD_COPIES * self.head_bytes + len(self._message_tail)
        if self._buffer_paused:
            size += _READ_BYTES  # the parser keeps the rest of the last read
        for path, headers, body in requests:
            text = len(path) + sum([len(name) + len(value) for name, value in headers])
            size += _HEAD_COPIES * text + _HEADER_BYTES * len(headers)
            size += 0 if body is EMPTY_PAYLOAD else body._size
        return size + (0 if self.transport is None else self.transport.get_write_buffer_size())

    def data_received(self, data: bytes) -> None:
        count, is_head = self._request_count, self._last_body.is_eof()
        if len(data) + self.head_bytes > _SMALL_READ_BYTES or not is_head:
            self._listener.record_buffer_growth(self, len(data) * (_HEAD_COPIES if is_head else 1))
        try:
            super().data_received(data)
        except ValueError:  # from the parser of URLs
            self._refuse(InvalidRequest("the URL is malformed"))
        if self._request_count > count:
            if not self._last_body.is_eof():  # aiohttp does not report a parser failure to the body's reader
                self._last_body.set_exception(web.RequestPayloadError())
            self._last_body, self.head_bytes = self._messages[-1][1], 0
        elif is_head and data:
            if count and not self.head_bytes and self.call is None:  # no longer idle
                self.ticks_left = READ_TIMEOUT_TICKS
            self.head_bytes += len(data)
            self.ticks_left = min(self.ticks_left, READ_TIMEOUT_TICKS)
            if self.head_bytes > MAX_HEAD_BYTES:
                self._refuse(_head_too_large())

    def resume_writing(self) -> None:
        super().resume_writing()
        self.ticks_left = max(self.ticks_left, READ_TIMEOUT_TICKS)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._listener.forget(self)
        self._request, self._last_body = None, EMPTY_PAYLOAD  # break the reference cycles
        self._messages.clear()
        if self.call is not None:
            self.call.abandon()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        if status >= 500:
            _log.error("a request failed with %s", type(exc).__name__)
            raise ConnectionError  # no response: nothing is known about the outcome
        invalid = InvalidRequest("this is not valid HTTP/1.1, or it has too many headers")
        response = error_response(_head_too_large() if isinstance(exc, LineTooLong) else invalid)
        response.force_close()
        return response

    def log_exception(self, *args: Any, **kw: Any) -> None:
        """Log nothing. Any client can trigger these exceptions, and their text may include the token."""

    def pin(self) -> bool:
        """Keep new connections from evicting this one until `release`. Return False if it is already closed."""
        return self._listener.evictable.pop(self, False)

    def release(self, request: web.BaseRequest, response_bytes: int) -> None:
        """Finish the current call and make the connection evictable again. `response_bytes` remain to be sent."""
        self._request, self._response_bytes = request if self.transport else None, response_bytes
        if 2 * response_bytes > SLICE_BYTES:
            self._listener.record_buffer_growth(self, 2 * response_bytes)
        self.call, self.ticks_left = None, READ_TIMEOUT_TICKS if self.head_bytes else self._listener.idle_ticks
        if self in self._listener.connections:
            self._listener.evictable[self] = True
            self._listener.evictable.move_to_end(self)

    def shutdown_socket(self, how: int = socket.SHUT_RDWR) -> None:
        """Shut the socket down, even during a TLS handshake. With `SHUT_RD`, pending output is still sent."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(how)

    def abort(self) -> None:
        """End the connection, and drop what is not sent yet."""
        if self.transport is not None:
            self.transport.abort()

    def tick(self) -> None:
        call = self.call
        if call is not None and not call.is_receiving and not self.writing_paused:
            self.ticks_left = READ_TIMEOUT_TICKS  # waiting for the store does not count against the client
            return
        self.ticks_left -= 1
        if self.ticks_left >= 0 or (call is not None and call.stream is not None):
            return
        if call is not None and call.is_receiving:
            call.request.content.set_exception(SlowRequest("the body came too slowly: send it again"))
        elif self.head_bytes:
            self._refuse(SlowRequest("the headers came too slowly: send the request again"))
        else:
            self.shutdown_socket()

    def _refuse(self, error: TimeTierError) -> None:
        """Send an error for a request that aiohttp has not fully parsed, and close the connection."""
        if self.transport is not None and self.call is None:
            response = error_response(error)
            assert isinstance(response, web.Response) and isinstance(response.body, bytes)
            headers = {**response.headers, "Content-Length": len(response.body), "Connection": "close"}
            lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            self.transport.write(
                f"HTTP/1.1 {response.status} {response.reason}\r\n{lines}\r\n".encode() + response.body
            )
        self.head_bytes = 0
        self.force_close()


class Listener:
    """Accepts up to `limit` connections. Beyond that, each new connection evicts the oldest `evictable` connection.

    A connection is evictable while it has no admitted call. The quotas for calls and streams add up to seven eighths of
    `limit`, so idle or slow clients cannot lock others out.

    `buffer_budget` limits the total bytes that connections buffer beyond their `_BUFFER_ALLOWANCE_BYTES`.
    """

    def __init__(
        self,
        server: web.Server,
        address: tuple[str, int],
        limit: int,
        certificate: Certificate,
        idle_ticks: int,
        buffer_budget: int,
        tasks: TaskRunner,
    ) -> None:
        self.idle_ticks = idle_ticks  # keep-alive time-out between two requests
        self.server = server
        self.connections: set[Connection] = set()
        self.evictable: OrderedDict[Connection, bool] = OrderedDict()
        self.evicted = 0
        self._limit = limit
        self._buffer_budget = buffer_budget
        self._grown: set[Connection] = set()  # connections that may exceed their allowance
        self._growth = 0  # upper bound on the bytes added since the buffers were last measured
        self.certificate = certificate
        self._loop = asyncio.get_running_loop()
        self._tasks = tasks
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._socket = socket.create_server(address, family=family, backlog=4_096)
        self._socket.setblocking(False)
        self.port: int = self._socket.getsockname()[1]
        if certificate.context is not None:
            asyncio.sslproto.SSLProtocol.max_size = 16 << 10  # allocated per connection; the default is 256 KiB
        self.resume()

    def resume(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.add_reader(self._socket, self._accept)

    def close(self) -> None:
        if self._socket.fileno() >= 0:
            # Closing would reset the connections in the backlog, leaving their clients unsure whether their writes were
            # applied.
            self._accept()
            self._loop.remove_reader(self._socket)
            with contextlib.suppress(OSError):  # macOS refuses it
                self._socket.shutdown(socket.SHUT_RDWR)  # frees the port even if a forked child still has the socket
            self._socket.close()

    def forget(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self.evictable.pop(connection, None)
        self._grown.discard(connection)

    def record_buffer_growth(self, connection: Connection, size: int) -> None:
        """Record that a connection's buffers grew. Over budget, abort the connections with the largest buffers."""
        if connection in self.connections:
            self._grown.add(connection)
        self._growth += size
        if self._growth < self._buffer_budget // 4:
            return
        sizes = {one: more for one in self._grown if (more := one.buffered_bytes - _BUFFER_ALLOWANCE_BYTES) > 0}
        self._grown, self._growth = {*sizes, connection} & self.connections, 0
        excess = sum(sizes.values()) - self._buffer_budget * 3 // 4
        for one in sorted(sizes, key=lambda one: (one in self.evictable, sizes[one]), reverse=True):
            if excess <= 0:
                break
            excess -= sizes[one]
            one.abort()
            self.forget(one)
            self.evicted += 1

    def _accept(self) -> None:
        for _ in range(_ACCEPT_BATCH):
            try:
                sock, _address = self._socket.accept()
            except (BlockingIOError, ConnectionError):
                return
            except OSError:  # out of file descriptors or memory: stop accepting until the next tick
                self._loop.remove_reader(self._socket)
                return
            if len(self.connections) >= self._limit and self.evictable:
                oldest = next(iter(self.evictable))
                oldest.shutdown_socket()
                self.forget(oldest)
                self.evicted += 1
            connection = Connection(self, sock)
            self.connections.add(connection)
            self.evictable[connection] = True
            self._tasks.spawn("handshake", self._open(connection, sock))

    async def _open(self, connection: Connection, sock: socket.socket) -> None:
        # Without this option, megabytes of send buffer would hide a slow reader's progress.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 128 << 10)
        try:
            await self._loop.connect_accepted_socket(lambda: connection, sock, ssl=self.certificate.context)
        except OSError:  # a failed handshake
            self.forget(connection)
