"""The timelines that get the most reads and writes (*pure*): nodes draw samples, and the dashboard adds them up."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from heapq import nlargest
from random import Random
from typing import Any

from ..errors import InvalidRequest
from ..keys import MAX_OWNER_BYTES, MAX_TABLE_BYTES, is_internal, is_parts_table, is_system, split_timeline
from ..messages import ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans, Write

CALLS = frozenset({ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans, Write})
"""Types of the messages in which clients read and write."""

SAMPLES = 256  # in a period of steady load
SPAN_S = 600.0
_KEPT = 200  # timelines of each period
_SHOWN = 10
_LEAST_SAMPLES = 3  # fewer are chance
_LONGEST_KEY = 6 + MAX_TABLE_BYTES + MAX_OWNER_BYTES

Counts = dict[bytes, list[int]]
"""By timeline key: estimated reads, estimated writes, and the number of samples behind them."""


class Sampler:
    """Counts one in `stride` of the timelines that calls name, `stride` times.

    The stride doubles after every `SAMPLES` samples, so time and memory grow only with the logarithm of the calls,
    even if nobody takes the counts.
    """

    def __init__(self, seed: int | None = None) -> None:
        self._random = Random(seed).random
        self._counts: Counts = {}
        self._stride = 1
        self._skip = 0  # timelines before the next sample
        self._samples = 0
        self._total = 0

    def note(self, message: Any) -> None:
        """Count a message of one of the types `CALLS`."""
        self._skip -= 1 if type(message) is ReadSpan else len(message.timelines)
        if self._skip < 0:
            self._sample(message)

    def _sample(self, message: Any) -> None:
        timelines = [message.timeline] if type(message) is ReadSpan else message.timelines
        is_own = getattr(message, "own", False)
        while self._skip < 0:
            timeline = timelines[self._skip]  # from the end
            if not is_own and len(timeline) <= _LONGEST_KEY:
                counts = self._counts.setdefault(timeline, [0, 0, 0])
                counts[type(message) is Write] += self._stride
                counts[2] += 1
            self._total += self._stride
            self._samples += 1
            if self._samples % SAMPLES == 0:
                self._stride *= 2
            self._skip += self._gap()

    def _gap(self) -> int:
        """Return the distance to the next sample. It varies, or clients that go round would hide timelines."""
        return 1 + int(self._random() * (2 * self._stride - 1))

    def take(self) -> Counts:
        """Return the counts since the last call, and begin a period whose stride suits the same load."""
        counts, self._counts = self._counts, {}
        self._stride = 1 + self._total // SAMPLES
        self._samples = self._total = 0
        self._skip = self._gap() - 1
        return counts


class Busiest:
    """The counts of all nodes in the last `SPAN_S` seconds."""

    def __init__(self) -> None:
        self._periods: deque[tuple[float, Counts]] = deque()  # each with its beginning
        self._ended_s: float | None = None

    def add(self, at_s: float, taken: Iterable[Counts]) -> None:
        """Add what `Sampler.take` has returned on each node. `at_s`: monotonic."""
        if self._ended_s is not None:  # the first counts are of an unknown time
            self._periods.append((self._ended_s, dict(_largest(_sum(taken).items(), _KEPT))))
        self._ended_s = at_s
        while self._periods and self._periods[0][0] < at_s - SPAN_S:
            self._periods.popleft()

    @property
    def period_s(self) -> float:
        """The time that the rates of `rows` are averaged over."""
        return max(1.0, self._ended_s - self._periods[0][0]) if self._periods and self._ended_s is not None else 0.0

    def rows(self) -> list[dict[str, Any]]:
        """Return the busiest timelines of applications: `table`, `owner` (bytes), `reads_per_s`, `writes_per_s`."""
        seconds = self.period_s
        known = [
            (key, counts)
            for key, counts in _sum(counts for _, counts in self._periods).items()
            if counts[2] >= min(_LEAST_SAMPLES, counts[0] + counts[1]) and _is_of_application(key)
        ]
        rows = []
        for key, (reads, writes, _) in _largest(known, _SHOWN):
            _, table, owner = split_timeline(key)
            names = {"table": table.decode(errors="backslashreplace"), "owner": owner}
            rows.append({**names, "reads_per_s": reads / seconds, "writes_per_s": writes / seconds})
        return rows


def _sum(parts: Iterable[Counts]) -> Counts:
    total: Counts = {}
    for part in parts:
        for key, counts in part.items():
            total[key] = [a + b for a, b in zip(total[key], counts, strict=True)] if key in total else counts
    return total


def _largest(counts: Iterable[tuple[bytes, list[int]]], most: int) -> list[tuple[bytes, list[int]]]:
    return nlargest(most, counts, key=lambda pair: pair[1][0] + pair[1][1])


def _is_of_application(key: bytes) -> bool:
    try:
        table = split_timeline(key)[1]
        return not (is_system(key) or is_internal(table) or is_parts_table(table))  # a large value counts by its head
    except InvalidRequest:  # a node counts before it checks
        return False
