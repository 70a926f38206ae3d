"""Partitions: the parts of a table among which the workers of a consumer group divide its owners (*pure*).

A partition is a set of buckets, so a replica can tell it from a timeline's key. A set of partitions is an int with a
bit for each.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..keys import bucket_of

PARTITIONS = 64
ALL_PARTITIONS = (1 << PARTITIONS) - 1


def partition_of(timeline: bytes) -> int:
    """Return the number of the partition that a timeline belongs to."""
    return bucket_of(timeline) % PARTITIONS


def has_timeline(partitions: int, timeline: bytes) -> bool:
    """Return whether a timeline belongs to one of some partitions."""
    return bool(partitions >> partition_of(timeline) & 1)


def numbers_in(partitions: int) -> list[int]:
    """Return the numbers of some partitions, ascending.

    >>> numbers_in(set_of([5, 0]))
    [0, 5]
    """
    return [number for number in range(PARTITIONS) if partitions >> number & 1]


def set_of(numbers: Iterable[int]) -> int:
    """Return the set of the partitions with these numbers."""
    return sum(1 << number for number in set(numbers))
