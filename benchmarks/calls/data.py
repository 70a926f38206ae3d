"""The data of a run. All of it follows from a seed."""

from __future__ import annotations

import itertools
from random import Random
from typing import Any

from timetier.cluster.model.keys import bucket_of, timeline_key

HOT, SUNK, TYPED, WRITTEN = "hot", "sunk", "typed", "written"  # tables
LONG = "long"  # the owner of the only long timeline
VALUE_BYTES = 200
_FIRST_US, _SPAN_US = 1_700_000_000_000_000, 365 * 86_400 * 10**6
_BUCKETS, _USED_BUCKETS = 1_024, 100  # so blocks are as full as those of a table with ten times the owners

Row = tuple[str, int, Any]


class Data:
    """`owners` timelines of `each` items on average, and one of `long` items. `keys`: those of all these items."""

    def __init__(self, seed: int, *, owners: int, each: int, long: int) -> None:
        self.seed = seed
        self.owners = list(
            itertools.islice(filter(_is_in_used_bucket, (f"owner-{number}" for number in itertools.count())), owners)
        )
        random = Random(seed)
        names = [*self.owners, *random.choices(self.owners, k=owners * (each - 1)), *[LONG] * long]
        self.keys = list(zip(names, times(random, len(names)), strict=True))
        self.long_times = sorted(at for owner, at in self.keys if owner == LONG)

    def rows(self, *, is_typed: bool) -> list[Row]:
        """Return the items of a table that is read."""
        random = Random(self.seed)
        return [(owner, at, value_of(random, VALUE_BYTES, is_typed=is_typed)) for owner, at in self.keys]


def _is_in_used_bucket(owner: str) -> bool:
    return bucket_of(timeline_key(SUNK.encode(), owner.encode(), _BUCKETS)) < _USED_BUCKETS


def times(random: Random, count: int) -> list[int]:
    """Return different timestamps of one year."""
    return random.sample(range(_FIRST_US, _FIRST_US + _SPAN_US), count)


def value_of(random: Random, size: int, *, is_typed: bool) -> Any:
    """Return a value of about this many bytes: for a typed table a dict."""
    return (
        {"number": random.randrange(1_000), "text": random.randbytes(size // 2).hex()}
        if is_typed
        else random.randbytes(size)
    )
