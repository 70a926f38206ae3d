"""The listening side of the direct transport."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
import socket
import ssl
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec

from ...base.support.admission import overloaded
from ...base.support.counters import Counters
from ...base.support.formatting import seconds
from ...base.support.latencies import Latencies
from ...errors import InvalidRequest, ProtocolError
from ...model.messages import (
    CORRUPT,
    MAX_FRAME_BYTES,
    QUARANTINED,
    UNAVAILABLE,
    UNKNOWN,
    Failure,
    Message,
    decode,
    encode,
    failure,
)
from ...model.placement.address import Address
from .base import Begin, Handler, encode_reply, no_fast_path
from .connection import WRITE_BYTES, BoundedLog, FrameConnection, host_id
from .framing import ONE_WAY, REPLY, REQUEST, FrameError
from .handshake import FULL, ServerHandshake, check_secret, new_nonce
from .reserved_places import RESERVED_PLACES

HANDSHAKE_TIMEOUT_S = 5.0
# Connections before the end of the handshake may take the free places of clients, who all return at once after a
# restart, and this many more. Beyond that the oldest is dropped for a new one.
MAX_STRANGERS = 512
MAX_REPLY_BYTES = 256 << 20  # total size of replies that peers have not read
SMALL_REPLY_BYTES = 4 << 10  # replies up to this size are queued even for a peer that does not read
UNREAD_TIMEOUT_S = 10.0  # a peer that leaves more than PAUSE_REPLY_BYTES unread for this long is disconnected
MAX_HANDLERS = 40_000  # concurrent requests of all connections; half of them may wait, for watches and consumers
PAUSE_REPLY_BYTES = WRITE_BYTES  # unread replies above which no more requests of that peer are read
MAX_UNIX_PATH_BYTES = 107  # limit of the operating system
BACKLOG = 16_384  # the system may allow fewer
_ACCEPT_BATCH = 128  # connections accepted in one turn of the loop
_TLS_BUFFER_BYTES = 256 << 10
_BIND_ATTEMPTS = 10
_FAILED = (Exception, Failure)
_FAILED_OUTCOME = re.compile(b"[%b]" % re.escape(bytes((UNAVAILABLE, UNKNOWN, CORRUPT, QUARANTINED))))

logger = logging.getLogger(__name__)


class DirectServer:
    """Serves requests that arrive on a Unix socket, a TCP port, or both.

    Each request is handled by its own task, so replies are sent in any order; tasks start in the order of
    arrival. Requests that `begin` accepts need no task, and are answered in the same turn of the loop if possible. When
    a connection ends, its handlers continue to the end, since a half-completed write would be useless.

    `handler`: the node's request handler; `begin`: its fast path. `secret`: shared by all members, at least 16 bytes.
    `name`: the node's name; a peer that looks for another node is rejected ("" accepts any). `unix_path`: an existing
    socket there is replaced.
    `max_connections`: of authenticated clients; the cluster's own processes have `RESERVED_PLACES` more. A client's
    spare connection takes a place too, until another client needs that.
    `max_in_flight`: concurrent requests of one connection;
    further ones stay unread. `max_handlers`: concurrent requests of all connections together; further ones are
    rejected with `Unavailable`. `max_reply_bytes`: total size of unread replies; above it a peer with more than
    1 MiB of them gets an error instead of a large reply, and is disconnected after 10 s. `tls`: for TCP only.
    `latencies`: gets the durations of calls, from the arrival of the request to its response.
    `compress`: agree to compress large frames, which only peers on other machines offer.

    Counters: connections, refused_handshakes, silent_peers, malformed_frames, oversized_frames, dropped_frames, calls,
    one_way_frames, refused_clients, overload_refusals, uncompressed_bytes, compressed_bytes; gauge open_connections.
    """

    def __init__(
        self,
        handler: Handler,
        secret: bytes,
        *,
        begin: Begin = no_fast_path,
        name: str = "",
        unix_path: str | None = None,
        tcp_host: str | None = None,
        tcp_port: int = 0,
        max_connections: int = 10_000,
        max_in_flight: int = 1024,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        max_reply_bytes: int = MAX_REPLY_BYTES,
        max_handlers: int = MAX_HANDLERS,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        tls: ssl.SSLContext | None = None,
        latencies: Latencies | None = None,
        compress: bool = False,
    ) -> None:
        if unix_path is None and tcp_host is None:
            raise InvalidRequest("unix_path, tcp_host: pass at least one of them")
        self.handler = handler
        self.begin = begin
        self.secret = check_secret(secret)
        self.other_secrets: tuple[bytes, ...] = ()
        self.name = name
        self.unix_path = unix_path or ""
        self.tcp_host = tcp_host or ""
        self.tcp_port = tcp_port
        self.max_connections = max_connections
        self.max_in_flight = max_in_flight
        self.max_frame_bytes = max_frame_bytes
        self.max_reply_bytes = max_reply_bytes
        self.max_handlers = max_handlers
        self.handshake_timeout_s = handshake_timeout_s
        self.compress = compress
        self.counters = Counters()
        self.latencies = latencies or Latencies({})
        self.log = BoundedLog(logger)
        self.strangers: dict[ServerConnection, None] = {}  # oldest first
        self.members: set[ServerConnection] = set()
        self.clients: set[ServerConnection] = set()  # the members without a reserved place
        self.spares: dict[ServerConnection, None] = {}  # the clients that can do without their place, oldest first
        self.sending: set[ServerConnection] = set()  # members that may have more unread than a few small replies
        self.tls_buffer = None if tls is None else memoryview(bytearray(_TLS_BUFFER_BYTES))
        self.tasks: set[asyncio.Task[None]] = set()
        self.at_work = 0  # requests in progress
        self.stopping = False
        self._tls = tls
        self._listeners: list[asyncio.Server] = []
        self._unix_identity: tuple[int, int] | None = None

    @property
    def address(self) -> Address:
        """Address as bound; complete after `start`."""
        return Address(
            name=self.name,
            host=host_id(),
            unix_path=self.unix_path,
            tcp_host=self.tcp_host,
            tcp_port=self.tcp_port if self.tcp_host else 0,
        )

    async def start(self) -> Address:
        """Start to listen, and return the address as bound. Raises OSError if the port or the path can't be bound."""
        loop = asyncio.get_running_loop()
        try:
            if self.unix_path:
                listener = await loop.create_unix_server(
                    self._connection, sock=self._bind_unix(), backlog=_ACCEPT_BATCH
                )
                self._listeners.append(listener)
            if self.tcp_host:
                listener = await loop.create_server(
                    self._connection,
                    self.tcp_host,
                    self.tcp_port,
                    backlog=_ACCEPT_BATCH,
                    ssl=self._tls,
                    ssl_handshake_timeout=self.handshake_timeout_s if self._tls else None,
                )
                self._listeners.append(listener)
                self.tcp_port = listener.sockets[0].getsockname()[1]
            for listener in self._listeners:  # asyncio has one number for the batch and for the kernel's queue
                for listening in listener.sockets:
                    with listening.dup() as sock:
                        sock.listen(BACKLOG)
        except BaseException:
            await self.stop()
            raise
        return self.address

    async def stop(self) -> None:
        """Stop listening, close all connections and cancel the running handlers."""
        self.stopping = True
        for listener in self._listeners:
            listener.close()
        self._listeners.clear()
        self._remove_unix_path()
        connections = [*self.strangers, *self.members]
        for connection in connections:
            connection.close("the server stops")
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.tasks.clear()
        await asyncio.gather(*(connection.ended for connection in connections))

    def accept(self, secret: bytes, *others: bytes) -> None:
        """Accept only these secrets from now on, and close the connections that were made with any other."""
        self.secret, self.other_secrets = check_secret(secret), tuple(map(check_secret, others))
        for connection in list(self.members):
            if not connection.is_accepted():
                connection.drop("refused_handshakes", "its secret was replaced")

    def former_connections(self) -> int:
        """Return the number of connections that were made with one of the other secrets."""
        return sum(connection.proven_secret != self.secret for connection in self.members)

    def reply_bytes(self) -> int:
        """Return the size of the replies that peers have not read."""
        self.sending = {connection for connection in self.sending if connection.queued_bytes()}
        return sum(connection.queued_bytes() for connection in self.sending)

    def _connection(self) -> ServerConnection:
        return ServerConnection(self)

    def _bind_unix(self) -> socket.socket:
        """Create a listening socket, private to this user, that replaces any at its path.

        It is bound to the path directly, not renamed to it: `/proc/net/unix` permanently shows where a socket was
        bound, and systemd-tmpfiles removes old socket files that are not listed there. So for a moment the path does
        not exist: a client that connects just then uses TCP, or retries.
        """
        path = Path(self.unix_path)
        if len(os.fsencode(path)) > MAX_UNIX_PATH_BYTES:
            raise InvalidRequest(
                f"unix_path: {self.unix_path!r} is too long for a Unix socket; "
                f"choose a folder whose path is {MAX_UNIX_PATH_BYTES} bytes long at most, with the file's name"
            )
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            _bind_in_place(sock, path)
            path.chmod(0o600)  # no client can connect before `listen`
            sock.listen(BACKLOG)
            status = path.stat()
        except BaseException:
            sock.close()
            raise
        self._unix_identity = (status.st_dev, status.st_ino)
        return sock

    def _remove_unix_path(self) -> None:
        """Remove the socket file, unless another server has replaced it."""
        if self._unix_identity is None:
            return
        try:
            status = Path(self.unix_path).stat()
            if (status.st_dev, status.st_ino) == self._unix_identity:
                Path(self.unix_path).unlink()
        except FileNotFoundError:
            logger.debug("the socket %s was already removed", self.unix_path)
        self._unix_identity = None


def _bind_in_place(sock: socket.socket, path: Path) -> None:
    """Bind a socket to a path, replacing any socket there. Raises OSError."""
    for _ in range(_BIND_ATTEMPTS - 1):
        path.unlink(missing_ok=True)
        try:
            sock.bind(str(path))
            return
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # else another server started at the same time
                raise
    path.unlink(missing_ok=True)
    sock.bind(str(path))


class ServerConnection(FrameConnection):
    """One peer of a `DirectServer`."""

    def __init__(self, server: DirectServer) -> None:
        nonce = new_nonce(offers_compression=server.compress)
        self._challenge = ServerHandshake(server.secret, server.name, nonce, server.other_secrets)
        super().__init__(self._challenge, server.counters, server.log, server.max_frame_bytes)
        self._server = server
        self._in_flight = 0
        self._taking = False  # `take_frames` is running
        self._peer_reads = True
        self._deadline: asyncio.TimerHandle
        self._unread: asyncio.TimerHandle  # runs while the peer does not read

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._deadline = self._unread = self.loop.call_later(
            self._server.handshake_timeout_s, self._handshake_timed_out
        )
        self.counters.add("connections")
        # asyncio gives each TLS connection 256 KiB to read into, and empties them at once. So one buffer serves all.
        tls: Any = getattr(transport, "_ssl_protocol", None)
        if hasattr(tls, "_ssl_buffer_view"):
            tls._ssl_buffer = tls._ssl_buffer_view = self._server.tls_buffer
        if self._server.stopping:  # accepted at the last moment
            self.close("the server stops")
            return
        strangers = self._server.strangers
        if len(strangers) + len(self._server.clients) >= self._server.max_connections + MAX_STRANGERS:
            next(iter(strangers)).drop("refused_handshakes", "too many connections without a handshake")
        strangers[self] = None
        self._count_open()

    @property
    def proven_secret(self) -> bytes:
        """The secret with which the peer has passed the handshake."""
        return self._challenge.secret

    def is_accepted(self) -> bool:
        """Return whether the server still accepts that secret."""
        return self.proven_secret in (self._server.secret, *self._server.other_secrets)

    def opened(self) -> None:
        server = self._server
        if not self.is_accepted():
            raise FrameError("refused_handshakes", "its secret was replaced during the handshake")
        is_client, limit = not self._challenge.is_reserved, server.max_connections
        if not self._challenge.is_spare and server.spares and self._lacks_place():
            next(iter(server.spares))._give_way()
        if self._lacks_place():
            self.transport.write(FULL)
            if self._challenge.is_spare:  # nobody is locked out, so it is no cause for an alarm
                self._give_way()
                return
            raise FrameError("refused_clients", f"the limit of {limit} clients is reached (network.max_connections)")
        if server.at_work >= server.max_handlers:
            raise FrameError("refused_handshakes", "too many handlers of closed connections are still running")
        self._deadline.cancel()
        server.strangers.pop(self, None)
        server.members.add(self)
        if is_client:
            server.clients.add(self)
        if self._challenge.is_spare:
            server.spares[self] = None

    def _lacks_place(self) -> bool:
        server, limit = self._server, self._server.max_connections
        is_client = not self._challenge.is_reserved
        return (is_client and len(server.clients) >= limit) or len(server.members) >= limit + RESERVED_PLACES

    def _give_way(self) -> None:
        self.close("its place is needed")
        self._leave_place()

    def _leave_place(self) -> None:
        self._server.strangers.pop(self, None)
        self._server.spares.pop(self, None)
        self._server.members.discard(self)
        self._server.clients.discard(self)

    def drop(self, counter: str, reason: str) -> None:
        super().drop(counter, reason)
        self._server.strangers.pop(self, None)  # frees its place at once

    def lost(self, reason: str) -> None:
        self._deadline.cancel()
        self._unread.cancel()
        self._leave_place()
        self._server.sending.discard(self)
        self._count_open()

    def take_frames(self) -> None:
        self._taking = True
        try:
            self._read(self._take_frames())
        finally:
            self._taking = False

    def _take_frames(self) -> bool:
        """Process complete frames. Return False if some are left, since the peer has too many requests or replies."""
        server = self._server
        while not self.closing:
            if self._in_flight >= server.max_in_flight or not self._peer_reads or self.rests:
                return False
            frame = self.parser.next()
            if frame is None:
                break
            self.take_frame(*frame)
        return True

    def take_frame(self, call_id: int, kind: int, payload: bytes | memoryview) -> None:
        server = self._server
        if kind == REQUEST:
            self.counters.totals["calls"] += 1
            if server.at_work >= server.max_handlers:
                self._refuse(call_id)
                return
        elif kind == ONE_WAY:
            self.counters.totals["one_way_frames"] += 1
        else:
            raise FrameError("malformed_frames", "a reply instead of a request")
        try:
            message = decode(payload)
        except ProtocolError as error:
            raise FrameError("malformed_frames", str(error)) from None
        self._in_flight += 1
        server.at_work += 1
        reply = _ServerReply(self, call_id, server.latencies.kinds.get(type(message)), perf_counter(), message)
        try:
            if not server.begin(message, reply):
                server.tasks.add(self.loop.create_task(self._answer(message, reply)))
        except Exception as error:
            reply(error)
        if self._in_flight >= server.max_in_flight:
            self._read(False)

    def _refuse(self, call_id: int) -> None:
        server = self._server
        self.counters.add("overload_refusals")
        refusal = overloaded(f"{server.name} is overloaded: {server.at_work} requests are in progress")
        self._reply(call_id, encode(failure(refusal)))

    def pause_writing(self) -> None:
        self._peer_reads = False
        self._server.sending.add(self)
        self._unread = self.loop.call_later(
            UNREAD_TIMEOUT_S, self.drop, "dropped_frames", f"the peer read nothing for {seconds(UNREAD_TIMEOUT_S)}"
        )
        self._read(False)

    def resume_writing(self) -> None:
        self._peer_reads = True
        self._unread.cancel()
        super().resume_writing()  # which may fill the transport again
        if self._peer_reads:
            self._resume()

    def rested(self) -> None:
        super().rested()
        self._resume()

    async def _answer(self, message: Message, reply: _ServerReply) -> None:
        answer: Message | Exception | None
        try:
            answer = await self._server.handler(message)
        except Exception as error:
            answer = error
        except asyncio.CancelledError:
            self._server.at_work -= 1
            raise
        finally:
            task = asyncio.current_task()
            if task is not None:
                self._server.tasks.discard(task)
        reply(answer)

    def end_call(self, call: _ServerReply, answer: Message | Exception | None) -> None:
        """Send the response to a request, and continue reading if the peer had too many requests."""
        self._server.at_work -= 1
        self._in_flight -= 1
        if call.kind is not None:
            took_s = perf_counter() - call.began
            failed = isinstance(answer, _FAILED) or bool(getattr(answer, "damages", None))  # as of cold blocks
            failed = failed or _FAILED_OUTCOME.search(getattr(answer, "outcomes", b"")) is not None
            self._server.latencies.add(call.kind, took_s, failed=failed, request=call.request)
        call.request = None  # a timer may keep the reply for long
        try:
            if call.call_id:  # 0 for a one-way frame
                self._reply(call.call_id, encode_reply(answer))
        except Exception as error:
            logger.exception("can't send a reply")
            self.drop("dropped_frames", f"can't send a reply: {error}")
        if not self.reading and not self._taking and self._in_flight <= self._server.max_in_flight // 2:
            self._resume()

    def _reply(self, call_id: int, reply: bytes) -> None:
        if self.closing:
            self.counters.add("dropped_frames")
        else:
            unread = self.queued_bytes() if len(reply) > SMALL_REPLY_BYTES else 0
            if unread > PAUSE_REPLY_BYTES and self._server.reply_bytes() > self._server.max_reply_bytes:
                self.counters.add("overload_refusals")
                reply = encode(failure(overloaded(f"{unread} bytes of replies are unread by this peer")))
            if len(reply) > SMALL_REPLY_BYTES:
                self._server.sending.add(self)
            if self._in_flight or self.parser.held_bytes:  # more replies may follow in this turn
                self.write_frame(call_id, REPLY, reply)
            else:
                self.send_frame(call_id, REPLY, reply)

    def _resume(self) -> None:
        try:
            self.take_frames()
        except FrameError as error:
            self.drop(error.counter, str(error))

    def _read(self, reading: bool) -> None:
        if reading != self.reading and not self.closing:
            self.reading = reading
            if reading:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _handshake_timed_out(self) -> None:
        self.drop("refused_handshakes", f"no handshake within {seconds(self._server.handshake_timeout_s)}")

    def _count_open(self) -> None:
        self.counters.set("open_connections", len(self._server.strangers) + len(self._server.members))


class _ServerReply(msgspec.Struct, eq=False):
    """The `Reply` to one request of a connection; only its first call has an effect. `kind`: see `Latencies`."""

    connection: ServerConnection
    call_id: int
    kind: str | None
    began: float
    request: Message | None
    is_open: bool = True

    def __call__(self, answer: Message | Exception | None) -> None:
        if self.is_open:
            self.is_open = False
            self.connection.end_call(self, answer)

    def is_wanted(self) -> bool:
        """Return whether the peer is still connected and waiting."""
        return self.is_open and not self.connection.closing
