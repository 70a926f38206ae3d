"""Decides from samples whether a node's reads wait for its disk (*pure*: times are arguments, in monotonic seconds).

A sample is one read that the node was about to make anyway, timed on the event loop: in a thread, a wait for the disk
can't be told from one for the interpreter. What counts is how long the read sleeps, so a disk of any kind is fast as
long as the data is in RocksDB's cache or in the page cache.
"""

from __future__ import annotations

import math
from collections import deque

SLOW_S = 0.0001  # mean sleep of the last samples from which reads are slow: about what passing one to a thread costs
FAST_S = SLOW_S / 2  # below which they are fast again
LONGEST_S = 0.002  # that a sample counts for, so that one hiccup decides nothing
WINDOW = 32
PAUSE_S = 0.02  # after a sample
MOST_SHARE = 0.005  # of the event loop's time that samples take, with the search for a read to time


class SlowReads:
    """`is_slow`: whether reads wait for the disk. `due`: when the next sample is."""

    def __init__(self) -> None:
        self.is_slow = False
        self.due = -math.inf
        self._slept_s: deque[float] = deque(maxlen=WINDOW)

    def note(self, now: float, computed_s: float, slept_s: float | None) -> None:
        """Record a sample. `slept_s`: None if there was nothing to read."""
        if slept_s is None:
            self.due = now + computed_s / MOST_SHARE
            return
        self._slept_s.append(min(slept_s, LONGEST_S))
        self.is_slow = sum(self._slept_s) / WINDOW >= (FAST_S if self.is_slow else SLOW_S)
        # Until reads count as slow, the loop would have waited for this one in any case.
        self.due = now + max(PAUSE_S, (computed_s + slept_s * self.is_slow) / MOST_SHARE)
