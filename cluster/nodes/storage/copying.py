"""What catch-up, rejoin, relearning and moves share: their time-outs, and the loop that fetches timelines. *Pure*.

Which timelines to fetch, and why that is safe, is up to each. A move asks another group, whose entries come in the
responses (`bucket_copies.py`). The others ask a peer, whose entries arrive among its batches: `fetch_timelines`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol, TypeVar

from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Timeouts
from ..replica.replica import Replica

T = TypeVar("T")

CALL_S = 10.0
ASK_S = 2.0  # for a question that takes a peer no work
RETRY_S = 0.5
POLL_S = 0.02
FETCH_S = 0.001  # replaces POLL_S while entries arrive
STUCK_S = 5.0


class ReplicaStep(Protocol):
    """Runs work on the replica, as one step of its node. Raises when that boot has ended."""

    def __call__(self, work: Callable[[Replica], T]) -> T: ...


def fetch_timelines(
    advance: Callable[[], int],
    clock: Callable[[], float],
    *,
    work_done: Callable[[], int] = lambda: 0,
    stuck_s: float = math.inf,
    least_pause_s: float = FETCH_S,
    after_pause: Callable[[], Script[None]] | None = None,
) -> Script[bool]:
    """Call `advance` until nothing is left. Return False if there was no progress for `stuck_s`.

    `advance`: requests what is missing, and returns how much that is. `work_done`: grows while a long timeline arrives.
    """
    progress, moved_at = (-1, -1), clock()
    while left := advance():
        if (reached := (left, work_done())) != progress:
            progress, moved_at = reached, clock()
        elif clock() >= moved_at + stuck_s:
            return False
        yield Sleep(min(max(least_pause_s, clock() - moved_at), POLL_S))
        if after_pause is not None:
            yield from after_pause()
    return True


class GrowingTimeout:
    """A time-out of `seconds`, for a peer that is alive and may only be slow."""

    def __init__(self, first_s: float = CALL_S, longest_s: float = math.inf) -> None:
        self.seconds = self._first_s = first_s
        self._longest_s = longest_s

    def timeouts(self, ping_s: float = CALL_S / 2) -> Timeouts:
        """Return the patience for the next query. Pings find out earlier that a peer is dead."""
        return Timeouts(self.seconds, ping_s, ping_s)

    def double(self) -> None:
        self.seconds = min(2 * self.seconds, self._longest_s)

    def reset(self) -> None:
        self.seconds = self._first_s


class TimeLeft:
    """Estimates the `seconds` that some work will still take, by its speed since the first `note`; None before."""

    def __init__(self) -> None:
        self.seconds: int | None = None
        self._first: tuple[float, float] | None = None

    def note(self, done: float, now: float, later_s: float = 0.0) -> None:
        """Record the share that is done. `later_s`: the time of what follows."""
        before, began = self._first = self._first or (done, now)
        if done > before:
            self.seconds = round((1 - done) * (now - began) / (done - before) + later_s)
