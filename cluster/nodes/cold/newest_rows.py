"""Answers `AskNewestRows`: the cold rows of a cache node's batch (`cache/reader/newest_rows.py`), in one message.

Blocks in memory are read on the event loop, the others by one job for each disk. The response waits only for quick
disks, and only until a deadline. Whatever it lacks, damaged blocks too, the reader then asks for block by block.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from ...errors import Corrupt, InvalidRequest, TimeTierError, Unavailable
from ...infra.transports.base import Reply
from ...model.blocks.block import checksum
from ...model.blocks.block_cache import BlockCache
from ...model.blocks.open_block import OpenBlock
from ...model.messages import AskNewestRows, BlockRead, NewestRows, RowColumns
from .context import ColdContext
from .disk_lanes import count_accesses
from .file_store import MAX_CACHED_BYTES

DEADLINE_S = 0.02
SLOW_S = 0.002  # for a read. Beside that, a message for each block costs little, and can be sent earlier.
_JOB_S = 0.001  # reads that take longer one after the other are shared among the disk's threads
_MAX_DECOMPRESSED_BYTES = 8 << 20  # for one message: other requests wait for some milliseconds
_MAX_READ_BYTES = 4 << 20  # that its jobs hold
_MAX_RESPONSE_BYTES = 4 << 20
_ROW_BYTES = 300  # that a row takes in the reader's memory, besides its key and value


class _Request:
    """A message and its rows so far. `jobs`: how many have not ended. `work`, `room`: bytes left of the limits.

    `repeats`: by the index of a block that is read from a disk, the later indices with the same block.
    """

    __slots__ = ("found", "is_over", "jobs", "message", "repeats", "reply", "room", "timer", "work")

    def __init__(self, message: AskNewestRows, reply: Reply) -> None:
        self.message = message
        self.reply = reply
        self.found: list[RowColumns | None] = [None] * len(message.blocks)
        self.repeats: dict[int, list[int]] = {}
        self.jobs = 0
        self.work, self.room = _MAX_DECOMPRESSED_BYTES, _MAX_RESPONSE_BYTES
        self.timer: asyncio.TimerHandle | None = None
        self.is_over = False

    @property
    def is_full(self) -> bool:
        return self.work <= 0 or self.room <= 0


class NewestRowsReader:
    """`threads`: of each lane for reads. `note_disk`: gets the start and the end of each job, by the node's clock."""

    def __init__(
        self, node: ColdContext, threads: int, blocks: BlockCache[OpenBlock], note_disk: Callable[[float, float], None]
    ) -> None:
        self._files = node.store
        self._lanes = node.reads
        self._threads = threads
        self._blocks = blocks
        self._counters = node.counters
        self._clock = node.clock
        self._note_disk = note_disk
        self._latencies_s: dict[int, float] = {}  # by disk, as last known: an idle one is as slow as it was

    def begin(self, message: AskNewestRows, reply: Reply) -> None:
        """Start to answer a message. Raises InvalidRequest."""
        if len(message.limits) != len(message.blocks) or min(message.limits, default=1) < 1:
            raise InvalidRequest("malformed AskNewestRows: each block needs a limit of 1 or more")
        if len(message.before) not in (0, len(message.blocks)):
            raise InvalidRequest("malformed AskNewestRows: each block needs a bound, or none has one")
        request = _Request(message, reply)
        on_disks = self._take_from_memory(request)
        if any(map(self._is_slow, on_disks)):
            self._end(request, has_slow_disk=True)
            return
        for disk, indices in on_disks.items():
            self._start_jobs(request, disk, indices)
        if request.jobs:
            request.timer = asyncio.get_running_loop().call_later(DEADLINE_S, self._end, request)
        else:
            self._end(request)

    def _take_from_memory(self, request: _Request) -> dict[int, list[int]]:
        """Take the rows that need no disk. Return the indices of the other blocks, by disk."""
        on_disks: dict[int, list[int]] = {}
        firsts: dict[tuple[str, int], int] = {}  # those, by place
        to_read = _MAX_READ_BYTES
        for index, read in enumerate(request.message.blocks):
            if request.is_full:
                break
            if (block := self._blocks.get(read.file, read.offset)) is not None:
                self._take(request, index, block)
            elif (first := firsts.get((read.file, read.offset))) is not None:
                request.repeats.setdefault(first, []).append(index)
            elif read.length <= MAX_CACHED_BYTES and (disk := self._files.disk_of(read.file)) is not None:
                # Not after a miss: the kernel begins to read what it lacks, and many such reads make the loop wait.
                is_idle = disk not in on_disks and not self._lanes.of(disk).waiting
                if is_idle and (data := self._files.cached_block(read.file, read.offset, read.length, read.crc)):
                    self._open(request, index, data)
                elif (to_read := to_read - read.length) >= 0:
                    on_disks.setdefault(disk, []).append(index)
                    firsts[read.file, read.offset] = index
        return on_disks

    def _is_slow(self, disk: int) -> bool:
        times = self._lanes.of(disk).times
        if latency_s := times.latency_s():
            self._latencies_s[disk] = latency_s
        return self._latencies_s.get(disk, 0.0) > SLOW_S or times.hanging_s() > DEADLINE_S

    def _start_jobs(self, request: _Request, disk: int, indices: list[int]) -> None:
        needed_s = len(indices) * self._latencies_s.get(disk, SLOW_S)
        jobs, began = min(math.ceil(needed_s / _JOB_S), len(indices), self._threads), self._clock()
        for its in (indices[first::jobs] for first in range(jobs)):
            reads = [request.message.blocks[index] for index in its]
            with suppress(Unavailable):  # its queue is full
                job = self._lanes.start(partial(self._read, reads, began + DEADLINE_S), disk=disk)
                job.add_done_callback(partial(self._on_read, request, its, began))
                request.jobs += 1

    def _read(self, reads: list[BlockRead], until: float) -> list[bytes | None]:
        """Return as many blocks as there is time for, checked. Runs in a thread."""
        found: list[bytes | None] = []
        for read in reads:
            if self._clock() > until:
                return found
            try:
                found.append(self._files.read_block(read.file, read.offset, read.length, read.crc))
            except TimeTierError:
                found.append(None)
        if self._clock() <= until:  # else one of them may have stalled, which a mean would hide
            count_accesses(len(found))
        return found

    def _on_read(
        self, request: _Request, indices: list[int], began: float, job: asyncio.Future[list[bytes | None]]
    ) -> None:
        self._note_disk(began, self._clock())
        blocks = [] if job.cancelled() or job.exception() else job.result()
        for index, data in zip(indices, blocks, strict=False):
            if data is not None and not (request.is_over or request.is_full):
                self._open(request, index, data)
        request.jobs -= 1
        if not request.jobs:
            self._end(request)

    def _open(self, request: _Request, index: int, data: bytes) -> None:
        read = request.message.blocks[index]
        try:
            block = OpenBlock(data, read.format)
        except Corrupt:
            return
        request.work -= block.decompressed
        self._counters.add("block_read_bytes", read.length)
        self._blocks.put(read.file, read.offset, block)
        self._take(request, index, block)
        for other in request.repeats.get(index, ()):
            if not request.is_full:
                self._take(request, other, block)

    def _take(self, request: _Request, index: int, block: OpenBlock) -> None:
        message, decompressed = request.message, block.decompressed
        before = message.before[index] if message.before else b""
        try:
            rows = block.newest_rows(message.blocks[index].owner, message.limits[index], before)
        except Corrupt:
            return
        request.work -= block.decompressed - decompressed
        request.room -= sum(map(len, rows[0])) + sum(map(len, rows[1])) + _ROW_BYTES * len(rows[0])
        if request.room >= 0:
            request.found[index] = rows

    def _end(self, request: _Request, *, has_slow_disk: bool = False) -> None:
        if request.is_over:
            return
        request.is_over = True
        if request.timer is not None:
            request.timer.cancel()
            request.timer = None
        self._counters.add("block_reads", len(request.found) - request.found.count(None))
        data = msgspec.msgpack.encode(request.found)
        request.reply(NewestRows(data, checksum(data), has_slow_disk))
