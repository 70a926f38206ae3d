"""Detection of a storage node that makes no progress with its writes.

A client leaves a write with a node that is alive, however slow it is. So a node that is alive but makes no progress has
to report that itself: one that receives nothing from its peers, or whose disk hangs. Then the next replica can take the
write.

Time counts only while this process gets to run: on a machine that is too overloaded for that, no peer counts as silent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from ..carriers.base import Carrier, is_at_work
from ..messages import Message, Ping
from ..support.adaptive_timeout import AdaptiveTimeout

PATIENCE_S = 0.5  # on a fast machine
LONGEST_PATIENCE_S = 10.0
MAX_GAP_S = 0.15  # of a longer gap between two checks, only this counts: the process did not run for the rest


class StallDetector:
    """Monitors one node, which calls `check` every tenth of a second. `now`: monotonic seconds."""

    def __init__(self, carrier: Carrier, now: Callable[[], float]) -> None:
        self._carrier = carrier
        self._now = now
        self._checked_at = now()
        self._silent_s = 0.0  # time without a message from any peer while writes were waiting
        self._hanging_s = 0.0  # duration of the current flush
        self._flush = 0.0
        self._asked = False
        self._pongs = AdaptiveTimeout()

    @property
    def is_disk_hung(self) -> bool:
        """Whether a flush has taken longer than any write waits."""
        return self._hanging_s >= LONGEST_PATIENCE_S

    def heard(self) -> None:
        """Record a message from a peer: together with that peer there is a majority."""
        self._silent_s, self._asked = 0.0, False

    def check(
        self, waiting: bool, flushing_since: float | None, peers: Iterable[str], adaptive_timeout: AdaptiveTimeout
    ) -> str:
        """Return why the waiting writes won't complete soon, "" if they may.

        `waiting`: whether there are any. `flushing_since`: start of the current flush, None if there is none.
        `adaptive_timeout`: response times of recent decisions. The time-out also grows if peers respond slowly to
        pings.
        """
        now = self._now()
        past_s, self._checked_at = min(now - self._checked_at, MAX_GAP_S), now
        patience_s = adaptive_timeout.patience_s(now, PATIENCE_S, LONGEST_PATIENCE_S)
        if flushing_since is None or flushing_since != self._flush:
            self._flush, self._hanging_s = flushing_since or 0.0, 0.0
        else:
            self._hanging_s += past_s
        if not waiting:
            self.heard()
            return ""
        if self._hanging_s > patience_s:
            return f"a flush to its disk has not returned for {self._hanging_s:.1f} s"
        asked = list(peers)
        if not asked:
            return ""
        self._silent_s += past_s
        patience_s = max(patience_s, self._pongs.patience_s(now, PATIENCE_S, LONGEST_PATIENCE_S))
        if self._silent_s > patience_s:
            if any(is_at_work(self._carrier, peer) for peer in asked):
                self.heard()
                return ""
            return f"it has received no message from its peers for {self._silent_s:.1f} s"
        if not self._asked and self._silent_s > patience_s / 4:
            self._asked = True
            for peer in asked:
                self._carrier.begin(peer, Ping(), LONGEST_PATIENCE_S, partial(self._answered, now))
        return ""

    def _answered(self, asked_at: float, outcome: Message | Exception) -> None:
        if not isinstance(outcome, Exception):
            now = self._now()
            self._pongs.note(now, now - asked_at)
            self.heard()
