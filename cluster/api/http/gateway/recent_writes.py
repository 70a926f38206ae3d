"""The idempotency keys of the writes that a gateway has begun lately (*pure*).

A browser or a proxy whose connection breaks sends a request again, and tells nobody. If the first copy has used up the
token's rate, the second must not get 429, which says that nothing was applied.
"""

from __future__ import annotations

from cachetools import FIFOCache

from ....access.requests.keyed_writes import IdempotencyKey

MAX_KEYS = 100_000  # about 20 MB


class RecentWrites:
    """Counts, for each key, the attempts that may have been applied."""

    def __init__(self) -> None:
        self._attempts: FIFOCache[int, int] = FIFOCache(MAX_KEYS)

    def __contains__(self, key: IdempotencyKey) -> bool:
        return hash((key.scope, key)) in self._attempts

    def count(self, key: IdempotencyKey, attempts: int) -> None:
        """Count an attempt that begins, or with -1 take back one that was refused."""
        name = hash((key.scope, key))
        if (left := self._attempts.pop(name, 0) + attempts) > 0:
            self._attempts[name] = left
