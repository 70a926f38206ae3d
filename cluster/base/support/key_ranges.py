"""Sets of byte strings, as sorted lists of ranges that neither overlap nor touch (*pure*)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter

KeyRange = tuple[bytes, bytes]
"""The keys with low <= key < high."""

_low_of = itemgetter(0)


def only(key: bytes) -> KeyRange:
    """Return the range that has just one key."""
    return key, key + b"\0"


def covers(ranges: Sequence[KeyRange], key: bytes) -> bool:
    """Return whether a key is in the set."""
    following = bisect_right(ranges, key, key=_low_of)
    return following > 0 and key < ranges[following - 1][1]


def union(ranges: Iterable[KeyRange]) -> list[KeyRange]:
    """Return the set of any ranges."""
    joined: list[KeyRange] = []
    for low, high in sorted(ranges):
        if joined and low <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(high, joined[-1][1])
        elif low < high:
            joined.append((low, high))
    return joined


def within(ranges: Sequence[KeyRange], low: bytes, high: bytes) -> list[KeyRange]:
    """Return the part of a set that is in a range."""
    clipped = ((max(first, low), min(end, high)) for first, end in ranges)
    return [(first, end) for first, end in clipped if first < end]


def without(ranges: Sequence[KeyRange], removed: Sequence[KeyRange]) -> list[KeyRange]:
    """Return the part of a set that is not in another."""
    left: list[KeyRange] = []
    at = 0
    for low, high in ranges:
        while at < len(removed) and removed[at][0] < high:
            first, end = removed[at]
            if low < first:
                left.append((low, first))
            low = max(low, end)
            if end > high:
                break  # it also takes from the next range
            at += 1
        if low < high:
            left.append((low, high))
    return left


def common(ranges: Sequence[KeyRange], others: Sequence[KeyRange]) -> list[KeyRange]:
    """Return the part of a set that is also in another."""
    return without(ranges, without(ranges, others))
