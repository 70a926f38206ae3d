"""What the Router does once its state is open: it commits changes, publishes them, and runs its background work.

The Router's own file may be out of date. The background work therefore starts only when a majority of the copies has
*confirmed* the state (`copies.py`): with an old retention policy, for example, the sink might delete items.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.router import RouterStatus
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.counters import Counters
from ...cluster.base.support.open_files import allowed_connections
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import InvalidRequest
from ...cluster.infra.transports.reserved_places import OTHER_FILES
from ...cluster.model.placement.address import Address
from ...cluster.model.placement.rebalancing import Rebalancing
from ...cluster.operations.router.long_polls import LongPolls
from ...cluster.operations.router.sink_runs import SinkRuns
from ...cluster.operations.router.state.router_state import RouterState
from ..runtime.environments import Environment, EnvironmentRecord, note_environment
from ..runtime.metrics import CountersExporter, export_metrics
from .backup_runs import BackupRuns
from .sink_jobs import find_job, start_sink

if TYPE_CHECKING:
    from .copies import Copies
    from .storage_access import StorageAccess

T = TypeVar("T")

_RETRY_S = 1.0
_CHUNKS_RETRY_S = 60.0

logger = logging.getLogger(__name__)


class RouterService:
    """The parts of a Router that has a state. `copies`, `storage_access`: see `Router`."""

    def __init__(
        self,
        namespace: str,
        state: RouterState,
        copies: Copies | None,
        storage_access: type[StorageAccess] | None,
        tasks: TaskRunner,
    ) -> None:
        self.state = state
        allowed_connections(state.config.network.max_connections, OTHER_FILES)  # Ray connects each client
        self.polls = LongPolls(state)
        self.is_working = False  # the state is confirmed, and the background work has started
        self._copies = copies
        self._tasks = tasks
        self._counters = Counters()
        self._publishing = asyncio.Lock()
        self._supervises_moves = False
        self._former: Environment | None = None  # what `timetier upgrade --undo` returns to
        try:
            self.note_environment()
        except OSError as error:
            logger.warning("can't note its environment: %s", error)
        logger.info("serves the cluster %s in the namespace %r", state.cluster_id, namespace)
        self.storage = None if storage_access is None else storage_access(state, self.topology)
        find_overdue = None if self.storage is None else self.storage.find_overdue
        self.sinks = SinkRuns(
            namespace, state, self._counters, start=start_sink, find=find_job, find_overdue=find_overdue
        )
        self.backups = BackupRuns(namespace, state, self._counters)
        export_metrics(tasks, [CountersExporter(ROUTER, ROUTER, "", self._counters)])
        self._begin_work()

    def note_environment(self, *, is_finished: bool = False) -> EnvironmentRecord:
        """Record on disk which Python environment runs the Router. Raises OSError."""
        record = note_environment(self.state.store.folder, is_finished=is_finished)
        self._former = record.former
        return record

    async def topology(self, known_epoch: int, timeout_s: float, can_wait: bool = False) -> bytes | None:
        """See `Router.topology`."""
        # Until the state is confirmed, the caller's topology may be newer, and must not be superseded.
        if known_epoch > self.state.epoch and self.is_working:
            self.state.lift_epoch(known_epoch)
        return await self.polls.poll(known_epoch, timeout_s, can_wait)

    def status(self) -> RouterStatus:
        """Return the state and the metrics of a Router that serves."""
        state = self.state
        topology, former = state.topology(), self._former
        return {
            "node": ROUTER,
            "state": "serving",
            "reason": "",
            "pid": os.getpid(),
            "cluster_id": state.cluster_id,
            "cluster_version": state.settings.cluster_version,
            "former_version": former.version if former is not None and Path(former.python).exists() else None,
            "epoch": state.epoch,
            "cache_nodes": topology.cache_nodes,
            "gateways": state.scaling.gateways,
            "nodes": len(topology.node_names()),
            "registered": len(topology.addresses),
            "folders": state.nodes.folders,
            "growth": None if topology.rebalancing is None else msgspec.to_builtins(topology.rebalancing),
            "restoring": None if topology.restoring is None else msgspec.to_builtins(topology.restoring),
            "places": {node: msgspec.to_builtins(place) for node, place in state.nodes.places.items()},
            "outdated_folders": {} if self._copies is None else self._copies.outdated_folders,
            "copies": {"current": [], "alarm": ""} if self._copies is None else self._copies.status(),
            "prefix": {"alarm": "" if self.storage is None else self.storage.prefixes.alarm},
            "consumers": [] if self.storage is None else self.storage.lag.groups,
            "runs": state.sink.runs,
            "sink": self.sinks.status(),
            "backup": self.backups.status(),
            "tasks": [*self._tasks.status(), *self.sinks.tasks.status(), *self.backups.tasks.status()],
            "figures": self._counters.read(),
        }

    # ------------------------------------------------------------ changes

    async def commit(self, change: Callable[[RouterState], T]) -> T:
        """Make a change that takes effect only once a majority has it, and publish it; see `Copies.commit`."""
        try:
            return change(self.state) if self._copies is None else await self._copies.commit(change)
        finally:
            await self.on_change()

    async def register(self, address: bytes) -> int:
        """See `Router.register`. An address needs no majority."""
        state = self.state
        try:
            parsed = msgspec.msgpack.decode(address, type=Address)
        except msgspec.MsgspecError as error:
            raise InvalidRequest(f"malformed address: {error}") from None
        if state.nodes.register(parsed):
            await self.polls.notify()
        if self.storage is not None:
            self.storage.prefixes.note_start(parsed.name)
        return state.epoch

    async def forget_absent(self) -> int:
        """See `Router.forget_absent`."""
        state = self.state
        if state.nodes.forget_absent():
            await self.polls.notify()
        return state.epoch

    async def publish_rebalancing(self, rebalancing: Rebalancing) -> None:
        """Record and publish a state of the rebalancing. The Router's state must be confirmed."""
        state = self.state
        async with self._publishing:
            if state.scaling.is_progress(rebalancing):  # calls to the moved buckets wait for this, so skip the majority
                has_changed = state.scaling.publish_rebalancing(rebalancing)
            else:
                has_changed = await self.commit(lambda draft: draft.scaling.publish_rebalancing(rebalancing))
        if has_changed:
            if rebalancing.batch:
                self.polls.note_move()
            self._supervise_moves()
            await self.polls.notify()

    async def flush(self) -> None:
        """Copy the changes that are only on the Router's disk; see `Copies.flush`."""
        if self._copies is not None:
            await self._copies.flush()
            await self.on_change()

    async def on_change(self) -> None:
        """React to a round of the copies, which may have confirmed, changed or replaced the state."""
        self._begin_work()
        if self.state.epoch != self.polls.notified_epoch:
            if self.is_working:
                self._supervise_moves()
                self.sinks.follow_schedule()
            await self.polls.notify()

    # ------------------------------------------------------------ background work

    def _begin_work(self) -> None:
        """Start the background work, if the state is confirmed and the work has not started yet."""
        if self.is_working or (self._copies is not None and not self._copies.is_confirmed):
            return
        self.is_working = True
        self.sinks.begin()
        self.backups.begin()
        if self.storage is not None:
            self.storage.prefixes.keep_checking(self._tasks)
            self.storage.lag.keep_measuring(self._tasks)
            self.storage.erasures.keep_following(self._tasks)
            backoff = Backoff(_RETRY_S, _CHUNKS_RETRY_S)
            self._tasks.repeat("chunks", self.storage.convert_chunks, backoff=backoff, within_s=math.inf)
        self._supervise_moves()

    def _supervise_moves(self) -> None:
        """While buckets move, be ready to finish a step if the actor `mover` dies."""
        rebalancing = self.state.topology().rebalancing
        moves = rebalancing is not None and rebalancing.is_under_way and not rebalancing.paused
        if moves and self.storage is not None and not self._supervises_moves:
            self._supervises_moves = True
            finish = partial(self._finish_moves, self.storage)
            self._tasks.repeat("move-watch", finish, backoff=Backoff(_RETRY_S, _RETRY_S), within_s=math.inf)

    async def _finish_moves(self, storage: StorageAccess) -> None:
        """One attempt lasts as long as the move."""
        await storage.finish_moves(self.publish_rebalancing)
        self._supervises_moves = False
