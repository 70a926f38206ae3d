"""Adaptive time-outs of a reader: it gives up on a node that is silent, not on one that is slow (*pure*).

A request stays with its node for as long as the node answers pings (`effects.Call.quiet_s`). The time-out of a ping
follows recent response times, so that on a busy machine a node is not abandoned before it can respond. Otherwise the
next node would get the same work, and all of them would become slower still.

The time-out follows the median node: one slow node, paused or cut off, is no reason to wait longer for it next time.
And once responses are quick again, a silent node gets at most half of a read's remaining time, whatever stall came
before, because the next node needs the rest.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from ....base.support.adaptive_timeout import AdaptiveTimeout
from ....infra.scripting.effects import Call
from ....infra.scripting.health.suspicion import Suspicion
from ....model.messages import Message
from .settings import ReaderSettings

_SAFETY_FACTOR = 4.0  # times the slowest recent response: the next one may well take twice as long
_MAX_QUIET_S = 4.0  # however slow the nodes are; failing over from a dead node takes twice this
_DECAY = 0.75  # weight that a slow response keeps with each later response of its node
_SPAN_S = 5.0  # recent responses are those of one to two such spans


class ReadTimeouts:
    """Time-outs for the nodes of one reader. `usual_s`: how long a node may be silent if they are not slow.

    `flushes`: how long they take while no majority has quick disks. The read of a timeline waits for its last write.
    """

    def __init__(self, settings: ReaderSettings, suspicion: Suspicion, clock: Callable[[], float]) -> None:
        self.usual_s = settings.attempt_timeout_s
        self.flushes = AdaptiveTimeout()
        self._settings = settings
        self._suspicion = suspicion
        self.clock = clock
        self._slowest: dict[str, float] = {}  # slowest response by node, in seconds, in the current span
        self._slowest_before: dict[str, float] = {}  # the same for the previous span
        self._last_response: dict[str, float] = {}  # when each node last responded
        self._recent: dict[str, float] = {}  # how long the last few responses of each node took
        self._span_ends = 0.0
        self._slow_s = 0.0  # how long the median node may take

    def note(self, node: str, began: float) -> None:
        """Record a node's response to a request sent at `began`, even if the caller had already given up."""
        self._last_response[node] = now = self.clock()
        took_s = now - began
        decayed_s = _DECAY * self._recent.get(node, 0.0)
        self._recent[node] = took_s if took_s > decayed_s else decayed_s
        if took_s > self._slowest.get(node, 0.0):
            self._slowest[node] = took_s
            self._update_median()

    def _update_median(self) -> None:
        both = {node: max(took_s, self._slowest.get(node, 0.0)) for node, took_s in self._slowest_before.items()}
        times = sorted({**self._slowest, **both}.values())
        self._slow_s = min(_SAFETY_FACTOR * times[(len(times) - 1) // 2], _MAX_QUIET_S) if times else 0.0

    def call(self, node: str, message: Message, left_s: float, rounds: int = 0) -> Call:
        """Create a request to a node. `left_s`: how long the response is of use.

        `rounds`: number of earlier attempts: each doubles the time-out, so that a slow request eventually succeeds.
        """
        times = 1 << min(rounds, 6)
        at_work_s = self.flushes.max_wait_s(self.clock(), self._settings.work_timeout_s * times, math.inf)
        quiet_s = self.quiet_within(node, left_s, times)
        return Call(node, message, max(0.001, min(at_work_s, left_s)), quiet_s, quiet_s)

    def was_hurried(self, call: Call) -> bool:
        """Return whether a call's time-out was unusually short, and its node has recently responded to other calls.

        Reads that have waited long leave their calls little time. If such a call fails, the node is not to blame.
        """
        fair_s = max(self.usual_s, self._slow_s)
        recent_s = max(self.usual_s, min(call.timeout_s, 2 * call.quiet_s))
        return call.timeout_s < fair_s and self.silent_s(call.node) < recent_s

    def silent_s(self, node: str) -> float:
        """Return how long ago a node has last responded, if only to a ping."""
        return self.clock() - self._last_response.get(node, -math.inf)

    def first_call(self, node: str, message: Message) -> Call:
        """Like `call`, for a first attempt without a deadline."""
        work_s = self._settings.work_timeout_s
        quiet_s = self.quiet_within(node, work_s)
        return Call(node, message, work_s, quiet_s, quiet_s)

    def quiet_within(self, node: str, left_s: float, times: int = 1) -> float:
        """Return `times` * `quiet_s`, capped so that half of `left_s` remains after giving up on a silent node."""
        quiet_s = self.quiet_s(node) * times
        if 2 * quiet_s <= self.usual_s:  # the common case
            return quiet_s
        recent = sorted(self._recent[name] for name in self._slowest.keys() | self._slowest_before.keys())
        needed_s = recent[(len(recent) - 1) // 2] if recent else 0.0  # no node responds faster at present
        return min(quiet_s, _MAX_QUIET_S, max(self.usual_s / 2, left_s / 4, needed_s))

    def quiet_s(self, node: str) -> float:
        """Return after how long a node is pinged; it has the same time to answer the ping."""
        now = self.clock()
        if now >= self._span_ends:
            self._slowest_before, self._slowest, self._span_ends = self._slowest, {}, now + _SPAN_S
            self._update_median()
        usual_s = self.usual_s
        if self._suspicion.remembers:
            usual_s = self._suspicion.timeout_s(node, usual_s, self._settings.probation_timeout_s)
        return usual_s / 2 if usual_s / 2 > self._slow_s else self._slow_s
