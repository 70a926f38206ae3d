"""Lets a group begin at a time that all clocks agree on. *Pure* (scripts, see `effects.py`).

A group gets the kept changes that are dated no earlier than the records of its partitions. Each is dated by the replica
that proposes it. So the records are written once every clock has passed the dates of earlier changes, and the group is
ready once every clock has passed those of the records. With synchronized clocks, both take no time.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...errors import Unavailable
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.messages import CLOCK_TOLERANCE_US, ClockReading

MOST_SKEW_US = 2 * CLOCK_TOLERANCE_US  # a replica dates nothing by a clock that is further from its group's
_LONGEST_SLEEP_S = 2.0  # after which the caller is answered, and asks again


class WriteClocks:
    """The clocks by which the storage nodes date writes, from the `answers` that each storage group has just given.

    `spread_us`: by how much those that have answered differ.
    """

    def __init__(self, view: View, answers: Iterable[Iterable[ClockReading | Unavailable]]) -> None:
        self._view, self._read_s = view, view.now()
        self._heard, self._silent = list[int](), list[int]()  # the latter at their earliest
        for its in map(list, answers):
            times = [answer.now_us for answer in its if isinstance(answer, ClockReading)]
            self._heard += times
            self._silent += [min(times) - CLOCK_TOLERANCE_US] * (len(its) - len(times))
        self.spread_us = min(max(self._heard, default=0) - min(self._heard, default=0), MOST_SKEW_US)

    @property
    def may_differ(self) -> bool:
        """Whether any waiting may be needed."""
        return bool(MOST_SKEW_US and self._heard)

    def reach(self, time_us: int, *, with_silent: bool) -> Script[bool]:
        """Wait a while for all clocks to show a time. Return whether they do, apart from those that are far off."""
        then_us = time_us - int((self._view.now() - self._read_s) * 1e6)
        lags = [then_us - clock_us for clock_us in self._heard + self._silent * with_silent]
        wait_s = max([lag_us for lag_us in lags if lag_us <= 2 * MOST_SKEW_US], default=0) / 1e6
        if wait_s > 0:
            yield Sleep(min(wait_s, _LONGEST_SLEEP_S))
        return wait_s <= _LONGEST_SLEEP_S
