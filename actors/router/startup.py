"""Starts and stops the Router's service. A Router is in one of three states:

- *starting*: it is opening its state, or waits for the machines that have the copies. Calls wait for the first attempt,
  and raise Unavailable if that has failed.
- *serving*: it has a `RouterService`.
- *refused*: its state is damaged in all copies, or belongs to another cluster. Calls raise Refused. The process keeps
  running, so that it can report the reason: if it exited, Ray would only restart it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ...cluster.base.node_names import ROUTER
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.infra.folders.folder_identity import Refused
from ...cluster.model.config.model import Config
from ...cluster.model.config.placement import NodePlace
from ...cluster.operations.router.state.router_state import RouterState
from ...cluster.version import describe_forced_upgrade
from ..runtime.ray_nodes import ray_session
from .service import RouterService

if TYPE_CHECKING:
    from .copies import Copies
    from .storage_access import StorageAccess

RETRY_S = 1.0  # between attempts to recover the state
LAST_COPY_S = 3.0  # for copying the last records when the cluster stops

logger = logging.getLogger(__name__)


class Startup:
    """Opens or recovers the state, and hands out the service once there is one. The arguments are those of `Router`."""

    def __init__(
        self,
        namespace: str,
        data_dir: Path,
        config: str | None,
        machines: Sequence[NodePlace],
        storage_access: type[StorageAccess] | None,
        copies: Callable[[Path], Copies] | None,
    ) -> None:
        self.service: RouterService | None = None
        self.reason = ""  # why there is no service
        self.is_waiting = False  # for the machines that have the state
        self.raised_from: int | None = None  # the cluster version, if this start has had to raise it
        self.has_tried = asyncio.Event()
        self._namespace, self._storage_access = namespace, storage_access
        self._copies: Copies | None = None
        self._tasks = TaskRunner(ROUTER)
        try:
            parsed = None if config is None else Config.from_json(config)
            if copies is None:
                self._serve(RouterState.open(data_dir, namespace, parsed, machines, ray_session()))
            else:
                self._copies = copies(data_dir)
                self._tasks.spawn("start", self._recover(self._copies, parsed, machines))
        except (TimeTierError, OSError) as error:
            self._refuse(error)

    async def opened(self) -> RouterService:
        """Return the service, whose state may still be out of date. Raises Unavailable, Refused."""
        await self.has_tried.wait()
        if self.service is None:
            if self.is_waiting:
                raise Unavailable(self.reason or "the Router is starting", retry_after_s=RETRY_S)
            raise Refused(self.reason)
        return self.service

    async def confirmed(self) -> RouterService:
        """Return the service, once a majority has shown that its state is the newest. Raises Unavailable, Refused."""
        if self.service is not None and self.service.is_working:
            return self.service
        service = await self.opened()
        await service.commit(lambda state: None)
        return service

    async def stop(self) -> None:
        """Try to copy the last changes, and cancel all background tasks."""
        if self.service is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LAST_COPY_S):
                    await self.service.flush()
        self._tasks.cancel()
        if self.service is not None:
            self.service.sinks.stop()
            self.service.backups.stop()

    async def _recover(self, copies: Copies, config: Config | None, machines: Sequence[NodePlace]) -> None:
        while self.service is None:
            try:
                self._serve(await copies.open(self._namespace, config, machines, ray_session()))
            except Unavailable as error:
                if error.message != self.reason:
                    logger.warning("%s", error.message)
                self.reason, self.is_waiting = error.message, True
                self.has_tried.set()
                await asyncio.sleep(RETRY_S)
            except Exception as error:  # catch everything, or callers would wait forever
                self._refuse(error)
                return
        copies.keep_current(self._tasks, self.service.on_change)

    def _serve(self, state: RouterState) -> None:
        if former := state.settings.leave_old_cluster_version():
            self.raised_from = former
            logger.warning("%s", describe_forced_upgrade(former))
        self.service = RouterService(self._namespace, state, self._copies, self._storage_access, self._tasks)
        self.reason, self.is_waiting = "", False
        self.has_tried.set()

    def _refuse(self, error: Exception) -> None:
        self.service, self.reason, self.is_waiting = None, root_cause(error), False
        logger.error("the Router refuses to serve: %s", self.reason)
        self.has_tried.set()
