"""How nodes and clients call the Router from an event loop. An unavailable Router is a normal state.

This module must not import Ray: most applications reach it only through a helper process.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

from ...cluster.base.node_names import ROUTER
from ...cluster.base.support import formatting
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.error_reasons import classes_of_ray, root_cause
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.model.placement.topology import Topology
from ...cluster.model.placement.topology_codec import decode_topology
from ..runtime.blocking_calls import in_thread, ray_future
from ..runtime.ray_session import get_actor, is_ray_client

TOPOLOGY_FILE = "topology.json"
_POLL_S = 30.0
_SLACK_S = 15.0  # extra time after which a long poll counts as lost
_FIRST_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 3.0


def jittered_backoff() -> Backoff:
    """Return a back-off for an actor's start, or for calls of the Router, which all actors retry at the same time."""
    return Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, random=random.Random())


class RouterStub:
    """Calls the Router of one namespace and follows its topology. All methods run on one event loop."""

    topology_timeout_s = 10.0

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._handle: Any = None

    async def call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> Any:
        """Call a method of the Router and return its result.

        Raises Unavailable when there is no response (a change may have been made anyway), and any TimeTierError that
        the Router raises.
        """
        try:
            async with asyncio.timeout(timeout_s):
                handle = self._handle = self._handle or await in_thread(find_router, self._namespace)
                return await ray_future(lambda: getattr(handle, method).remote(*arguments), blocks=is_ray_client())
        except TimeoutError:
            raise Unavailable(
                f"the Router did not respond to {method} within {formatting.seconds(timeout_s)}"
            ) from None
        except Exception as error:
            if "RayTaskError" in classes_of_ray(error):
                if isinstance(cause := getattr(error, "cause", None), TimeTierError):
                    raise cause from None
                raise Unavailable(f"the Router failed in {method}: {root_cause(error)}") from None
            if "RayError" not in classes_of_ray(error) and not isinstance(error, ConnectionError):
                raise
            self._handle = None
            raise Unavailable(
                f"the Router is unavailable: {root_cause(error)}; if this lasts, run `timetier up`"
            ) from None

    async def topology(self) -> Topology:
        """Return the current topology. Raises the errors of `call`."""
        return decode_topology(await self.call("topology", -1, 1.0, timeout_s=self.topology_timeout_s))

    def follow(
        self,
        tasks: TaskRunner,
        known_epoch: int,
        on_change: Callable[[Topology], None],
        on_connect: Callable[[], Awaitable[None]] | None = None,
        *,
        can_wait: bool = False,
    ) -> None:
        """Start a task that passes each newer topology to `on_change`. `on_connect` runs first, and after each outage.

        While the Router is unavailable the task waits, and the last topology stays in use. `can_wait`: see
        `Router.topology`.
        """
        is_connected = False

        async def poll() -> float:
            nonlocal is_connected, known_epoch
            was_connected, is_connected = is_connected, False
            if not was_connected and on_connect is not None:
                await on_connect()
            data = await self.call("topology", known_epoch, _POLL_S, can_wait, timeout_s=_POLL_S + _SLACK_S)
            if data is not None:
                topology = decode_topology(data)
                on_change(topology)
                known_epoch = topology.epoch
            is_connected = True
            return 0.0

        tasks.repeat("topology", poll, backoff=jittered_backoff())


def find_router(namespace: str) -> Any:
    """Return the handle of the Router. Blocks briefly. Raises Unavailable when the namespace has none."""
    try:
        return get_actor(ROUTER, namespace)
    except ValueError:
        raise Unavailable(
            f"no cluster is running in the Ray namespace {namespace!r}: start one with `timetier up`"
        ) from None
