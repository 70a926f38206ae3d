"""What requests may take of a gateway: `Limits` has the accounts of all tokens, `Call` what one request holds.

Nothing waits for room. A token beyond its share gets `RateLimited`; if the gateway as a whole is full, `Unavailable`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Hashable, Mapping
from typing import TYPE_CHECKING, cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from ..errors import InvalidRequest, TooLarge, Unavailable
from ..keys import MAX_BATCH_BYTES, MAX_BATCH_ITEMS
from ..rest.errors import RateLimited
from .connections import BYTES_PER_TICK, PATIENCE, Connection

if TYPE_CHECKING:
    from ..config.gateway import GatewayConfig

MAX_JSON_BYTES = 2 * MAX_BATCH_BYTES  # the largest batch fits, in base64
MAX_JSON_DEPTH = 16
MAX_WATCHED = 100_000  # owners of all streams of a zone: what one replica takes. A token gets a third in each zone
_BRACKETS = bytes.maketrans(b"{}", b"[]"), bytes(set(range(256)) - set(b"[]{}"))


def check_json(data: bytes) -> None:
    """Refuse JSON that is nested too deeply, or has far more parts than any call: parsed, `{}` takes 30 times more."""
    if b"\\" in data:
        data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    is_large = data.count(b'"') > 40 * MAX_BATCH_ITEMS
    brackets = b"" if is_large else b"".join(data.split(b'"')[::2]).translate(*_BRACKETS)
    if is_large or len(brackets) > 4 * MAX_BATCH_ITEMS:
        raise TooLarge(f"the body has more than {MAX_BATCH_ITEMS} items: split the call", limit=MAX_BATCH_ITEMS)
    for _ in range(MAX_JSON_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # the innermost level
    if b"[]" in brackets or b"[" * MAX_JSON_DEPTH in brackets:
        raise InvalidRequest(f"the body's JSON is nested more than {MAX_JSON_DEPTH} levels deep")


class Quota:
    """An amount that all tokens share. One that holds nothing may exceed its share, or a large call would never fit."""

    def __init__(self, what: str, total: int, share: int) -> None:
        self._what, self._total, self._share = what, total, share
        self._held: dict[Hashable, int] = {}
        self.used = 0

    def take(self, token: Hashable, amount: int) -> None:
        held = self._held.get(token, 0)
        if held and held + amount > self._share:
            raise RateLimited(f"a token may have {self._share} {self._what} at a gateway", retry_after_s=1.0)
        if self.used and self.used + amount > self._total:
            raise Unavailable(f"the gateway is at its limit of {self._total} {self._what}", retry_after_s=1.0)
        self._held[token] = held + amount
        self.used += amount

    def give(self, token: Hashable, amount: int) -> None:
        self.used -= amount
        if left := self._held.pop(token, 0) - amount:
            self._held[token] = left


class Limits:
    """The accounts of one gateway that takes so many `connections`."""

    def __init__(self, config: GatewayConfig, connections: int) -> None:
        self.calls = Quota("calls in flight", connections * 3 // 8, connections // 4)
        self.streams = Quota("open streams", connections // 2, connections * 3 // 8)
        watched = MAX_WATCHED // max(config.count, 1)
        self.watched = Quota("watched owners", watched, watched // 3)
        self.bytes = Quota("bytes of bodies in flight", config.max_queued_mb << 20, config.max_queued_mb << 19)
        self.is_draining = False
        self._rate = config.token_requests_per_s
        self._paid_at: dict[Hashable, float] = {}  # when each token's bucket is full again

    def count(self, token: Hashable, now: float) -> None:
        """Count a request against its token's rate."""
        paid_at = max(self._paid_at.get(token, now), now)
        if (early_s := paid_at - now - (1 - 1 / self._rate)) > 1e-6:
            raise RateLimited(f"a token may send {self._rate} requests a second to a gateway", retry_after_s=early_s)
        self._paid_at[token] = paid_at + 1 / self._rate

    def forget_idle(self, now: float) -> None:
        self._paid_at = {token: at for token, at in self._paid_at.items() if at > now}


class Call:
    """One request. Set `route`, check the token, `admit` it, and only then read the body or open a stream."""

    __slots__ = (
        "_cors",
        "_held",
        "_limits",
        "backlog",
        "connection",
        "is_receiving",
        "request",
        "route",
        "stream",
        "task",
        "token",
    )

    def __init__(self, request: web.BaseRequest, limits: Limits, cors: Mapping[str, str]) -> None:
        self.request = request
        self.route = "other"
        self.token: Hashable = None
        self.stream: web.StreamResponse | None = None
        self.task: asyncio.Task[object] | None = None  # of a stream, until it is told to end
        self.backlog: Callable[[], int] = int  # the bytes of changes that a stream keeps for its reader
        self.is_receiving = False
        self.connection = connection = cast("Connection", request.protocol)
        connection.call, connection.patience = self, PATIENCE
        self._limits = limits
        self._cors = cors
        self._held: dict[Quota, int] = {}

    def admit(self, token: Hashable) -> None:
        """Count the request for a valid token. Raises Unavailable, as the following do."""
        self.token = token
        self._limits.count(token, time.monotonic())
        self.hold(self._limits.calls, 1)
        if not self.connection.occupy():
            raise Unavailable("the connection was closed")

    async def body(self, limit: int) -> bytes:
        """Read the body. Raises TooLarge, if possible before any of it is read, and InvalidRequest."""
        request, content, connection = self.request, self.request.content, self.connection
        for name, plain in (("Content-Encoding", "identity"), ("Transfer-Encoding", "chunked")):
            if request.headers.get(name, plain).lower() != plain:
                raise InvalidRequest(f"{name}: send the body uncompressed")
        body = bytearray()
        self._make_room(request.content_length or 0, limit)
        self.is_receiving = True
        try:
            is_waiting = request.headers.get("Expect", "").lower() == "100-continue"
            if is_waiting and request.version >= HttpVersion11 and connection.transport is not None:
                connection.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while not content.at_eof():
                piece = await content.readany()
                self._make_room(len(body) + len(piece), limit)
                body += piece
                connection.patience = min(PATIENCE, connection.patience + len(piece) / BYTES_PER_TICK)
        except (OSError, RuntimeError, HttpProcessingError, web.RequestPayloadError):
            raise InvalidRequest("the body is incomplete, or its chunks are malformed") from None
        finally:
            self.is_receiving = False
        return bytes(body)

    async def json_body(self) -> bytes:
        """Read a body that is safe to parse."""
        check_json(data := await self.body(MAX_JSON_BYTES))
        return data

    def reserve_stream(self, owners: int) -> None:
        """Count a stream, before anything is spent on it."""
        if self._limits.streams not in self._held:
            self.hold(self._limits.streams, 1)
            self.hold(self._limits.watched, owners)

    async def open_stream(self, headers: Mapping[str, str], owners: int = 1) -> web.StreamResponse:
        """Send the headers of a stream. The task is cancelled when the client goes or the gateway drains."""
        if self._limits.is_draining or not self.connection.connected:
            raise Unavailable("the gateway is stopping: connect again", retry_after_s=1.0)
        self.reserve_stream(owners)
        self.release(self._limits.calls, self._limits.bytes)
        self.stream, self.task = web.StreamResponse(headers={**headers, **self._cors}), asyncio.current_task()
        with contextlib.suppress(ConnectionError):  # then `end_stream` follows
            await self.stream.prepare(self.request)
        return self.stream

    def end_stream(self) -> None:
        if self.task is not None:
            self.task.cancel()
            self.task = None

    def count_backlog(self) -> None:
        """Hold what a stream keeps for a slow reader, or else end the stream, which can resume."""
        self.release(self._limits.bytes)
        try:
            self.keep(self.backlog() if self.connection.writing_paused else 0)
        except Unavailable:
            self.connection.cut()

    def hold(self, quota: Quota, amount: int) -> None:
        quota.take(self.token, amount)
        self._held[quota] = self._held.get(quota, 0) + amount

    def release(self, *quotas: Quota) -> None:
        """Give back what is held of these quotas, or of all."""
        for quota in quotas or tuple(self._held):
            quota.give(self.token, self._held.pop(quota, 0))

    def _make_room(self, size: int, limit: int) -> None:
        if size > limit:
            raise TooLarge(f"the body is larger than {limit} bytes: send less", limit=limit)
        self.keep(size)

    def keep(self, size: int) -> None:
        """Hold at least so many bytes."""
        if (more := size - self._held.get(self._limits.bytes, 0)) > 0:
            self.hold(self._limits.bytes, more)
