"""Ages of the items read, by table and age at the time of the read, over the last hour and day (*pure*).

Counting every read would slow them down. So of each message at most `MAX_ITEMS` reads of items or `MAX_PAGES` of
pages are counted, evenly spaced; and after the first `EXACT_READS` counted in a minute only one message in `EVERY`
is sampled, at random intervals, so that periodic callers don't bias the result. Each sample is weighted to represent
the others. The figures are exact at low load, and estimates at high load.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from random import Random

from ...model.keys import is_internal, is_parts_table, timestamp_floor
from ...model.messages import ReadAges, pack_i64
from ...model.placement.topology import TablePolicy
from ...model.timelines.ages import BINS, edges_of
from .lookups import Lookup
from .pages.page import CachedPage
from .pages.page_columns import NO_PAGE
from .reader.requests import PageAnswer, Read

EVERY = 16
EXACT_READS = 2_000  # reads counted in a minute before sampling starts
MAX_ITEMS = 64  # reads counted per message
MAX_PAGES = 8
MAX_TABLES = 64  # tables counted separately; further ones share a row
INTERVAL_S = 300
INTERVALS_PER_HOUR = 12
INTERVALS_PER_DAY = 288
_OTHERS = b""
_SIGN = 1 << 63
_KEY_BYTES = 8  # length of the timestamp in an item key
_EDGES_S = 1.0  # how long "now" is reused


class ReadAgeCounter:
    """Counts the reads of one node. Memory: at most 65 tables x 289 intervals x 9 numbers, some 8 MB."""

    def __init__(
        self,
        policy: Callable[[str], TablePolicy | None],
        *,
        clock: Callable[[], float],
        wall_us: Callable[[], int],
        random: Random,
        every: int = EVERY,
        exact_reads: int = EXACT_READS,
    ) -> None:
        """`policy`: returns the policy of a table by name; tables without one are not counted. `clock`: monotonic
        seconds; `wall_us`: microseconds since 1970. `every`, `exact_reads`: see the module's docstring.
        """
        self._policy = policy
        self._clock = clock
        self._wall_us = wall_us
        self._random = random
        self._every = every
        self._exact_reads = exact_reads
        self._began_s = clock()
        self._wait = 0  # messages to skip
        self._minute = -1
        self._exact_left = 0
        self._is_exact = True
        self._intervals: dict[int, dict[bytes, list[int]]] = {}  # counts by bin, youngest first
        self._present: dict[bytes, list[int]] = {}
        self._interval = -1
        self._per_second: dict[bytes, int] = {}  # by table seen; 0 for one without a policy
        self._edges: dict[int, list[int]] = {}  # by units per second
        self._edges_until = 0.0

    def wants(self, reads: int) -> int:
        """Return how many messages a new one with `reads` reads stands for in the sample, 0 to skip it."""
        self._wait -= 1
        return 0 if self._wait >= 0 else self._choose(reads)

    def _choose(self, reads: int) -> int:
        minute = int(self._clock() / 60)
        if minute != self._minute:
            self._minute, self._exact_left = minute, self._exact_reads
        was_exact, noted = self._is_exact, min(reads, MAX_ITEMS)
        self._is_exact = noted <= self._exact_left
        self._wait = 0
        if was_exact and self._is_exact:
            self._exact_left -= noted
            return 1
        if was_exact and (gap := self._gap()):  # sampling begins: this is the first message that may be drawn
            self._wait = gap - 1
            return 0
        if not self._is_exact:
            self._wait = self._gap()
        return self._every  # even if the next one counts by itself: this one represents those skipped before

    def _gap(self) -> int:
        """Return the number of messages to skip before the next sample, so that one in `every` is drawn on average."""
        return self._random.randrange(2 * self._every - 1)

    def forget_policies(self) -> None:
        """Clear cached policies, since those of tables may have changed."""
        self._per_second.clear()

    def note_items(self, weight: int, timelines: Sequence[bytes], keys: Sequence[bytes]) -> None:
        """Count requests for single items, whether or not they exist. `weight`: as returned by `wants`."""
        self._advance()
        step, places = self._sample(len(keys), MAX_ITEMS)
        for place in places:
            timeline, key = timelines[place], keys[place]
            if len(timeline) > _KEY_BYTES - 4 and len(key) >= _KEY_BYTES:
                table = timeline[5 : 5 + timeline[4]]
                edges = self._edges_of(table)
                if edges is not None:
                    older = bisect_right(edges, int.from_bytes(key[:_KEY_BYTES], "big") - _SIGN)
                    self._counts(table)[BINS - 1 - older] += weight * step

    def note_pages(
        self,
        weight: int,
        timelines: Sequence[bytes],
        lookup: Lookup,
        before: Sequence[bytes],
        limits: Sequence[int],
        reads: Mapping[int, Read],
    ) -> None:
        """Count the items of pages read. `weight`: as returned by `wants`.

        They are taken from cached pages (`lookup`), and from the answers of `reads` by index.
        """
        self._advance()
        step, places = self._sample(len(timelines), MAX_PAGES)
        for place in places:
            timeline = timelines[place]
            table = timeline[5 : 5 + timeline[4]] if len(timeline) > _KEY_BYTES - 4 else b""
            edges = self._edges_of(table)
            if edges is None:
                continue
            page, read = lookup.pages[place], reads.get(place)
            if page is not NO_PAGE:
                found = _ages_in_page(page, before[place], limits[place], edges)
            elif read is not None and isinstance(read.answer, PageAnswer):
                found = _ages_of([item.timestamp for item in read.answer.items.unpacked()[::-1]], edges)
            else:
                continue
            counts = self._counts(table)
            for bin_, count in enumerate(found):
                counts[BINS - 1 - bin_] += weight * step * count

    def read(self) -> ReadAges:
        """Return the counts, tables by name."""
        self._advance()
        tables = sorted({table for interval in self._intervals.values() for table in interval})
        hour, day = self._column(tables, INTERVALS_PER_HOUR), self._column(tables, INTERVALS_PER_DAY)
        return ReadAges(tables, hour, day, self._clock() - self._began_s)

    def _column(self, tables: list[bytes], intervals: int) -> bytes:
        """Return the counts of the current interval plus the `intervals` before it."""
        sums = {table: [0] * BINS for table in tables}
        for number, counts in self._intervals.items():
            if number >= self._interval - intervals:
                for table, by_bin in counts.items():
                    sums[table] = [a + b for a, b in zip(sums[table], by_bin, strict=True)]
        return pack_i64([count for table in tables for count in sums[table]])

    def _sample(self, reads: int, at_most: int) -> tuple[int, range]:
        """Return the weight of each counted read of a message, and the indices of the reads to count."""
        step = -(-reads // at_most) or 1
        return step, range(self._random.randrange(step), reads, step)

    def _advance(self) -> None:
        """Start a new interval when it is due, and drop those older than a day."""
        number = int(self._clock() / INTERVAL_S)
        if number != self._interval:
            self._interval = number
            self._present = self._intervals.setdefault(number, {})
            oldest = number - INTERVALS_PER_DAY
            self._intervals = {at: counts for at, counts in self._intervals.items() if at >= oldest}

    def _counts(self, table: bytes) -> list[int]:
        """Return a table's counts of the current interval."""
        counts = self._present.get(table)
        if counts is None:
            if len(self._present) >= MAX_TABLES:
                table = _OTHERS
            counts = self._present.setdefault(table, [0] * BINS)
        return counts

    def _edges_of(self, table: bytes) -> list[int] | None:
        """Return the timestamps between the bins, None for an unknown, internal or parts table."""
        per_second = self._per_second.get(table)
        if per_second is None:
            has_items = table and not (is_internal(table) or is_parts_table(table))
            policy = self._policy(table.decode(errors="replace")) if has_items else None
            if len(self._per_second) >= 16 * MAX_TABLES:
                self._per_second.clear()
            per_second = self._per_second[table] = policy.per_second if policy is not None else 0
        if not per_second:
            return None
        if self._clock() >= self._edges_until:
            self._edges.clear()
            self._edges_until = self._clock() + _EDGES_S
        edges = self._edges.get(per_second)
        if edges is None:
            edges = self._edges[per_second] = edges_of(self._wall_us(), per_second)
        return edges


def ages_between(keys: Sequence[bytes], first: int, end: int, edges: Sequence[int]) -> list[int]:
    """Count ascending item keys in keys[first:end] by bin, in the order of edges."""
    ends = [bisect_left(keys, timestamp_floor(edge), first, end) for edge in edges]
    return [after - before for before, after in pairwise([first, *ends, end])]


def _ages_in_page(page: CachedPage, before: bytes, limit: int, edges: Sequence[int]) -> list[int]:
    """Count the newest `limit` items of a page that are older than `before`, by bin."""
    end = bisect_left(page.keys, before) if before else len(page.keys)
    return ages_between(page.keys, max(0, end - limit), end, edges)


def _ages_of(timestamps: Sequence[int], edges: Sequence[int]) -> list[int]:
    """Count ascending timestamps by bin."""
    bounds = [0, *(bisect_left(timestamps, edge) for edge in edges), len(timestamps)]
    return [after - before for before, after in pairwise(bounds)]
