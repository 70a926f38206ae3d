"""State shared by the parts of one storage node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from ..carriers.base import Carrier
from ..identity.folder_identity import Identity
from ..placement.routing import Routing
from ..placement.topology import Topology
from ..support.background_work import BackgroundWork
from ..support.counters import Counters
from ..support.process_usage import cpu_wait_s
from .flusher import Flusher
from .pending_requests import PendingRequests

if TYPE_CHECKING:
    from ..config.model import StorageConfig


class NodeContext:
    """Identity, environment and background tasks of a storage node. All methods are called on its event loop.

    `number`: of the replica in its group. `now`: monotonic seconds. `routing`: of the current topology.
    """

    def __init__(
        self,
        *,
        name: str,
        group: int,
        number: int,
        identity: Identity,
        topology: Topology,
        carrier: Carrier,
        config: StorageConfig,
        counters: Counters,
        now: Callable[[], float],
        flush_in_place_s: float,
    ) -> None:
        """`flush_in_place_s`: see `Flusher`."""
        self.name = name
        self.group = group
        self.number = number
        self.identity = identity
        self.carrier = carrier
        self.config = config
        self.counters = counters
        self.now = now
        self.routing = Routing(topology)
        self.background = BackgroundWork(now, counters)
        # A wait for the processor says nothing about the disk, and a thread would only add two more such waits.
        self.flusher = Flusher(name, lambda: now() - cpu_wait_s(), flush_in_place_s)
        self.pending = PendingRequests(
            name, counters, max_requests=config.max_queued_requests, max_bytes=config.max_queued_mb << 20
        )
        self.tasks: set[asyncio.Task[None]] = set()

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self.routing.topology

    def peers(self) -> dict[int, str]:
        """Return the nodes of the other replicas, by replica number."""
        replicas = range(self.topology.storage_replicas)
        return {peer: self.topology.storage_node(self.group, peer) for peer in replicas if peer != self.number}

    def keep(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background until the node stops."""
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def stop_tasks(self) -> None:
        """Cancel the background tasks and wait until they have ended."""
        tasks, self.tasks = self.tasks, set()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
