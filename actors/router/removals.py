"""Delays the admission of groups while the nodes of removed groups are being stopped.

A new group may get the name of a removed group. The old nodes would then be mistaken for the new ones, and stop a
moment later.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

REMOVAL_S = 90.0  # longest time for which a removal blocks the admission of groups


class Removals:
    """The removals in progress, by the ids that their callers have chosen. They are kept only in memory."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}
        self._changed = asyncio.Condition()

    def begin(self, removal: str) -> None:
        self._deadlines[removal] = time.monotonic() + REMOVAL_S

    async def end(self, removal: str) -> None:
        self._deadlines.pop(removal, None)
        async with self._changed:
            self._changed.notify_all()

    async def wait(self) -> None:
        """Wait until all removals have ended or timed out."""
        while self._deadlines:
            left_s = max(self._deadlines.values()) - time.monotonic()
            if left_s <= 0:
                self._deadlines.clear()  # the process that was removing nodes has died
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s), self._changed:
                    await self._changed.wait_for(lambda: not self._deadlines)
