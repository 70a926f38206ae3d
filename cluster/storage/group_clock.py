"""The time that a storage replica goes by, which no single wrong clock can move (*pure*).

**Several machines.** Every batch between replicas carries the sender's clock. The receiver keeps each reading running
with its own uptime, so it always has an estimate of every clock of the group, and goes by their median. If it knows
too few clocks for a majority to agree, writes get the later time and deletions the earlier one: both keep items.

**One machine** has one clock for all replicas, and a bad time server can move all clocks at once. So a replica also
keeps the *expected time*: the last time that it accepted, plus the uptime since. It follows small steps of the clocks.
After a larger jump it runs on by uptime alone, until the clocks return or an operator confirms them. Meanwhile writes
get the later of the two times, and deletions the earlier one.

All times in here are kept as *offsets*: microseconds since 1970, minus the uptime. An offset is constant while its
clock runs normally.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from ..messages import CLOCK_TOLERANCE_US

MAX_STEP_US = 3_600_000_000  # of the clocks, while the replica runs
MAX_DOWNTIME_US = 26 * 3_600_000_000  # uptime says nothing about a stop; this is enough for a cluster that runs daily
_READING_PERIOD_US = 2_000_000
_NOISE_US = 100_000  # a clock that has moved by less is not worth comparing all clocks again


@dataclass(slots=True)
class _PeerClock:
    """The greatest offsets of a peer's clock in the current period and in the one before.

    A delayed message makes a clock seem behind, never ahead, so the greatest recent reading is the best one.
    """

    current: int
    previous: int
    period_began_us: int


class GroupClock:
    """The time of one replica. `wall_us`: its machine's clock. `uptime_s`: seconds of a clock that nobody can set.

    `guards_jumps`: whether a jump of all clocks needs a confirmation. It needs none while no table deletes by time.
    """

    def __init__(self, replicas: int, wall_us: Callable[[], int], uptime_s: Callable[[], float]) -> None:
        self.own_us = wall_us
        self.guards_jumps = True
        self._uptime_s = uptime_s
        self._majority = replicas // 2 + 1
        self._peers: dict[int, _PeerClock] = {}
        self._expected: int | None = None
        self._max_forward_us = MAX_STEP_US
        self._own = math.inf  # at the last comparison, as are the next two
        self._earlier = self._later = 0  # a majority of the clocks is no earlier than this, and no later than that
        self._correction_us = 0

    # ---- the time

    def now_us(self) -> int:
        """Return the time for writes. It is that of the machine's clock, unless that is known to be wrong."""
        own_us = self.own_us()
        if abs(own_us - self._uptime_us() - self._own) > _NOISE_US:
            self._compare()
        return own_us + self._correction_us

    def deletion_time_us(self) -> int:
        """Return a time that has surely come. Retention and `idle_after` go by it."""
        self._compare()
        return self._uptime_us() + (self._earlier if self._expected is None else min(self._earlier, self._expected))

    def expected_us(self) -> int:
        """Return the expected time, or 0 if no majority of the clocks has ever agreed."""
        return 0 if self._expected is None else self._uptime_us() + self._expected

    def error_us(self) -> int:
        """Return how far this machine's clock is ahead of the group's; negative if it is behind."""
        self._compare()
        return max(int(self._own) - self._earlier, int(self._own) - self._later, key=abs)

    def jump_us(self) -> int:
        """Return the jump of the group's clocks that waits for a confirmation, 0 if there is none."""
        self._compare()
        return self._earlier - self._expected if self._expected is not None and self._has_agreement() else 0

    # ---- what it learns from

    def hear(self, peer: int, clock_us: int, expected_us: int) -> None:
        """Take the clock and the expected time that a peer has sent."""
        uptime_us = self._uptime_us()
        offset, known = clock_us - uptime_us, self._peers.get(peer)
        if known is None:
            self._peers[peer] = _PeerClock(offset, offset, uptime_us)
        elif uptime_us - known.period_began_us >= _READING_PERIOD_US:
            self._peers[peer] = _PeerClock(offset, known.current, uptime_us)
        else:
            has_moved, known.current = offset > known.current + _NOISE_US, max(known.current, offset)
            if not has_moved:
                return
        if expected_us and self._expected is None:  # a new or wiped replica must not confirm a jump by its ignorance
            self._expected = expected_us - uptime_us
        self._compare()
        if expected_us and abs(expected_us - uptime_us - self._earlier) <= CLOCK_TOLERANCE_US:
            self.confirm()  # the peer has seen this time pass, or an operator has confirmed it there
        elif expected_us and self._expected is not None and self._has_agreement() and self._is_jump():
            # A stored time is behind by the stop and more, and now no clock makes up for that.
            self._expected = max(self._expected, expected_us - uptime_us)
            self._compare()

    def resume(self, expected_us: int) -> None:
        """Go on from the expected time that an earlier process has stored."""
        self._expected, self._max_forward_us = expected_us - self._uptime_us(), MAX_DOWNTIME_US
        self._compare()

    def confirm(self) -> None:
        """Accept the time on which a majority of the clocks agree, however far it is from the expected time."""
        self._compare(is_confirmed=True)

    # ---- comparing the clocks

    def _compare(self, *, is_confirmed: bool = False) -> None:
        own = self._own = self.own_us() - self._uptime_us()
        offsets = sorted([own, *(max(peer.current, peer.previous) for peer in self._peers.values())])
        needed = min(self._majority, len(offsets))
        self._earlier, self._later = offsets[-needed], offsets[needed - 1]
        if self._has_agreement() and (is_confirmed or not self._is_jump()):
            self._expected, self._max_forward_us = self._earlier, MAX_STEP_US
        for_writes = self._later if self._expected is None else max(self._later, self._expected)
        self._correction_us = for_writes - own if abs(for_writes - own) > CLOCK_TOLERANCE_US else 0

    def _has_agreement(self) -> bool:
        return len(self._peers) + 1 >= self._majority and self._later - self._earlier <= MAX_STEP_US

    def _is_jump(self) -> bool:
        if self._expected is None or not self.guards_jumps:
            return False
        return not -MAX_STEP_US <= self._earlier - self._expected <= self._max_forward_us

    def _uptime_us(self) -> int:
        return int(self._uptime_s() * 1e6)
