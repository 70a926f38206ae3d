"""The actor that moves buckets between storage groups. It exists only while there is something to move.

Ray restarts it when it dies, and so does `timetier up` if a rebalancing is unfinished. So buckets keep moving after
the terminal that began it is closed, after a restart of the cluster, and after a crash of the actor at any
instant (`cluster/operations/scaling/mover.py`).
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import ray

from ...cluster.api.connection.cluster_store import ClusterStore
from ...cluster.base.status.scaling import BucketMoveStatus
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.formatting import count
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.infra.scripting.drive import drive
from ...cluster.model.placement.rebalancing import Rebalancing, describe, moving_buckets
from ...cluster.model.placement.routing import Routing
from ...cluster.operations.logs.writer import flush_log
from ...cluster.operations.scaling.mover import Mover, move_buckets
from ...cluster.operations.scaling.placement_log import change, paused, resumed, to_groups, turned_back, with_rate
from ..client.connection import connect_async
from ..lifecycle.actor_calls import start_actor
from ..lifecycle.idle_exit import IdleExit
from ..lifecycle.node_lifecycle import remove_surplus
from ..runtime.actor_log import start_actor_log
from ..runtime.names import MOVER
from ..runtime.processes import become_session_leader
from ..runtime.ray_nodes import ON_THE_HEAD

RETRY_S = 1.0
IDLE_S = 30.0
# The remaining time is estimated only after this share of the buckets has moved, because the first batches are tiny.
FORECAST_SHARE = 0.05
CALL_S = 60.0
_ORDERS: dict[str, Callable[[Rebalancing | None], Rebalancing]] = {
    "pause": paused,
    "resume": resumed,
    "roll back": turned_back,
}

_TASK = "move"

logger = logging.getLogger(__name__)


class BucketMover:
    """The actor `mover` in the cluster's namespace."""

    def __init__(self, namespace: str) -> None:
        become_session_leader()
        self._namespace = namespace
        self._store: ClusterStore | None = None
        self._connecting = asyncio.Lock()
        self._mover: Mover | None = None
        self._rebalancing: Rebalancing | None = None
        self._reason = "starting"
        self._began: tuple[float, int] | None = None  # when the first batch was seen, and how much had moved then
        self._has_order = asyncio.Event()
        self._logged_tenths = -1
        self._exit = IdleExit()
        self.tasks = TaskRunner(MOVER)
        # A move takes as long as its data and its rate need, and waits for nodes that are down.
        self.tasks.repeat(_TASK, self._run, backoff=Backoff(RETRY_S, RETRY_S), within_s=math.inf)

    async def expect(self, ticket: str, within_s: float) -> bool:
        """Announce an order, so that this actor waits for it (see `idle_exit.py`). Return False if it is exiting."""
        return self._exit.expect(ticket, asyncio.get_running_loop().time() + within_s)

    async def order(self, what: str, groups: int = 0, mb_per_s: float = 0.0, ticket: str = "") -> BucketMoveStatus:
        """Begin a change to a number of storage groups ("scale"), or "pause", "resume" or "roll back" the current one.

        `mb_per_s` is the rate limit of each replica, or 0 for the configured limit. The order "rate" changes only
        this limit. `ticket` is the one passed to `expect`. Returns the state of the rebalancing. Raises InvalidRequest
        if the order is impossible, and Unavailable.
        """
        if not self._exit.expect(ticket, math.inf):
            raise Unavailable("the mover is ending: try again")
        try:
            return await self._execute(what, groups, mb_per_s)
        finally:
            self._exit.forget(ticket)
            self._has_order.set()  # even a failed order may have changed the placement log

    async def _execute(self, what: str, groups: int, mb_per_s: float) -> BucketMoveStatus:
        store = await self._connected()
        if what == "scale":
            to = to_groups(Routing(await store.router_topology()), groups, mb_per_s)
        else:
            to = partial(with_rate, mb_per_s=mb_per_s) if what == "rate" else _ORDERS[what]
        rebalancing = await drive(change(store.view, to), store.transport)
        self._began = None  # measure the rate anew: the direction may have changed, and pauses don't count
        await self._publish(rebalancing)
        return self._state()

    async def status(self) -> BucketMoveStatus:
        """Return the progress, ready for JSON."""
        return self._state()

    async def stop(self) -> None:
        """Stop the background task, and disconnect."""
        self.tasks.cancel()
        if self._store is not None:
            await self._store.close()

    async def _connected(self) -> ClusterStore:
        async with self._connecting:
            if self._store is None:
                self._store = await connect_async(namespace=self._namespace)
                start_actor_log(self._store.config.data_dir, MOVER)
            return self._store

    async def _run(self) -> float | None:
        """Move until the move is done or paused. End the actor when nothing is left to do."""
        self._has_order.clear()
        try:
            store = await self._connected()
            self._mover = self._mover or Mover(store.view)
            self._reason = ""
            last = await move_buckets(self._mover, store.transport, self._publish)
            if last is not None and not last.done:
                self._reason = "paused"
                await self._has_order.wait()
                return 0.0
            if not await self._is_idle():
                return 0.0
        except Exception as error:
            self._reason = root_cause(error)
            if isinstance(error, TimeTierError):
                logger.warning("can't move buckets, will retry: %s", self._reason)
            raise
        logger.info("ends: nothing is left to move")
        flush_log()
        ray.kill(ray.get_runtime_context().current_actor, no_restart=True)
        return None

    async def _is_idle(self) -> bool:
        """Wait for another order for a while. Return whether none has come, and none is announced."""
        await asyncio.to_thread(remove_surplus, self._namespace)
        try:
            async with asyncio.timeout(IDLE_S):
                await self._has_order.wait()
        except TimeoutError:
            return not self._has_order.is_set() and self._exit.end(asyncio.get_running_loop().time())
        return False

    async def _publish(self, rebalancing: Rebalancing) -> None:
        store = await self._connected()
        # an order may have published a later state
        if self._rebalancing is None or rebalancing.version > self._rebalancing.version:
            self._rebalancing = rebalancing
        if self._began is None and rebalancing.batch:
            self._began = time.monotonic(), rebalancing.moved
        await store.router_call("publish_growth", msgspec.msgpack.encode(rebalancing), timeout_s=CALL_S)
        self.tasks.note_success(_TASK)
        self._log_progress()

    def _log_progress(self) -> None:
        state = self._state()
        if (tenths := int(10 * state["share"])) != self._logged_tenths:
            self._logged_tenths = tenths
            moved = f"{state['buckets_moved']:,} of {state['buckets']:,}"
            logger.info("%s buckets have moved, for %s", moved, count(state["storage_groups"], "storage group"))

    def _state(self) -> BucketMoveStatus:
        rebalancing, store = self._rebalancing, self._store
        if rebalancing is None or store is None:
            return {"state": "starting", "reason": self._reason}
        reason = self._reason or ("" if self._mover is None else self._mover.reason)
        buckets_per_s, left_s = self._rate(rebalancing)
        return {
            **describe(
                rebalancing, len(moving_buckets(store.view.routing.static_map, rebalancing.low, rebalancing.high))
            ),
            "reason": reason,
            "moved_bytes": 0 if self._mover is None else self._mover.copied_bytes,
            "buckets_per_s": buckets_per_s,
            "left_s": left_s,
        }

    def _rate(self, rebalancing: Rebalancing) -> tuple[float | None, float | None]:
        """Return buckets a second, and the seconds left at that rate; None while they are unknown."""
        if self._began is None or rebalancing.moved == self._began[1]:
            return None, None
        since, moved = self._began
        rate = abs(rebalancing.moved - moved) / max(time.monotonic() - since, 0.001)
        assert self._store is not None, "a state was published"
        moving = len(moving_buckets(self._store.view.routing.static_map, rebalancing.low, rebalancing.high))
        is_known = abs(rebalancing.moved - moved) >= FORECAST_SHARE * moving
        left_s = round(rebalancing.left_of(moving) / rate, 1) if is_known else None
        return round(rate, 1), left_s


def start_bucket_mover(namespace: str) -> Any:
    """Start the actor unless it runs, and return its handle immediately."""
    return start_actor(BucketMover, MOVER, namespace, namespace, max_concurrency=100, resources=ON_THE_HEAD)
