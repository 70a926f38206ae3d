"""How long one kind of access to a disk takes at present, also while one hangs (*pure*).

Threads record their accesses, and any other thread may ask: so an access that never returns shows too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ..status.nodes import DiskDelay

RECENT = 16  # accesses that the mean is over
RECENT_S = 30.0  # older ones say nothing about the present
STALL_S = 0.5
STALLS_WITHIN_S = 25.0  # two stalls in this time are a pattern
STALL_SHARE = 0.1  # of their length counts as the delay: the quick accesses between them hide them from the mean
NOTABLE_S = 0.075  # a delay that may be worth an alarm
LATEST, LATEST_S = 5, 10.0  # accesses that the latency is the median of, until there has been none for so long


@dataclass(slots=True, eq=False)
class Wait:
    """An access in progress. `cpu_wait_s`: the reading of its thread at its beginning."""

    began: float
    cpu_wait_s: float


class WaitTimes:
    """The recent accesses of one kind. `now`: monotonic seconds.

    `cpu_wait_s`: how long the calling thread has waited for a processor so far, which is no fault of the disk.
    """

    def __init__(self, now: Callable[[], float], cpu_wait_s: Callable[[], float] = lambda: 0.0) -> None:
        self._now = now
        self._cpu_wait_s = cpu_wait_s
        self._running: dict[Wait, None] = {}
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT)  # when each has ended, and its seconds
        self._stalls: deque[tuple[float, float]] = deque(maxlen=2)
        self._notable_since: float | None = None

    def begin(self) -> Wait:
        """Record that an access begins."""
        wait = Wait(self._now(), self._cpu_wait_s())
        self._running[wait] = None
        return wait

    def take_over(self, wait: Wait) -> None:
        """Record that the calling thread makes an access that another one has begun."""
        wait.cpu_wait_s = self._cpu_wait_s()

    def end(self, wait: Wait, accesses: int = 1) -> float:
        """Record the end of an access, or of several in a row. Return the seconds of one."""
        took_s = max(0.0, self._now() - wait.began - (self._cpu_wait_s() - wait.cpu_wait_s)) / accesses
        self.note(took_s)
        self._running.pop(wait, None)
        return took_s

    def note(self, took_s: float) -> None:
        """Record an access that the caller has timed."""
        ended = self._now(), took_s
        self._recent.append(ended)
        if took_s >= STALL_S:
            self._stalls.append(ended)

    def hanging_s(self) -> float:
        """Return how long the oldest access in progress has taken so far; 0 if there is none."""
        now = self._now()
        return now - min([wait.began for wait in self._running.copy()], default=now)

    def delay_s(self) -> float:
        """Return how long an access is likely to take. One hiccup counts only while it lasts."""
        now = self._now()
        recent = sorted([took_s for at, took_s in self._recent.copy() if at > now - RECENT_S])
        stalls = [took_s for at, took_s in self._stalls.copy() if at > now - STALLS_WITHIN_S]
        usual_s = max(sum(recent[:-1]) / (RECENT - 1), STALL_SHARE * min(stalls) if len(stalls) > 1 else 0.0)
        delay_s = max(usual_s, self.hanging_s())
        if delay_s < NOTABLE_S:
            self._notable_since = None
        elif self._notable_since is None:
            self._notable_since = now
        return delay_s

    def latency_s(self) -> float:
        """Return what most of the latest accesses have taken, for people: unlike the delay, it ignores stalls."""
        latest = list(self._recent.copy())[-LATEST:]
        if len(latest) <= LATEST // 2 or latest[-1][0] < self._now() - LATEST_S:
            return 0.0
        return sorted(took_s for _, took_s in latest)[-1 - LATEST // 2]

    def status(self, folder: Path, access: str) -> DiskDelay:
        """Return the figures for the node's status. A delay has lasted while each look has found it notable."""
        delay_s, since = self.delay_s(), self._notable_since
        for_s = 0.0 if since is None else max(self._now() - since, self.hanging_s())
        return {
            "folder": str(folder),
            "access": access,
            "seconds": round(delay_s, 6),
            "slow_for_s": round(for_s, 1),
            "latency_s": round(self.latency_s(), 6),
        }
