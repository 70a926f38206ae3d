"""Keeps timelines out of a cache node while a repair replaces their items.

A repair keeps the version, so a page of the wrong replica would pass each revalidation. The bar begins before the
repair, and outlasts the reads in progress, the copy of a large timeline, and a command that is interrupted.
"""

from __future__ import annotations

import asyncio
import os

from ...errors import Unavailable
from .disk.disk_cache import DiskCache
from .pages.page_cache import PageCache

BARRED_S = 3_600.0
MOST_BARRED = 1_000_000


class RepairedTimelines:
    def __init__(self, cache: PageCache, disk: DiskCache | None) -> None:
        self._cache = cache
        self._disk = disk
        self._timer: asyncio.TimerHandle | None = None

    def bar(self, timelines: list[bytes]) -> None:
        """Cache none of these until `BARRED_S` after the last call. Raises Unavailable if they are too many."""
        if len(self._cache.barred) + len(timelines) > MOST_BARRED:
            raise Unavailable(f"more than {MOST_BARRED:,} timelines were repaired")
        self._cache.bar(timelines)
        self.stop()
        self._timer = asyncio.get_running_loop().call_later(BARRED_S, self._admit_again)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _admit_again(self) -> None:
        if self._disk is not None:
            self._disk.purge(os.urandom(16))  # it can't drop single pages
        self._cache.barred.clear()
