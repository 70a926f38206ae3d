"""Raises an alarm if the cluster does not own its prefixes in object stores; see `sink/ownership.py`.

Safety does not depend on this check, because each run of the sink makes its own.

The watch also records the stamp of a new data folder as soon as its node has started. That can't be left to the sink,
because a second machine may be replaced before the next run.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from ...cluster.base.node_names import group_of, is_node
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.infra.scripting.drive import drive
from ...cluster.infra.scripting.view import View
from ...cluster.infra.transports.base import Transport
from ...cluster.model.placement.topology import Topology
from ...cluster.operations.sink.ownership import NotOwner, check_prefix, follow_folders
from ...cluster.operations.sink.settings import SinkSettings

CHECK_S = 60.0  # two GETs each time
FOLLOW_S = 1.0  # while a node of storage group 0 is silent
_CALLS = SinkSettings(call_timeout_s=5.0, write_timeout_s=5.0)

logger = logging.getLogger(__name__)


class PrefixWatch:
    """Checks who owns the cluster's prefixes. `connect`: as `StorageAccess.connect`.

    `has_backups`: whether backups are configured, which depend on the stamps, too
    (`cluster/operations/backup/archive/writer.py`).
    """

    def __init__(
        self,
        topology: Callable[[], Topology],
        connect: Callable[[], contextlib.AbstractAsyncContextManager[tuple[View, Transport]]],
        has_backups: Callable[[], bool] = lambda: False,
    ) -> None:
        self._topology = topology
        self._connect = connect
        self._has_backups = has_backups
        self._reasons: dict[str, str] = {}
        self._checking = asyncio.Lock()  # two claims of an empty prefix would disturb each other
        self._has_started = asyncio.Event()

    @property
    def alarm(self) -> str:
        """Why the cluster may not write where its new blocks belong; "" if it may, or that is unknown."""
        prefix = self._topology().goal_prefix
        return "" if prefix is None else self._reasons.get(prefix.url, "")

    def note_start(self, node: str) -> None:
        """Note that a node has registered: its folder may be a new one."""
        if is_node(node) and group_of(node) == ("storage", 0):
            self._has_started.set()

    async def check(self) -> dict[str, str]:
        """Claim empty prefixes. Return by URL why the cluster is not the owner, "" if it is. Raises Unavailable."""
        reasons: dict[str, str] = {}
        async with self._checking:
            for group, url in self._prefixes().items():
                try:
                    async with self._connect() as (view, transport):
                        await drive(check_prefix(view, _CALLS, group), transport)
                    reasons[url] = ""
                except NotOwner as error:
                    reasons[url] = error.message
                    if error.message != self._reasons.get(url):
                        logger.warning("%s", error.message)
            self._reasons = reasons
        return reasons

    def keep_checking(self, tasks: TaskRunner) -> None:
        """Start the tasks that check regularly, and follow the folders."""
        soon_s = CHECK_S / 6  # a restarted Router knows of no alarm
        tasks.repeat("prefix-owner", self._update_alarm, after_s=soon_s, backoff=Backoff(soon_s, CHECK_S))
        tasks.repeat("folder-stamps", self._record_stamps, wake=self._has_started, backoff=Backoff(FOLLOW_S, FOLLOW_S))

    async def _update_alarm(self) -> float:
        await self.check()
        return CHECK_S if self._reasons else CHECK_S / 6

    async def _record_stamps(self) -> float:
        self._has_started.clear()
        if not (self._prefixes() or self._has_backups()):
            return CHECK_S
        async with self._connect() as (view, transport):
            return CHECK_S if await drive(follow_folders(view, _CALLS), transport) else FOLLOW_S

    def _prefixes(self) -> dict[int, str]:
        return {one.start: one.prefix.url for one in self._topology().placements if one.prefix is not None}
