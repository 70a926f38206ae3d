"""The gateway's connections: accepting them, bounding their number, and ending those that are idle or too slow.

Time is counted in ticks of a second, which the event loop gives: a gateway that was held up blames no client for it.
"""

from __future__ import annotations

import asyncio
import asyncio.sslproto
import contextlib
import logging
import resource
import socket
import sys
from collections import OrderedDict
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, Protocol

from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http_exceptions import LineTooLong

from ..errors import InvalidRequest, TimeTierError, TooLarge
from ..rest.errors import SlowRequest
from .responses import error_response

if TYPE_CHECKING:
    from .tls import Certificate

TICK_S = 1.0
PATIENCE = 20  # ticks for a TLS handshake and the headers; also the most that a body can save up
BYTES_PER_TICK = 8 << 10  # the least speed of a body
MAX_HEAD_BYTES = 64 << 10  # URL and headers together
MAX_HEADER_BYTES = 16 << 10
_OTHER_FILES = 512  # for Ray, the store's client, and connections that are being closed
_ACCEPTS = 32  # in one turn of the event loop
_TCP_NOTSENT_LOWAT = 0x201 if sys.platform == "darwin" else 25  # conda's Python has no name for it

_log = logging.getLogger(__name__)


def allowed_connections(wanted: int) -> int:
    """Raise the process's limit of open files, and return for how many connections it suffices."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + _OTHER_FILES
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed if hard < 0 else min(needed, hard), hard))
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = min(wanted, max(soft - _OTHER_FILES, soft // 2))
    if allowed < wanted:
        _log.warning("takes %d connections, not %d: raise the limit of open files to %d", allowed, wanted, needed)
    return allowed


def _head_too_large() -> TooLarge:
    limits = f"{MAX_HEAD_BYTES} bytes, or one header exceeds {MAX_HEADER_BYTES}"
    return TooLarge(f"URL and headers exceed {limits}: send many owners by POST", limit=MAX_HEAD_BYTES)


class Call(Protocol):
    """What a connection knows of its current request; `limits.py` has the class."""

    request: web.BaseRequest
    token: Hashable
    stream: web.StreamResponse | None
    is_receiving: bool

    def end_stream(self) -> None: ...

    def count_backlog(self) -> None: ...


class Connection(web.RequestHandler):
    """aiohttp's protocol for one socket, with deadlines, and with errors and logs that quote nothing of a request."""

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
        self.patience: float = PATIENCE  # ticks left
        self.head_bytes = 0  # of a request whose headers are incomplete

    def data_received(self, data: bytes) -> None:
        count, is_head = self._request_count, self._last_body.is_eof()
        try:
            super().data_received(data)
        except ValueError:  # from the parser of URLs
            self._refuse(InvalidRequest("the URL is malformed"))
        if self._request_count > count:
            if not self._last_body.is_eof():  # the parser has failed, and does not tell the body's reader
                self._last_body.set_exception(web.RequestPayloadError())
            self._last_body, self.head_bytes = self._messages[-1][1], 0
        elif is_head and data:
            if count and not self.head_bytes and self.call is None:  # no longer idle
                self.patience = PATIENCE
            self.head_bytes += len(data)
            self.patience = min(self.patience, PATIENCE)
            if self.head_bytes > MAX_HEAD_BYTES:
                self._refuse(_head_too_large())

    def resume_writing(self) -> None:
        super().resume_writing()
        self.patience = max(self.patience, PATIENCE)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._listener.forget(self)
        if self.call is not None:
            self.call.end_stream()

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
        """Log nothing: anybody can cause these, and they quote the request with its token."""

    def occupy(self) -> bool:
        """Keep the connection until `release`. Return false if it is gone already."""
        return self._listener.spare.pop(self, False)

    def release(self) -> None:
        self.call, self.patience = None, PATIENCE if self.head_bytes else self._listener.idle
        if self in self._listener.connections:
            self._listener.spare[self] = True
            self._listener.spare.move_to_end(self)

    def cut(self, how: int = socket.SHUT_RDWR) -> None:
        """End the connection in any state, also within a handshake. With `SHUT_RD`, what was written is still sent."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(how)

    def tick(self) -> None:
        call = self.call
        if call is not None and not call.is_receiving and not self.writing_paused:
            self.patience = PATIENCE  # it is the store's turn
            return
        self.patience -= 1
        if self.patience >= 0 or (call is not None and call.stream is not None):
            return
        if call is not None and call.is_receiving:
            call.request.content.set_exception(SlowRequest("the body came too slowly: send it again"))
        elif self.head_bytes:
            self._refuse(SlowRequest("the headers came too slowly: send the request again"))
        else:
            self.cut()

    def _refuse(self, error: TimeTierError) -> None:
        """Respond to a request that aiohttp has not seen whole, and close."""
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
    """Accepts connections. Beyond `limit`, each ends the one that has been `spare` longest: without an admitted call.

    The limits on calls leave an eighth spare, so neither idle nor slow clients can keep others out.
    """

    def __init__(
        self, server: web.Server, address: tuple[str, int], limit: int, certificate: Certificate, idle: int
    ) -> None:
        self.idle = idle  # ticks between two requests
        self.server = server
        self.connections: set[Connection] = set()
        self.spare: OrderedDict[Connection, bool] = OrderedDict()
        self.displaced = 0
        self._limit = limit
        self.certificate = certificate
        self._loop = asyncio.get_running_loop()
        self._openings: set[asyncio.Task[None]] = set()
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._socket = socket.create_server(address, family=family, backlog=4_096)
        self._socket.setblocking(False)
        self.port: int = self._socket.getsockname()[1]
        if certificate.context is not None:
            asyncio.sslproto.SSLProtocol.max_size = 16 << 10  # a buffer of each connection; else 256 KiB
        self.resume()

    def resume(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.add_reader(self._socket, self._accept)

    def close(self) -> None:
        if self._socket.fileno() >= 0:
            self._accept()  # closing resets those that wait, whose clients could not tell what became of their writes
            self._loop.remove_reader(self._socket)
            self._socket.close()

    def forget(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self.spare.pop(connection, None)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS):
            try:
                sock, _address = self._socket.accept()
            except (BlockingIOError, ConnectionError):
                return
            except OSError:  # no file or memory is left: until the next tick
                self._loop.remove_reader(self._socket)
                return
            if len(self.connections) >= self._limit and self.spare:
                oldest = next(iter(self.spare))
                oldest.cut()
                self.forget(oldest)
                self.displaced += 1
            connection = Connection(self, sock)
            self.connections.add(connection)
            self.spare[connection] = True
            opening = self._loop.create_task(self._open(connection, sock))
            self._openings.add(opening)
            opening.add_done_callback(self._openings.discard)

    async def _open(self, connection: Connection, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):  # else the kernel hides a slow reader's progress for MBs
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 128 << 10)
        try:
            await self._loop.connect_accepted_socket(lambda: connection, sock, ssl=self.certificate.context)
        except OSError:  # a failed handshake
            self.forget(connection)
