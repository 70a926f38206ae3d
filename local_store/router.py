"""The Router of a local store: the cluster's state and rules, with those methods of the actor that clients call."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from ..cluster.api.connection.cluster_store import ClusterStore
from ..cluster.base.status.job_states import FAILED, INTERRUPTED, RUNNING, SUCCEEDED
from ..cluster.base.status.sink_runs import SinkRun, StartedRun
from ..cluster.base.support.error_reasons import root_cause
from ..cluster.operations.router.base import BaseRouter
from ..cluster.operations.router.long_polls import LongPolls
from ..cluster.operations.router.sink_options import SinkOptions
from ..cluster.operations.router.state.router_state import RouterState
from ..cluster.version import release_facts
from .clock import Clock
from .nodes import Nodes
from .sink_schedule import LocalSinkRuns

logger = logging.getLogger(__name__)


class LocalRouter(BaseRouter):
    """`nodes`: get each new topology before any client does. `connect`: opens a client for a run of the sink.

    The methods that `methods` lists are those of `actors.router.actor.Router`.
    """

    def __init__(
        self,
        state: RouterState,
        clock: Clock,
        nodes: Nodes,
        connect: Callable[[], Awaitable[ClusterStore]],
        *,
        is_temporary: bool,
    ) -> None:
        self._state = state
        self._nodes = nodes
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._polls = LongPolls(state)
        self._runs: set[asyncio.Task[Any]] = set()
        self.sinks = LocalSinkRuns(state, clock, self._start_run, nodes.swept_s, is_temporary=is_temporary)

    def methods(self) -> dict[str, Callable[..., Awaitable[Any]]]:
        """Return what clients may call, by name."""
        of_the_store = self.hello, self.status, self.config, self.topology
        of_restores = self.set_restoring, self.raise_version_base
        of_tables = self.set_table, self.unset_table, self.plan_table, self.set_tables
        of_the_sink = self.start_sink, self.report_run, self.runs
        listed: list[Callable[..., Awaitable[Any]]] = [*of_the_store, *of_restores, *of_tables, *of_the_sink]
        return {method.__name__: method for method in listed} | {"sink_state": self.sinks.state}

    async def stop(self) -> None:
        """End the active runs of the sink: the next one does the remaining work."""
        await self.sinks.interrupt()
        await asyncio.gather(*self._runs, return_exceptions=True)

    async def hello(self) -> dict[str, Any]:
        return {**release_facts(), "cluster_version": self._state.settings.cluster_version, "reason": ""}

    async def status(self) -> dict[str, Any]:
        return {"runs": self._state.sink.runs, "sink": self.sinks.status()}

    async def topology(self, known_epoch: int, timeout_s: float) -> bytes | None:
        return await self._polls.poll(known_epoch, timeout_s, can_wait=False)

    async def _opened_state(self) -> RouterState:
        return self._state

    async def _commit_for_epoch(self, change: Callable[[RouterState], object]) -> int:
        change(self._state)
        self._nodes.update(self._state.topology())
        await self._polls.notify()
        return self._state.epoch

    # ------------------------------------------------------------ the sink

    async def start_sink(self, options: dict[str, Any]) -> StartedRun:
        return await self.sinks.start(SinkOptions(**options), "hand")

    async def report_run(self, report: SinkRun) -> None:
        self.sinks.report(report)

    def _start_run(self, _namespace: str, options: SinkOptions, run: str) -> _Run:
        """Called in another thread."""
        return _Run(asyncio.run_coroutine_threadsafe(self._sink(options, run), self._loop))

    async def _sink(self, options: SinkOptions, run: str) -> list[str]:
        from ..cluster.operations.sink_job.sink_run import (
            sink_once,  # most local stores never sink, and should start sooner
        )

        task = asyncio.current_task()
        assert task is not None
        self._runs.add(task)
        task.add_done_callback(self._runs.discard)
        await self.sinks.admit(run)  # waits until its start is recorded
        async with await self._connect() as store:
            report = await sink_once(
                store,
                run,
                () if options.table is None else (options.table,),
                options.before,
                by_event_time=options.by_event_time,
                check_files=options.check_files,
                purge=options.purge,
                keep_changes=options.keep_changes,
                warn=logger.warning,
            )
        return report.errors


class _Run:
    """The `JobHandle` of a run on the store's own event loop. `errors`: its result."""

    kind = "local"

    def __init__(self, errors: concurrent.futures.Future[list[str]]) -> None:
        self._errors = errors

    def stop(self) -> None:
        self._errors.cancel()

    def state(self) -> tuple[str, str]:
        if not self._errors.done():
            return RUNNING, ""
        if self._errors.cancelled():
            return INTERRUPTED, ""
        crash = self._errors.exception()
        errors = self._errors.result() if crash is None else [root_cause(crash)]
        return (FAILED, errors[0]) if errors else (SUCCEEDED, "")
