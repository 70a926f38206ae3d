"""What requests may take of a gateway: `Limits` has the accounts of all tokens, `Call` what one request holds.

A token beyond its share gets `RateLimited`; if the gateway as a whole is full, `Unavailable`. Large values have an
account of their own, so that they never take the room of small ones. Few fit into it, so they wait before they fail.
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
from ..heads import PART_BYTES
from ..keys import MAX_BATCH_ITEMS
from ..rest.errors import RateLimited
from .connections import BYTES_PER_TICK, PATIENCE, Connection

if TYPE_CHECKING:
    from ..config.gateway import GatewayConfig

TRANSFER_BYTES = 4 * PART_BYTES  # what a raw body holds of a large value, in either direction
LARGE_WAIT_S = 30.0  # longer than a stalled client keeps its room, and shorter than proxies wait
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

    def take(self, token: Hashable, amount: int, *, besides: int = 0) -> None:
        """`besides`: what the same call has taken before, and which is no reason to refuse it."""
        held = self._held.get(token, 0)
        if held > besides and held + amount > self._share:
            raise RateLimited(f"a token may have {self._share} {self._what} at a gateway", retry_after_s=1.0)
        if self.used > besides and self.used + amount > self._total:
            raise Unavailable(f"the gateway is at its limit of {self._total} {self._what}", retry_after_s=1.0)
        self._held[token] = held + amount
        self.used += amount

    def give(self, token: Hashable, amount: int) -> None:
        self.used -= amount
        if left := self._held.pop(token, 0) - amount:
            self._held[token] = left


class WaitingQuota(Quota):
    """A quota with a queue, which the limits on calls and streams bound. Small amounts can't starve a large one."""

    def __init__(self, what: str, total: int, share: int) -> None:
        super().__init__(what, total, share)
        self._waiting: dict[asyncio.Future[None], tuple[Hashable, int]] = {}

    @property
    def is_awaited(self) -> bool:
        return bool(self._waiting)

    async def wait_and_take(self, token: Hashable, amount: int, timeout_s: float) -> None:
        """Take an amount when its turn has come. Raises the error of `take` if there is no room after `timeout_s`."""
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[granted] = token, amount
        self._grant()
        try:
            await asyncio.wait([granted], timeout=timeout_s)
            if not granted.done():
                self.take(token, amount)
        except asyncio.CancelledError:
            if granted.done():
                self.give(token, amount)
            raise
        finally:
            if self._waiting.pop(granted, None):
                self._grant()

    def give(self, token: Hashable, amount: int) -> None:
        super().give(token, amount)
        self._grant()

    def _grant(self) -> None:
        at_their_share = set()
        for granted, (token, amount) in list(self._waiting.items()):
            if token in at_their_share:
                continue
            try:
                self.take(token, amount)
            except RateLimited:
                at_their_share.add(token)
            except Unavailable:
                return
            else:
                del self._waiting[granted]
                granted.set_result(None)


class Limits:
    """The accounts of one gateway that takes so many `connections`."""

    def __init__(self, config: GatewayConfig, connections: int) -> None:
        self.calls = Quota("calls in flight", connections * 3 // 8, connections // 4)
        self.streams = Quota("open streams", connections // 2, connections * 3 // 8)
        watched = MAX_WATCHED // max(config.count, 1)
        self.watched = Quota("watched owners", watched, watched // 3)
        self.bytes = Quota("bytes of bodies in flight", config.max_queued_mb << 20, config.max_queued_mb << 19)
        large = (config.max_queued_mb << 20) * 5 // 4  # by default, the largest batch and some transfers beside it
        self.large = WaitingQuota("bytes of large values", 2 * large, large)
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
        "_body_limit",
        "_cors",
        "_held",
        "_limits",
        "_received",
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
        self._body_limit = self._received = 0
        self._held: dict[Quota, int] = {}

    def admit(self, token: Hashable) -> None:
        """Count the request for a valid token. Raises Unavailable, as the following do."""
        self.token = token
        self._limits.count(token, time.monotonic())
        self.hold(self._limits.calls, 1)
        if not self.connection.occupy():
            raise Unavailable("the connection was closed")

    def expect_body(self, limit: int) -> None:
        """Check what the headers say of a body that may have `limit` bytes. Raises TooLarge or InvalidRequest."""
        for name, plain in (("Content-Encoding", "identity"), ("Transfer-Encoding", "chunked")):
            if self.request.headers.get(name, plain).lower() != plain:
                raise InvalidRequest(f"{name}: send the body uncompressed")
        self._body_limit = limit
        self._check_size(self.request.content_length or 0)

    async def receive(self) -> bytes:
        """Return the next bytes of the body, none at its end. The caller accounts for them. Errors: as above."""
        request, connection, piece = self.request, self.connection, b""
        self.is_receiving = True
        try:
            is_waiting = not self._received and request.headers.get("Expect", "").lower() == "100-continue"
            if is_waiting and request.version >= HttpVersion11 and connection.transport is not None:
                connection.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while not (piece or request.content.at_eof()):
                piece = await request.content.readany()
        except (OSError, RuntimeError, HttpProcessingError, web.RequestPayloadError):
            raise InvalidRequest("the body is incomplete, or its chunks are malformed") from None
        finally:
            self.is_receiving = False
        self._received += len(piece)
        self._check_size(self._received)
        connection.patience = min(PATIENCE, connection.patience + len(piece) / BYTES_PER_TICK)
        return piece

    async def hold_large(self, size: int, timeout_s: float | None = None) -> None:
        """Hold more bytes for large values. A call that has some does not wait: two could wait for each other."""
        large, held = self._limits.large, self._held.get(self._limits.large, 0)
        if held:
            large.take(self.token, size, besides=held)
        else:
            await large.wait_and_take(self.token, size, LARGE_WAIT_S if timeout_s is None else timeout_s)
        self._held[large] = held + size

    def release_large(self) -> None:
        if self._limits.large in self._held:
            self.release(self._limits.large)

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
        if self.connection.patience < 0 and self._limits.large in self._held and self._limits.large.is_awaited:
            self.connection.cut()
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

    def _check_size(self, size: int) -> None:
        if size > self._body_limit:
            raise TooLarge(f"the body is larger than {self._body_limit} bytes: send less", limit=self._body_limit)

    def keep(self, size: int) -> None:
        """Hold at least so many bytes."""
        if (more := size - self._held.get(self._limits.bytes, 0)) > 0:
            self.hold(self._limits.bytes, more)
