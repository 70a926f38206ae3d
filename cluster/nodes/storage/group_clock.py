"""The time that a storage replica goes by, which no single wrong clock can move (*pure*).

**Several machines.** Every batch between replicas carries the sender's clock. The receiver keeps each reading running
with its own uptime, so it always has an estimate of every clock of the group, and goes by their median. If it knows
too few clocks for a majority to agree, writes get the later time and deletions the earlier one: both keep items.

**One machine** has one clock for all replicas, and a bad time server can move all clocks at once. So a replica also
keeps the *expected time*: the last time that it accepted, plus the uptime since. It follows small steps of the clocks.
After a larger jump it runs on by uptime alone, until the clocks return or an operator confirms them. Meanwhile writes
get the later of the two times, and deletions the earlier one.

**What a replica does not know never confirms a jump.** It is *sure* of an expected time that it has seen pass, or has
from one who did. It stores with that time whether it has seen a jump.

| the replica starts | it expects |
|---|---|
| with a stored jump | the stored time, and is sure of it |
| with a stored time | what a peer is sure of; if all have only a stored time, that of the clocks after a short stop |
| without a time | what its peers expect |
| in a new group | what the first group expects (`clock_monitor.py`); only that one begins with its clocks |

**What was dated before a jump keeps its age.** A replica remembers the *eras* of the time for writes, so that changes
wait for consumer groups by its uptime. A confirmation ends that, since the machine may have been frozen.

All times in here are kept as *offsets*: microseconds since 1970, minus the uptime. An offset is constant while its
clock runs normally.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from ...base.support.majority import majority_of
from ...infra.scripting.clocks import MAX_DOWNTIME_US, MAX_STEP_US
from ...model.messages import CLOCK_TOLERANCE_US

_READING_PERIOD_US = 2_000_000
_SILENT_US = 3 * _READING_PERIOD_US  # a running peer sends something in each period
_NOISE_US = 100_000  # a clock that has moved by less is not worth comparing all clocks again
_MOST_ERAS = 16


class Era(NamedTuple):
    """Between two jumps, writes got the times from `first_us` to `last_us`, from a clock with this `offset`."""

    offset: int
    first_us: int
    last_us: int


@dataclass(slots=True)
class _PeerClock:
    """The greatest offsets of a peer's clock in the current period and in the one before.

    A delayed message makes a clock seem behind, never ahead, so the greatest recent reading is the best one.
    `expected`, `is_sure`: what the peer last said of its expected time.
    """

    current: int
    previous: int
    period_began_us: int
    expected: int | None = None
    is_sure: bool = False


class GroupClock:
    """The time of one replica. `wall_us`: its machine's clock. `uptime_s`: seconds of a clock that nobody can set.

    `guards_jumps`: whether any table deletes by time. While none does, a jump forward is only remembered.
    `needs_operator`: no peer's word ends the present jump.
    `is_first`: whether its group is the cluster's first. Any other may be born during a jump.
    `is_stop_measured`: the machine's uptime confirms the time since the last process, so that no stop is too long.
    `last_era`: that of an earlier process with the same uptime, if the clock has jumped since.
    """

    def __init__(
        self,
        replicas: int,
        wall_us: Callable[[], int],
        uptime_s: Callable[[], float],
        *,
        is_first: bool = True,
        is_stop_measured: bool = False,
        last_era: Era | None = None,
    ) -> None:
        self.own_us = wall_us
        self.guards_jumps = True
        self.needs_operator = False
        self._uptime_s = uptime_s
        self._is_first = is_first
        self._longest_stop_us = math.inf if is_stop_measured else MAX_DOWNTIME_US
        self._replicas = replicas
        self._majority = majority_of(replicas)
        self._peers: dict[int, _PeerClock] = {}
        self._expected: int | None = None
        self._is_sure = False
        self._stop_us = math.inf  # while it is not sure: the shortest stop that the clocks have suggested
        self._own = math.inf  # at the last comparison, as are the next three
        self._earlier = self._later = 0  # a majority of the clocks is no earlier than this, and no later than that
        self._follows = False  # whether the expected time has followed the clocks
        self._correction_us = 0
        self._eras = deque([last_era] if last_era else [], maxlen=_MOST_ERAS)  # that have ended
        self._for_writes: int | None = None
        self._era_began_us = 0

    # ---- the time

    def now_us(self) -> int:
        """Return the time for writes. It is that of the machine's clock, unless that is known to be wrong."""
        own_us = self.own_us()
        if abs(own_us - self._uptime_us() - self._own) > _NOISE_US:
            self._compare()
        return own_us + self._correction_us

    def former_clocks(self) -> list[tuple[int, range]]:
        """Return for each era that has ended what its clock would show now, and the times that it has given."""
        return [(self._uptime_us() + offset, range(first, last + 1)) for offset, first, last in self._eras]

    def deletion_time_us(self) -> int:
        """Return the time by which the replica deletes. Without `guards_jumps` only idempotency keys depend on it."""
        passed_us = self.passed_us()
        return passed_us if self.guards_jumps else self._uptime_us() + self._earlier

    def passed_us(self) -> int:
        """Return a time that has surely come. Retention and `idle_after` go by it."""
        self._compare()
        return self._uptime_us() + (self._earlier if self._expected is None else min(self._earlier, self._expected))

    def expected_us(self) -> int:
        """Return the expected time, or 0 if there is none yet."""
        return 0 if self._expected is None else self._uptime_us() + self._expected

    def expected_for_peers_us(self) -> int:
        """Return the expected time as `hear` takes it: negative unless this replica is sure of it."""
        return self.expected_us() if self._is_sure else -self.expected_us()

    def error_us(self) -> int:
        """Return how far this machine's clock is ahead of the group's; negative if it is behind."""
        self._compare()
        return max(int(self._own) - self._earlier, int(self._own) - self._later, key=abs)

    def jump_us(self) -> int:
        """Return the jump of the group's clocks that waits for a confirmation, 0 if there is none."""
        self._compare()
        return self._earlier - self._expected if self._expected is not None and self._has_agreement() else 0

    def has_seen_jump(self) -> bool:
        """Return whether the next process must not take a difference from the expected time for its own stop."""
        self._compare()
        if self._expected is None or not self._is_sure:
            return False
        # The last readings of stopped peers outvote the only clock that can show a jump of all.
        is_alone = all(self._uptime_us() - peer.period_began_us > _SILENT_US for peer in self._peers.values())
        return not self._follows or (is_alone and abs(self._own - self._expected) > MAX_STEP_US)

    def is_newborn(self) -> bool:
        """Return whether a majority of the group has been heard, and none of them has an expected time."""
        is_known = self._expected is not None or any(peer.expected is not None for peer in self._peers.values())
        return len(self._peers) + 1 >= self._majority and not is_known

    # ---- what it learns from

    def hear(self, peer: int, clock_us: int, expected_us: int) -> None:
        """Take the clock that a peer has sent, and its `expected_for_peers_us`."""
        uptime_us = self._uptime_us()
        offset, known = clock_us - uptime_us, self._peers.get(peer)
        if known is None:
            known = self._peers[peer] = _PeerClock(offset, offset, uptime_us)
        elif uptime_us - known.period_began_us >= _READING_PERIOD_US:
            known = self._peers[peer] = _PeerClock(offset, known.current, uptime_us)
        else:
            has_moved, known.current = offset > known.current + _NOISE_US, max(known.current, offset)
            if not has_moved and known.is_sure == (expected_us > 0):
                return
        known.expected, known.is_sure = abs(expected_us) - uptime_us if expected_us else None, expected_us > 0
        self._measure()
        if known.expected is not None and self._may_learn():
            self._learn(known.expected, is_sure=known.is_sure)
        self._compare()

    def resume(self, expected_us: int, *, is_sure: bool) -> None:
        """Go on from an expected time that was stored, or is another group's. `is_sure`: no stop is allowed for."""
        self._expected, self._is_sure = expected_us - self._uptime_us(), is_sure
        self._compare()

    def go_back(self, expected_us: int) -> None:
        """Expect no later time than this. If that makes the clocks' time a jump, only an operator confirms it."""
        self._expected = min(expected_us, self.expected_us() or expected_us) - self._uptime_us()
        self._is_sure = self.needs_operator = True
        self._compare()

    def confirm(self) -> None:
        """Accept the time on which a majority of the clocks agree, however far it is from the expected time."""
        self._compare(is_confirmed=True)
        self._eras.clear()
        self._era_began_us = 0

    def _may_learn(self) -> bool:
        if self._expected is None:
            return True
        is_in_doubt = not self._is_sure or self._is_far(self._expected)
        return is_in_doubt and self._has_agreement() and not self.needs_operator

    def _learn(self, expected: int, *, is_sure: bool) -> None:
        """Take what a peer expects, while this replica has no time that it is sure of, or sees a jump."""
        if self._is_far(expected):
            # A stored time is behind by the stop and more, and now no clock makes up for that.
            self._expected = expected if self._expected is None else max(self._expected, expected)
            self._is_sure |= is_sure
        else:
            # The peer has seen this time pass, or an operator has confirmed it there.
            self._expected, self._is_sure = expected, is_sure or self._is_sure

    # ---- comparing the clocks

    def _measure(self) -> None:
        self._own = own = self.own_us() - self._uptime_us()
        offsets = sorted([own, *(max(peer.current, peer.previous) for peer in self._peers.values())])
        needed = min(self._majority, len(offsets))
        self._earlier, self._later = offsets[-needed], offsets[needed - 1]

    def _compare(self, *, is_confirmed: bool = False) -> None:
        self._measure()
        self._follows = self._has_agreement() and (is_confirmed or self._may_follow())
        if self._follows:
            self._expected, self._is_sure, self.needs_operator = self._earlier, True, False
        for_writes = self._later if self._expected is None else max(self._later, self._expected)
        correction_us = for_writes - int(self._own)
        self._correction_us = correction_us if abs(correction_us) > CLOCK_TOLERANCE_US else 0
        self._note_era(for_writes)

    def _note_era(self, for_writes: int) -> None:
        before, self._for_writes = self._for_writes, for_writes
        if before is not None and abs(for_writes - before) > MAX_STEP_US:
            # The replicas of a group don't see a jump at the same moment.
            uptime_us = self._uptime_us()
            self._eras.append(Era(before, self._era_began_us, uptime_us + before + MAX_STEP_US))
            self._era_began_us = uptime_us + for_writes - MAX_STEP_US

    def _may_follow(self) -> bool:
        """Return whether the time on which the clocks agree needs no confirmation."""
        if self._expected is None:
            return self._is_first and self.is_newborn()
        if not self._is_far(self._expected):
            return True
        ahead_us = self._earlier - self._expected
        if ahead_us < 0:
            return not self.guards_jumps  # it deletes nothing early, and the way back is a jump forward
        self._stop_us = min(self._stop_us, ahead_us)
        self._is_sure |= ahead_us > self._stop_us + MAX_STEP_US  # a stop does not grow while the replica runs
        return not self._is_sure and ahead_us <= self._longest_stop_us and self._nobody_objects()

    def _nobody_objects(self) -> bool:
        """Return whether all peers were heard, and none is sure of another time than the clocks'."""
        sure = [peer.expected for peer in self._peers.values() if peer.is_sure and peer.expected is not None]
        return len(self._peers) + 1 == self._replicas and not any(map(self._is_far, sure))

    def _has_agreement(self) -> bool:
        return len(self._peers) + 1 >= self._majority and self._later - self._earlier <= MAX_STEP_US

    def _is_far(self, expected: int) -> bool:
        return abs(self._earlier - expected) > MAX_STEP_US

    def _uptime_us(self) -> int:
        return int(self._uptime_s() * 1e6)
