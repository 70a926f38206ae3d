"""The share of a node's time that background work gets (*pure*: times are arguments, in monotonic seconds).

While no client's request arrives, that is all of it. Otherwise the share follows the delay that background work adds to
these requests: it rises a little with each one that was not delayed, and falls with each one that was. It never falls
below `LEAST_SHARE`, so background work ends under any load. Two kinds of delay count, and the worse one decides:

* *The event loop.* A request that arrives during a slice of background work waits in its socket. The node can't see
  since when, so it assumes that one found right after a slice has waited for the whole slice. A slice also lasts longer
  when processors are short.
* *The disk.* Flushes and reads that clients wait for may take twice as long as without background work.
"""

from __future__ import annotations

import math

LEAST_SHARE = 0.1
TOLERATED_S = 0.0005  # mean delay of a request
IDLE_S = 0.5  # after this time without a request, no client is assumed to wait
_GAIN = 0.05  # rise of the share with a request that was not delayed
_FOUND_S = 0.0005  # a request that is read this soon after a slice arrived during it
_USUAL_OVER = 16  # accesses to the disk that its usual time is averaged over


class Throttle:
    """Decides how long the background work of one node pauses."""

    def __init__(self) -> None:
        self._loop_share = self._disk_share = 1.0
        self._request_at = self._disk_at = -math.inf
        self._slice_began = self._slice_ended = self._job_ended = -math.inf
        self._jobs = 0
        self._usual_disk_s: float | None = None

    # ---- what clients wait for

    def note_request(self, now: float) -> None:
        """Record that the node takes a client's request."""
        self._request_at = now
        if now - self._slice_ended < _FOUND_S:
            self._loop_share = _adjusted(self._loop_share, (self._slice_ended - self._slice_began) / TOLERATED_S)
        elif self._loop_share < 1.0:
            self._loop_share = _adjusted(self._loop_share, 0.0)

    def note_disk(self, began: float, now: float) -> None:
        """Record an access to the disk that requests have waited for."""
        took_s, load = now - began, 0.0
        usual_s = took_s if self._usual_disk_s is None else self._usual_disk_s
        if self._jobs or began < max(self._slice_ended, self._job_ended):
            load = max(0.0, took_s - usual_s) / (usual_s + TOLERATED_S)
        else:
            usual_s += (took_s - usual_s) / _USUAL_OVER
        self._usual_disk_s = usual_s
        if began - self._request_at < IDLE_S:  # otherwise only background work has waited
            self._disk_share, self._disk_at = _adjusted(self._disk_share, load), now

    # ---- background work

    def note_slice(self, began: float, now: float) -> None:
        """Record background work that has occupied the event loop."""
        self._slice_began, self._slice_ended = began, now

    def begin_job(self) -> None:
        """Record that background work begins outside the event loop."""
        self._jobs += 1

    def end_job(self, now: float) -> None:
        """Record that such work has ended."""
        self._jobs -= 1
        self._job_ended = now

    def has_request_since(self, since: float) -> bool:
        """Return whether the node has taken a client's request since then."""
        return self._request_at >= since

    def share(self, now: float) -> float:
        """Return the share of the time that background work may take, from `LEAST_SHARE` to 1."""
        if now - self._request_at >= IDLE_S:
            return 1.0
        return min(self._loop_share, self._disk_share if now - self._disk_at < IDLE_S else 1.0)

    def pause_s(self, worked_s: float, now: float) -> float:
        """Return the pause that is due after `worked_s` seconds of background work."""
        return worked_s * (1 / self.share(now) - 1)


def _adjusted(share: float, load: float) -> float:
    """Return the share after a request that was delayed `load` times as long as is tolerated."""
    return min(1.0, max(LEAST_SHARE, share * max(0.5, 1 + _GAIN * (1 - load))))
