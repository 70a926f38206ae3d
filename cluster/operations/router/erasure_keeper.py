"""Sees to it that the records of erased owners outlast the storage tier.

They go to each folder of backups that the cluster knows, and to the Router's own folder: a storage group that loses its
majority may lose an erasure together with its record, and then the backup from survivors asks here.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import cached_property
from typing import TYPE_CHECKING

from ...access.catalog.erasure_records import OUTSIDE_S, THE_ROUTER, erased_timeline
from ...access.requests.single_calls import read_version
from ...base.support.backoff import Backoff
from ...base.support.task_runner import TaskRunner
from ...errors import TimeTierError, Unavailable
from ...infra.scripting.drive import drive
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from .state.router_state import RouterState

if TYPE_CHECKING:
    from ..backup.archive.erasure_folders import RecordFolder, RecordFolders
    from ..backup.archive.target import Target

RETRY_S = 30.0
_MAX_WAIT_S = 240.0  # while nobody waits

logger = logging.getLogger(__name__)


class ErasureKeeper:
    """`connect`: yields what scripts need. The code of backups is loaded only once there is a record."""

    def __init__(
        self, state: RouterState, connect: Callable[[], AbstractAsyncContextManager[tuple[View, Transport]]]
    ) -> None:
        self._state = state
        self._connect = connect
        self._lacking: dict[str, str] = {}
        self._spread = 0  # the version of the records that all folders had

    async def spread(self, timeout_s: float = OUTSIDE_S) -> dict[str, str]:
        """Write the records that are missing anywhere. Return by place why some still are. Raises TimeTierError."""
        async with self._connect() as (view, transport):
            lacking, own = await asyncio.gather(
                self._of_backups.update(view, transport, timeout_s, self._state.config.backup.uri),
                self._update_own(view, transport, timeout_s),
            )
        lacking |= own
        for place in lacking.keys() - self._lacking.keys():
            logger.warning("%s lacks records of erased owners, and gets them later: %s", place, lacking[place])
        self._lacking = lacking
        return lacking

    def keep_following(self, tasks: TaskRunner, *, at_once: bool = False) -> None:
        """Start the task."""
        after_s = 0.0 if at_once else RETRY_S
        tasks.repeat("erasure-records", self.follow, after_s=after_s, backoff=Backoff(RETRY_S, RETRY_S))

    async def follow(self) -> float:
        """Make up for an erasure that has not called `spread`, and for folders that were away. Return the pause."""
        with suppress(Unavailable):  # an outage has its own alarm
            async with self._connect() as (view, transport):
                version = await drive(read_version(view, erased_timeline(view), view.settings.timeout_s), transport)
            if version != self._spread or self._lacking:
                await self.spread(_MAX_WAIT_S)
                self._spread = version
        return RETRY_S

    async def records(self) -> tuple[dict[bytes, bytes], list[str]]:
        """Return `read_records` of the Router's folder. It needs no storage node. Raises Unavailable."""
        from ..backup.archive.erasure_files import read_records
        from ..backup.archive.leases import cluster_tag

        return await self._own.call(lambda target: read_records(target, cluster_tag(self._state.cluster_id)))

    async def _update_own(self, view: View, transport: Transport, timeout_s: float) -> dict[str, str]:
        try:
            async with asyncio.timeout(timeout_s):
                await self._own.update(view, transport)
        except TimeoutError:
            return {THE_ROUTER: "writing them takes long"}
        except TimeTierError as error:
            return {THE_ROUTER: error.message}
        return {}

    @cached_property
    def _of_backups(self) -> RecordFolders:
        from ..backup.archive.erasure_folders import RecordFolders

        return RecordFolders()

    @cached_property
    def _own(self) -> RecordFolder:
        from ..backup.archive.erasure_folders import RecordFolder
        from ..backup.archive.target import Target

        @contextmanager
        def opened() -> Iterator[Target]:
            with self._state.store.folder.entered() as anchor:
                yield Target.of(str(anchor))

        return RecordFolder(opened, is_private=True)
