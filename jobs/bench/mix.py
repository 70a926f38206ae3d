"""The typical workload of timelines: 100 reads per write, Zipf-distributed owners, recent items read most."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from .data import Dataset, Key, Write

READS_PER_WRITE = 100
_MEAN_AGE = 5.0  # mean number of items that are newer than the one read
_VISIBLE_AFTER = 2_000  # steps after a write: by then it has completed, however many calls are in flight


class MixStep(NamedTuple):
    """A read of `key`, or a write."""

    key: Key | None
    write: Write | None


class Mix:
    """A stream of reads and writes of one data set. It tracks written items, so that later steps read them."""

    def __init__(self, data: Dataset, rng: np.random.Generator) -> None:
        """`data`: must be loaded, and have no other writers."""
        self._data = data
        self._rng = rng
        self._newer: dict[int, list[int]] = {}  # by number of the owner: timestamps beyond those of `data`

    def steps(self, count: int, first_time: int) -> list[MixStep]:
        """Return the next `count` steps. `first_time`: start of a range of `count` unused timestamps."""
        data, newer = self._data, {owner: list(times) for owner, times in self._newer.items()}
        owners = data.zipf_owners(self._rng, count).tolist()
        ages = (self._rng.geometric(1 / _MEAN_AGE, size=count) - 1).tolist()
        made: list[MixStep] = []
        unseen: list[tuple[int, int, int]] = []  # writes that can't be read yet: place, owner, timestamp
        for place, (owner, age) in enumerate(zip(owners, ages, strict=True)):
            while unseen and unseen[0][0] + _VISIBLE_AFTER <= place:
                _, writer, time = unseen.pop(0)
                newer.setdefault(writer, []).append(time)
            if place % (READS_PER_WRITE + 1) == READS_PER_WRITE // 2:
                time = first_time + place
                unseen.append((place, owner, time))
                made.append(MixStep(None, data.write(data.names[owner], time)))
            else:
                made.append(MixStep((data.names[owner], self._time(owner, newer.get(owner, []), age)), None))
        return made

    def did(self, steps: list[MixStep]) -> None:
        """Record that these steps, the first ones that the last call of `steps` returned, were executed."""
        for step in steps:
            if step.write is not None:
                self._newer.setdefault(int(step.write[0][-8:]), []).append(step.write[1])

    def _time(self, owner: int, newer: list[int], age: int) -> int:
        """Return the timestamp of the item with `age` newer ones in its timeline, or of the oldest item."""
        if age < len(newer):
            return newer[-1 - age]
        at = max(0, self._data.items_of(owner) - 1 - (age - len(newer)))
        return self._data.base + at * self._data.step
