"""Raises an alarm if the cluster does not own its prefixes in object stores; see `cluster/sink/ownership.py`.

Safety does not depend on this check, because each run of the sink makes its own.

The watch also records the stamp of a new data folder as soon as its node has started. That can't be left to the sink,
because a second machine may be replaced before the next run.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from ...cluster.carriers.base import Carrier
from ...cluster.errors import TimeTierError
from ...cluster.placement.topology import Topology
from ...cluster.scripting.drive import drive
from ...cluster.scripting.view import View
from ...cluster.sink.ownership import NotOwner, check_prefix, follow_folders
from ...cluster.sink.settings import SinkSettings

CHECK_S = 60.0  # two GETs each time
FOLLOW_S = 1.0  # while a node of storage group 0 is silent
_CALLS = SinkSettings(call_timeout_s=5.0, write_timeout_s=5.0)

logger = logging.getLogger(__name__)


class PrefixWatch:
    """Checks who owns the cluster's prefixes. `connect`: as `StorageAccess.connect`.

    `has_backups`: whether backups are configured, which depend on the stamps, too (`cluster/backup/writer.py`).
    """

    def __init__(
        self,
        topology: Callable[[], Topology],
        connect: Callable[[], contextlib.AbstractAsyncContextManager[tuple[View, Carrier]]],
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
        if node.startswith("storage-0-"):
            self._has_started.set()

    async def check(self) -> dict[str, str]:
        """Claim empty prefixes. Return by URL why the cluster is not the owner, "" if it is. Raises Unavailable."""
        reasons: dict[str, str] = {}
        async with self._checking:
            for group, url in self._prefixes().items():
                try:
                    async with self._connect() as (view, carrier):
                        await drive(check_prefix(view, _CALLS, group), carrier)
                    reasons[url] = ""
                except NotOwner as error:
                    reasons[url] = error.message
                    if error.message != self._reasons.get(url):
                        logger.warning("%s", error.message)
            self._reasons = reasons
        return reasons

    async def keep_checking(self) -> None:
        """Check regularly, and follow the folders. Runs forever."""
        await asyncio.gather(self._keep_alarm(), self._keep_stamps())

    async def _keep_alarm(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S if self._reasons else CHECK_S / 6)  # a restarted Router knows of no alarm
            with contextlib.suppress(TimeTierError):  # unreachable nodes and stores have their own alarms
                await self.check()

    async def _keep_stamps(self) -> None:
        while True:
            self._has_started.clear()
            is_complete = not (self._prefixes() or self._has_backups())
            if not is_complete:
                with contextlib.suppress(TimeTierError):
                    async with self._connect() as (view, carrier):
                        is_complete = await drive(follow_folders(view, _CALLS), carrier)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S if is_complete else FOLLOW_S):
                    await self._has_started.wait()

    def _prefixes(self) -> dict[int, str]:
        return {one.start: one.prefix.url for one in self._topology().placements if one.prefix is not None}
