"""Finds the parts of a backup that have some buckets, so that a subtask need not read the others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt

from ....errors import Corrupt, Unavailable
from ....infra.scripting.subtasks import Runner, Subtask, TaskContext, divided
from ....model.placement.bucket_set import Mask
from .format import BackupPart, buckets_in
from .target import Target

_Buckets = npt.NDArray[np.uint32] | Corrupt | Unavailable  # of a part; or the error of reading them


async def index_parts(
    runner: Runner, target: Target, parts: Sequence[BackupPart], subtasks: int, needs: Sequence[Callable[[], None]]
) -> PartIndex:
    """Read the files of timelines, in so many subtasks. `needs`: see `Subtask`."""
    planned = [
        Subtask(f"index of a backup {number}", partial(_index, target, its), needs=needs)
        for number, its in enumerate(divided(parts, subtasks), 1)
    ]
    return PartIndex(parts, [one for found in await runner.results(planned) for one in found])


async def _index(target: Target, parts: Sequence[BackupPart], _: TaskContext) -> list[_Buckets]:
    def index(part: BackupPart) -> _Buckets:
        try:
            return np.array(sorted(buckets_in(target, part)), np.uint32)
        except (Corrupt, Unavailable) as error:
            return error

    return [await asyncio.to_thread(index, part) for part in parts]


class PartIndex:
    """The parts by bucket. `errors`: of those that can't be read, which are left out."""

    def __init__(self, parts: Sequence[BackupPart], found: Sequence[_Buckets]) -> None:
        self.errors = [its for its in found if isinstance(its, Exception)]
        readable = [(part, its) for part, its in zip(parts, found, strict=True) if not isinstance(its, Exception)]
        self._parts = [part for part, _ in readable]
        self._buckets = np.concatenate([np.zeros(0, np.uint32), *(buckets for _, buckets in readable)])
        self._places = np.repeat(np.arange(len(readable)), [len(buckets) for _, buckets in readable])

    def parts_with(self, buckets: Mask) -> list[BackupPart]:
        """Return the parts that have any of these buckets, in their order."""
        return [self._parts[at] for at in np.unique(self._places[buckets.take(self._buckets, mode="clip")]).tolist()]
