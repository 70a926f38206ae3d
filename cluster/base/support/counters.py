"""Counters and gauges of a node: plain numbers, so that counting costs nothing on a hot path.

The Ray actor around a node exports them through `ray.util.metrics` periodically; `status` shows the same figures.
"""

from __future__ import annotations

from collections import defaultdict


class Counters:
    """Named totals (`add`) and current values (`set`). Names end in their unit where they have one."""

    def __init__(self) -> None:
        self.totals: dict[str, int] = defaultdict(int)  # code that runs for each message adds to it directly
        self.gauges: dict[str, float] = {}

    def add(self, name: str, amount: int = 1) -> None:
        """Add to a total. Totals never decrease."""
        self.totals[name] += amount

    def set(self, name: str, value: float) -> None:
        """Set a current value, such as the length of a queue."""
        self.gauges[name] = value

    def read(self) -> dict[str, float]:
        """Return all figures by name."""
        return {**self.totals, **self.gauges}
