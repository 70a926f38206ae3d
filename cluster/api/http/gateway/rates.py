"""Token buckets for the requests and the bytes a second of each account (*pure*).

An account has a bucket for each rate. So its tokens and links with the same limit share that limit, and one with a low
limit does not hold up those with another.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable

from ..schema.errors import RateLimited

MAX_BYTES_BEHIND_S = 20.0  # a caller whose transfers would wait longer for its `bytes_per_s` is refused


class RateBuckets:
    """The buckets of one gateway, whose own limit for each account is `requests_per_s`."""

    def __init__(self, requests_per_s: float) -> None:
        self._rate = requests_per_s
        self._full_at: dict[tuple[Hashable, float], float] = {}  # when each bucket of requests is full again
        self._paid_at: dict[tuple[Hashable, int], float] = {}  # when each rate will have covered the bytes moved

    def count_request(
        self, account: Hashable, now: float, requests_per_s: Collection[float] = (), bytes_per_s: Collection[int] = ()
    ) -> None:
        """Count a request against the gateway's rate and these. Raises RateLimited, and then counts nothing."""
        early_s, limit, counted = 1e-6, "", {}
        for rate in (self._rate, *requests_per_s):
            full_at = max(self._full_at.get((account, rate), now), now)
            counted[account, rate] = full_at + 1 / rate
            if (wait_s := full_at - now - max(0.0, 1 - 1 / rate)) > early_s:
                early_s, limit = wait_s, f"send {rate:.10g} requests a second to"
        for size in bytes_per_s:
            if (wait_s := self.count_bytes(account, now, 0, size) - MAX_BYTES_BEHIND_S) > early_s:
                early_s, limit = wait_s, f"move {size} bytes a second at"
        if limit:
            raise RateLimited(f"this token or link may {limit} a gateway", retry_after_s=early_s)
        self._full_at.update(counted)

    def count_bytes(self, account: Hashable, now: float, size: int, bytes_per_s: int) -> float:
        """Count a transfer, and return how long it must wait to keep the rate. A second's bytes need not wait."""
        key = account, bytes_per_s
        self._paid_at[key] = paid_at = max(self._paid_at.get(key, now), now) + size / bytes_per_s
        return paid_at - now - 1

    def forget_idle(self, now: float) -> None:
        self._full_at = {key: at for key, at in self._full_at.items() if at > now}
        self._paid_at = {key: at for key, at in self._paid_at.items() if at > now}
