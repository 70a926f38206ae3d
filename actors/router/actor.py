"""The Router actor: it distributes the cluster's topology, but serves no reads or writes.

It holds the map's epoch, membership, addresses, the secret of the direct carrier and which data folders were
formatted (see `state.py`), pushes changes by long polling, and starts the sink on schedule (`sink_runs.py`).
While buckets move between storage groups, it finishes the steps of a mover that has died (`storage_access.py`).
Without the Router reads and writes continue: nodes and clients keep their last topology.

Its state is also kept on the machines of storage nodes, and recovered from there (`copies.py`).

A Router whose state is damaged in all copies, or belongs to another cluster, keeps running and rejects all calls
except `hello` and `status`: if it exited, Ray would only restart it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import ray

from ...cluster.cold_placement import ObjectPrefix
from ...cluster.config.model import Config
from ...cluster.config.placement import NodePlace
from ...cluster.errors import InvalidRequest, OutcomeUnknown, TimeTierError, Unavailable
from ...cluster.identity.folder_identity import Refused
from ...cluster.logs.topology_changes import topology_changes
from ...cluster.logs.writer import flush_log
from ...cluster.placement.address import Address
from ...cluster.placement.cold_rebalancing import paused, turned_back, with_rate
from ...cluster.placement.rebalancing import Rebalancing
from ...cluster.support.admission import overloaded
from ...cluster.support.counters import Counters
from ...cluster.version import release_facts
from ..runtime.actor_log import start_actor_log
from ..runtime.environments import EnvironmentRecord, note_environment, pinned_python
from ..runtime.metrics import CountersExporter, export_metrics
from ..runtime.names import ROUTER
from ..runtime.process_facts import process_facts
from ..runtime.processes import become_session_leader
from ..runtime.ray_errors import root_cause
from ..runtime.ray_nodes import ray_session
from .backup_runs import BackupRuns
from .sink_jobs import SinkOptions
from .sink_runs import SinkRuns
from .state import RouterState
from .table_policies import changes_after_drop

if TYPE_CHECKING:
    from .copies import Copies
    from .storage_access import StorageAccess

T = TypeVar("T")

MAX_POLL_S = 60.0
RETRY_S = 1.0  # between attempts to recover the state
LAST_COPY_S = 3.0  # for copying the last records when the cluster stops
REMOVAL_S = 90.0  # longest time for which a removal blocks the admission of groups
SPREAD_S = 0.4  # notifications of moved buckets that are not urgent are spread over this time
MAX_POLLS = 5_000  # concurrent long polls: half of the calls that the actor accepts

logger = logging.getLogger(__name__)


class Router:
    """The actor `router` in the cluster's namespace: detached, and always restarted by Ray, with its saved state.

    `config`, `machines`: see `RouterState.open`. `storage_access`: None for a Router that never calls storage nodes.
    `copies`: None for one that has its own file only. These two are arguments because Ray imports this module in every
    process that looks up the actor, including the nodes, which should not pay for code that only the Router runs.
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
        if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
            become_session_leader()  # calls to moved buckets wait for this actor, just when Ray is busy starting nodes
        start_actor_log(data_dir, ROUTER, makes_folder=False)  # a cluster that is refused leaves no folder
        self._changed = asyncio.Condition()
        self._state: RouterState | None = None
        self._reason = ""
        self._polls = 0
        self._last_move_epoch = 0
        self._notified_epoch = 0
        self._removals: dict[str, float] = {}
        self._counters = Counters()
        self._background: set[asyncio.Task[None]] = set()
        self._supervisor: asyncio.Task[None] | None = None
        self._namespace, self._storage_access = namespace, storage_access
        self._copies: Copies | None = None
        self._is_waiting = False  # for the machines that have its state
        self._is_working = False
        self._former_version: str | None = None  # the release that `timetier upgrade --undo` returns to
        self._has_tried = asyncio.Event()
        self._publishing = asyncio.Lock()
        try:
            parsed = None if config is None else Config.from_json(config)
            if copies is None:
                self._serve(RouterState.open(Path(data_dir), namespace, parsed, machines, ray_session()))
            else:
                self._copies = copies(Path(data_dir))
                self._spawn(self._recover(self._copies, parsed, machines))
        except (TimeTierError, OSError) as error:
            self._refuse(error)

    async def _recover(self, copies: Copies, config: Config | None, machines: Sequence[NodePlace]) -> None:
        while self._state is None:
            try:
                self._serve(await copies.open(self._namespace, config, machines, ray_session()))
            except Unavailable as error:
                if error.message != self._reason:
                    logger.warning("%s", error.message)
                self._reason, self._is_waiting = error.message, True
                self._has_tried.set()
                await asyncio.sleep(RETRY_S)
            except Exception as error:  # of any kind: callers wait for the outcome
                self._refuse(error)
                return
        await copies.keep_current(self._on_change)

    def _refuse(self, error: Exception) -> None:
        self._state, self._reason, self._is_waiting = None, root_cause(error), False
        logger.error("the Router refuses to serve: %s", self._reason)
        self._has_tried.set()

    def _serve(self, state: RouterState) -> None:
        self._state, self._reason, self._is_waiting = state, "", False
        self._logged = state.topology()
        try:
            self._note_environment(state.config.data_dir)
        except OSError as error:
            logger.warning("can't note its environment: %s", error)
        logger.info("serves the cluster %s in the namespace %r", state.cluster_id, self._namespace)
        self._storage = None if self._storage_access is None else self._storage_access(state, self.topology)
        find_overdue = None if self._storage is None else self._storage.find_overdue
        self._sinks = SinkRuns(self._namespace, state, self._counters, find_overdue=find_overdue)
        self._backups = BackupRuns(self._namespace, state, self._counters)
        self._spawn(export_metrics([CountersExporter(ROUTER, ROUTER, "", self._counters)]))
        self._begin_work()
        self._has_tried.set()

    def _note_environment(self, folder: Path, *, is_finished: bool = False) -> EnvironmentRecord:
        record = note_environment(folder, is_finished=is_finished)
        self._former_version = None if record.former is None else record.former.version
        return record

    def _begin_work(self) -> None:
        """Start what runs on its own, once the state is confirmed: by an old policy the sink might delete items."""
        if self._is_working or (self._copies is not None and not self._copies.is_confirmed):
            return
        self._is_working = True
        self._sinks.begin()
        self._backups.begin()
        if self._storage is not None:
            self._spawn(self._storage.prefixes.keep_checking())
        self._supervise_moves()

    async def hello(self) -> dict[str, Any]:
        """Return the `release_facts`, and the `reason` why the Router does not serve ("" = it serves).

        `waits`: that reason passes when other machines are there. `cluster_version`: None unless it serves.
        `pinned_python`: the environment for new actors, "" for Ray's own.
        """
        await self._has_tried.wait()
        version = None if self._state is None else self._state.cluster_version
        facts = {**release_facts(), "pinned_python": pinned_python()}
        return {**facts, "cluster_version": version, "reason": self._reason, "waits": self._is_waiting}

    async def environments(self, is_finished: bool = False) -> dict[str, Any]:
        """Return the `EnvironmentRecord` as a JSON object, once it is on disk. `is_finished`: forget the former one."""
        folder = (await self._opened()).config.data_dir
        try:
            return dict(msgspec.to_builtins(self._note_environment(folder, is_finished=is_finished)))
        except OSError as error:
            raise Unavailable(f"the Router can't note its environment in {folder}: {error.strerror}") from None

    async def raise_cluster_version(self, to: int) -> int:
        """See `RouterState.raise_cluster_version`. Return the first epoch that includes the change."""
        await self._commit(lambda state: state.raise_cluster_version(to))
        return self._open().epoch

    async def config(self) -> str:
        """Return the cluster's configuration, as JSON."""
        return (await self._opened()).config.to_json()

    async def replace_config(
        self, config: str, machines: Sequence[NodePlace], is_proven: bool, is_undo: bool = False
    ) -> None:
        """Put another configuration in force; see `RouterState.replace_config`."""
        parsed = Config.from_json(config)
        written = None
        if (await self._opened()).changes_units(parsed, is_undo=is_undo) and self._storage is not None:
            written = await self._storage.written_tables()
        await self._commit(
            lambda state: state.replace_config(parsed, machines, is_proven=is_proven, is_undo=is_undo, written=written)
        )

    async def former_config(self) -> str:
        """Return the configuration that `replace_config` has replaced, as JSON; "" if there is none."""
        return (await self._confirmed()).changes.former_config

    async def rotation(self) -> str:
        """Return the last step of the secret's rotation; see `changes.py`."""
        return (await self._confirmed()).changes.rotation

    async def rotate_secret(self, step: str) -> None:
        """See `RouterState.rotate_secret`."""
        await self._commit(lambda state: state.rotate_secret(step))

    async def hold_sink(self, hold_s: float) -> str:
        """See `SinkRuns.hold`."""
        await self._opened()
        return self._sinks.hold(hold_s)

    async def topology(self, known_epoch: int, timeout_s: float, can_wait: bool = False) -> bytes | None:
        """Return the encoded `Topology` once its epoch exceeds `known_epoch`; None after about `timeout_s` seconds.

        Time-outs are randomized, so that clients do not all poll again at the same time. Raises Unavailable when there
        are too many long polls.

        `can_wait`: no call waits for this caller to learn that buckets have moved. Notifying all at once would keep the
        processors busy just when the calls to these buckets resume.
        """
        state = await self._opened()
        if known_epoch > state.epoch and self._is_working:  # else the caller's topology may be the newer one
            state.lift_epoch(known_epoch)
        if known_epoch >= state.epoch:
            if self._polls >= MAX_POLLS:
                raise overloaded(f"the Router already has {self._polls} long polls")
            wait_s = min(timeout_s, MAX_POLL_S) * random.uniform(0.75, 1.0)
            self._polls += 1
            try:
                async with asyncio.timeout(wait_s), self._changed:
                    await self._changed.wait_for(lambda: state.epoch > known_epoch)
                if can_wait and state.epoch == self._last_move_epoch == known_epoch + 1:
                    await asyncio.sleep(random.uniform(0, SPREAD_S))
            except TimeoutError:
                return None
            finally:
                self._polls -= 1
        return msgspec.msgpack.encode(state.topology())

    async def places(self) -> dict[str, NodePlace]:
        """Return the place of each node; empty without zones."""
        return (await self._opened()).places

    async def register(self, address: bytes) -> int:
        """Register the address of a node (an encoded `Address`). Return the first epoch that includes it."""
        state = await self._opened()
        try:
            parsed = msgspec.msgpack.decode(address, type=Address)
        except msgspec.MsgspecError as error:
            raise InvalidRequest(f"malformed address: {error}") from None
        if state.register(parsed):
            await self._notify()
        if self._storage is not None:
            self._storage.prefixes.note_start(parsed.name)
        return state.epoch

    async def admit_cache_nodes(self, count: int, machines: Sequence[NodePlace]) -> dict[str, NodePlace]:
        """Let cache nodes register before they are published; see `RouterState.admit_cache_nodes`."""
        return await self._commit(lambda state: state.admit_cache_nodes(count, machines))

    async def admit_storage_groups(self, count: int, machines: Sequence[NodePlace]) -> dict[str, NodePlace]:
        """Add storage groups without any bucket; see `RouterState.admit_storage_groups`. Waits for removals."""
        await self._wait_for_removals()
        return await self._commit(lambda state: state.admit_storage_groups(count, machines))

    async def admit_cold_groups(
        self, count: int, machines: Sequence[NodePlace], prefix: ObjectPrefix | None = None
    ) -> dict[str, NodePlace]:
        """Add cold groups without any file; see `RouterState.admit_cold_groups`. Waits for removals."""
        await self._wait_for_removals()
        return await self._commit(lambda state: state.admit_cold_groups(count, machines, prefix))

    async def begin_removal(self, removal: str) -> None:
        """Admit no groups until `end_removal`, or for `REMOVAL_S`: their old nodes would look alive, and then stop."""
        self._removals[removal] = time.monotonic() + REMOVAL_S
        try:
            # The caller removes what the topology does not list: wait for an admission that is being copied.
            await self._commit(lambda state: None)
        except TimeTierError:
            await self.end_removal(removal)
            raise

    async def end_removal(self, removal: str) -> None:
        """Admit groups again."""
        self._removals.pop(removal, None)
        async with self._changed:
            self._changed.notify_all()

    async def _wait_for_removals(self) -> None:
        """Wait for the end of all removals."""
        while self._removals:
            left_s = max(self._removals.values()) - time.monotonic()
            if left_s <= 0:
                self._removals.clear()  # the process that was removing nodes has died
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s), self._changed:
                    await self._changed.wait_for(lambda: not self._removals)

    async def change_cold(self, what: str, groups: int, mb_per_s: float, prefix: ObjectPrefix | None = None) -> None:
        """Begin to move blocks to admitted cold groups ("scale"), or "pause", "resume" or "roll back" the current move.

        `mb_per_s`: limit of copying for each node, 0 for the limits of the sink; "rate" changes only that. Raises
        InvalidRequest.
        """

        def change(state: RouterState) -> None:
            orders = {
                "scale": lambda last: state.topology().moving_cold(groups, prefix, mb_per_s),
                "pause": lambda last: paused(last, True),
                "resume": lambda last: paused(last, False),
                "roll back": turned_back,
                "rate": lambda last: with_rate(last, mb_per_s),
            }
            state.change_cold(orders[what])

        await self._commit(change)

    async def check_prefixes(self) -> dict[str, str]:
        """Return why the cluster does not own its prefixes in object stores; see `PrefixWatch.check`."""
        await self._confirmed()
        return {} if self._storage is None else await self._storage.prefixes.check()

    async def finish_cold(self, version: int) -> bool:
        """Record that this version of the cold rebalancing is complete; see `RouterState.finish_cold`."""
        return await self._commit(lambda state: state.finish_cold(version))

    async def publish_growth(self, growth: bytes) -> int:
        """Record and publish an encoded `Rebalancing`. Return the first epoch that includes it."""
        await self._publish_growth(msgspec.msgpack.decode(growth, type=Rebalancing))
        return self._open().epoch

    async def publish_cache_nodes(self, count: int, storage_groups: int | None = None) -> int:
        """Set the number of cache nodes per storage group. Return the first epoch that includes the change.

        `storage_groups`: see `RouterState.publish_cache_nodes`.
        """
        await self._commit(lambda state: state.publish_cache_nodes(count, storage_groups))
        return self._open().epoch

    async def set_gateways(self, count: int) -> None:
        """See `RouterState.set_gateways`."""
        await self._commit(lambda state: state.set_gateways(count))

    async def forget_absent(self) -> int:
        """Drop the addresses of nodes that no longer belong to the cluster. Return the epoch."""
        state = await self._opened()
        if state.forget_absent():
            await self._notify()
        return state.epoch

    async def set_restoring(self, restore: str, phase: str) -> int:
        """Close the cluster for a restore, or reopen it; see `RouterState.set_restoring`. Return the epoch."""
        await self._commit(lambda state: state.set_restoring(restore, phase))
        return self._open().epoch

    async def set_table(self, name: str, changes: dict[str, Any] | None, is_empty: bool) -> int:
        """Change a table's policy; see `RouterState.set_table`. Return the first epoch that includes it."""
        await self._commit(lambda state: state.set_table(name, changes, is_empty=is_empty))
        return self._open().epoch

    async def unset_table(self, name: str, keep_unit: bool) -> int:
        """Remove the policy override of a dropped table; see `changes_after_drop`. Return as `set_table`."""

        def unset(state: RouterState) -> None:
            changes = changes_after_drop(state.config, state.set_tables, name, keep_unit=keep_unit)
            state.set_table(name, changes, is_empty=True)

        await self._commit(unset)
        return self._open().epoch

    async def plan_table(
        self, name: str, changes: dict[str, Any] | None, is_empty: bool
    ) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
        """Return the policy of a table before and after `set_table`, as in the configuration."""
        before, after = (await self._opened()).plan_table(name, changes, is_empty=is_empty)
        return None if before is None else before.model_dump(), None if after is None else after.model_dump()

    async def set_tables(self) -> dict[str, dict[str, Any]]:
        """Return the policies that were set and replace the configured ones, by table, as in the configuration."""
        return {name: dict(one.policy) for name, one in (await self._opened()).set_tables.items()}

    async def may_format(self, node: str) -> bool:
        """Return whether `node` may format an empty data folder: until it reports that it has done so."""
        return await self._commit_for_node(lambda state: state.may_format(node))

    async def formatted(self, node: str) -> None:
        """Record durably that `node` has formatted its folder; only then may it vote."""
        await self._commit_for_node(lambda state: state.formatted(node))

    async def lose(self, node: str) -> None:
        """Let a cold node whose folder was lost start with an empty one. Raises InvalidRequest."""
        await self._commit(lambda state: state.lose(node))

    async def is_lost(self, node: str) -> bool:
        """Return whether `node` may start with an empty folder, and copy its files from its peers."""
        return (await self._confirmed()).is_lost(node)

    async def report_run(self, report: dict[str, Any]) -> None:
        """Record the progress of a sink run (`run`, `state` and figures)."""
        await self._confirmed()
        self._sinks.report(report)
        await self._flush()

    async def runs(self) -> list[dict[str, Any]]:
        """Return the last 20 sink runs, oldest first."""
        return (await self._opened()).runs

    async def start_sink(self, options: SinkOptions) -> dict[str, Any]:
        """Start a run of the sink manually; return its `kind` (`job`, or `task` if Ray has no dashboard) and `id`.

        Raises Unavailable while another run is active, unless `options.take_over`.
        """
        await self._confirmed()
        return await self._sinks.start(options, "hand")

    async def interrupt_sink(self) -> None:
        """End the active runs of the sink and of backups, and start no others: the cluster is about to stop."""
        await self._opened()
        await asyncio.gather(self._sinks.interrupt(), self._backups.interrupt())

    async def report_backup(self, report: dict[str, Any]) -> bool:
        """Record the state of a backup; see `BackupRuns.report`."""
        await self._confirmed()
        return self._backups.report(report)

    async def admit_sink(self, run: str, take_over: bool) -> str:
        """Admit a run that has just started, in any way: return "", or the name of another run that is active."""
        await self._confirmed()
        return await self._sinks.admit(run, take_over=take_over)

    async def sink_state(self, run_id: str) -> dict[str, str]:
        """Return the `state` and `reason` of a run."""
        await self._opened()
        return await self._sinks.state(run_id)

    async def status(self) -> dict[str, Any]:
        """Return state and metrics as a JSON object."""
        await self._has_tried.wait()
        if self._state is None:
            word = "starting" if self._is_waiting else "refused"
            return {"node": ROUTER, "state": word, "reason": self._reason, **process_facts()}
        state = self._state
        topology = state.topology()
        return {
            "node": ROUTER,
            "state": "serving",
            "reason": "",
            "pid": os.getpid(),
            **process_facts(),
            "cluster_id": state.cluster_id,
            "cluster_version": state.cluster_version,
            "former_version": self._former_version,
            "epoch": state.epoch,
            "cache_nodes": topology.cache_nodes,
            "gateways": state.gateways,
            "nodes": len(topology.node_names()),
            "registered": len(topology.addresses),
            "folders": state.folders,
            "growth": None if topology.growth is None else msgspec.to_builtins(topology.growth),
            "restoring": None if topology.restoring is None else msgspec.to_builtins(topology.restoring),
            "places": {node: msgspec.to_builtins(place) for node, place in state.places.items()},
            "copies": {"current": [], "alarm": ""} if self._copies is None else self._copies.status(),
            "prefix": {"alarm": "" if self._storage is None else self._storage.prefixes.alarm},
            "runs": state.runs,
            "sink": self._sinks.status(),
            "backup": self._backups.status(),
            "figures": self._counters.read(),
        }

    async def stop(self) -> None:
        """Stop background tasks; the state is already on disk."""
        if self._state is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LAST_COPY_S):
                    await self._flush()
        for task in self._background:
            task.cancel()
        if self._state is not None:
            self._sinks.stop()
            self._backups.stop()
        logger.info("stopped")
        flush_log()

    async def _publish_growth(self, growth: Rebalancing) -> None:
        state = await self._confirmed()
        async with self._publishing:
            if state.is_progress(growth):  # calls wait for it
                has_changed = state.publish_growth(growth)
            else:
                has_changed = await self._commit(lambda draft: draft.publish_growth(growth))
        if has_changed:
            if growth.batch:
                self._last_move_epoch = state.epoch
            self._supervise_moves()
            await self._notify()

    async def _commit(self, change: Callable[[RouterState], T]) -> T:
        """Make a change that counts only once a majority has it; see `Copies.commit`."""
        state = await self._opened()
        try:
            return change(state) if self._copies is None else await self._copies.commit(change)
        finally:
            await self._on_change()

    async def _commit_for_node(self, change: Callable[[RouterState], T]) -> T:
        """Like `_commit`, for a change that may be repeated: nodes do that after Unavailable."""
        try:
            return await self._commit(change)
        except OutcomeUnknown as error:
            raise Unavailable(error.message) from None

    async def _flush(self) -> None:
        if self._copies is not None:
            await self._copies.flush()
            await self._on_change()

    async def _on_change(self) -> None:
        """Act on the state, which a round may have confirmed, or replaced by a newer one."""
        self._begin_work()
        if self._open().epoch != self._notified_epoch:
            if self._is_working:
                self._supervise_moves()
                self._sinks.follow_schedule()
            await self._notify()

    def _supervise_moves(self) -> None:
        """While buckets move, be ready to finish a step for the actor `mover`."""
        growth = self._open().topology().growth
        moves = growth is not None and growth.is_under_way and not growth.paused
        if moves and self._storage is not None and (self._supervisor is None or self._supervisor.done()):
            self._supervisor = self._spawn(self._storage.finish_moves(self._publish_growth))

    async def _notify(self) -> None:
        """Wake up the long polls that wait for a later epoch."""
        self._notified_epoch = self._open().epoch
        before, self._logged = self._logged, self._open().topology()
        for change in topology_changes(before, self._logged):
            logger.info("%s", change)
        async with self._changed:
            self._changed.notify_all()

    async def _confirmed(self) -> RouterState:
        """Return the state, once a majority has shown that it is the newest. Raises Unavailable."""
        return self._open() if self._is_working else await self._commit(lambda state: self._open())

    async def _opened(self) -> RouterState:
        await self._has_tried.wait()
        return self._open()

    def _open(self) -> RouterState:
        if self._state is None:
            if self._is_waiting or not self._has_tried.is_set():
                raise Unavailable(self._reason or "the Router is starting", retry_after_s=RETRY_S)
            raise Refused(self._reason)
        return self._state

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task
