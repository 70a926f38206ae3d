"""State shared by the parts of one storage node."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, TypeVar, cast

from ...base.support.background_work import BackgroundWork
from ...base.support.counters import Counters
from ...base.support.process_usage import cpu_wait_s
from ...base.support.task_runner import TaskRunner
from ...base.support.wait_times import WaitTimes
from ...infra.folders.folder_identity import Identity
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script
from ...infra.scripting.rate_limits import TokenBucket
from ...infra.transports.base import Transport
from ...model.placement.routing import Routing
from ...model.placement.topology import Topology
from .flusher import Flusher
from .pending_requests import PendingRequests

if TYPE_CHECKING:
    from ...model.config.model import StorageConfig

T = TypeVar("T")


class NodeContext:
    """Identity, environment and background tasks of a storage node. All methods are called on its event loop.

    `number`: of the replica in its group. `now`: monotonic seconds. `routing`: of the current topology.
    `read_times`: of its disk, as far as the prefetcher makes or samples the reads.
    """

    def __init__(
        self,
        *,
        name: str,
        group: int,
        number: int,
        identity: Identity,
        topology: Topology,
        transport: Transport,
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
        self.transport = transport
        self.config = config
        self.counters = counters
        self.now = now
        self.routing = Routing(topology)
        self.background = BackgroundWork(now, counters)
        self.flusher = Flusher(name, now, flush_in_place_s, cpu_wait_s)
        self.read_times = WaitTimes(now, cpu_wait_s)
        self.pending = PendingRequests(
            name, counters, max_requests=config.max_queued_requests, max_bytes=config.max_queued_mb << 20
        )
        self.tasks = TaskRunner(name, now)
        self._copy_limit = TokenBucket((config.rejoin_mb_per_s or 0) << 20, now())

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self.routing.topology

    def peers(self) -> dict[int, str]:
        """Return the nodes of the other replicas, by replica number."""
        replicas = range(self.topology.storage_replicas)
        return {peer: self.topology.storage_node(self.group, peer) for peer in replicas if peer != self.number}

    def pause_after_copying_s(self, nbytes: int) -> float:
        """Count bytes that were copied from a peer. Return the pause that `storage.rejoin_mb_per_s` demands."""
        self._copy_limit.take(nbytes, self.now())
        return self._copy_limit.wait_s(self.now())

    async def drive(self, task: str, script: Script[T]) -> T:
        """Run a script for one of `tasks`. However long it takes, the task does not hang while the script goes on."""
        return await drive(self._with_progress(task, script), self.transport)

    def _with_progress(self, task: str, script: Script[T]) -> Script[T]:
        with closing(script):
            try:
                effect = next(script)
                while True:
                    self.tasks.note_progress(task)
                    try:
                        result = yield effect
                    except Exception as error:  # of a call, for the script to handle
                        effect = script.throw(error)
                    else:
                        effect = script.send(result)
            except StopIteration as stop:
                return cast("T", stop.value)
