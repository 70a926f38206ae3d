"""What the cold nodes of disks (`service.py`) and of an object store (`object_service.py`) have in common."""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from ...base.support.counters import Counters
from ...base.support.task_runner import TaskRunner
from ...errors import Corrupt, InvalidRequest, Unavailable
from ...infra.transports.base import Reply
from ...model.blocks.block import FileIndex, checksum
from ...model.blocks.block_cache import BlockCache
from ...model.blocks.open_block import OpenBlock
from ...model.messages import DISK_LEAVES, BlockBytes, BlockRead, Disks, FileDetails, Files, Message, pack_i64, pack_u32
from ...model.placement.topology import Topology
from .file_store import FileEntry

FILE_OVERHEAD_BYTES = 1_700  # of a file: its schema, twice
_LEAVING = "its cold group is to be removed"

T = TypeVar("T")


class Decoding:
    """A block that is being read. `until`: how long a caller waits for it. `waiting`: for rows of an owner."""

    __slots__ = ("until", "waiting")

    def __init__(self, until: float) -> None:
        self.until = until
        self.waiting: list[tuple[BlockRead, Reply]] = []

    def fail(self, error: Exception) -> None:
        for _, reply in self.waiting:
            reply(error)


class BaseColdService(ABC):
    """Serves blocks, whole or cut to one owner: from the cache, or by one read for all who ask meanwhile.

    `block_cache_bytes`: size of the cache of open blocks, which serves readers of other owners in the same blocks; 0
    disables it. `clock`: monotonic seconds.
    """

    def __init__(
        self,
        name: str,
        group: int,
        topology: Topology,
        counters: Counters,
        block_cache_bytes: int,
        clock: Callable[[], float],
    ) -> None:
        self.name = name
        self.group = group
        self.topology = topology
        self.counters = counters
        self._clock = clock
        self._tasks = TaskRunner(name, clock)
        self._state, self._reason = "starting", ""
        self._decoded: BlockCache[OpenBlock] = BlockCache(block_cache_bytes)
        self._decoding: dict[tuple[str, int, int, int], Decoding] = {}

    def update(self, topology: Topology) -> None:
        """Use a new topology."""
        self.topology = topology

    def begin(self, message: Message, reply: Reply) -> bool:
        """Start to read one owner's part of a block. Return False for other messages. Raises what `handle` does."""
        if not isinstance(message, BlockRead) or not message.owner:
            return False
        self._require_serving()
        self.counters.add("block_reads")
        block = self._at_hand(message)
        if block is not None:
            reply(_part_of(block, message))
        else:
            self._wait_for(self._decode(message), message, reply)
        return True

    # ------------------------------------------------------------ what differs

    @abstractmethod
    def _read_checked(
        self, message: BlockRead, then: Callable[[bytes], T], wanted: Decoding
    ) -> asyncio.Future[T | Corrupt | Unavailable]:
        """Start to read and check a block; return the result of `then` on its bytes. Raises Corrupt, Unavailable."""

    @abstractmethod
    def _note_damage(self, message: BlockRead, error: Corrupt) -> None:
        """Record that a block is damaged or missing."""

    def _at_hand(self, message: BlockRead) -> OpenBlock | None:
        """Return a block if that needs no waiting."""
        return self._decoded.get(message.file, message.offset)

    def _wait_for(self, decoding: Decoding, message: BlockRead, reply: Reply) -> None:
        decoding.waiting.append((message, reply))

    # ------------------------------------------------------------ blocks

    async def _read_block(self, message: BlockRead) -> BlockBytes:
        """Return a whole block. Raises Corrupt, InvalidRequest, Unavailable."""
        self._require_serving()
        self.counters.add("block_reads")
        found: bytes | Corrupt | Unavailable
        try:
            found = await self._read_checked(message, bytes, Decoding(self._deadline(message)))
        except Corrupt as error:
            found = error
        return BlockBytes(self._result_or_raise(message, found))

    def _decode(self, message: BlockRead) -> Decoding:
        """Read and decode a block; concurrent requests for the same block share one read."""
        place = message.file, message.offset, message.length, message.crc
        until = self._deadline(message)
        decoding = self._decoding.get(place)
        if decoding is None:
            decoding = Decoding(until)
            decode = partial(OpenBlock, format=message.format)
            try:
                answer = self._read_checked(message, decode, decoding)
            except Corrupt as error:
                self._result_or_raise(message, error)
                raise
            self._decoding[place] = decoding
            answer.add_done_callback(partial(self._finish_decoding, message, decoding, self._clock()))
        decoding.until = max(decoding.until, until)
        return decoding

    def _finish_decoding(
        self,
        message: BlockRead,
        decoding: Decoding,
        began: float,
        answer: asyncio.Future[OpenBlock | Corrupt | Unavailable],
    ) -> None:
        """Keep a decoded block, and respond to all requests that wait for it."""
        del self._decoding[message.file, message.offset, message.length, message.crc]
        try:
            block = self._result_or_raise(message, answer.result())
        except asyncio.CancelledError:
            decoding.fail(Unavailable(f"{self.name} does not serve: stopped"))
        except Exception as error:
            decoding.fail(error)
        else:
            self._decoded.put(message.file, message.offset, block, has_parts=message.has_parts)
            for request, reply in decoding.waiting:
                reply(_part_of(block, request))

    def _deadline(self, message: BlockRead) -> float:
        """Return the time, by `clock`, at which the caller stops waiting for a block."""
        return self._clock() + message.timeout_ms / 1_000 if message.timeout_ms else math.inf

    def _result_or_raise(self, message: BlockRead, found: T | Corrupt | Unavailable) -> T:
        """Return the result of a read, or raise its error."""
        if isinstance(found, Corrupt):
            self.counters.add("crc_failures")
            self._note_damage(message, found)
            raise found
        if isinstance(found, Unavailable):
            self.counters.add("abandoned_reads")
            raise found
        self.counters.add("block_read_bytes", message.length)
        return found

    # ------------------------------------------------------------ refusals

    def _require_serving(self) -> None:
        if self._state != "serving":
            raise Unavailable(f"{self.name} does not serve: {self._reason or self._state}")

    def _require_staying(self) -> None:
        if self.topology.is_leaving(self.group):
            raise Unavailable(f"{self.name} accepts no new files: {_LEAVING}")

    def _require_under_way(self, restore: str) -> None:
        """Refuse the files of a restore that has ended: their items may have been erased since. Any thread may ask."""
        restoring = self.topology.restoring
        if restore and (restoring is None or restoring.restore != restore):
            raise Unavailable(f"{self.name} knows of no restore {restore} that is under way")

    def _unless_leaving(self, disks: Disks) -> Disks:
        """Return the response to `AskDisks`: no disk accepts files if the group is to be removed."""
        if not self.topology.is_leaving(self.group):
            return disks
        count = len(disks.states)
        return Disks(bytes([DISK_LEAVES]) * count, pack_i64([0] * count), [_LEAVING] * count)

    def _unsupported(self, message: Message) -> InvalidRequest:
        return InvalidRequest(f"{self.name} is a cold node: it does not support {type(message).__name__} messages")


def _part_of(block: OpenBlock, message: BlockRead) -> BlockBytes | Corrupt:
    try:
        part = block.columns_of(message.owner)
    except Corrupt as error:
        return error
    return BlockBytes(part, True, checksum(part))


def listing_of(entries: Sequence[FileEntry], more: bool) -> Files:
    """Return the response to `FileList`."""
    return Files(
        names=[entry.name for entry in entries],
        sizes=pack_i64([entry.size for entry in entries]),
        ages_s=pack_i64([entry.age_s for entry in entries]),
        more=more,
    )


def facts_of(size: int, disk: int, index: FileIndex) -> FileDetails:
    """Return the response to `FileInfo`."""
    buckets = sorted({entry.bucket for entry in index.blocks})
    block_bytes = sum(block.length for block in index.blocks)
    return FileDetails(size, disk, index.table, pack_u32(buckets), len(index.blocks), block_bytes)
