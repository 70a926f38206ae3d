"""A head start for a replica that has lost its data: it copies the files of a peer, its *donor* (`file_donor.py`).

It checks all blocks, and keeps only what is chosen (`upkeep/adoption.py`). All this comes before its new incarnation,
so no boot ever opens half a copy. Then `script.py` runs with both peers, and fetches only what is missing. If no peer
gives good files, that is everything.

Whole tables outlast a checkpoint, and a restart of either node: a database never changes one.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from typing import TypeVar, cast

import google_crc32c

from ....base.support.background_work import LONGEST_DELAY_S
from ....base.support.throttle import LEAST_SHARE
from ....errors import Corrupt, InvalidRequest, TimeTierError, Unavailable
from ....infra.scripting.drive import drive
from ....infra.transports.base import CallError
from ....model.messages import (
    AskCheckpoint,
    AskCheckpointPiece,
    CheckpointFiles,
    CheckpointPiece,
    Message,
    ReleaseCheckpoint,
    raise_failure,
)
from ...replica.state.copy_record import CopyRecord
from ...replica.upkeep.adoption import CopiedEngine, adopt_rows
from ..context import NodeContext
from ..copying import RETRY_S
from ..data_folder import DataFolder
from ..disk_space import DiskSpace
from .engine_files import EngineFiles
from .script import RejoinProgress, ask_boot_ids

logger = logging.getLogger(__name__)
M = TypeVar("M", bound=Message)

PIECE_BYTES = 2 << 20
BUSY_SHARE = 1 / 3  # of the time, at most, while the donor has clients
CALL_S, ATTEMPTS = 5.0, 6  # for one request while both peers vote; each attempt waits twice as long
MOST_COPIES = 8  # times the donor's size: if it rewrites its files that fast, rows are cheaper
MOST_VAIN_CHECKPOINTS = 20  # in a row, of which no table has arrived
SLICE_S = 0.001
CHECKED_BYTES_PER_S = 100e6  # for the time that remains, until the check has begun


class FileCopy:
    """The copies of one node. All methods are called on its event loop."""

    def __init__(
        self, node: NodeContext, folder: DataFolder, files: EngineFiles, disk: DiskSpace, wall_us: Callable[[], int]
    ) -> None:
        self.files = files
        self._node = node
        self._folder = folder
        self._disk = disk
        self._wall_us = wall_us
        self._progress = RejoinProgress()
        self._make_room: Callable[[int], Awaitable[None]]
        self.is_donor_busy = False  # whether it had clients at the last piece
        self._table_bytes = 0  # of all whole tables that have come from the present donor

    async def run(self, progress: RejoinProgress, make_room: Callable[[int], Awaitable[None]]) -> CopyRecord | None:
        """Prepare a learner's database, for `files.install`. None if no peer gives one. Raises OSError.

        `make_room`: removes the replica's former databases, if it has any, while room for so many bytes is lacking.
        """
        self._make_room = make_room
        node, self._progress = self._node, progress
        least_mb = node.config.rejoin_files_from_mb
        if least_mb is not None:
            earlier = await asyncio.to_thread(self.files.listed)
            for peer in sorted(node.peers(), key=lambda peer: earlier is not None and peer != earlier.donor):
                try:
                    return await self._adopt(await self._copy_from(peer, least_mb << 20))
                except OSError:
                    raise  # of its own disk, where rows would fail too
                except Exception as error:  # of any kind: the other peer, or rows, may work
                    logger.log(
                        logging.INFO if isinstance(error, InvalidRequest) else logging.WARNING,
                        "%s does not use the files of %s: %s",
                        *(node.name, node.peers()[peer], str(error)),
                        exc_info=not isinstance(error, TimeTierError),
                    )
        await asyncio.to_thread(self.files.discard)
        progress.bytes = progress.files_bytes = 0
        self.is_donor_busy = False
        return None

    # ------------------------------------------------------------ copying

    async def _copy_from(self, peer: int, least_bytes: int) -> CheckpointFiles:
        """Copy from one checkpoint after the other, until all files of one are here. Return that one."""
        self._table_bytes = vain = 0
        while True:
            before = self._table_bytes
            listed = await self._ask(peer, AskCheckpoint(least_bytes), CheckpointFiles)
            try:
                if await self._copy_checkpoint(listed):
                    return listed
            finally:
                self._release(listed, None)
            vain = vain + 1 if self._table_bytes == before else 0
            if vain >= MOST_VAIN_CHECKPOINTS or self._table_bytes > MOST_COPIES * self._progress.files_bytes:
                raise Unavailable("it replaces them faster than they arrive")
            await asyncio.sleep(RETRY_S)

    async def _copy_checkpoint(self, listed: CheckpointFiles) -> bool:
        """Return False if the donor has dropped the checkpoint."""
        if listed.cluster_version > self._node.topology.cluster_version:
            raise InvalidRequest("they may have the formats of a later cluster version")
        earlier, unchanged = await asyncio.to_thread(self.files.listed), set[str]()
        if earlier is not None and (earlier.donor, earlier.incarnation) == (listed.donor, listed.incarnation):
            unchanged = {name for name, _ in earlier.files.items() & listed.files.items()}
        kept = await asyncio.to_thread(self.files.expect, listed, unchanged)
        self._release(listed, sorted(kept))
        progress = self._progress
        progress.begin("files", listed.donor)
        progress.files_bytes, progress.bytes = sum(listed.files.values()), sum(listed.files[name] for name in kept)
        # The oldest tables first: they are the likeliest to be part of a later checkpoint too.
        for name in sorted(listed.files.keys() - kept, key=lambda name: (not name.endswith(".sst"), len(name), name)):
            await self._require_room(progress.files_bytes - progress.bytes)
            if not await self._copy_file(listed, name):
                return False
            self._table_bytes += listed.files[name] * name.endswith(".sst")
            self._release(listed, [name])
        return True

    async def _require_room(self, size: int) -> None:
        self._disk.measure()
        if self._disk.lacks_for_rejoin(size):
            await self._make_room(size)
        if lacking := self._disk.lacks_for_rejoin(size):
            mib = math.ceil(lacking / (1 << 20))
            raise Unavailable(f"they don't fit on its own disk beside storage.disk_reserve_mb, by {mib:,} MiB")

    async def _copy_file(self, listed: CheckpointFiles, name: str) -> bool:
        node, progress = self._node, self._progress
        size, offset, rate = listed.files[name], 0, (node.config.rejoin_mb_per_s or 0) << 20
        limit_bytes = min(PIECE_BYTES, rate // 4 or PIECE_BYTES)
        while offset < size:
            began = node.now()
            progress.note(progress.bytes / progress.files_bytes, began, progress.files_bytes / CHECKED_BYTES_PER_S)
            request = AskCheckpointPiece(listed.checkpoint, name, offset, limit_bytes)
            piece = await self._ask(listed.donor, request, CheckpointPiece)
            if (data := piece.data) is None:
                return False
            if not 0 < len(data) <= size - offset:
                raise Corrupt(f"{name} does not have the {size:,} bytes that were listed")
            await asyncio.to_thread(self.files.write, name, offset, data, offset + len(data) == size)
            offset += len(data)
            progress.bytes += len(data)
            node.counters.add("rejoin_file_bytes", len(data))
            self.is_donor_busy, took_s = piece.share < 1, node.now() - began
            await asyncio.sleep(max(_pause_s(took_s, piece.share), node.pause_after_copying_s(len(data))))
        return True

    def _release(self, listed: CheckpointFiles, names: list[str] | None) -> None:
        self._node.transport.send(self._node.peers()[listed.donor], ReleaseCheckpoint(listed.checkpoint, names))

    async def _ask(self, peer: int, message: Message, kind: type[M]) -> M:
        """Return a peer's response; wait for as long as the peer is away. Raises its refusal, or Unavailable."""
        node, reason = self._node, ""
        for attempt in range(ATTEMPTS):
            try:
                answer = await node.transport.call(node.peers()[peer], message, CALL_S * 2**attempt)
                raise_failure(answer)
                if not isinstance(answer, kind):
                    raise InvalidRequest(f"unexpected response: {type(answer).__name__}")
                if isinstance(answer, CheckpointPiece) and google_crc32c.value(answer.data or b"") != answer.crc:
                    raise Unavailable("a piece has changed on its way")
            except (CallError, Unavailable) as error:
                reason = str(error)
            else:
                return answer
            await asyncio.sleep(RETRY_S)
            await drive(ask_boot_ids(node.peers(), self._progress), node.transport)
        raise Unavailable(reason)

    # ------------------------------------------------------------ checking and adopting

    async def _adopt(self, listed: CheckpointFiles) -> CopyRecord:
        record = CopyRecord(listed.donor, listed.incarnation, listed.placed)
        engine = self._folder.open_incoming()
        try:
            with closing(self.files.check(engine, listed)) as blocks:
                await self._work("checking", listed.donor, blocks)
            rows = adopt_rows(cast(CopiedEngine, engine), record, self._node.topology.buckets, self._wall_us)
            await self._work("adopting", listed.donor, rows)
            engine.close()
        except (Exception, asyncio.CancelledError):
            engine.abandon()
            raise
        return record

    async def _work(self, phase: str, donor: int, work: Iterator[float]) -> None:
        """Do work in slices, on the event loop: a scan would hold the GIL in a thread too.

        This node has no clients. So it pauses only for those of a donor on the same machine.
        """
        node = self._node
        own, other = map(node.topology.addresses.get, (node.name, node.peers()[donor]))
        share = BUSY_SHARE if self.is_donor_busy and own and other and own.host == other.host else 1.0
        self._progress.begin(phase, donor)
        await asyncio.sleep(0)
        began = node.now()
        for done in work:
            if (now := node.now()) >= began + SLICE_S:
                self._progress.note(done, now)
                await asyncio.sleep(_pause_s(now - began, share))
                began = node.now()


def _pause_s(worked_s: float, share: float) -> float:
    return min(worked_s * (1 / max(share, LEAST_SHARE) - 1), LONGEST_DELAY_S)
