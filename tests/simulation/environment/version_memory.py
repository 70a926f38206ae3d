"""Shared memory for version caches that outlives its processes, which may be killed between any two stores."""

from __future__ import annotations

from random import Random
from typing import Any

import numpy as np
from timetier.cluster.nodes.replica.state.version_cache import HEADER_BYTES, ROW_BYTES, CacheOwner, VersionCache

from .disk import SimDisk
from .loop import Boot

POINTS = 0.3  # share of updates that are points for a planned crash
LOST = 0.2  # share of crashes that are machine crashes


class SimVersionMemory:
    """The memory of one node's version cache, over all its boots."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self._memory = bytearray(HEADER_BYTES + random.choice([1, 1, 2, 40]) * ROW_BYTES)

    def crash(self) -> None:
        """End a process; sometimes the whole machine crashes, which clears the memory."""
        if self.random.random() < LOST:
            self._memory = bytearray(len(self._memory))

    def of(self, disk: SimDisk, boot: Boot) -> SimVersionHome:
        """Return the memory as seen by one boot of the node."""
        return SimVersionHome(self, disk, boot)

    def open(self, owner: CacheOwner, disk: SimDisk, boot: Boot) -> VersionCache:
        return _Crashing(memoryview(self._memory), owner, self.random, disk, boot)


class SimVersionHome:
    """Implements `VersionMemory`."""

    where = "simulated memory"

    def __init__(self, memory: SimVersionMemory, disk: SimDisk, boot: Boot) -> None:
        self._memory = memory
        self._disk = disk
        self._boot = boot

    def open(self, owner: CacheOwner) -> VersionCache:
        return self._memory.open(owner, self._disk, self._boot)

    def remove(self) -> None:
        """Do nothing: simulated nodes are never stopped cleanly."""


class _Crashing(VersionCache):
    """The production cache, with points for a planned crash before, within and after each update."""

    def __init__(self, memory: memoryview, owner: CacheOwner, random: Random, disk: SimDisk, boot: Boot) -> None:
        super().__init__(memory, owner)
        self._random = random
        self._disk = disk
        self._boot = boot

    def _point(self, what: str) -> None:
        if self._random.random() < POINTS:
            self._disk.point(self._boot, what)

    def note(self, digests: bytes, versions: bytes) -> None:
        self._point("note versions")
        super().note(digests, versions)
        self._point("noted versions")

    def mark_dirty(self, digests: bytes) -> None:
        self._point("mark versions dirty")
        super().mark_dirty(digests)
        self._point("marked versions dirty")

    def _put_first(self, row: int, *entry: Any) -> None:
        self._tear(row)
        super()._put_first(row, *entry)

    def _tear(self, row: int) -> None:
        """Simulate a crash in the middle of a move: digests have been moved, versions have not."""
        moves_both = self._random.random() < 0.5  # else the crash is between the two halves
        if self._random.random() >= POINTS:
            return
        self._sequence[row] += np.uint64(1)
        low, high = self._low[row].copy(), self._high[row].copy()
        rotated = np.arange(-1, len(low) - 1)
        self._low[row] = low[rotated]
        if moves_both:
            self._high[row] = high[rotated]
        self._disk.point(self._boot, "move versions")
        self._low[row], self._high[row] = low, high
        self._sequence[row] -= np.uint64(1)


def clean_entries(cache: VersionCache) -> list[tuple[bytes, int]]:
    """Return digests and versions of all clean entries, without moving any."""
    found = []
    for row, way in zip(*np.nonzero(cache._versions >= 0), strict=True):
        digest = int(cache._low[row, way]).to_bytes(8, "little") + int(cache._high[row, way]).to_bytes(8, "little")
        found.append((digest, int(cache._versions[row, way])))
    return found
