"""Durations of a node's calls, as a histogram with bins 19 % apart: two clock readings and an addition per call."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf, log2

from ..status.nodes import LatencyHistogram

BINS_PER_DOUBLING = 4
_BINS = 27 * BINS_PER_DOUBLING  # up to two minutes; the last bin has all longer calls, too


class Latencies:
    """Calls by kind and duration. `kinds`: name of the kind, by type of the message; others are not timed.

    `on_slow` gets the arguments of `add` for each call of at least `slow_s`.
    """

    def __init__(self, kinds: Mapping[type, str]) -> None:
        self.kinds = kinds
        self.slow_s = inf
        self.on_slow: Callable[[str, float, bool, object], None] = lambda *call: None
        self._bins = {kind: [0] * _BINS for kind in kinds.values()}
        self._errors = dict.fromkeys(self._bins, 0)

    def add(self, kind: str, seconds: float, *, failed: bool, request: object = None) -> None:
        """Count a call."""
        self._bins[kind][min(_BINS - 1, int(BINS_PER_DOUBLING * log2(1 + seconds * 1e6)))] += 1
        self._errors[kind] += failed
        if seconds >= self.slow_s:
            self.on_slow(kind, seconds, failed, request)

    def read(self) -> dict[str, LatencyHistogram]:
        """Return `errors` and `bins` of each kind since the start of the process, ready for JSON."""
        return {kind: {"errors": self._errors[kind], "bins": list(bins)} for kind, bins in self._bins.items()}


def quantile_s(bins: Sequence[float], share: float) -> float | None:
    """Return the duration in seconds that this share of the calls does not exceed; None without any call."""
    left = sum(bins) * share
    if not left:
        return None
    for at, count in enumerate(bins):
        left -= count
        if left <= 0:
            return float(2 ** ((at + 1) / BINS_PER_DOUBLING) - 1) / 1e6
    return None
