"""The donor's side of a rejoin by files (`file_copy.py`): it keeps one checkpoint, and sets the pace.

A checkpoint pins deleted values and their space, so nothing waits for it. It is dropped at the end of each sweep, when
the disk needs room, when its learner is silent, and at a start. The learner then asks for another one.
"""

from __future__ import annotations

import asyncio
import logging

import google_crc32c

from ...base.support.throttle import IDLE_S
from ...errors import InvalidRequest, Unavailable
from ...model.messages import (
    AskCheckpoint,
    AskCheckpointPiece,
    CheckpointFiles,
    CheckpointPiece,
    Message,
    ReleaseCheckpoint,
)
from ..replica.paxos.member import VOTING
from .context import NodeContext
from .disk_space import DiskSpace
from .life_cycle import LifeCycle
from .rejoin.engine_files import EngineFiles
from .rejoin.file_copy import BUSY_SHARE, PIECE_BYTES
from .steps import Steps

logger = logging.getLogger(__name__)

TASK = "checkpoint"
LEASE_S = 60.0  # without a request, until the checkpoint is dropped
LOOK_S = 0.1
BUSY_PIECE_BYTES = 1 << 20  # a client's request may wait while the event loop sends one


class FileDonor:
    """The checkpoints of one node. All methods are called on its event loop."""

    def __init__(
        self, node: NodeContext, life_cycle: LifeCycle, steps: Steps, disk: DiskSpace, files: EngineFiles
    ) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._disk = disk
        self._files = files
        self._changing = asyncio.Lock()
        self._listed: CheckpointFiles | None = None
        self._is_used = False
        self._made = 0
        self._asked_at = 0.0

    def start(self) -> None:
        """Remove the checkpoint that an earlier process has left."""
        if self._files.has_checkpoint():
            self._node.tasks.repeat(TASK, self._look)

    async def answer(self, message: AskCheckpoint | AskCheckpointPiece | ReleaseCheckpoint) -> Message | None:
        """Respond to a learner. Raises InvalidRequest if this node gives no files, Unavailable if not at present."""
        self._asked_at = self._node.now()
        try:
            if isinstance(message, AskCheckpointPiece):
                return await self._piece(message)
            async with self._changing:
                if isinstance(message, AskCheckpoint):
                    return await self._make(message.least_bytes)
                await self._release(message)
                return None
        except OSError as error:
            logger.warning("%s can't give its files to a peer: %s", self._node.name, str(error))
            raise InvalidRequest(f"it can't link or read them: {error}") from None

    async def drop(self) -> None:
        """Remove the checkpoint, also one that is being made. Raises Unavailable."""
        try:
            async with self._changing:
                await self._remove()
        except OSError as error:
            raise Unavailable(f"the removal of a checkpoint, which fails: {error}") from None

    async def _remove(self) -> None:
        self._listed = None
        await asyncio.to_thread(self._files.release, None)

    async def _look(self) -> float | None:
        if self._changing.locked():
            return LOOK_S
        if self._listed is not None and not self._why_unfit() and self._node.now() < self._asked_at + LEASE_S:
            return LOOK_S
        await self.drop()
        return None

    def _why_unfit(self) -> str:
        """Return why this node gives no files; "" if it does."""
        if self._disk.warning or self._disk.full or self._disk.compaction_needs:
            return "its disk is nearly full"
        if self._node.topology.restoring is not None:
            return "the cluster is being restored"
        if (replica := self._life_cycle.replica) is None:
            return "its database is closed"
        moves = replica.handover
        if (moves.rebalancing is not None and not moves.rebalancing.done) or moves.missing or moves.has_moved_rows:
            return "buckets are moving"
        return "it has a quarantine" if len(replica.core.quarantine) else ""

    async def _make(self, least_bytes: int) -> CheckpointFiles:
        if self._listed is not None and not self._is_used:
            return self._listed  # it has taken longer than the learner has waited
        await self._remove()
        self._disk.measure()  # the last checkpoint may have been what filled it
        node, replica, engine = self._node, self._life_cycle.replica, self._life_cycle.engine
        if replica is None or engine is None or replica.state != VOTING:
            raise Unavailable(f"{node.name} does not vote")
        if reason := "it has little data" if engine.size_bytes() < least_bytes else self._why_unfit():
            raise InvalidRequest(reason)
        step, placed = self._steps.of(replica), replica.handover.version
        step(lambda r: r.core.meta_rows.save_all())
        step(lambda r: r.core.engine.commit())
        node.tasks.repeat(TASK, self._look)
        listed = await asyncio.to_thread(self._files.make_checkpoint, engine)
        if step(lambda r: r.handover.version) != placed or self._why_unfit():
            raise Unavailable(f"the state of {node.name} has changed meanwhile")
        self._made += 1
        listed.checkpoint = f"{replica.core.boot_id} {self._made}"
        listed.donor, listed.incarnation, listed.placed = node.number, node.identity.incarnation, placed
        listed.cluster_version = node.topology.cluster_version
        self._listed, self._is_used, self._asked_at = listed, False, node.now()
        return listed

    def _use(self, checkpoint: str) -> dict[str, int] | None:
        """Return the files of a checkpoint; None if it is gone."""
        if self._listed is None or self._listed.checkpoint != checkpoint:
            return None
        self._is_used = True
        return self._listed.files

    async def _release(self, message: ReleaseCheckpoint) -> None:
        if (files := self._use(message.checkpoint)) is None:
            return
        if message.names is None:
            await self._remove()
        else:
            await asyncio.to_thread(self._files.release, [name for name in message.names if name in files])

    async def _piece(self, message: AskCheckpointPiece) -> CheckpointPiece:
        if (files := self._use(message.checkpoint)) is None:
            return CheckpointPiece(None)
        left = files.get(message.name, 0) - message.offset
        if min(left, message.limit_bytes) <= 0 or message.offset < 0:
            raise InvalidRequest(f"its checkpoint has no such piece of a file {message.name!r}")
        background, now = self._node.background, self._node.now()
        is_busy = background.throttle.has_request_since(now - IDLE_S)
        share = min(BUSY_SHARE, background.throttle.share(now)) if is_busy else 1.0
        size = min(left, message.limit_bytes, BUSY_PIECE_BYTES if is_busy else PIECE_BYTES)
        try:
            async with background.job(0.0):  # the learner pauses, for its own work and the network's too
                data = await asyncio.to_thread(self._files.read, message.name, message.offset, size)
        except OSError:
            if self._use(message.checkpoint) is None:
                return CheckpointPiece(None)
            raise
        return CheckpointPiece(data, google_crc32c.value(data), share)
