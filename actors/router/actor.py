"""The Router actor: the remote methods by which nodes, clients and commands read and change the cluster's topology.

The Router serves no reads or writes. They continue without it, because nodes and clients keep their last topology.

Each method hands its work to a part of `RouterService`, in one of three ways:

- `Startup.opened` uses the state as it is, even if it may be out of date.
- `Startup.confirmed` first makes sure that a majority of the copies has confirmed the state.
- `_commit` makes a change, and returns when a majority has stored the change.

Other releases call these methods during a rolling upgrade, so their names, parameters and results must stay compatible.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import ray

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.backups import BackupUpdate
from ...cluster.base.status.router import RouterGreeting, RouterStatus
from ...cluster.base.status.sink_runs import RunState, SinkRun, StartedRun
from ...cluster.base.support.disk_probes import DiskProbes
from ...cluster.errors import OutcomeUnknown, TimeTierError, Unavailable
from ...cluster.model.config.model import Config
from ...cluster.model.config.placement import NodePlace
from ...cluster.model.placement.cold_placement import ObjectPrefix
from ...cluster.model.placement.rebalancing import Rebalancing
from ...cluster.operations.logs.writer import flush_log
from ...cluster.operations.router.base import BaseRouter
from ...cluster.operations.router.state.router_state import RouterState
from ...cluster.version import release_facts
from ..runtime.actor_log import start_actor_log
from ..runtime.environments import LOST_ENVIRONMENT_REMEDY, lost_environment, pinned_python
from ..runtime.process_facts import with_process_facts
from ..runtime.processes import become_session_leader
from .removals import Removals
from .sink_jobs import SinkOptions
from .startup import Startup
from .state import NamesInUse  # noqa: F401  (gives it the name by which it is pickled)

if TYPE_CHECKING:
    from .copies import Copies
    from .storage_access import StorageAccess

T = TypeVar("T")

logger = logging.getLogger(__name__)


class Router(BaseRouter):
    """The actor `router` in the cluster's namespace. It is detached, and Ray always restarts it.

    `config`, `machines`: see `RouterState.open`. `storage_access`: None if the Router never calls storage nodes.
    `copies`: None if the state is only kept in the Router's own file. These two classes are passed in because Ray
    imports this module in every process that looks up the actor, and nodes should not load code that they never run.
    """

    def __init__(
        self,
        namespace: str,
        data_dir: str,
        config: str | None,
        machines: Sequence[NodePlace] = (),
        storage_access: type[StorageAccess] | None = None,
        copies: Callable[[Path], Copies] | None = None,
    ) -> None:
        self._probes = DiskProbes()
        if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
            # Get a fair share of the CPU while Ray starts nodes: calls to moved buckets wait for this actor then.
            become_session_leader()
            self._probes.watch([str(Path(data_dir) / ROUTER)])
        start_actor_log(data_dir, ROUTER, makes_folder=False)  # a cluster that is refused leaves no folder
        self._removals = Removals()
        self._startup = Startup(namespace, Path(data_dir), config, machines, storage_access, copies)

    async def hello(self) -> RouterGreeting:
        """Return the `release_facts`, and the `reason` why the Router does not serve ("" if it serves).

        `waits`: the Router will serve once other machines have joined. `cluster_version`: None unless it serves.
        `pinned_python`: the environment for new actors, "" for Ray's own. `raised_from`: see `Startup`.
        """
        startup = self._startup
        await startup.has_tried.wait()
        version = None if startup.service is None else startup.service.state.settings.cluster_version
        return {
            **release_facts(),
            "pinned_python": pinned_python(),
            "cluster_version": version,
            "raised_from": startup.raised_from,
            "reason": startup.reason,
            "waits": startup.is_waiting,
        }

    async def status(self) -> RouterStatus:
        """Return state and metrics as a JSON object."""
        startup = self._startup
        await startup.has_tried.wait()
        if startup.service is None:
            word = "starting" if startup.is_waiting else "refused"
            return with_process_facts(RouterStatus(node=ROUTER, state=word, reason=startup.reason))
        status = startup.service.status()
        status["disk_probes"] = self._probes.status()
        return with_process_facts(status)

    async def stop(self) -> None:
        """Stop background tasks; the state is already on disk."""
        self._probes.watch(())
        await self._startup.stop()
        logger.info("stopped")
        flush_log()

    # ------------------------------------------------------------ topology and nodes

    async def topology(self, known_epoch: int, timeout_s: float, can_wait: bool = False) -> bytes | None:
        """Return the encoded `Topology` once its epoch exceeds `known_epoch`; None after about `timeout_s` seconds.

        Time-outs are randomized, so that clients do not all poll again at the same time. Raises Unavailable when there
        are too many long polls.

        `can_wait`: this caller may learn a little later that buckets have moved. Notifying all callers at once would
        keep the processors busy just when the calls to these buckets resume.
        """
        service = await self._startup.opened()
        return await service.topology(known_epoch, timeout_s, can_wait)

    async def places(self) -> dict[str, NodePlace]:
        """Return the place of each node; empty without zones."""
        service = await self._startup.opened()
        return service.state.nodes.places

    async def register(self, address: bytes) -> int:
        """Register the address of a node (an encoded `Address`). Return the first epoch that includes it."""
        service = await self._startup.opened()
        return await service.register(address)

    async def forget_absent(self) -> int:
        """Drop the addresses of nodes that no longer belong to the cluster. Return the epoch."""
        service = await self._startup.opened()
        return await service.forget_absent()

    async def may_format(self, node: str) -> bool:
        """Return whether `node` may format an empty data folder: until it reports that it has done so."""
        return await self._commit_for_node(lambda state: state.nodes.may_format(node))

    async def formatted(self, node: str) -> None:
        """Record durably that `node` has formatted its folder; only then may it vote."""
        await self._commit_for_node(lambda state: state.nodes.formatted(node))

    async def lose(self, node: str) -> None:
        """Let a cold node whose folder was lost start with an empty one. Raises InvalidRequest."""
        await self._commit(lambda state: state.nodes.lose(node))

    async def is_lost(self, node: str) -> bool:
        """Return whether `node` may start with an empty folder, and copy its files from its peers."""
        service = await self._startup.confirmed()
        return service.state.nodes.is_lost(node)

    # ------------------------------------------------------------ settings and upgrades

    async def replace_config(
        self, config: str, machines: Sequence[NodePlace], is_proven: bool, is_undo: bool = False
    ) -> None:
        """Put another configuration in force; see `Settings.replace_config`."""
        parsed = Config.from_json(config)
        service = await self._startup.opened()

        async def commit(written: set[str] | None) -> int:
            return await self._commit_for_epoch(
                lambda state: state.settings.replace_config(
                    parsed, machines, is_proven=is_proven, is_undo=is_undo, written=written
                )
            )

        if (tables := service.state.settings.changes_units(parsed, is_undo=is_undo)) and service.storage is not None:
            # Nodes may be down because of the very configuration that is undone.
            await service.storage.change_units(tables, commit, needs_all=not is_undo)
        else:
            await commit(None)

    async def former_config(self) -> str:
        """Return the configuration that `replace_config` has replaced, as JSON; "" if there is none."""
        service = await self._startup.confirmed()
        return service.state.settings.changes.former_config

    async def rotation(self) -> str:
        """Return the last step of the secret's rotation; see `state/changes.py`."""
        service = await self._startup.confirmed()
        return service.state.settings.changes.rotation

    async def rotate_secret(self, step: str) -> None:
        """See `Settings.rotate_secret`."""
        await self._commit(lambda state: state.settings.rotate_secret(step))

    async def convert_chunks(self) -> None:
        """Return once the large values that an earlier release stored in chunks are converted. Raises TimeTierError."""
        service = await self._startup.confirmed()
        if service.storage is not None:
            await service.storage.convert_chunks()

    async def environments(self, is_finished: bool = False) -> dict[str, Any]:
        """Save the `EnvironmentRecord`, and return it as a JSON object. `is_finished`: drop the former environment."""
        service = await self._startup.opened()
        folder = service.state.config.data_dir
        try:
            return dict(msgspec.to_builtins(service.note_environment(is_finished=is_finished)))
        except OSError as error:
            raise Unavailable(f"the Router can't note its environment in {folder}: {error.strerror}") from None

    async def raise_cluster_version(self, to: int) -> int:
        """See `Settings.raise_cluster_version`. Return the first epoch that includes the change."""
        return await self._commit_for_epoch(lambda state: state.settings.raise_cluster_version(to))

    # ------------------------------------------------------------ scaling

    async def admit_cache_nodes(self, count: int, machines: Sequence[NodePlace]) -> dict[str, NodePlace]:
        """Let cache nodes register before they are published; see `Scaling.admit_cache_nodes`."""
        return await self._commit(lambda state: state.scaling.admit_cache_nodes(count, machines))

    async def publish_cache_nodes(self, count: int, storage_groups: int | None = None) -> int:
        """Set the number of cache nodes per storage group. Return the first epoch that includes the change.

        `storage_groups`: see `Scaling.publish_cache_nodes`.
        """
        return await self._commit_for_epoch(lambda state: state.scaling.publish_cache_nodes(count, storage_groups))

    async def set_gateways(self, count: int) -> None:
        """See `Scaling.set_gateways`."""
        await self._commit(lambda state: state.scaling.set_gateways(count))

    async def admit_storage_groups(self, count: int, machines: Sequence[NodePlace]) -> dict[str, NodePlace]:
        """Add storage groups without any bucket; see `Scaling.admit_storage_groups`. Waits for removals."""
        await self._removals.wait()
        return await self._commit(lambda state: state.scaling.admit_storage_groups(count, machines))

    async def publish_growth(self, growth: bytes) -> int:
        """Record and publish an encoded `Rebalancing`. Return the first epoch that includes it."""
        parsed = msgspec.msgpack.decode(growth, type=Rebalancing)
        service = await self._startup.confirmed()
        await service.publish_rebalancing(parsed)
        return service.state.epoch

    async def admit_cold_groups(
        self, count: int, machines: Sequence[NodePlace], prefix: ObjectPrefix | None = None
    ) -> dict[str, NodePlace]:
        """Add cold groups without any file; see `Scaling.admit_cold_groups`. Waits for removals."""
        await self._removals.wait()
        return await self._commit(lambda state: state.scaling.admit_cold_groups(count, machines, prefix))

    async def change_cold(self, what: str, groups: int, mb_per_s: float, prefix: ObjectPrefix | None = None) -> None:
        """Begin to move blocks to admitted cold groups ("scale"), or "pause", "resume" or "roll back" the current move.

        `mb_per_s`: limit of copying for each node, 0 for the limits of the sink; "rate" changes only that. Raises
        InvalidRequest.
        """
        await self._commit(lambda state: state.scaling.command_cold(what, groups, mb_per_s, prefix))

    async def finish_cold(self, version: int) -> bool:
        """Record that this version of the cold rebalancing is complete; see `Scaling.finish_cold`."""
        return await self._commit(lambda state: state.scaling.finish_cold(version))

    async def check_prefixes(self) -> dict[str, str]:
        """Return why the cluster does not own its prefixes in object stores; see `PrefixWatch.check`."""
        service = await self._startup.confirmed()
        return {} if service.storage is None else await service.storage.prefixes.check()

    async def begin_removal(self, removal: str) -> None:
        """Admit no groups until `end_removal` or a time-out; see `removals.py`."""
        self._removals.begin(removal)
        try:
            # The caller stops all nodes that the topology does not list, so let an admission in progress finish first.
            await self._commit(lambda state: None)
        except TimeTierError:
            await self.end_removal(removal)
            raise

    async def end_removal(self, removal: str) -> None:
        """Admit groups again."""
        await self._removals.end(removal)

    # ------------------------------------------------------------ sink, backup and restore

    async def start_sink(self, options: SinkOptions) -> StartedRun:
        """Start a run of the sink manually; return its `kind` (`job`, or `task` if Ray has no dashboard) and `id`.

        Raises Unavailable while another run is active, unless `options.take_over`.
        """
        if lost := lost_environment():
            raise Unavailable(f"{lost}: {LOST_ENVIRONMENT_REMEDY}")
        service = await self._startup.confirmed()
        return await service.sinks.start(options, "hand")

    async def admit_sink(self, run: str, take_over: bool) -> str:
        """See `SinkRuns.admit`."""
        service = await self._startup.confirmed()
        return await service.sinks.admit(run, take_over=take_over)

    async def report_run(self, report: SinkRun) -> None:
        """Record the progress of a sink run (`run`, `state` and figures)."""
        service = await self._startup.confirmed()
        service.sinks.report(report)
        await service.flush()

    async def sink_state(self, run_id: str) -> RunState:
        """Return the `state` and `reason` of a run."""
        service = await self._startup.opened()
        return await service.sinks.state(run_id)

    async def hold_sink(self, hold_s: float) -> str:
        """See `SinkRuns.hold`."""
        service = await self._startup.opened()
        return service.sinks.hold(hold_s)

    async def interrupt_sink(self) -> None:
        """End the active runs of the sink and of backups, and start no others: the cluster is about to stop."""
        service = await self._startup.opened()
        await asyncio.gather(service.sinks.interrupt(), service.backups.interrupt())

    async def report_backup(self, report: BackupUpdate) -> bool:
        """Record the state of a backup; see `BackupRuns.report`."""
        service = await self._startup.confirmed()
        return service.backups.report(report)

    async def spread_erasures(self) -> dict[str, str]:
        """See `ErasureKeeper.spread`."""
        service = await self._startup.opened()
        return {} if service.storage is None else await service.storage.erasures.spread()

    async def erasure_records(self) -> tuple[dict[bytes, bytes], list[str]]:
        """See `ErasureKeeper.records`."""
        service = await self._startup.opened()
        return ({}, []) if service.storage is None else await service.storage.erasures.records()

    # ------------------------------------------------------------ committing

    async def _opened_state(self) -> RouterState:
        service = await self._startup.opened()
        return service.state

    async def _commit(self, change: Callable[[RouterState], T]) -> T:
        """Make a change, and return its result; see `RouterService.commit`."""
        service = await self._startup.opened()
        return await service.commit(change)

    async def _commit_for_epoch(self, change: Callable[[RouterState], object]) -> int:
        service = await self._startup.opened()
        await service.commit(change)
        return service.state.epoch

    async def _commit_for_node(self, change: Callable[[RouterState], T]) -> T:
        """Like `_commit`, for an idempotent change. An unknown outcome raises Unavailable, so that the node retries."""
        try:
            return await self._commit(change)
        except OutcomeUnknown as error:
            raise Unavailable(error.message) from None
