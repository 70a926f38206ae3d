"""Protects a node from a slow or failing object store, and limits the cost of requests.

- Concurrency limit: requests beyond the limit are refused immediately.
- Hedging and retries: a slow GET is sent a second time. Any request except a PUT is retried once after a transient
  error. A retry budget allows one such extra request for every ten requests.
- Circuit breaker: after several consecutive failures, requests of that kind fail immediately with the last error. One
  trial request is let through after each back-off, which grows with the length of the outage.
- Health: consecutive failed or slow requests set `trouble`, until the store responds in time again.
"""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from ...base.status.cold import StoreTraffic
from ...base.support.admission import overloaded
from ...base.support.counters import Counters
from ...errors import Unavailable
from .store import LIST_PAGE, TRANSIENT, NoSuchKey, ObjectInfo, ObjectPart, ObjectStore, store_error

KINDS = ("get", "put", "list", "remove")
MAX_REQUESTS = 256  # in flight, for each kind of request
MAX_GET_BYTES = 128 << 20  # in flight; small GETs are exempt, so that file copies cannot block page reads
_SMALL_BYTES = 256 << 10
SLOW_S = 2.0  # a request counts as slow after this time plus its transfer time
_SLOW_BYTES_PER_S = 2 << 20
# A GET is hedged after this time or four times the mean latency, whichever is longer, plus its transfer time.
_HEDGE_AFTER_S = 0.2
_HEDGE_BYTES_PER_S = 8 << 20
_RETRY_RATIO = 0.1
_RETRY_BURST = 10.0
_ALARM_AFTER = 3  # failed or slow requests in a row
_BREAKER_FAILURES = 5  # consecutive failures that open the circuit breaker
_BREAKER_KEYS = 3  # until this many different keys have failed, the breaker blocks only the failed keys
_MIN_BACKOFF_S = 0.25
_MAX_BACKOFF_S = 10.0
_STREAK_TTL_S = 30.0  # a streak that is idle this long ends with a timely response to any kind of request
_NO_OBJECT = "probe/none"

T = TypeVar("T")


@dataclass(slots=True)
class _Streak:
    """Consecutive failed or slow requests of one kind.

    `error`, `key` and the time `last` describe the latest request. `keys` is a sample of the keys that failed.
    """

    error: Unavailable
    key: str
    began: float
    last: float = 0.0
    length: int = 0
    failures: int = 0
    keys: set[str] = field(default_factory=set)
    tried: float = 0.0


class GuardedStore:
    """Wraps an `ObjectStore`. Use it on a single event loop. `clock` returns monotonic seconds."""

    def __init__(self, store: ObjectStore, counters: Counters, clock: Callable[[], float]) -> None:
        self._store = store
        self._counters = counters
        self._clock = clock
        self._in_flight = dict.fromkeys(KINDS, 0)
        self._get_bytes = 0
        self._streaks: dict[str, _Streak] = {}
        self._mean_latency_s = 0.0  # moving average of small GETs
        self._retry_budget = _RETRY_BURST  # how many retries or hedges may be sent now
        for name in ("gets", "puts", "lists", "removes", "get_bytes", "put_bytes", "failures", "repeats"):
            counters.add(f"object_{name}", 0)

    async def get(self, key: str, offset: int = 0, length: int | None = None) -> ObjectPart:
        nbytes = length or 0
        large = nbytes if nbytes > _SMALL_BYTES else 0
        if large and self._get_bytes + large > MAX_GET_BYTES:
            raise overloaded(f"this node is overloaded: it waits for {self._get_bytes} bytes of the object store")
        send = partial(self._send, "get", key, partial(self._store.get, key, offset, length), nbytes)
        self._get_bytes += large
        try:
            return await self._hedged(send, max(_HEDGE_AFTER_S, 4 * self._mean_latency_s) + nbytes / _HEDGE_BYTES_PER_S)
        finally:
            self._get_bytes -= large

    async def put(self, key: str, data: bytes | memoryview) -> None:
        await self._send("put", key, partial(self._store.put, key, data), len(data))
        self._counters.add("object_put_bytes", len(data))

    async def list(self, folder: str, after: str = "", limit: int = LIST_PAGE) -> builtins.list[ObjectInfo]:
        return await self._hedged(partial(self._send, "list", folder, partial(self._store.list, folder, after, limit)))

    async def remove(self, key: str) -> None:
        await self._hedged(partial(self._send, "remove", key, partial(self._store.remove, key)))

    # ------------------------------------------------------------ health

    @property
    def trouble(self) -> Unavailable | None:
        """The latest error, while the store is slow or fails."""
        streaks = [streak for streak in self._streaks.values() if streak.length >= _ALARM_AFTER]
        return max(streaks, key=lambda streak: streak.last).error if streaks else None

    @property
    def troubled(self) -> dict[str, str]:
        """Maps each unhealthy kind of request to "fails" or "slow"."""
        streaks = {kind: streak for kind, streak in self._streaks.items() if streak.length >= _ALARM_AFTER}
        return {kind: "fails" if streak.failures >= _ALARM_AFTER else "slow" for kind, streak in streaks.items()}

    async def check(self) -> None:
        """Probe with a small GET after a failed or slow request, so that `trouble` stays current without traffic."""
        if self._streaks:
            streak = self._streaks.get("get")
            with suppress(NoSuchKey, Unavailable):
                key = streak.key if streak else _NO_OBJECT
                await self._send("get", key, partial(self._store.get, key, 0, 1))

    def status(self) -> StoreTraffic:
        """Return the store's state, and the requests and bytes since the start."""
        trouble, totals = self.trouble, self._counters.totals
        self._counters.set("object_store_trouble", int(trouble is not None))
        return {
            "state": trouble.fields.get("trouble", "failed") if trouble else "ok",
            "reason": trouble.message if trouble else "",
            "requests": {kind: totals[f"object_{kind}s"] for kind in KINDS},
            "read_bytes": totals["object_get_bytes"],
            "written_bytes": totals["object_put_bytes"],
            "failures": totals["object_failures"],
        }

    def _extend_streak(self, kind: str, key: str, error: Unavailable) -> _Streak:
        streak = self._streaks.setdefault(kind, _Streak(error, key, self._clock()))
        streak.error, streak.key, streak.last = error, key, self._clock()
        streak.length += 1
        return streak

    def _record_slow(self, kind: str, key: str, slow_s: float) -> None:
        message = f"the object store is slow: a {kind.upper()} takes more than {slow_s:.0f} s"
        self._extend_streak(kind, key, store_error("slow", message))

    def _record_response(self, kind: str, *, in_time: bool) -> None:
        if in_time:
            recent = self._clock() - _STREAK_TTL_S
            self._streaks = {k: streak for k, streak in self._streaks.items() if k != kind and streak.last > recent}
        elif kind in self._streaks:
            self._streaks[kind].failures = 0  # even a slow response closes the circuit breaker

    # ------------------------------------------------------------ requests

    async def _hedged(self, send: Callable[[], Awaitable[T]], hedge_after_s: float | None = None) -> T:
        """Send a hedged request, and return the first successful response.

        If the retry budget allows, a second request follows a transient error or `hedge_after_s` without a response.
        """
        self._retry_budget = min(_RETRY_BURST, self._retry_budget + _RETRY_RATIO)
        sent = [asyncio.ensure_future(send())]
        try:
            await asyncio.wait(sent, timeout=hedge_after_s)
            if self._retry_budget >= 1 and (not sent[0].done() or self._is_retryable(sent[0].exception())):
                self._retry_budget -= 1
                self._counters.add("object_repeats")
                sent.append(asyncio.ensure_future(send()))
            while True:
                for request in sent:
                    if request.done() and not isinstance(request.exception(), Unavailable):
                        return request.result()
                if not (waiting := [request for request in sent if not request.done()]):
                    return sent[0].result()
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for request in sent:
                if not request.cancel() and not request.cancelled():
                    request.exception()  # retrieve the exception, or asyncio would log it

    def _is_retryable(self, error: BaseException | None) -> bool:
        """Return whether to retry immediately: the error is transient, and the store is otherwise healthy."""
        is_transient = isinstance(error, Unavailable) and error.fields.get("trouble") in TRANSIENT
        return is_transient and self.trouble is None

    async def _send(self, kind: str, key: str, request: Callable[[], Awaitable[T]], nbytes: int = 0) -> T:
        self._admit(kind, key)
        self._counters.add(f"object_{kind}s")
        self._in_flight[kind] += 1
        began, slow_s = self._clock(), SLOW_S + nbytes / _SLOW_BYTES_PER_S
        timer = asyncio.get_running_loop().call_later(slow_s, self._record_slow, kind, key, slow_s)
        try:
            found = await request()
        except NoSuchKey:
            self._record_response(kind, in_time=self._clock() - began < slow_s)
            raise
        except Unavailable as error:
            self._counters.add("object_failures")
            streak = self._extend_streak(kind, key, Unavailable(error.message, **error.fields))  # without the traceback
            streak.failures, streak.tried = streak.failures + 1, self._clock()
            if len(streak.keys) < _BREAKER_KEYS:
                streak.keys.add(key)
            raise
        finally:
            timer.cancel()
            self._in_flight[kind] -= 1
        took_s = self._clock() - began
        self._record_response(kind, in_time=took_s < slow_s)
        if isinstance(found, ObjectPart):
            self._counters.add("object_get_bytes", len(found.data))
            if nbytes <= _SMALL_BYTES:
                self._mean_latency_s += (took_s - self._mean_latency_s) / 8
        return found

    def _admit(self, kind: str, key: str) -> None:
        """Raise Unavailable unless a request may be sent now."""
        streak, now = self._streaks.get(kind), self._clock()
        if self._in_flight[kind] >= MAX_REQUESTS:
            if streak is not None:
                raise Unavailable(streak.error.message, **streak.error.fields)
            raise overloaded(f"this node is overloaded: {MAX_REQUESTS} requests wait for the object store")
        if (
            streak
            and streak.failures >= _BREAKER_FAILURES
            and (key in streak.keys or len(streak.keys) == _BREAKER_KEYS)
        ):
            if now < streak.tried + min(max(_MIN_BACKOFF_S, (now - streak.began) / 4), _MAX_BACKOFF_S):
                raise Unavailable(streak.error.message, **streak.error.fields)
            streak.tried = now
