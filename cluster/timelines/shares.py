"""Shares: the parts of a table among which the workers of a consumer group divide its owners (*pure*).

A share is a set of buckets, so a replica can tell it from a timeline's key. A set of shares is an int with a bit for
each.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from ..gates import Gate
from ..keys import bucket_of

CONSUMERS = Gate(3)
SHARES: Annotated[int, CONSUMERS] = 64
ALL_SHARES = (1 << SHARES) - 1


def share_of(timeline: bytes) -> int:
    """Return the number of the share that a timeline belongs to."""
    return bucket_of(timeline) % SHARES


def has_timeline(shares: int, timeline: bytes) -> bool:
    """Return whether a timeline belongs to one of some shares."""
    return bool(shares >> share_of(timeline) & 1)


def numbers_in(shares: int) -> list[int]:
    """Return the numbers of some shares, ascending.

    >>> numbers_in(set_of([5, 0]))
    [0, 5]
    """
    return [number for number in range(SHARES) if shares >> number & 1]


def set_of(numbers: Iterable[int]) -> int:
    """Return the set of the shares with these numbers."""
    return sum(1 << number for number in set(numbers))
