"""Admission control. `Limits` has the gateway's quotas, and a `Call` tracks what one request holds of them.

Memory is divided into separate quotas, which add up to `MEMORY_FACTOR` times `max_queued_mb`. Large values, watch
restarts, reads and small writes therefore cannot starve each other. `quotas.py` shares each quota among the tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from ....errors import InvalidRequest, TooLarge, Unavailable
from ....model.keys import MAX_BATCH_ITEMS
from ....model.timelines.heads import PART_BYTES
from ..schema.errors import RateLimited
from .connections import MIN_BYTES_PER_TICK, READ_TIMEOUT_TICKS, SLICE_BYTES, Connection
from .event_json import PieceCache
from .quotas import Quota, SharedAllocation
from .rates import RateBuckets
from .rights import DerivedRights, Rights
from .value_checks import check_size

if TYPE_CHECKING:
    from ....model.config.gateway import GatewayConfig
    from .subject_rates import StoredRates

T = TypeVar("T")

MEMORY_FACTOR = 4
UNCOUNTED_BYTES = 32 << 10  # a call up to this size needs no memory quota; the connection limit bounds the total
MAX_SCANS_PER_TOKEN = 16  # concurrent scans
STALL_TICKS = 3  # ticks without progress, after which a client counts as stalled
TRANSFER_BYTES = 4 * PART_BYTES  # memory for streaming one large value as a raw body, in either direction
_ENCODING_BYTES = 2 << 20  # a piece of a large value, with its JSON
QUEUE_TIMEOUT_S = 30.0  # longer than the time-out of a stalled client, and shorter than the time-outs of proxies
MAX_JSON_DEPTH = 16
_STOPPING = "the gateway is stopping: connect again"
# The limit on watched owners, over all streams of a zone. It equals what one replica accepts. A token may use a third
# of it in each zone.
MAX_WATCHED = 100_000
_BRACKETS = bytes.maketrans(b"{}", b"[]"), bytes(set(range(256)) - set(b"[]{}"))


def check_json(data: bytes) -> None:
    """Reject JSON that is nested too deeply or has far more elements than any valid request.

    This must run before parsing, because a parsed `{}` takes 30 times the memory of its text.
    """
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


class Limits:
    """The quotas and rate limits of one gateway. `connections` is its connection limit."""

    def __init__(self, config: GatewayConfig, connections: int) -> None:
        self.calls = Quota("calls in flight", connections * 3 // 8, connections // 4)
        self.streams = Quota("open streams", connections // 2, connections * 3 // 8)
        watched = MAX_WATCHED // max(config.count, 1)
        self.watched = Quota("watched owners", watched, watched // 3)
        self.scans = Quota("scans in progress", 4 * MAX_SCANS_PER_TOKEN, MAX_SCANS_PER_TOKEN)
        self.slow_work = Quota("reads of consumers that wait for the cold tier", 3, 2)
        eighth = config.max_queued_mb << 17
        self.bytes = Quota("bytes of bodies in flight", 8 * eighth, 4 * eighth)
        self.reading = Quota("bytes of reads in progress", 6 * eighth, 4 * eighth)
        self.restarts = Quota("bytes of restarts", 2 * eighth, eighth)
        self.large = Quota("bytes of large values", 12 * eighth, 10 * eighth)  # by default, the largest batch fits
        self.connection_bytes = 4 * eighth
        # A token's large uploads queue here by declared size, so that they don't run out of quota half way. The total
        # is unlimited, so declaring a size never blocks another token.
        self.uploads = Quota("bytes of large values", sys.maxsize, 10 * eighth)
        self.piece_cache = PieceCache()
        self.is_draining = False
        self.rates = RateBuckets(config.token_requests_per_s)

    def tick(self) -> None:
        for quota in (self.calls, self.streams, self.watched, self.bytes, self.restarts, self.large, self.uploads):
            quota.tick()  # `reading` and `scans` are left out: a read in progress cannot be evicted
        self.rates.forget_idle(time.monotonic())
        self.piece_cache.clear()


class Call:
    """One request and the quota that it holds.

    Set `route`, check the token and call `admit` before reading the body or opening a stream. Methods that acquire
    quota raise Unavailable if none is available, or if the call has been evicted.
    """

    __slots__ = (
        "_body_limit",
        "_cors",
        "_eviction_reason",
        "_is_value",
        "_quotas",
        "_received",
        "_waiting",
        "account",
        "byte_rates",
        "connection",
        "family",
        "is_parked",
        "is_receiving",
        "is_sending",
        "limits",
        "request",
        "reserved",
        "rights",
        "route",
        "stream",
        "task",
    )

    def __init__(self, request: web.BaseRequest, limits: Limits, cors: Mapping[str, str]) -> None:
        self.request = request
        self.limits = limits
        self.route = "other"
        self.family: Hashable = None
        self.account: Hashable = None
        self.stream: web.StreamResponse | None = None
        self.task: asyncio.Task[object] | None = None  # the task that sends the stream; None once it is cancelled
        self.is_receiving = self.is_sending = False
        self.is_parked = False  # it waits for a change, or has done so
        self.reserved = 0  # the amount of `limits.bytes` held for the body and the result
        self.connection = connection = cast("Connection", request.protocol)
        connection.call, connection.ticks_left = self, READ_TIMEOUT_TICKS
        self._cors = cors
        self.rights: Rights | None = None
        self.byte_rates: Collection[int] = ()  # each `bytes_per_s` that applies
        self._body_limit = self._received = 0
        self._is_value = False  # whether the body is a raw value
        self._quotas = {limits.calls}  # the quotas to release at the end
        self._waiting: asyncio.Task[object] | None = None  # set while the call waits for its body or for quota
        self._eviction_reason = ""  # empty unless the call was evicted

    async def admit(self, rights: Rights, rates: Sequence[DerivedRights | StoredRates]) -> None:
        """Apply the gateway's limits, and these `rates`, to an authenticated request."""
        self.rights, self.family, self.account = rights, rights.family, rights.account
        request_rates = [one.requests_per_s for one in rates if one.requests_per_s]
        byte_rates = {one.bytes_per_s for one in rates if one.bytes_per_s}
        self.limits.rates.count_request(self.account, time.monotonic(), request_rates, byte_rates)
        self.byte_rates = byte_rates
        if not self.limits.calls.try_acquire(self, 1):
            await self.acquire(self.limits.calls, 1)
        if not self.connection.pin():
            raise Unavailable("the connection was closed")

    def expect_body(self, limit: int, *, is_value: bool = False) -> None:
        """Limit the body to `limit` bytes, and check its headers. Raises TooLarge or InvalidRequest."""
        for name, plain in (("Content-Encoding", "identity"), ("Transfer-Encoding", "chunked")):
            if self.request.headers.get(name, plain).lower() != plain:
                raise InvalidRequest(f"{name}: send the body uncompressed")
        self._body_limit, self._is_value = limit, is_value
        self._check_size(self.request.content_length or 0)

    async def receive(self) -> bytes:
        """Return the next bytes of the body, or b"" at its end. Raises TooLarge or InvalidRequest.

        The caller must reserve memory for the bytes.
        """
        request, connection, piece = self.request, self.connection, b""
        self.is_receiving = True
        try:
            is_waiting = not self._received and request.headers.get("Expect", "").lower() == "100-continue"
            if is_waiting and request.version >= HttpVersion11 and connection.transport is not None:
                connection.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while not (piece or request.content.at_eof()):
                piece = request.content.read_nowait() or await self._unless_evicted(request.content.readany())
        except (OSError, RuntimeError, HttpProcessingError, web.RequestPayloadError):
            raise InvalidRequest("the body is incomplete, or its chunks are malformed") from None
        finally:
            self.is_receiving = False
        self._received += len(piece)
        self._check_size(self._received)
        connection.ticks_left = min(READ_TIMEOUT_TICKS, connection.ticks_left + len(piece) / MIN_BYTES_PER_TICK)
        if (pause_s := self.count_bytes(len(piece))) > 0:
            await self._unless_evicted(asyncio.sleep(pause_s))
        return piece

    def count_bytes(self, size: int) -> float:
        """Count bytes against the token's `bytes_per_s`, and return how long to wait before the next ones."""
        if not (self.byte_rates and size):
            return 0.0
        now = time.monotonic()
        return max(self.limits.rates.count_bytes(self.account, now, size, rate) for rate in self.byte_rates)

    def _check_size(self, size: int) -> None:
        if self._is_value:
            check_size(self.rights, size)
        if size > self._body_limit:
            raise TooLarge(f"the body is larger than {self._body_limit} bytes: send less", limit=self._body_limit)

    async def send(self, response: web.StreamResponse, data: bytes) -> None:
        """Send data with back-pressure, so that the transport buffers at most one slice. Raises ConnectionError."""
        view = memoryview(data)
        for at in range(0, len(data), SLICE_BYTES):
            piece = view[at : at + SLICE_BYTES]
            if (pause_s := self.count_bytes(len(piece))) > 0:
                await asyncio.sleep(pause_s)
            await response.write(piece)
            if self.connection.writing_paused:
                await self.request.writer.drain()

    # ------------------------------------------------------------ acquiring and releasing quota

    def acquire_nowait(self, quota: Quota, amount: int) -> None:
        """Acquire `amount` of a quota immediately, or fail."""
        self._begin_to_use(quota)
        quota.acquire_nowait(self, amount)

    async def acquire(self, quota: Quota, amount: int) -> None:
        """Acquire `amount` of a quota. Wait only if others hold more than this call's account and cannot be evicted."""
        try:
            self.acquire_nowait(quota, amount)
            return
        except Unavailable:
            if not quota.is_below_fair_share(self, amount):
                raise
        await self.acquire_queued(quota, amount, QUEUE_TIMEOUT_S)

    async def acquire_queued(self, quota: Quota, amount: int, timeout_s: float | None, key: Hashable = None) -> None:
        """Acquire `amount` of a quota, waiting in its queue if necessary. See `Quota.wait`."""
        self._begin_to_use(quota)
        if key is not None or not quota.try_acquire(self, amount):
            await self._unless_evicted(quota.wait(self, amount, timeout_s, key))

    async def reserve(self, size: int) -> None:
        """Grow the reservation for the body and the result to at least `size` bytes."""
        if size > UNCOUNTED_BYTES and size > self.reserved:
            await self.acquire(self.limits.bytes, size - self.reserved)
            self.reserved = size

    def set_reserved(self, size: int) -> None:
        """Set the reservation for the body and the result to exactly `size` bytes, without waiting."""
        if size > self.reserved:
            self.acquire_nowait(self.limits.bytes, size - self.reserved)
        else:
            self.limits.bytes.release_part(self, self.reserved - size)
        self.reserved = size

    def share(self, key: Hashable, content: Any, size: int) -> SharedAllocation:
        """Reserve `size` bytes for `content`, and let other calls share it through `Quota.join`."""
        self.acquire_nowait(self.limits.bytes, size)
        return self.limits.bytes.offer(self, key, content, size)

    async def admit_upload(self, size: int) -> None:
        """Wait until an upload of `size` bytes fits beside the token's other large uploads."""
        await self.acquire_queued(self.limits.uploads, size, QUEUE_TIMEOUT_S)

    async def reserve_large(self, size: int) -> None:
        """Reserve `size` more bytes for large values.

        A call that already has a reservation does not simply queue, because two such calls could deadlock.
        """
        if self in self.limits.large.held:
            await self.acquire(self.limits.large, size)
        else:
            await self.acquire_queued(self.limits.large, size, QUEUE_TIMEOUT_S)

    async def reserve_large_json(self, size: int) -> None:
        """Reserve `size` more bytes for large values, plus one buffer for encoding them as JSON."""
        await self.reserve_large(size if self in self.limits.large.held else size + _ENCODING_BYTES)

    def release_large(self) -> None:
        self.limits.large.release(self)

    def release(self) -> None:
        """Release all quota that the call holds."""
        self.reserved = 0
        for quota in self._quotas:
            quota.release(self)

    def _begin_to_use(self, quota: Quota) -> None:
        self._quotas.add(quota)
        if self._eviction_reason:
            raise RateLimited(self._eviction_reason, retry_after_s=1.0)

    # ------------------------------------------------------------ eviction

    @property
    def is_evictable(self) -> bool:
        """Whether the call can be evicted now. It cannot while it waits for the store."""
        return self.is_sending or self._waiting is not None

    @property
    def is_stalled(self) -> bool:
        """Whether its client has neither sent nor read for a while."""
        return self.connection.ticks_left < READ_TIMEOUT_TICKS - STALL_TICKS and (self.is_sending or self.is_receiving)

    @property
    def is_behind(self) -> bool:
        """Whether this is a stream blocked on a slow client. Evicting it loses no data, since the client can resume."""
        return self.stream is not None and self.connection.writing_paused

    def evict(self, error: Unavailable) -> None:
        """End the call and release its quota. The client receives the error, unless the response has begun."""
        if not self._eviction_reason:
            self._eviction_reason = error.message
            if self.stream is not None:
                self.end_stream()
            elif self.is_sending:
                self.connection.abort()
            elif self._waiting is not None:
                self._waiting.cancel()
        self.release()

    def abandon(self) -> None:
        """Stop waiting for a client that has gone."""
        self.end_stream()
        if self._waiting is not None and not self.is_receiving:
            self.evict(Unavailable("the connection was closed"))

    async def _unless_evicted(self, waiting: Awaitable[T]) -> T:
        task = self._waiting = asyncio.current_task()
        try:
            return await waiting
        except asyncio.CancelledError:
            if not self._eviction_reason or self.stream is not None or task is None or task.uncancel():
                raise
        finally:
            self._waiting = None
        raise RateLimited(self._eviction_reason, retry_after_s=1.0)

    # ------------------------------------------------------------ streams

    async def reserve_stream(self, owners: int) -> None:
        """Acquire the quota for a stream that watches `owners` owners. Call this before starting the watch."""
        await self.acquire(self.limits.streams, 1)
        await self.acquire(self.limits.watched, owners)
        self._quotas |= {self.limits.bytes, self.limits.large}  # the stream may join shared allocations

    async def park(self, wait: Callable[[], Awaitable[T]]) -> T:
        """Wait for a change. From then on the call counts as a stream: it ends if its client goes, or at a drain."""
        if not self.is_parked:
            await self.acquire(self.limits.streams, 1)
            self.limits.calls.release(self)
            self.is_parked = True
        if self.limits.is_draining or not self.connection.connected or self._eviction_reason:
            raise Unavailable(self._eviction_reason or _STOPPING, retry_after_s=1.0)
        return await self._unless_evicted(wait())

    async def open_stream(self, headers: Mapping[str, str]) -> web.StreamResponse:
        """Send the headers of a stream. The current task is cancelled on disconnection, or when the gateway drains."""
        if self.limits.is_draining or not self.connection.connected or self._eviction_reason:
            raise Unavailable(self._eviction_reason or _STOPPING, retry_after_s=1.0)
        self.limits.calls.release(self)
        self.stream, self.task = web.StreamResponse(headers={**headers, **self._cors}), asyncio.current_task()
        self.is_sending = True
        with contextlib.suppress(ConnectionError):  # losing the connection triggers `end_stream`
            await self.stream.prepare(self.request)
        return self.stream

    def end_waiting(self) -> None:
        """End a stream or a parked call, because the gateway drains. Other calls may finish."""
        self.end_stream()
        if self.is_parked and self._waiting is not None:
            self.evict(Unavailable(_STOPPING))

    def end_stream(self) -> None:
        if self.task is not None:
            self.task.cancel()
            self.task = None
            if self.connection.writing_paused:  # discard unsent data, which would stay in memory and readable
                self.connection.abort()
