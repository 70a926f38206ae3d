"""Which groups are down, as one client or one reader of cold blocks sees it (*pure*).

A call that waits for a dead group holds memory and slots that calls for all other groups need. So once waiting has
proved useless, calls for that group fail at once. This is a circuit breaker with three states:

    state      begins when                                         calls for the group
    up         a probe or another call is answered                 are sent
    doubted    a call takes long, or a majority is suspected       are sent, and so is a probe, until it is answered
    down       a call times out, and the probe is long overdue     fail at once

A probe is the smallest call that needs the group, and is as patient as any other. So a slow group is never down. Those
of storage groups are in `requests/group_probes.py`, those of cold groups in `cache/reader/block_reader.py`.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from ..effects import Script, Sleep


class Outages:
    """The states of the groups of one tier, for one kind of call. `now`: monotonic seconds.

    `on_doubt`: starts a `watch` of a group. Without it no group is doubted, since nothing would notice its return.
    `calm_s`: for how long after an answer a group is not doubted again.
    """

    def __init__(self, now: Callable[[], float], calm_s: float = 0.0) -> None:
        self.on_doubt: Callable[[int], None] | None = None
        self.doubted: dict[int, float] = {}  # since when; it includes those that are down
        self.down: set[int] = set()
        self._now = now
        self._calm_s = calm_s
        self._answered_at: dict[int, float] = {}

    def doubt(self, group: int, since: float) -> None:
        """Record that a group may have been down `since` then, unless it has answered meanwhile."""
        is_calm = since <= self._answered_at.get(group, -math.inf) + self._calm_s
        if self.on_doubt is not None and group not in self.doubted and not is_calm:
            self.doubted[group] = since
            self.on_doubt(group)

    def silent_s(self, group: int) -> float:
        """Return for how long a group has been doubted, 0 if it is up."""
        return self._now() - self.doubted[group] if group in self.doubted else 0.0

    def timed_out(self, group: int, overdue_s: float) -> None:
        """Record that a call has timed out. The group is down if its probe has been unanswered for `overdue_s`."""
        self.doubt(group, self._now())
        if self.silent_s(group) >= overdue_s:
            self.down.add(group)

    def answered(self, group: int) -> None:
        """Record that a group has served a call."""
        self._answered_at[group] = self._now()
        self.doubted.pop(group, None)
        self.down.discard(group)

    def watch(self, group: int, probe: Callable[[int], Script[bool]], pause_s: float) -> Script[None]:
        """Repeat a probe while the present doubt lasts. It returns whether the doubt is to end."""
        since = self.doubted.get(group, math.inf)
        try:
            while self.doubted.get(group) == since and not (yield from probe(group)):
                yield Sleep(pause_s)
        finally:  # also after an error: no refusal may outlast its probe
            if self.doubted.get(group) == since:
                self.answered(group)


def storage_group_name(group: int) -> str:
    return f"storage group {group}"


def why_refused(name: str) -> str:
    """Return the reason of a call that fails because the group with this name is down."""
    return f"{name} is down: calls for it fail at once until it serves again, see `timetier status`"
