"""`Health`: the answers to `/healthz` and `/readyz`. Anybody may ask, so they say nothing but their status.

A gateway is ready if a strong read of the tokens succeeds, which every call depends on. Other storage groups are not
asked: the loss of one would make a load balancer drop all gateways, and with them the timelines of all other groups.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import TYPE_CHECKING

from aiohttp import web

from ..errors import TimeTierError
from .tokens import read_version

if TYPE_CHECKING:
    from ..client.store import AsyncStore

ALIVE, READY = "/healthz", "/readyz"
KEEP_S = 1.0  # of the outcome of a read: a flood of probes costs the store no more than one
WAIT_S = 2.0  # for a read, which goes on for the next probe


class Health:
    """The state of one gateway. It reads nothing while nobody asks."""

    def __init__(self, store: AsyncStore) -> None:
        self.is_draining = False
        self._store = store
        self._reading: asyncio.Task[None] | None = None
        self._has_read, self._as_of = False, -math.inf

    async def respond(self, path: str) -> web.Response:
        is_well = path == ALIVE or (not self.is_draining and await self._can_read())
        return web.Response(status=200 if is_well else 503, headers={"Cache-Control": "no-store"})

    async def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)

    async def _can_read(self) -> bool:
        """Return the outcome of the last read. Whether a slow one has failed is for the store's time-outs to say."""
        if time.monotonic() - self._as_of >= KEEP_S:
            if self._reading is None or self._reading.done():
                self._reading = asyncio.create_task(self._read())
            await asyncio.wait([self._reading], timeout=WAIT_S)
        return self._has_read

    async def _read(self) -> None:
        try:
            await read_version(self._store)
        except TimeTierError:
            self._has_read = False
        else:
            self._has_read = True
        self._as_of = time.monotonic()
