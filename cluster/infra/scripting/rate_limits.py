"""Rate limits of the sink: token buckets around the effects of a script. *Pure* (see `effects.py`).

All work of the sink consists of calls, and each call goes to a storage node or to a cold node. So the limits are
enforced in one place, around the script as a whole: a call waits until its tier has tokens again, for operations and
for bytes. The size of a response is known only afterwards, so a bucket may go into debt, which the next call has to
wait for: over any time t no more than rate x (t + burst) plus one effect passes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import astuple, dataclass
from typing import Any, TypeVar

from ...base.node_names import tier_of
from ...model.messages import BlockRead, Checked, FileInfo, FileList, FileRemove, FileWrite, Message, Scanned, Write
from .effects import Call, CallFailed, Script, Sleep

BURST_S = 1.0
RECHECK_S = 0.25  # longest pause while a limit may change
_SHORTEST_S = 1e-6
_COLD = (BlockRead, FileWrite, FileRemove, FileList, FileInfo)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class RateLimits:
    """Rate limits of a run, 0 for none.

    `storage_reads_per_s`: requests to storage nodes, `cold_writes_per_s`: file parts written, blocks read and files
    removed at cold nodes; `..._bytes_per_s`: rows and links, files and blocks.
    """

    storage_bytes_per_s: float = 0.0
    storage_reads_per_s: float = 0.0
    cold_bytes_per_s: float = 0.0
    cold_writes_per_s: float = 0.0

    def times(self, fraction: float) -> RateLimits:
        """Return a fraction of each limit."""
        return RateLimits(*(fraction * rate for rate in astuple(self)))


NO_LIMITS = RateLimits()


class TokenBucket:
    """Token bucket filled at `rate` per second, up to one burst; a negative level is debt. `rate` 0: no limit."""

    def __init__(self, rate: float, now_s: float) -> None:
        self._rate = rate
        self._level = self._most = rate * BURST_S
        self._at_s = now_s

    def set_rate(self, rate: float, now_s: float) -> None:
        """Change the rate from now on. Debt stays, unless there is or was no limit."""
        if rate != self._rate:
            self._refill(now_s)
            self._most = rate * BURST_S
            self._level = min(self._level, self._most) if self._rate else self._most
            self._rate = rate

    def take(self, tokens: float, now_s: float) -> None:
        """Take tokens, even if that leads to debt."""
        self._refill(now_s)
        self._level -= tokens

    def wait_s(self, now_s: float) -> float:
        """Return the seconds until the debt is paid."""
        self._refill(now_s)
        return -self._level / self._rate if self._rate and self._level < 0 else 0.0

    def _refill(self, now_s: float) -> None:
        self._level = min(self._most, self._level + self._rate * max(0.0, now_s - self._at_s))
        self._at_s = now_s


@dataclass(slots=True)
class Traffic:
    """Work done by a script. Bytes are those of rows, links, files and blocks."""

    storage_calls: int = 0
    storage_bytes: int = 0
    cold_calls: int = 0
    cold_bytes: int = 0
    waited_s: float = 0.0

    @property
    def calls(self) -> int:
        """Number of messages sent."""
        return self.storage_calls + self.cold_calls


class _TierLimits:
    """The two token buckets of one tier."""

    def __init__(self, operations_per_s: float, bytes_per_s: float, now_s: float) -> None:
        self._operations = TokenBucket(operations_per_s, now_s)
        self._bytes = TokenBucket(bytes_per_s, now_s)

    def set_rates(self, operations_per_s: float, bytes_per_s: float, now_s: float) -> None:
        self._operations.set_rate(operations_per_s, now_s)
        self._bytes.set_rate(bytes_per_s, now_s)

    def wait_s(self, now_s: float) -> float:
        return max(self._operations.wait_s(now_s), self._bytes.wait_s(now_s))

    def take(self, operations: int, nbytes: int, now_s: float) -> None:
        self._operations.take(operations, now_s)
        self._bytes.take(nbytes, now_s)


def rate_limited(
    script: Script[T], limits: RateLimits | Callable[[], RateLimits], now: Callable[[], float], traffic: Traffic
) -> Script[T]:
    """Run a script with pauses that keep it within `limits`, or within what that function returns at each moment.

    `now`: monotonic seconds; `traffic` is updated.
    """
    limited = limits != NO_LIMITS
    longest_s = math.inf if isinstance(limits, RateLimits) else RECHECK_S
    storage, cold = _TierLimits(0.0, 0.0, 0.0), _TierLimits(0.0, 0.0, 0.0)

    def wait_s(calls: list[Call]) -> float:
        present, now_s = limits if isinstance(limits, RateLimits) else limits(), now()
        storage.set_rates(present.storage_reads_per_s, present.storage_bytes_per_s, now_s)
        cold.set_rates(present.cold_writes_per_s, present.cold_bytes_per_s, now_s)
        return max(((cold if _is_cold(call) else storage).wait_s(now_s) for call in calls), default=0.0)

    try:
        result: Any = None
        error: Exception | None = None
        while True:
            try:
                effect = script.send(result) if error is None else script.throw(error)
            except StopIteration as stop:
                value: T = stop.value
                return value
            while limited and isinstance(effect, list) and (pause_s := wait_s(effect)) > _SHORTEST_S:
                traffic.waited_s += min(pause_s, longest_s)
                yield Sleep(min(pause_s, longest_s))
                if pause_s <= longest_s:
                    break
            result, error = None, None
            try:
                result = yield effect
            except Exception as raised:  # raised in the script, which handles it
                error = raised
            if isinstance(effect, list):
                for call, answer in zip(effect, result or [None] * len(effect), strict=True):
                    operations, nbytes = _operations(call.message), _bytes_of(call.message, answer)
                    _count(traffic, call, nbytes)
                    if limited:
                        (cold if _is_cold(call) else storage).take(operations, nbytes, now())
    finally:
        script.close()


def _count(traffic: Traffic, call: Call, nbytes: int) -> None:
    if _is_cold(call):
        traffic.cold_calls += 1
        traffic.cold_bytes += nbytes
    else:
        traffic.storage_calls += 1
        traffic.storage_bytes += nbytes


def _is_cold(call: Call) -> bool:
    return isinstance(call.message, _COLD) or tier_of(call.node) == "cold"


def _operations(message: Message) -> int:
    return max(1, len(message.files)) if isinstance(message, FileRemove) else 1


def _bytes_of(message: Message, answer: Message | CallFailed | None) -> int:
    if isinstance(message, FileWrite):
        return len(message.data)
    if isinstance(message, BlockRead):
        return message.length
    if isinstance(message, Write):
        return sum(map(len, message.values))
    if isinstance(answer, Scanned | Checked):
        return sum(map(len, answer.keys)) + sum(map(len, answer.values))
    return 0
