"""`Gateway`: the HTTP server, with CORS, metrics and graceful shutdown. It passes requests to `Api`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from aiohttp import web

from ....base.status.gateways import GatewayFigures
from ....base.support.backoff import Backoff
from ....base.support.open_files import allowed_connections
from ....base.support.task_runner import TaskRunner
from ....errors import Corrupt, OutcomeUnknown, TimeTierError, Unavailable
from . import aiohttp_internals, connections
from .api import Api
from .connections import Listener
from .limits import Call, Limits
from .responses import StreamedResponse, error_response, yield_cooperatively
from .routes import ROUTES
from .tls import Certificate

if TYPE_CHECKING:
    from ....model.config.gateway import GatewayConfig
    from ...client.store import AsyncStore

_PIECE_BYTES = 64 << 10  # larger responses are charged to a quota and sent with back-pressure
# Draining polls in rounds. Idle connections get a grace period, because a request may be in transit.
_ROUND_S, _GRACE_ROUNDS = 0.02, 12
_READS = frozenset(route.name for route in ROUTES if not route.changes_data)
_PREFLIGHT = {
    "Access-Control-Allow-Methods": "GET, HEAD, POST, PUT, DELETE",
    "Access-Control-Allow-Headers": "Authorization, *",  # the wildcard stands for all others
    "Access-Control-Max-Age": "3600",
}

_log = logging.getLogger(__name__)


class Gateway:
    """Serves a store over HTTP, from `start` until `drain`."""

    _listener: Listener

    def __init__(self, store: AsyncStore, config: GatewayConfig) -> None:
        self.api = Api(store, config.max_tables)
        self.url = ""
        self.tasks = TaskRunner("gateway")
        self._config = config
        self._max_connections = allowed_connections(config.max_connections)
        self._limits = Limits(config, self._max_connections)
        self._origins = frozenset(config.cors_origins)
        self._requests: defaultdict[str, Counter[int]] = defaultdict(Counter)
        self._seconds: defaultdict[str, float] = defaultdict(float)

    async def start(self, port: int | None = None) -> int:
        """Listen on `port`, or on the configured port, and return the port number.

        Raises OSError, or ConfigError if the certificate, or the installed aiohttp or asyncio, is unusable.
        """
        server = web.Server(self._handle)
        aiohttp_internals.check(server)
        host, certificate = self._config.host, Certificate(self._config)
        if certificate.context is not None:
            aiohttp_internals.check_tls(certificate.context)
        address = host, self._config.port if port is None else port
        idle_ticks, buffer_budget = self._config.idle_timeout_s, self._limits.connection_bytes
        self._listener = Listener(
            server, address, self._max_connections, certificate, idle_ticks, buffer_budget, self.tasks
        )
        tick_s = connections.TICK_S
        self.tasks.repeat("time-outs", self._count_time, after_s=tick_s, backoff=Backoff(tick_s, tick_s))
        host = f"[{host}]" if ":" in host else host
        self.url = f"{'https' if certificate.context else 'http'}://{host}:{self._listener.port}"
        return self._listener.port

    async def drain(self, timeout_s: float = 10.0) -> None:
        """Stop accepting, end the streams, and let calls finish for `timeout_s` at most. The store stays open."""
        if self.url and not self._limits.is_draining:
            self._limits.is_draining = self.api.health.is_draining = True
            listener, deadline, rounds = self._listener, time.monotonic() + timeout_s, 0
            listener.close()
            while listener.connections and time.monotonic() < deadline:
                for connection in listener.connections:
                    if (call := connection.call) is not None:
                        call.end_waiting()
                    elif not connection.head_bytes and rounds > _GRACE_ROUNDS:
                        connection.shutdown_socket(socket.SHUT_RD)
                rounds += 1
                await asyncio.sleep(_ROUND_S)
            for connection in listener.connections:  # calls that are still running end when the store is closed
                connection.shutdown_socket()
                connection.force_close()
            await self.tasks.stop()
        await self.api.close()

    def figures(self) -> GatewayFigures:
        """Return gauges and counters as JSON values. `seconds` leaves out streams and waits."""
        return {
            "connections": len(self._listener.connections),
            "refused_connections": self._listener.evicted,
            "streams": self._limits.streams.used,
            "in_flight": self._limits.calls.used,
            "queued_bytes": self._limits.bytes.used + self._limits.large.used + self._limits.restarts.used,
            "requests": {route: {str(s): n for s, n in counts.items()} for route, counts in self._requests.items()},
            "seconds": dict(self._seconds),
        }

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        began, cors = time.monotonic(), self._cors(request) if self._origins else {}
        call, size = Call(request, self._limits, cors), 0
        try:
            response = await self._respond(call, cors)
            body: bytes = getattr(response, "body", None) or b""
            if (size := len(body)) > _PIECE_BYTES:
                pieces = yield_cooperatively([body])
                response = StreamedResponse(pieces, response.status, response.headers, length=size, held_bytes=size)
                size = 0
            if type(response) is StreamedResponse and response.held_bytes > _PIECE_BYTES:
                try:
                    call.set_reserved(response.held_bytes)
                except Unavailable as error:  # rare for writes, which reserve memory for their result up front
                    lost = OutcomeUnknown(f"there is no room for the result of the write: {error.message}")
                    response = error_response(error if call.route in _READS else lost)
            if request.method != "HEAD":
                call.count_bytes(size)  # a short response does not wait, but the subject's next transfers do
            self._requests[call.route][response.status] += 1
            if call.stream is None:
                self._seconds[call.route] += 0.0 if call.is_parked else time.monotonic() - began
                if cors:
                    response.headers.update(cors)
            if self._limits.is_draining or not request.content.is_eof():  # the rest of the body may never be sent
                response.force_close()
            if type(response) is StreamedResponse:
                await _send_in_pieces(call, response)
            return response
        finally:
            call.release()
            call.connection.release(request, size)

    async def _respond(self, call: Call, cors: dict[str, str]) -> web.StreamResponse:
        if "Access-Control-Allow-Origin" in cors and call.request.method == "OPTIONS":  # preflights carry no token
            call.route = "preflight"
            return web.Response(status=204, headers=_PREFLIGHT)
        try:
            response = await self.api.handle(call)
        except asyncio.CancelledError:
            if call.stream is None or call.task is not None:  # the cancellation did not come from `end_stream`
                raise
            return call.stream
        return response if call.stream is None else call.stream

    def _cors(self, request: web.BaseRequest) -> dict[str, str]:
        origin = "*" if "*" in self._origins else request.headers.get("Origin", "")
        if origin not in self._origins:
            return {"Vary": "Origin"}
        exposed = "ETag, Retry-After, *"
        return {"Access-Control-Allow-Origin": origin, "Access-Control-Expose-Headers": exposed, "Vary": "Origin"}

    async def _count_time(self) -> float:
        self._tick()
        return connections.TICK_S

    def _tick(self) -> None:
        for connection in self._listener.connections:
            connection.tick()
        self._limits.tick()
        self._listener.resume()
        self._listener.certificate.refresh()


async def _send_in_pieces(call: Call, response: StreamedResponse) -> None:
    call.is_sending = True
    async with contextlib.aclosing(response.pieces):
        try:
            await response.prepare(call.request)
            if call.request.method != "HEAD":
                async for piece in response.pieces:
                    await call.send(response, piece)
        except (ConnectionError, TimeTierError) as error:
            # The status is already sent, so only a truncated body can signal the error.
            if isinstance(error, Corrupt):
                _log.error("a download was cut off: %s", error.message)
            response.force_close()
            call.connection.shutdown_socket()
