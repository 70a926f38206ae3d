"""The actor that moves blocks between cold groups. It exists only while there is something to move.

It copies in runs of `cluster/operations/sink/block_moves.py`. A run of the sink interrupts such a run; the actor then
waits for the sink and continues. Ray restarts the actor when it dies, and so does `timetier up` if blocks are left to
move.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import time
from typing import Any

import ray

from ...cluster.api.connection.cluster_store import ClusterStore
from ...cluster.base.status.job_states import ENDED
from ...cluster.base.status.scaling import BlockMoveStatus
from ...cluster.base.status.sink_runs import SinkRun
from ...cluster.base.support.backoff import Backoff, doubled_s
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.formatting import size
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.infra.scripting.drive import drive
from ...cluster.model.placement.cold_rebalancing import ColdRebalancing, describe_cold
from ...cluster.operations.logs.writer import flush_log
from ...cluster.operations.router.sink_runs import SILENT_S
from ...cluster.operations.sink.block_moves import MoveReport, move_blocks
from ...cluster.operations.sink.settings import settings_of
from ..client.connection import connect_async
from ..lifecycle.actor_calls import start_actor
from ..lifecycle.node_lifecycle import remove_surplus
from ..runtime.actor_log import start_actor_log
from ..runtime.names import BLOCK_MOVER
from ..runtime.processes import become_session_leader
from ..runtime.ray_nodes import ON_THE_HEAD

_NICENESS = 10  # the same low priority as the sink, so that reads are not slowed down
_FIRST_PAUSE_S = 0.5
_LONGEST_PAUSE_S = 30.0

_TASK = "move"

logger = logging.getLogger(__name__)


class BlockMover:
    """The actor `block-mover` in the cluster's namespace."""

    def __init__(self, namespace: str) -> None:
        become_session_leader()
        os.nice(_NICENESS)
        self._namespace = namespace
        self._rebalancing: ColdRebalancing | None = None
        self._report = MoveReport()
        self._moved_bytes = 0  # by earlier runs of this process
        self._reason = "starting"
        self._wake = asyncio.Event()
        self._is_exiting = False
        self._pause_s = _FIRST_PAUSE_S
        self.tasks = TaskRunner(BLOCK_MOVER)
        # A run takes as long as its data and its rate need. After an error it pauses by itself, to be woken.
        self.tasks.repeat(_TASK, self._run, backoff=Backoff(0.0, 0.0), within_s=math.inf)

    async def status(self) -> BlockMoveStatus:
        """Return the progress, ready for JSON."""
        if self._rebalancing is None:
            return {"state": "starting", "reason": self._reason}
        report = self._report
        return {
            **describe_cold(self._rebalancing),
            "buckets_left": None if report.buckets_left < 0 else report.buckets_left,
            "moved_bytes": self._moved_bytes + report.moved_bytes,
            "old_files": report.old_files,
            "reason": self._reason,
        }

    async def wake(self) -> bool:
        """Reread the state of the rebalancing, which has changed. Return False if this actor is exiting."""
        self._wake.set()
        return not self._is_exiting

    async def stop(self) -> None:
        self.tasks.cancel()

    async def _run(self) -> float | None:
        """Do runs until nothing is left to move, and then end the actor."""
        self._wake.clear()
        try:
            async with await connect_async(namespace=self._namespace) as store:
                start_actor_log(store.config.data_dir, BLOCK_MOVER)
                while await self._move(store):
                    self.tasks.note_success(_TASK)
                    has_moved = bool(self._report.moved_bytes)
                    self._moved_bytes += self._report.moved_bytes
                    self._report.moved_bytes = 0
                    await self._pause(has_moved=has_moved)
            await asyncio.to_thread(remove_surplus, self._namespace)
        except Exception as error:
            self._reason = root_cause(error)
            logger.warning("can't move blocks, will retry: %s", self._reason)
            await self._pause(has_moved=False)
            raise
        if self._wake.is_set():
            return 0.0  # another change has begun meanwhile
        self._is_exiting = True
        logger.info("ends: nothing is left to move")
        flush_log()
        ray.kill(ray.get_runtime_context().current_actor, no_restart=True)
        return None

    async def _pause(self, *, has_moved: bool) -> None:
        self._pause_s = _FIRST_PAUSE_S if has_moved else doubled_s(self._pause_s, 1, _LONGEST_PAUSE_S)
        try:
            async with asyncio.timeout(self._pause_s):
                await self._wake.wait()
        except TimeoutError:
            return
        self._wake.clear()

    async def _move(self, store: ClusterStore) -> bool:
        """Do one run. Return whether there may be more to do. Raises TimeTierError."""
        topology = await store.router_topology()
        self._rebalancing = rebalancing = topology.cold_rebalancing
        if rebalancing is None or not rebalancing.is_under_way:
            return False
        if rebalancing.paused:
            self._reason = "paused"
            return True
        if store.view.routing.topology.epoch < topology.epoch:
            return True  # the store's view is about to be updated
        sink = _active_sink(await store.router_call("runs"), time.time())
        if sink:
            self._reason = f"waiting for the end of the sink run {sink}"
            return True
        self._reason = ""
        script = move_blocks(
            store.view,
            run=f"move-{secrets.token_hex(4)}",
            now_us=time.time_ns() // 1_000,
            settings=settings_of(store.config.sink),
            progress=self._set_progress,
        )
        self._report = report = await drive(script, store.transport)
        self._reason = report.interrupted_by or "; ".join(report.errors[:1])
        if report.moved_bytes:
            logger.info("has moved %s of blocks", size(report.moved_bytes))
        if self._reason:
            logger.warning("its run has ended early, and is repeated: %s", self._reason)
        self._reason = self._reason or report.waits_for
        if not self._reason and report.old_files:
            self._reason = f"{report.old_files} old files are kept for readers that began before they were replaced"
        return not (report.is_done and await store.router_call("finish_cold", rebalancing.version))

    def _set_progress(self, report: MoveReport) -> None:
        self._report = report


def _active_sink(runs: list[SinkRun], now_s: float) -> str:
    """Return the name of the active sink run, "" if there is none. `runs`: as the Router lists them."""
    for run in reversed(runs):
        last_report_at = max(run.get("reported_at", 0.0), run.get("started_at", 0.0))
        if run["state"] not in ENDED and now_s < last_report_at + SILENT_S:
            return run["run"]
    return ""


def start_block_mover(namespace: str) -> Any:
    """Start the actor unless it runs, and return its handle immediately."""
    return start_actor(BlockMover, BLOCK_MOVER, namespace, namespace, max_concurrency=100, resources=ON_THE_HEAD)
