"""Congestion window of a client: it adapts to the throughput of the store (*pure*).

Sending more to a slow store does not make it faster: all requests in flight wait for each other, until they time out.
So the window grows by a little with each batch that completes quickly, and is halved when one is slow or
fails (additive increase, multiplicative decrease: Chiu and Jain, "Analysis of the increase and decrease
algorithms for congestion avoidance", 1989). Requests in flight then take about `target_s`, whatever the machine.
"""

from __future__ import annotations

KIB_PER_REQUEST = 1
"""Writing this many KiB costs a store about as much as one more request."""


def cost_of(requests: int, size_bytes: int) -> int:
    """Return the cost of requests of this total size, in the units of a window."""
    return requests + (size_bytes >> 10) // KIB_PER_REQUEST


class CongestionWindow:
    """The congestion window of one batcher. `size`: limit for what is in flight, in units of `cost_of`."""

    def __init__(self, low: int, high: int, target_s: float) -> None:
        """Keeps the size between `low` and `high`, starting with half of `high`, since most stores are healthy."""
        self.size = float(max(low, high // 2))
        self._low = low
        self._high = high
        self._target_s = target_s
        self._cut_at = float("-inf")

    def record(self, now: float, took_s: float, cost: int, *, served: bool) -> None:
        """Record a completed batch. Slow batches that were in flight together halve the window only once."""
        if not served or took_s > self._target_s:
            if now - took_s >= self._cut_at:
                self.size = max(float(self._low), self.size / 2)
                self._cut_at = now
        elif self.size < self._high:
            self.size = min(float(self._high), self.size + cost / 4)
