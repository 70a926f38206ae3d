"""The timelines that get the most reads and writes (*pure*): nodes draw samples, and the dashboard adds them up."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from heapq import nlargest
from random import Random
from typing import Any

from ...errors import InvalidRequest
from ...model.keys import MAX_OWNER_BYTES, MAX_TABLE_BYTES, is_internal, is_parts_table, is_system, split_timeline
from ...model.messages import ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans, Write

CALLS = frozenset({ReadFeed, ReadItems, ReadPages, ReadSpan, ReadSpans, Write})
"""Types of the messages in which clients read and write."""

SAMPLES = 256  # in a period of steady load
SPAN_S = 600.0
_RECENT = 2  # periods that count as now
_KEPT = 200  # timelines of each period
_SHOWN = 10
_LEAST_SAMPLES = 3  # fewer are chance
_LONGEST_KEY = 6 + MAX_TABLE_BYTES + MAX_OWNER_BYTES

Counts = dict[bytes, list[int]]
"""By timeline key: estimated reads, estimated writes, and the number of samples behind them."""


class Sampler:
    """Counts one in `stride` of the timelines that calls name, `stride` times.

    The stride doubles after every `SAMPLES` samples, so time and memory grow only with the logarithm of the calls,
    even if nobody takes the counts. No sample misses that applications have written: see `take`.
    """

    def __init__(self, seed: int | None = None) -> None:
        self._random = Random(seed).random
        self._counts: Counts = {}
        self._stride = 1
        self._skip = 0  # timelines before the next sample
        self._samples = 0
        self._total = 0
        self._written: bytes | None = None  # a timeline of an application, in this period

    def note(self, message: Any) -> None:
        """Count a message of one of the types `CALLS`."""
        if self._written is None and type(message) is Write:
            self._written = next(filter(_is_of_application, message.timelines), None)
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
        """Return the counts since the last call, and begin a period whose stride suits the same load.

        They have a write of an application if there was any, even if it was not sampled.
        """
        counts, self._counts = self._counts, {}
        if self._written is not None:
            written = counts.setdefault(self._written, [0, 0, 0])
            written[1], self._written = max(1, written[1]), None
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
            largest = nlargest(_KEPT, _sum(taken).items(), key=lambda pair: pair[1][0] + pair[1][1])
            self._periods.append((self._ended_s, dict(largest)))
        self._ended_s = at_s
        while self._periods and self._periods[0][0] < at_s - SPAN_S:
            self._periods.popleft()

    @property
    def period_s(self) -> float:
        """The time that the rates of `rows` are averaged over."""
        return self._seconds(list(self._periods))

    @property
    def recent_s(self) -> float:
        """The time that counts as now."""
        return self._seconds(list(self._periods)[-_RECENT:])

    def _seconds(self, periods: list[tuple[float, Counts]]) -> float:
        return max(1.0, self._ended_s - periods[0][0]) if periods and self._ended_s is not None else 0.0

    def _rates(self, periods: list[tuple[float, Counts]]) -> dict[bytes, tuple[float, float]]:
        seconds = self._seconds(periods)
        return {
            key: (reads / seconds, writes / seconds)
            for key, (reads, writes, samples) in _sum(counts for _, counts in periods).items()
            if samples >= min(_LEAST_SAMPLES, reads + writes) and _is_of_application(key)
        }

    def rows(self) -> list[dict[str, Any]]:
        """Return the timelines of applications that are busiest now, then those that were.

        Each has `table`, `owner` (bytes), the averages `reads_per_s` and `writes_per_s`, and `reads_now`, `writes_now`.
        """
        periods = list(self._periods)
        average, now = self._rates(periods), self._rates(periods[-_RECENT:])
        rows = []
        for key in nlargest(_SHOWN, average, key=lambda key: (sum(now.get(key, ())), sum(average[key]))):
            _, table, owner = split_timeline(key)
            names = {"table": table.decode(errors="backslashreplace"), "owner": owner}
            rates = (*average[key], *now.get(key, (0.0, 0.0)))
            rows.append(
                names | dict(zip(("reads_per_s", "writes_per_s", "reads_now", "writes_now"), rates, strict=True))
            )
        return rows


def calls_of_applications(taken: Iterable[Counts]) -> tuple[int, int]:
    """Return the estimated reads and writes in what `Sampler.take` has returned."""
    own = [counts for part in taken for key, counts in part.items() if _is_of_application(key)]
    return sum(counts[0] for counts in own), sum(counts[1] for counts in own)


def _sum(parts: Iterable[Counts]) -> Counts:
    total: Counts = {}
    for part in parts:
        for key, counts in part.items():
            total[key] = [a + b for a, b in zip(total[key], counts, strict=True)] if key in total else counts
    return total


def _is_of_application(key: bytes) -> bool:
    if len(key) > _LONGEST_KEY:
        return False
    try:
        table = split_timeline(key)[1]
        return not (is_system(key) or is_internal(table) or is_parts_table(table))  # a large value counts by its head
    except InvalidRequest:  # a node counts before it checks
        return False
