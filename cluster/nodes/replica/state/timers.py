"""When the proposer has to look at a timeline again (*pure*)."""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence

from .timeline import Timeline


class Timers:
    """The timers of the timelines in memory, `served`. Those of a timeline that has left it wake nothing."""

    def __init__(self, served: Mapping[bytes, Timeline]) -> None:
        self._served = served
        self._heap: list[tuple[float, int, list[Timeline]]] = []  # (time, number, timelines to wake)
        self._number = 0  # keeps timers of one time in order

    def wake_at(self, due: float, timeline: Timeline) -> None:
        """Have the proposer check a timeline at time `due` at the latest.

        Each timeline has one active timer, its earliest; whatever that timer wakes sets the next one. So the number of
        timers is bounded by the number of active timelines, whatever the rate of requests and their deadlines.
        """
        if due < timeline.wakes_at:
            timeline.wakes_at = due
            self._number += 1
            heapq.heappush(self._heap, (due, self._number, [timeline]))

    def wake_all_at(self, due: float, timelines: list[Timeline]) -> None:
        """Do the same as `wake_at` for many timelines, with one timer."""
        later = []
        for timeline in timelines:
            if due < timeline.wakes_at:
                timeline.wakes_at = due
                later.append(timeline)
        if later:
            self._number += 1
            heapq.heappush(self._heap, (due, self._number, later))

    def due(self, now: float) -> Sequence[Timeline]:
        """Return the timelines whose timer has expired and that have pending work, each once."""
        if not self._heap or self._heap[0][0] > now:
            return ()
        ready: dict[Timeline, None] = {}
        while self._heap and self._heap[0][0] <= now:
            due, _, timelines = heapq.heappop(self._heap)
            for timeline in timelines:
                if timeline.wakes_at == due:
                    timeline.wakes_at = math.inf
                if timeline.proposal is not None or timeline.waiting or timeline.settles:
                    ready[timeline] = None
        return [timeline for timeline in ready if self._served.get(timeline.key) is timeline]

    def next_due(self) -> float:
        """Return the time of the earliest timer that anything waits for, and drop the timers before it."""
        while self._heap:
            due, _, timelines = self._heap[0]
            for timeline in timelines:
                if timeline.proposal is not None or timeline.waiting or timeline.settles:
                    return due
                if timeline.wakes_at == due:
                    timeline.wakes_at = math.inf
            heapq.heappop(self._heap)
        return math.inf
