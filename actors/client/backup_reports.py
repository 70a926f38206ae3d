"""Reports a backup to the dashboard and to the Router. The backup does not depend on them: failures are only logged."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any

from ...cluster.base.node_names import ROUTER
from ...cluster.base.status.backups import REPORT_PERIOD_S, BackupUpdate
from ...cluster.base.status.job_states import FAILED, INTERRUPTED, RUNNING, SUCCEEDED
from ...cluster.errors import TimeTierError
from ...cluster.operations.backup.take.take import BackupProgress, BackupReport
from ..runtime.blocking_calls import in_thread, ray_future
from ..runtime.names import DASHBOARD
from ..runtime.ray_session import get_actor, is_ray_client

_TIMEOUT_S = 5.0
_LAST_ATTEMPTS = 6  # a Router that is restarting should still learn the outcome
_PAUSE_S = 2.0
_LOSSES = "it was taken from survivors, and may lack data"

logger = logging.getLogger(__name__)


class BackupReports:
    """Context manager that reports every few seconds, and the outcome at the end. `place`: to show to operators.

    `run`: the Router's name for a scheduled backup. If the Router has replaced that run, the task is cancelled.
    `namespace`: None for a local store, which has nobody to report to.
    `is_whole`: False if it may lack data, so that the Router must not count it as the last backup.
    """

    def __init__(self, namespace: str | None, name: str, place: str, run: str = "", *, is_whole: bool = True) -> None:
        self._namespace = namespace
        self._report = BackupUpdate(name=name, place=place, state=RUNNING, error="", run=run, began_at=time.time())
        self._began_s = time.monotonic()
        self._is_whole = is_whole
        self._outcome = SUCCEEDED
        self._task: asyncio.Task[None] | None = None

    def following(self, shown: Callable[[BackupProgress], None]) -> Callable[[BackupProgress], None]:
        """Return a function that records the progress for the next report, and passes it on to `shown`."""

        def follow(progress: BackupProgress) -> None:
            self._report |= {"done": progress.buckets_done, "total": progress.buckets}
            shown(progress)

        return follow

    def finish(self, report: BackupReport) -> None:
        """Record the result, for the final report."""
        self._report["bytes"] = report.storage_bytes + report.cold_bytes
        if report.most_items is not None:
            self._report["most_items"] = report.most_items
        self._report["error"] = "; ".join([*([] if report.losses is None else [_LOSSES]), *report.warnings])

    def skip(self, state: str) -> None:
        """Record that no backup was taken, and the state that tells the Router why."""
        self._outcome = state

    async def __aenter__(self) -> BackupReports:
        self._task = asyncio.create_task(self._send_regularly(asyncio.current_task()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._task is not None, "it was entered"
        self._task.cancel()
        self._report["state"] = self._outcome
        if isinstance(error, Exception):
            reason = error.message if isinstance(error, TimeTierError) else type(error).__name__
            self._report |= {"state": FAILED, "error": reason}
        elif error is not None:
            self._report |= {"state": INTERRUPTED, "error": "it was stopped before it was complete"}
        self._report["took_s"] = time.monotonic() - self._began_s  # not the time that the last reports take
        if self._outcome == SUCCEEDED:
            await self._send(DASHBOARD)
        for _ in range(_LAST_ATTEMPTS if self._report["run"] else 0):
            if await self._send(ROUTER) is not None:
                return
            await asyncio.sleep(_PAUSE_S)
        await self._send(ROUTER)

    async def _send_regularly(self, backup: asyncio.Task[Any] | None) -> None:
        while True:
            if await self._send(ROUTER) is False and backup is not None:
                backup.cancel()
            if "done" in self._report or not self._report["run"]:  # a scheduled backup may be skipped until it begins
                await self._send(DASHBOARD)
            await asyncio.sleep(REPORT_PERIOD_S)

    async def _send(self, name: str) -> Any:
        """Return the response of the actor, None if there is none."""
        if self._namespace is None or (name == ROUTER and not self._is_whole):
            return None
        report: BackupUpdate = {"took_s": time.monotonic() - self._began_s, **self._report}
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                actor = await in_thread(get_actor, name, self._namespace)
                return await ray_future(lambda: actor.report_backup.remote(report), blocks=is_ray_client())
        except Exception as error:
            logger.info("can't report the backup to the %s: %s", name, error)
            return None
