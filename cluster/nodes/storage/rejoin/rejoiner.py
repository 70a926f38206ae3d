"""The two stages of a node's rejoin: it begins a new incarnation, whose first boots then learn from the peers.

`life_cycle.py` calls them in its states `AWAITING_PEERS` and `LEARNING`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from ....infra.scripting.drive import drive
from ....model.messages import BootIds
from ....model.placement.rebalancing import Rebalancing
from ..context import NodeContext
from ..copying import ReplicaStep
from ..data_folder import DataFolder
from ..disk_space import DiskSpace
from .file_copy import FileCopy
from .former_databases import FormerDatabases
from .script import Rejoin, RejoinProgress, ask_boot_ids

logger = logging.getLogger(__name__)


class Rejoiner:
    """The rejoins of one node. All methods are called on its event loop.

    `progress`: of the present one; None if no data is lost. `former`: the databases that rejoins have left behind.
    """

    def __init__(
        self,
        node: NodeContext,
        data_folder: DataFolder,
        file_copy: FileCopy | None,
        disk: DiskSpace,
        apply_rebalancing: Callable[[Rebalancing], None],
    ) -> None:
        """`file_copy`: None if the engine has no files.

        `apply_rebalancing`: applies a state of the rebalancing that a peer knows, before the replica copies lost data.
        """
        self.progress: RejoinProgress | None = None
        self.former = FormerDatabases(node, data_folder, disk)
        self._node = node
        self._identity = node.identity
        self._data_folder = data_folder
        self._file_copy = file_copy
        self._disk = disk
        self._apply_rebalancing = apply_rebalancing
        self._lost_at = node.now()
        self._has_files = False

    def note_loss(self, reason: str) -> RejoinProgress:
        """Record that a rejoin begins. Return its progress."""
        self._node.counters.add("rejoins")
        self._lost_at = self._node.now()
        self.progress = RejoinProgress(reason=reason)
        return self.progress

    async def begin_incarnation(self, progress: RejoinProgress, begin_boot: Callable[[], None], retry_s: float) -> None:
        """Begin an incarnation with a number that no peer has seen, and its first boot. The engine must be closed.

        This waits until all peers vote: only they have what was lost. After any error it begins anew.
        """
        while True:
            try:
                await asyncio.to_thread(self._identity.lose_data)
                incarnation = await self._prepare_incarnation(progress, retry_s)
                await asyncio.to_thread(self._identity.begin_incarnation, incarnation)
                begin_boot()
                return
            except Exception as error:
                progress.reason = str(error)
                logger.warning(
                    "%s can't start to rejoin its group yet, and retries: %s", self._node.name, progress.reason
                )
            await asyncio.sleep(retry_s)

    async def _prepare_incarnation(self, progress: RejoinProgress, retry_s: float) -> int:
        """Return the number of the next incarnation. Its engine is then missing, or made of a peer's files."""
        while True:
            incarnation, _ = await self._free_incarnation(progress)
            make_room = partial(self.former.make_room, incarnation)
            if self._disk.lacks_for_rejoin():
                await make_room()
            if self._file_copy is None or (copy := await self._file_copy.run(progress, make_room)) is None:
                return incarnation
            incarnation, boot_ids = await self._free_incarnation(progress)  # hours may have passed
            states = [answer.rebalancing for answer in boot_ids if answer.rebalancing is not None]
            if copy.placed == max([state.version for state in states], default=0):
                break
            await asyncio.sleep(retry_s)  # buckets have begun to move; the donor may not know it yet
        for state in states:
            self._apply_rebalancing(state)  # by an earlier state, it might delete buckets that have come back since
        await asyncio.to_thread(self._file_copy.files.install, self._data_folder.folder_of(incarnation))
        self._node.counters.add("rejoins_by_files")
        return incarnation

    async def _free_incarnation(self, progress: RejoinProgress) -> tuple[int, list[BootIds]]:
        """Return a number that no peer has seen, and their responses. Remove what an earlier attempt has left there."""
        progress.begin("asking")
        boot_ids = await drive(ask_boot_ids(self._node.peers(), progress), self._node.transport)
        noted = [boot_id[1] for answer in boot_ids for boot_id in answer.noted if boot_id[0] == self._node.number]
        incarnation = max(noted, default=1) + 1
        assert not self._identity.incarnation, "An engine is replaced only after its loss is durable"
        await asyncio.to_thread(self._data_folder.remove, incarnation)
        return incarnation, boot_ids

    async def learn(self, step: ReplicaStep) -> bool:
        """Copy the data, in one boot. Return False if buckets have moved since it copied a peer's files."""
        progress = self.progress = self.progress or RejoinProgress()  # after a restart there is none
        peers = self._node.peers()
        self._has_files = step(lambda r: r.learning.copy is not None)
        # Otherwise messages of a peer's old boot, which the other peer knows to be over, could be accepted here again.
        boot_ids = await drive(ask_boot_ids(peers, progress), self._node.transport)
        step(lambda r: r.note_boot_ids([boot_id for answer in boot_ids for boot_id in (answer.boot_id, *answer.noted)]))
        is_busy = self._file_copy is not None and self._file_copy.is_donor_busy
        rejoin = Rejoin(step, self._node.now, peers, self._node.pause_after_copying_s, progress, is_busy=is_busy)
        await drive(rejoin.fence(), self._node.transport)
        if not await drive(rejoin.agree(self._apply_rebalancing), self._node.transport):
            return False
        await drive(rejoin.script(), self._node.transport)
        step(lambda r: r.learning.forget_positions())
        return True

    def note_end(self) -> None:
        """Record that the rejoin is complete and durable."""
        self.progress = None
        how = "files" if self._has_files else "rows"
        took_s = self._node.now() - self._lost_at
        logger.warning("%s has copied its data in %.1f s, and votes again (by %s)", self._node.name, took_s, how)
