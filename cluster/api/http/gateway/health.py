"""Liveness and readiness probes. They need no token, so their responses have only a status.

A gateway is ready if it can make a strong read of the tokens, which every request depends on. Other storage groups are
not checked. Otherwise the loss of one group would make a load balancer drop all gateways, and the timelines of the
healthy groups would become unreachable too.

The gateway's zone is ready if, in addition, the zone's storage replicas are voting and have caught up. Only then is it
safe to take another zone down.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from aiohttp import web

from ....access.requests.reads_and_writes import query_status
from ....base.status.nodes import StorageStatus
from ....errors import TimeTierError
from ....infra.scripting.drive import drive
from ....model.messages import Status
from .tokens import read_version

if TYPE_CHECKING:
    from ...client.store import AsyncStore

ALIVE, READY, ZONE_READY = PATHS = ("/healthz", "/readyz", "/readyz/zone")
CACHE_TTL_S = 1.0  # results are cached, so a flood of probes causes no extra reads
MAX_WAIT_S = 2.0  # how long a probe waits; a slower check keeps running and serves the next probe


class Health:
    """Answers the probes of one gateway. Checks run only on demand.

    `in_own_zone` filters a list of nodes down to the gateway's zone. If it is None, all nodes are checked.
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
        # Skip groups without buckets. A new group starts in all zones at once, and has no data to lose yet.
        groups = set(view.routing.storage_owners(0, view.routing.topology.buckets).tolist())
        nodes = [node for group in groups for node in view.routing.storage_nodes(group)]
        if self.in_own_zone is not None:
            nodes = await self.in_own_zone(nodes)
        answers = await drive(query_status(nodes, view.settings.timeout_s), self._store.transport)
        return all(isinstance(answer, Status) and _has_caught_up(answer) for answer in answers.values())


def _has_caught_up(answer: Status) -> bool:
    status: StorageStatus = json.loads(answer.body)
    return status["state"] == "voting" and status["catch_up"]["is_caught_up"]


class _CachedCheck:
    """A health check with a cached result. Concurrent probes share one run of the check."""

    def __init__(self, check: Callable[[], Awaitable[bool]]) -> None:
        self._check = check
        self._task: asyncio.Task[None] | None = None
        self._has_passed, self._as_of = False, -math.inf

    async def passes(self) -> bool:
        """Return the latest result. A slow check counts as failed only when the store's own time-out expires."""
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
