"""`Health`: the answers to health checks. Anybody may ask, so they say nothing but their status.

A gateway is ready if a strong read of the tokens succeeds, which every call depends on. Other storage groups are not
asked: the loss of one would make a load balancer drop all gateways, and with them the timelines of all other groups.

Its zone is ready if, besides, the zone's storage replicas vote and have caught up: only then may another zone go.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from aiohttp import web

from ...client.transport.reads_and_writes import query_status
from ...errors import TimeTierError
from ...messages import Status
from ...scripting.drive import drive
from .tokens import read_version

if TYPE_CHECKING:
    from ...client.store import AsyncStore

ALIVE, READY, ZONE_READY = PATHS = ("/healthz", "/readyz", "/readyz/zone")
CACHE_TTL_S = 1.0  # of the outcome of a check: a flood of probes costs the store no more than one
MAX_WAIT_S = 2.0  # for a check, which goes on for the next probe


class Health:
    """The state of one gateway. It reads nothing while nobody asks.

    `in_own_zone`: returns those of some nodes that are in the gateway's zone. None without zones: then all count.
    """

    def __init__(self, store: AsyncStore) -> None:
        self.is_draining = False
        self.in_own_zone: Callable[[list[str]], Awaitable[list[str]]] | None = None
        self._store = store
        self._reads, self._replicas = _CachedCheck(self._can_read), _CachedCheck(self._have_replicas_caught_up)

    async def respond(self, path: str) -> web.Response:
        is_healthy = path == ALIVE or (not self.is_draining and await self._reads.passes())
        if is_healthy and path == ZONE_READY:
            is_healthy = await self._replicas.passes()
        return web.Response(status=200 if is_healthy else 503, headers={"Cache-Control": "no-store"})

    async def close(self) -> None:
        await self._reads.close()
        await self._replicas.close()

    async def _can_read(self) -> bool:
        await read_version(self._store)
        return True

    async def _have_replicas_caught_up(self) -> bool:
        view = self._store.view
        # A new group starts in all zones at once, and has nothing to lose until it owns a bucket.
        groups = set(view.routing.storage_owners(0, view.routing.topology.buckets).tolist())
        nodes = [node for group in groups for node in view.routing.storage_nodes(group)]
        if self.in_own_zone is not None:
            nodes = await self.in_own_zone(nodes)
        answers = await drive(query_status(nodes, view.settings.timeout_s), self._store.carrier)
        return all(isinstance(answer, Status) and _has_caught_up(answer) for answer in answers.values())


def _has_caught_up(answer: Status) -> bool:
    status = json.loads(answer.body)
    return bool(status["state"] == "voting" and status["catch_up"]["is_caught_up"])


class _CachedCheck:
    """A question to the store, which concurrent probes share."""

    def __init__(self, check: Callable[[], Awaitable[bool]]) -> None:
        self._check = check
        self._task: asyncio.Task[None] | None = None
        self._has_passed, self._as_of = False, -math.inf

    async def passes(self) -> bool:
        """Return the last outcome. Whether a slow check has failed is for the store's time-outs to say."""
        if time.monotonic() - self._as_of >= CACHE_TTL_S:
            if self._task is None or self._task.done():
                self._task = asyncio.create_task(self._run())
            await asyncio.wait([self._task], timeout=MAX_WAIT_S)
        return self._has_passed

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        try:
            self._has_passed = await self._check()
        except TimeTierError:
            self._has_passed = False
        self._as_of = time.monotonic()
