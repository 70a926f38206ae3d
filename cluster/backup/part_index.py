"""Finds the parts of a backup that have some buckets, so that a share need not read the others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ..errors import Corrupt, Unavailable
from ..placement.bucket_set import Mask
from ..scripting.shares import Runner, Share, Site, divided
from .format import BackupPart, buckets_in
from .target import Target


class IndexedPart(NamedTuple):
    """A part and its buckets, which ascend; or the error of reading them."""

    part: BackupPart
    buckets: npt.NDArray[np.uint32] | Corrupt | Unavailable


async def index_parts(
    runner: Runner, target: Target, parts: Sequence[BackupPart], shares: int, needs: Sequence[Callable[[], None]]
) -> list[IndexedPart]:
    """Read the files of timelines, in so many shares. `needs`: see `Share`."""
    planned = [
        Share(f"index of a backup {number}", partial(_index, target, its), needs=needs)
        for number, its in enumerate(divided(parts, shares), 1)
    ]
    return [one for found in await runner.results(planned) for one in found]


async def _index(target: Target, parts: Sequence[BackupPart], _: Site) -> list[IndexedPart]:
    def index(part: BackupPart) -> IndexedPart:
        try:
            buckets = buckets_in(target.read(part.timelines), part.timelines.name)
        except (Corrupt, Unavailable) as error:
            return IndexedPart(part, error)
        return IndexedPart(part, np.array(sorted(buckets), np.uint32))

    return [await asyncio.to_thread(index, part) for part in parts]


class PartIndex:
    """The parts by bucket. `errors`: of those that can't be read, which are left out."""

    def __init__(self, indexed: Sequence[IndexedPart]) -> None:
        self.errors = [one.buckets for one in indexed if isinstance(one.buckets, Exception)]
        readable = [(one.part, one.buckets) for one in indexed if not isinstance(one.buckets, Exception)]
        self._parts = [part for part, _ in readable]
        self._buckets = np.concatenate([np.zeros(0, np.uint32), *(buckets for _, buckets in readable)])
        self._places = np.repeat(np.arange(len(readable)), [len(buckets) for _, buckets in readable])

    def parts_with(self, buckets: Mask) -> list[BackupPart]:
        """Return the parts that have any of these buckets, in their order."""
        return [self._parts[at] for at in np.unique(self._places[buckets.take(self._buckets, mode="clip")]).tolist()]
