"""Detection of a storage node that makes no progress with its writes, while its peers would.

A client leaves a write with a node that is alive, however slow it is. So a node that is alive but makes no progress has
to report that itself: one that receives nothing from its peers, or whose disk is far slower than those of a majority.
Then the next replica can take the write. If that one needed a slow disk too, it would only begin anew.

Time counts only while this process gets to run: on a machine that is too overloaded for that, no peer counts as silent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from ...base.support.adaptive_timeout import AdaptiveTimeout
from ...base.support.majority import majority_of
from ...infra.scripting.health.slow_nodes import FACTOR
from ...infra.transports.base import Transport, is_at_work
from ...model.messages import Message, Ping, Pong

MAX_WAIT_S = 0.5  # on a fast machine
LONGEST_WAIT_S = 10.0
MAX_GAP_S = 0.15  # of a longer gap between two checks, only this counts: the process did not run for the rest
SLOW_FLUSH_S = 0.1  # the usual time-outs and back-offs allow for shorter ones
_ANSWER_VALID_S = 3.0  # longer than the pause between two pings


class _PeerDisk(NamedTuple):
    """A peer's answer to a ping. `own_s`: how long this node's flush had taken when it asked."""

    asked_at: float
    own_s: float
    flush_s: float


class StallDetector:
    """Monitors one node, which calls `check` every tenth of a second. `now`: monotonic seconds."""

    def __init__(self, transport: Transport, now: Callable[[], float]) -> None:
        self._transport = transport
        self._now = now
        self._checked_at = now()
        self._silent_s = 0.0  # time without a message from any peer while writes were waiting
        self._hanging_s = 0.0  # duration of the current flush
        self._flush = 0.0
        self._asked_at = -math.inf
        self._pongs = AdaptiveTimeout()
        self._disks: dict[str, _PeerDisk] = {}
        self._majority = 2

    @property
    def is_disk_hung(self) -> bool:
        """Whether a flush has taken longer than any write waits."""
        return self._hanging_s >= LONGEST_WAIT_S

    def heard(self) -> None:
        """Record a message from a peer: together with that peer there is a majority."""
        self._silent_s = 0.0

    def majority_flush_s(self, own_s: float) -> float:
        """Return how long the quickest majority takes for a flush, given this node's time; 0 unless that is slow."""
        oldest = self._now() - _ANSWER_VALID_S
        times = sorted([own_s, *[disk.flush_s for disk in self._disks.values() if disk.asked_at > oldest]])
        flush_s = times[self._majority - 1] if len(times) >= self._majority else 0.0
        return min(flush_s, LONGEST_WAIT_S) if flush_s >= SLOW_FLUSH_S else 0.0

    def check(
        self, waiting: bool, flushing_since: float | None, peers: Collection[str], adaptive_timeout: AdaptiveTimeout
    ) -> str:
        """Return why the waiting writes had better go to another replica, "" if they should stay.

        `waiting`: whether there are any. `flushing_since`: start of the current flush, None if there is none.
        `adaptive_timeout`: response times of recent decisions. The time-out also grows if peers respond slowly to
        pings.
        """
        now = self._now()
        past_s, self._checked_at = min(now - self._checked_at, MAX_GAP_S), now
        self._majority = majority_of(len(peers) + 1)
        if flushing_since is None or flushing_since != self._flush:
            self._flush, self._hanging_s = flushing_since or 0.0, 0.0
        else:
            self._hanging_s += past_s
        self._silent_s = self._silent_s + past_s if waiting and peers else 0.0
        ping_wait_s = self._pongs.max_wait_s(now, MAX_WAIT_S, LONGEST_WAIT_S)
        if (waiting or self._hanging_s) and now > self._asked_at + ping_wait_s / 4:
            self._asked_at = now
            for peer in peers:
                answered = partial(self._answered, peer, now, self._hanging_s)
                self._transport.begin(peer, Ping(), LONGEST_WAIT_S, answered)
        max_wait_s = adaptive_timeout.max_wait_s(now, MAX_WAIT_S, LONGEST_WAIT_S)
        if waiting and self._hanging_s > max_wait_s and self._peers_do_better():
            return f"a flush to its disk has not returned for {self._hanging_s:.1f} s"
        if self._silent_s > max(max_wait_s, ping_wait_s):
            if not any(is_at_work(self._transport, peer) for peer in peers):
                return f"it has received no message from its peers for {self._silent_s:.1f} s"
            self.heard()
        return ""

    def _peers_do_better(self) -> bool:
        """Return whether there is a majority without this node whose flushes are far shorter than its current one."""
        disks = [disk for disk in self._disks.values() if disk.asked_at >= self._flush]
        return sum([FACTOR * disk.flush_s < disk.own_s for disk in disks]) >= self._majority

    def _answered(self, peer: str, asked_at: float, own_s: float, outcome: Message | Exception) -> None:
        if isinstance(outcome, Exception):
            self._disks.pop(peer, None)
            return
        now = self._now()
        self._pongs.note(now, now - asked_at)
        self.heard()
        if isinstance(outcome, Pong):
            self._disks[peer] = _PeerDisk(asked_at, own_s, (outcome.flush_us or outcome.disk_us) / 1e6)
