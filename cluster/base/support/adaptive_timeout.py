"""Recent response times, for time-outs that adapt to them (*pure*).

A time-out that is right on an idle machine aborts good work on a busy one, and the retries add to the load. So
time-outs follow the slowest recent response: they rise at once, and fall slowly.
"""

from __future__ import annotations

_HALF_LIFE_S = 10.0
_FACTOR = 4.0  # how many times as long as the slowest recent response the next one may take


class AdaptiveTimeout:
    """Tracks the slowest recent response time, and derives time-outs from it."""

    def __init__(self) -> None:
        self._slowest_s = 0.0
        self._at = 0.0

    def note(self, now: float, took_s: float) -> None:
        """Record a response that took `took_s` seconds."""
        if took_s >= self.slowest_s(now):
            self._slowest_s, self._at = took_s, now

    def slowest_s(self, now: float) -> float:
        """Return the slowest recent response time in seconds; it decays by half every ten seconds."""
        return self._slowest_s * 0.5 ** ((now - self._at) / _HALF_LIFE_S) if self._slowest_s else 0.0

    def max_wait_s(self, now: float, least_s: float, most_s: float) -> float:
        """Return how long to wait for a response: at least `least_s`, longer after slow responses, at most `most_s`."""
        if _FACTOR * self._slowest_s <= least_s:  # the common case; decay can only lower the value
            return least_s
        return max(least_s, min(_FACTOR * self.slowest_s(now), most_s))
