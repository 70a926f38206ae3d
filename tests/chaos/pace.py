"""How hard the clients of a run work. They ease off while the machine is overloaded, or nothing would ever end."""

from __future__ import annotations

import os
from collections import deque
from pathlib import Path

from ..helpers.support.processors import usable_cpus

SLOWEST = 0.2  # of the full rate: with less, a history has too few concurrent calls to show anything
OVERLOAD = 3.0  # threads that want each processor
_SLOWER, _FASTER = 0.7, 0.05
_RECENT = 60  # steps


class Pace:
    """`share`: of the full rate. Call `step` once a second."""

    def __init__(self) -> None:
        self.share = 1.0
        self.shares: list[float] = []
        self._recent: deque[bool] = deque(maxlen=_RECENT)

    def step(self, load: float) -> None:
        """Follow the mean `load_now` of the last second."""
        is_overloaded = load > OVERLOAD
        self._recent.append(is_overloaded)
        self.share = max(SLOWEST, self.share * _SLOWER) if is_overloaded else min(1.0, self.share + _FASTER)
        self.shares.append(self.share)

    @property
    def is_too_slow(self) -> bool:
        """Whether the machine was overloaded for most of the last minute, though the clients eased off.

        Then a missed deadline says nothing about the store.
        """
        return sum(self._recent) > _RECENT / 2


def load_now() -> float:
    """Return how many other threads want each processor at this instant, or else in the last minute."""
    try:
        running = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1
    except OSError:
        return os.getloadavg()[0] / usable_cpus()
    return running / (os.cpu_count() or 1)
