"""Which storage groups are down, as one client sees it (*pure*).

A call that waits for a dead group holds memory and slots that calls for all other groups need. So once waiting has
proved useless, calls for that group fail at once. This is a circuit breaker with three states:

    state      begins when                                         calls for the group
    up         a probe or another call is answered                 are sent
    doubted    a call takes long, or a majority is suspected       are sent, and so is a probe, until it is answered
    down       a call times out, and the probe is long overdue     fail at once

The probe (`transport/group_probes.py`) is the smallest call that needs a majority, and is as patient as any
other. So a slow group is never down, and neither is one in which only some timeline or cold block can't be read.
"""

from __future__ import annotations

import math
from collections.abc import Callable

_CALM_S = 1.0  # after an answer: a single timeline in trouble must not cause one probe after the other


class Outages:
    """The states of all storage groups, for reads or for writes. `now`: monotonic seconds.

    `on_doubt`: starts the probes of a group. Without it no group is doubted, since nothing would notice its return.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.on_doubt: Callable[[int], None] | None = None
        self.doubted: dict[int, float] = {}  # since when; it includes those that are down
        self.down: set[int] = set()
        self._now = now
        self._answered_at: dict[int, float] = {}

    def doubt(self, group: int) -> None:
        """Record that a group may be down."""
        now = self._now()
        is_calm = now < self._answered_at.get(group, -math.inf) + _CALM_S
        if self.on_doubt is not None and group not in self.doubted and not is_calm:
            self.doubted[group] = now
            self.on_doubt(group)

    def timed_out(self, group: int, overdue_s: float) -> None:
        """Record that a call has timed out. The group is down if its probe has been unanswered for `overdue_s`."""
        self.doubt(group)
        if self._now() >= self.doubted.get(group, math.inf) + overdue_s:
            self.down.add(group)

    def answered(self, group: int) -> None:
        """Record that a group has served a call."""
        if self.doubted.pop(group, None) is not None:
            self._answered_at[group] = self._now()
            self.down.discard(group)


def storage_group_name(group: int) -> str:
    return f"storage group {group}"


def why_refused(name: str) -> str:
    """Return the reason of a call that fails because the group with this name is down."""
    return f"{name} is down: calls for it fail at once until it serves again, see `timetier status`"
