"""A cold node with disks: serves blocks, stores files, repairs itself from its peers.

Disks are slow and may hang, so all I/O runs in threads, and each disk has its own, in lanes: reads share `read_threads`
threads behind a bounded queue, everything else has one thread, so neither a long file nor another disk delays a read.

A request for a block whose checksum is wrong, or whose file is missing or truncated, fails with Corrupt (the reader
continues with the next replica), and the damage joins the *repair queue* (`repair_queue.py`).
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from ...base.status.nodes import ColdStatus
from ...base.support.background_work import LONGEST_DELAY_S, BackgroundWork
from ...base.support.counters import Counters
from ...base.support.folder_size import FolderSize, folder_size
from ...errors import Corrupt, InvalidRequest, TimeTierError, Unavailable
from ...infra.scripting.rate_limits import TokenBucket
from ...infra.transports.base import Reply, Transport, call_fast_path
from ...infra.transports.connection import host_id
from ...model.blocks.block import checksum
from ...model.blocks.open_block import OpenBlock
from ...model.config import defaults
from ...model.messages import (
    AskDisks,
    AskFilePaths,
    AskMarkers,
    AskNewestRows,
    AskSpace,
    BlockRead,
    DiskList,
    DiskReplace,
    DiskRetry,
    FileDetails,
    FileInfo,
    FileList,
    FilePaths,
    FilePiece,
    FileRead,
    FileRemove,
    FileWrite,
    FileWritten,
    Message,
    Ping,
    Pong,
    PutMarker,
    ScrubNow,
    SpaceUsed,
    Status,
    StatusRequest,
)
from ...model.placement.topology import Topology
from .base_service import FILE_OVERHEAD_BYTES, BaseColdService, Decoding, facts_of, listing_of
from .context import ColdContext
from .disk import Disk
from .disk_lanes import DiskLanes
from .disk_manager import DiskManager
from .disk_markers import DiskOwner
from .fence import EpochFence
from .file_store import FileStore, check_name
from .file_system import FileSystem, SystemFiles
from .newest_rows import NewestRowsReader
from .repair import MISSING, Repair
from .repair_queue import RepairQueue
from .scrubber import Scrubber, ScrubSettings

MAX_QUEUED_READS = 1_024
MAX_QUEUED_WRITES = 64

MAX_FILES = 2_000  # a disk with more is not walked for `AskSpace`: the node's index of files is used
_DATA_SUFFIXES = (".arrow", ".part")
_ROUNDING_BYTES = 2_048  # half a block of the file system

logger = logging.getLogger(__name__)
T = TypeVar("T")


class ColdService(BaseColdService):
    """One replica of a cold group (see `cluster/nodes/service.py` for the methods).

    `folder`: its data folder, with a folder for each of its `disks`. `read_threads`: concurrent block reads.
    `scrub`: when all files are read and checked; None for never.
    """

    def __init__(
        self,
        name: str,
        group: int,
        replica: int,
        folder: Path | str,
        topology: Topology,
        transport: Transport,
        *,
        disks: int,
        read_threads: int,
        counters: Counters,
        disk_dirs: Sequence[Path] | None = None,
        disk_timeout_s: float = defaults.COLD_DISK_TIMEOUT_S,
        rebuild_mb_per_s: float | None = None,
        lost: bool = False,
        on_whole: Callable[[], None] = lambda: None,
        block_cache_bytes: int = defaults.COLD_BLOCK_CACHE_MB << 20,
        scrub: ScrubSettings | None = None,
        files: FileSystem | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        """Create the node; `start` makes it serve. Raises InvalidRequest.

        `disk_dirs`, `files`, `clock`, `wall_s`: as in `FileStore`. `disk_timeout_s`: time after which a disk counts as
        hanging. `lost`: the node's folder was lost, so its disks are filled from the peers; `on_whole`: called when
        they are filled.
        """
        if read_threads < 1:
            raise InvalidRequest(f"read_threads={read_threads}: pass 1 or more")
        super().__init__(name, group, topology, counters, block_cache_bytes, clock)
        self.replica = replica
        self.folder = Path(folder)
        self.transport = transport
        self.disks = disks
        self._files = FileStore(
            self.folder,
            disks,
            disk_dirs=disk_dirs,
            owner=DiskOwner(topology.cluster_id, name),
            files=files,
            clock=clock,
            wall_s=wall_s,
        )
        self._reads = DiskLanes(f"{name}-read", disks, read_threads, MAX_QUEUED_READS, clock)
        self._writes = DiskLanes(f"{name}-write", disks, 1, MAX_QUEUED_WRITES, clock)
        self._epochs = EpochFence(files or SystemFiles(), self.folder)
        self._store: FileStore | None = None
        self._has_decoded = False  # a block, in this turn of the loop
        self._background = BackgroundWork(clock, counters)
        self._upkeep = DiskLanes(f"{name}-upkeep", disks, 1, MAX_QUEUED_WRITES, clock)
        self._lost = lost
        node = ColdContext(
            name=name,
            store=self._files,
            files=files or SystemFiles(),
            reads=self._reads,
            writes=self._writes,
            upkeep=self._upkeep,
            transport=transport,
            peers=self._peers,
            copying=TokenBucket((rebuild_mb_per_s or 0) * (1 << 20), clock()),
            counters=counters,
            tasks=self._tasks,
            clock=clock,
            wall_s=wall_s,
        )
        self._newest_rows = NewestRowsReader(node, read_threads, self._decoded, self._background.throttle.note_disk)
        self.disk_manager = DiskManager(node, disk_timeout_s, on_whole)
        self.repairs = RepairQueue(node)
        share = (replica + 1) / (topology.cold_replicas + 1)
        self.scrubber = Scrubber(node, self.repairs, scrub or ScrubSettings(mb_per_s=0.0), share)

    async def start(self) -> None:
        """Find the files and start serving. If its folder can't be used, the node rejects requests."""
        try:
            await self.disk_manager.open(lost=self._lost)
        except TimeTierError as error:
            self._state, self._reason = "refused", error.message
            logger.error("%s does not serve: %s", self.name, error.message)
            return
        self._store = self._files
        self._state = "serving"
        await self.repairs.start()
        await self.scrubber.start()

    async def stop(self) -> None:
        """Stop background work; reads in progress end first."""
        self._state, self._reason = "stopped", "stopped"
        await self._tasks.stop()
        await self.scrubber.stop()
        await self.repairs.stop()
        for lane in (self._reads, self._writes, self._upkeep):
            await lane.close()

    def status(self) -> ColdStatus:
        """Return state, files, bytes, queues and counters."""
        files, size = self._store.totals() if self._store is not None else (0, 0)
        self.counters.set("files", files)
        self.counters.set("file_bytes", size)
        self.counters.set("repair_queue", len(self.repairs))
        self.counters.set("read_queue", self._reads.waiting)
        state, reason = self.disk_manager.state() if self._state == "serving" else (self._state, self._reason)
        disks = self.disk_manager.status()
        repairs = self.repairs.status()
        self.counters.set("repairs_failing", repairs["failing"])
        return {
            "name": self.name,
            "tier": "cold",
            "state": state,
            "reason": reason,
            "alarms": self.disk_manager.alarms() + self.repairs.alarms(),
            "tasks": self._tasks.status(),
            "files": files,
            "bytes": size,
            "disks": disks,
            "disk_delays": self.disk_manager.delays(),
            "repair_queue": len(self.repairs),
            "repairs": repairs,
            "scrub": self.scrubber.status(),
            "reads": self.counters.totals.get("block_reads", 0),
            "crc_failures": self.counters.totals.get("crc_failures", 0),
            "counters": self.counters.read(),
        }

    # ------------------------------------------------------------ requests

    def begin(self, message: Message, reply: Reply) -> bool:
        """Start to read owners' parts of blocks. Return False for other messages. Raises what `handle` does."""
        if not isinstance(message, AskNewestRows):
            return super().begin(message, reply)
        self._require_serving()
        self._background.throttle.note_request(self._clock())
        self._newest_rows.begin(message, reply)
        return True

    async def handle(self, message: Message) -> Message | None:
        """Respond to one message. Raises InvalidRequest for one that is not for a cold node."""
        if isinstance(message, AskNewestRows):
            return await call_fast_path(self.begin, message)
        if isinstance(message, BlockRead):
            if message.owner:
                return await call_fast_path(self.begin, message)
            async with self._background.job(LONGEST_DELAY_S):
                return await self._read_block(message)
        if isinstance(message, Ping):
            return Pong(self.disk_manager.read_delay_us())
        if isinstance(message, StatusRequest):
            return Status(json.dumps(self.status()).encode())
        self._require_serving()
        store = self._files
        if isinstance(message, FileWrite):
            async with self._background.job(LONGEST_DELAY_S):
                return await self._write(store, message)
        if isinstance(message, FileList):
            return listing_of(*store.list_files(message.cursor))
        if isinstance(message, FileInfo):
            return await self._describe(store, message)
        if isinstance(message, FileRead):
            async with self._background.job(LONGEST_DELAY_S):
                return await self._read_piece(store, message)
        if isinstance(message, FileRemove):
            return await self._remove(store, message)
        if isinstance(message, ScrubNow):
            self.scrubber.begin(message.mb_per_s)
            return Pong()
        if isinstance(message, AskDisks):
            return self._unless_leaving(self.disk_manager.answer())
        if isinstance(message, AskSpace):
            return await _space_used(self.folder, store.disks, self._reads)
        if isinstance(message, DiskList):
            return self.disk_manager.list(message)
        if isinstance(message, DiskReplace):
            return await self.disk_manager.replace(message)
        if isinstance(message, DiskRetry):
            return await self.disk_manager.retry(message)
        if isinstance(message, AskFilePaths):
            paths = [store.place(file) for file in message.files]
            return FilePaths(host_id(), [str(path) if path is not None else "" for path in paths])
        if isinstance(message, AskMarkers | PutMarker):  # an earlier group of this number was in an object store
            raise Unavailable(f"{self.name} has disks, and no object store: the caller's topology is stale")
        raise self._unsupported(message)

    def _at_hand(self, message: BlockRead) -> OpenBlock | None:
        self._background.throttle.note_request(self._clock())
        return self._decoded.get(message.file, message.offset) or self._decode_cached(self._files, message)

    def _decode_cached(self, store: FileStore, message: BlockRead) -> OpenBlock | None:
        """Decode a small block at once if that needs no disk, one per turn of the loop; others need a thread.

        None also if anything is wrong with the block: the thread reports what. And while a thread waits for the disk,
        which may hang: the kernel begins to read what it lacks, and with many such reads it would make the loop wait.
        """
        disk = store.disk_of(message.file)
        if self._has_decoded or disk is None or self._reads.of(disk).waiting:
            return None
        data = store.cached_block(message.file, message.offset, message.length, message.crc)
        if data is None:
            return None
        self._has_decoded = True
        asyncio.get_running_loop().call_soon(self._next_turn)
        try:
            block = OpenBlock(data, message.format)
        except Corrupt:
            return None
        self.counters.add("block_read_bytes", message.length)
        self._decoded.put(message.file, message.offset, block, has_parts=message.has_parts)
        return block

    def _next_turn(self) -> None:
        self._has_decoded = False

    def _finish_decoding(
        self,
        message: BlockRead,
        decoding: Decoding,
        began: float,
        answer: asyncio.Future[OpenBlock | Corrupt | Unavailable],
    ) -> None:
        self._background.throttle.note_disk(began, self._clock())
        super()._finish_decoding(message, decoding, began, answer)

    def _read_checked(
        self, message: BlockRead, then: Callable[[bytes], T], wanted: Decoding
    ) -> asyncio.Future[T | Corrupt | Unavailable]:
        """Start to read a block; return the result of `then` on its bytes, called in the thread that has checked them.

        A read that no caller waits for any more when a thread gets to it is skipped: it would delay reads that are
        still wanted. Raises Corrupt, Unavailable as `FileStore.find`.
        """
        store = self._files

        def work() -> T | Corrupt | Unavailable:
            if self._clock() > wanted.until:
                return Unavailable("the read timed out before a thread was free")
            try:
                return then(store.read_block(message.file, message.offset, message.length, message.crc))
            except Corrupt as error:
                return error

        return self._reads.start(work, disk=store.find(message.file).disk)

    def _note_damage(self, message: BlockRead, error: Corrupt) -> None:
        whole = error.fields.get("reason") != "checksum"
        self.repairs.add(Repair(message.file, message.offset, message.length, message.crc, whole))

    async def _write(self, store: FileStore, message: FileWrite) -> FileWritten:
        self._require_staying()

        def work() -> tuple[int, int]:
            with self._epochs.admitted(message.epoch):
                self._require_under_way(message.restore)
                return store.write_piece(
                    message.file, message.disk, message.offset, message.data, last=message.last, crc=message.crc
                )

        size, crc = await self._writes.run(work, len(message.data), disk=store.disk(message.disk).ordinal)
        self.counters.add("file_write_bytes", len(message.data))
        if message.last:
            self.counters.add("files_written")
        return FileWritten(size, crc)

    async def _describe(self, store: FileStore, message: FileInfo) -> FileDetails:
        try:
            stored, index = await self._reads.run(lambda: store.index(message.file), disk=store.find(message.file).disk)
        except Corrupt as error:
            if error.fields.get("reason") != MISSING:
                self.repairs.add(Repair.of_file(message.file))
            raise
        return facts_of(stored.size, stored.disk, index)

    async def _read_piece(self, store: FileStore, message: FileRead) -> FilePiece:
        read = partial(store.read_piece, message.file, message.offset, message.length)
        stored, data = await self._reads.run(read, disk=store.find(message.file).disk)
        return FilePiece(stored.size, stored.disk, checksum(data), data)

    async def _remove(self, store: FileStore, message: FileRemove) -> Pong:
        for file in message.files:
            check_name(file)  # all or nothing, as far as names are concerned

        def work(file: str) -> bool:
            with self._epochs.admitted(message.epoch):
                return bool(file) and store.remove(file)

        for file in message.files or [""]:  # the epoch counts even without a file
            found = await self._writes.run(partial(work, file), disk=store.disk_of(file))
            self.repairs.forget(file)
            if found:
                self.counters.add("files_removed")
        if message.partial:
            await self._remove_partial(store, message.epoch)
        return Pong()

    async def _remove_partial(self, store: FileStore, epoch: int) -> None:
        def work(ordinal: int) -> None:
            with self._epochs.admitted(epoch):
                store.remove_partial(store.disk(ordinal))

        for disk in store.disks:
            if disk.readable:  # the others drop their partial files when they are opened
                await self._writes.run(partial(work, disk.ordinal), disk=disk.ordinal)
        file = self.repairs.under_way
        if file and store.disk_of(file) is None:
            raise Unavailable(f"a copy of {file} is being made", retry_after_s=1.0)

    def _peers(self) -> list[str]:
        replicas = range(self.topology.cold_replicas)
        return [self.topology.cold_node(self.group, replica) for replica in replicas if replica != self.replica]


async def _space_used(folder: Path, disks: Sequence[Disk], lanes: DiskLanes) -> SpaceUsed:
    """Measure the node's folder and its disks, each in its lane. Raises Unavailable, also if a disk is out."""
    try:
        sizes = [await lanes.run(partial(folder_size, folder, (), [disk.folder for disk in disks]))]
        for disk in disks:
            if not disk.readable:
                raise disk.out()
            if disk.files > MAX_FILES:
                sizes.append(FolderSize(disk.nbytes + disk.files * _ROUNDING_BYTES, disk.nbytes, disk.files))
            else:
                sizes.append(await lanes.run(partial(folder_size, disk.folder, _DATA_SUFFIXES), disk=disk.ordinal))
    except OSError as error:
        raise Unavailable(f"can't measure {error.filename}: {error.strerror}") from error
    nbytes, data_bytes, files = map(sum, zip(*sizes, strict=True))
    return SpaceUsed(nbytes, max(0, data_bytes - files * FILE_OVERHEAD_BYTES))
