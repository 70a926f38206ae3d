"""The data of a benchmark: items whose values follow from their keys, and randomly drawn batches of keys."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from random import Random

import numpy as np
import numpy.typing as npt

Key = tuple[str, int]
"""Owner and timestamp."""

Write = tuple[str, int, bytes]
"""Owner, timestamp, value."""

PER_OWNER = 25
_STAMP = struct.Struct("<Qq")
_NOISE = Random(20).randbytes(1 << 18)
_ZIPF = 0.99  # exponent: the default of YCSB


@dataclass(frozen=True)
class Dataset:
    """`owners` timelines of `per_owner` items each. The same arguments give the same items.

    `prefix`: of the owners' names. `base`: timestamp of each timeline's oldest item; `step`: difference between
    consecutive timestamps. `value_bytes`: at least 16.
    """

    prefix: str
    owners: int
    base: int
    step: int
    per_owner: int = PER_OWNER
    value_bytes: int = 200

    def __len__(self) -> int:
        return self.owners * self.per_owner

    @cached_property
    def names(self) -> list[str]:
        """Names of the owners, by number."""
        return [f"{self.prefix}{number:08d}" for number in range(self.owners)]

    def items_of(self, number: int) -> int:
        return self.per_owner

    def key(self, item: int) -> Key:
        """Return the key of item number 0 .. len-1; items of one owner are consecutive, oldest first."""
        number, at = divmod(item, self.per_owner)
        return self.names[number], self.base + at * self.step

    def value(self, owner: str, timestamp: int) -> bytes:
        """Return the value of an item: its encoded key, followed by noise that does not compress."""
        number = int(owner[-8:])
        start = (number * 7919 + timestamp * 104_729) % (len(_NOISE) - self.value_bytes)
        return _STAMP.pack(number, timestamp) + _NOISE[start : start + self.value_bytes - _STAMP.size]

    def write(self, owner: str, timestamp: int) -> Write:
        return owner, timestamp, self.value(owner, timestamp)

    def loads(self, per_call: int) -> Iterator[list[Write]]:
        """Yield every item once, in batches of about `per_call` items that consist of whole timelines."""
        owners = max(1, per_call // self.per_owner)
        times = [self.base + at * self.step for at in range(self.per_owner)]
        for first in range(0, self.owners, owners):
            names = self.names[first : first + owners]
            yield [self.write(name, time) for name in names for time in times]

    def reads(self, rng: np.random.Generator, count: int, per_call: int) -> list[list[Key]]:
        """Return `count` batches of keys, drawn uniformly from all items."""
        picked = rng.integers(len(self), size=(count, per_call))
        return [[self.key(item) for item in batch] for batch in picked.tolist()]

    def zipf_owners(self, rng: np.random.Generator, count: int) -> npt.NDArray[np.int64]:
        """Return `count` numbers of owners; owner k is drawn with a probability proportional to 1 / (k+1)^0.99."""
        return np.searchsorted(self._zipf, rng.random(count), side="right").astype(np.int64)

    @cached_property
    def _zipf(self) -> npt.NDArray[np.float64]:
        weights = 1.0 / np.arange(1, self.owners + 1) ** _ZIPF
        sums = np.cumsum(weights)
        sums /= sums[-1]
        return sums

    def new_items(self, rng: np.random.Generator, first_time: int, count: int, per_call: int) -> Iterator[list[Write]]:
        """Yield `count` batches of new items: one item for each of `per_call` distinct owners, drawn at random.

        Timestamps begin at `first_time` and increase by one per batch.
        """
        for at in range(count):
            drawn = rng.integers(self.owners, size=1) if per_call == 1 else self._distinct(rng, per_call)
            yield [self.write(self.names[number], first_time + at) for number in drawn.tolist()]

    def _distinct(self, rng: np.random.Generator, count: int) -> npt.NDArray[np.int64]:
        """Return numbers of distinct owners: `count` steps of a random stride from a random start."""
        if count > self.owners:
            raise ValueError(f"{count} distinct owners requested, but the table has only {self.owners}")
        start, stride = int(rng.integers(self.owners)), int(rng.integers(1, self.owners)) if self.owners > 1 else 1
        while np.gcd(stride, self.owners) != 1:
            stride = stride % self.owners + 1
        return (start + stride * np.arange(count, dtype=np.int64)) % self.owners
