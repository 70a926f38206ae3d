"""Age bins for counting data by age, in event time, from one hour to five years (*pure*).

Bins are the same for all tables and nodes, so that counts of many nodes can be added up. The youngest bin also holds
data with future timestamps. Nodes count by *edges*, timestamps in a table's unit, so the caller decides what "now" is.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from ..keys import MAX_TIMESTAMP, MIN_TIMESTAMP

_DAY_S = 86_400
AGES_S = {
    "hour": 3_600,
    "day": _DAY_S,
    "week": 7 * _DAY_S,
    "month": 30 * _DAY_S,
    "quarter": 91 * _DAY_S,
    "year": 365 * _DAY_S,
    "2 years": 730 * _DAY_S,
    "5 years": 1_825 * _DAY_S,
}
"""Upper age limits of all bins but the last, in seconds, by name."""

BIN_NAMES = (*AGES_S, "older")
"""Bin names, youngest first. Each bin is named after its upper age limit and starts at the limit of the one before."""

BINS = len(BIN_NAMES)
MAX_BUCKETS = 256  # per request for ages


def edges_of(now_us: int, per_second: int) -> list[int]:
    """Return the timestamps between the bins, increasing, so the oldest bin comes first.

    `now_us`: microseconds since 1970. `per_second`: units of the table's timestamps in a second.
    """
    now = now_us * per_second // 1_000_000
    return [_clipped(now - age_s * per_second) for age_s in reversed(AGES_S.values())]


def youngest_first(by_bin: Sequence[int]) -> list[int]:
    """Reverse figures from the order of edges to the order of `BIN_NAMES`."""
    return list(by_bin)[::-1]


def bin_of(timestamp: int, edges: Sequence[int]) -> int:
    """Return the number of a timestamp's bin, in the order of edges."""
    return bisect_right(edges, timestamp)


def spread(total: int, low: int, high: int, edges: Sequence[int]) -> list[int]:
    """Split a total into bins, in the order of edges, as if spread evenly between timestamps low (inclusive) and high.

    The parts add up to the total.

    >>> spread(10, 0, 100, [50, 70])
    [5, 2, 3]
    """
    high = max(high, low + 1)
    span = high - low
    bounds = [low, *(min(max(edge, low), high) for edge in edges), high]
    reached = [total * (bound - low) // span for bound in bounds]
    return [after - before for before, after in zip(reached, reached[1:], strict=False)]  # noqa: RUF007


def add_to(sums: list[int], parts: Sequence[int]) -> None:
    """Add parts to sums, bin by bin."""
    for index, part in enumerate(parts):
        sums[index] += part


def _clipped(timestamp: int) -> int:
    return max(MIN_TIMESTAMP, min(timestamp, MAX_TIMESTAMP))


def buckets_at_once(buckets: list[int]) -> Iterator[list[int]]:
    """Yield the buckets in lists of at most `MAX_BUCKETS`, the limit of one request."""
    for first in range(0, len(buckets), MAX_BUCKETS):
        yield buckets[first : first + MAX_BUCKETS]
