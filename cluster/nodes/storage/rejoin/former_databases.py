"""The databases of a node's earlier incarnations. They may have the last copy of something, so they go last."""

from __future__ import annotations

import asyncio
import logging
import math

from ....infra.scripting.drive import drive
from ..context import NodeContext
from ..data_folder import DataFolder
from ..disk_space import DiskSpace
from .peer_agreement import until_peers_agree

logger = logging.getLogger(__name__)

TASK = "old-databases"


class FormerDatabases:
    """Those of one node. All methods are called on its event loop. `has_failed`: their last removal has."""

    def __init__(self, node: NodeContext, data_folder: DataFolder, disk: DiskSpace) -> None:
        self.has_failed = False
        self._node = node
        self._data_folder = data_folder
        self._disk = disk
        self._is_making_room = False

    def exist(self) -> bool:
        """Return whether there is one before the present incarnation."""
        return self._data_folder.has_engines_before(self._node.identity.incarnation)

    async def remove(self) -> None:
        """Remove them. The present incarnation must have all data."""
        await self._remove_before(self._node.identity.incarnation)

    def check_room(self) -> None:
        """Begin to make room for a learner that copies rows and lacks it."""
        incarnation = self._node.identity.incarnation
        if self._disk.lacks_for_rejoin() and not self._is_making_room and self._can_make_room(incarnation):
            self._node.tasks.spawn(TASK, self.make_room(incarnation))

    async def make_room(self, incarnation: int, size: int = 0) -> None:
        """Remove those before an incarnation that does not vote yet, once the peers have all that they had.

        They stay if room for `size` further bytes is freed elsewhere meanwhile.
        """
        if not self._can_make_room(incarnation):
            return
        self._is_making_room = True
        try:
            agreement = until_peers_agree(self._node.peers(), lambda: self._disk.lacks_for_rejoin(size) > 0)
            if await drive(agreement, self._node.transport):
                logger.warning("%s removes its old database to make room for the copy", self._node.name)
                await self._remove_before(incarnation)
                self._disk.measure()
        finally:
            self._is_making_room = False

    def why_short_of_room(self) -> str:
        """Return what a rejoin waits for, if it is short of disk space."""
        if self._is_making_room:
            return (
                "it needs the room of its old database, and waits until its peers have caught up with each other and "
                "have no lost timelines, or until you free room on its disk"
            )
        if not (lacking := self._disk.lacks_for_rejoin()):
            return ""
        return (
            f"its copy has stopped above storage.disk_reserve_mb: free {math.ceil(lacking / (1 << 20)):,} MiB on its "
            "disk, and as much as it has yet to copy"
        )

    def _can_make_room(self, incarnation: int) -> bool:
        return not self.has_failed and self._data_folder.has_engines_before(incarnation)

    async def _remove_before(self, first_kept: int) -> None:
        has_failed = False
        for incarnation in range(1, first_kept):
            try:
                await asyncio.to_thread(self._data_folder.remove, incarnation)
            except OSError as error:
                logger.warning(
                    "%s can't remove its old database of incarnation %d: %s", self._node.name, incarnation, error
                )
                has_failed = True
        self.has_failed = has_failed
