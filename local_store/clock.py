"""The time of a local store, which a test can move forward."""

from __future__ import annotations

import time

from ..cluster.support.system_calls import uptime_s

HELD_EXPIRY = (
    "the store was closed for more than a day, or the clock has jumped, so retention and idle_after don't count that "
    "time: if this machine's clock is right, call store.confirm_clock()"
)


class Clock:
    """The machine's clocks plus `ahead_s`. The uptime moves too, so the nodes see time pass, and no clock jump."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def wall_s(self) -> float:
        """Return seconds since 1970."""
        return time.time() + self.ahead_s

    def wall_us(self) -> int:
        """Return microseconds since 1970."""
        return time.time_ns() // 1_000 + int(self.ahead_s * 1e6)

    def uptime_s(self) -> float:
        """Return the seconds of a clock that only this object can set."""
        return uptime_s() + self.ahead_s
