"""A cold node of a group in an object store. It has no data of its own, so any node answers for the whole group.

It answers the messages of a node with disks (`service.py`), as if it had one disk that never fills. It remembers the
sink's epochs only in memory, and a PUT that has timed out may still arrive: data are safe because names are unique and
links are written conditionally. While the store is away the node serves on, and its answers and its alarm say why.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from ...base.status.cold import ObjectStoreStatus
from ...base.status.nodes import ColdStatus
from ...base.support.backoff import Backoff
from ...base.support.counters import Counters
from ...errors import Corrupt, InvalidRequest, Unavailable
from ...infra.object_stores.guarded import GuardedStore
from ...infra.object_stores.markers import answer_markers, require_owner
from ...infra.object_stores.store import ObjectStore, store_error
from ...infra.transports.base import Reply, call_fast_path
from ...infra.transports.connection import host_id
from ...model.blocks.block import checksum
from ...model.config import defaults
from ...model.messages import (
    DISK_SERVES,
    AskDisks,
    AskFilePaths,
    AskMarkers,
    AskSpace,
    BlockRead,
    DamageNews,
    DiskList,
    DiskReplace,
    DiskRetry,
    Disks,
    FileInfo,
    FileList,
    FilePaths,
    FilePiece,
    FileRead,
    FileRemove,
    FileWrite,
    FileWritten,
    KnownDamage,
    Message,
    Ping,
    Pong,
    PutMarker,
    ScrubNow,
    SpaceUsed,
    Status,
    StatusRequest,
    pack_i64,
)
from ...model.placement.topology import Topology
from .base_service import FILE_OVERHEAD_BYTES, BaseColdService, Decoding, facts_of, listing_of
from .damage_record import NO_FILE, DamageRecord
from .fence import check_epoch
from .file_store import MAX_CACHED_BYTES, check_block, check_name
from .object_files import ObjectFiles
from .object_scrubber import ObjectScrubber
from .repair import MISSING
from .uploads import ABANDONED_S, Uploads

UPKEEP_S = 5.0
_COUNT_TASK = "object-count"
_COUNT_S = 60.0  # between two counts of the group's files, for each page of the listing
_ASKED_COUNT_S = 10.0  # the same, while somebody asks for the space
_GATHER_S = 0.002  # for which a whole block waits for its neighbours; a page waits for nothing
_REMOVALS_AT_ONCE = 32
_ANSWER_EARLY_S = 0.05  # a reader learns this long before its deadline that it is the store that is slow
_FREE_BYTES = 1 << 60

T = TypeVar("T")


class ObjectColdService(BaseColdService):
    """One node of a cold group in `store` (see `cluster/nodes/service.py` for the methods).

    `self.store` counts requests.

    `spool`: the folder for `Uploads` and the `DamageRecord`. `wall_s`: seconds since 1970.
    """

    def __init__(
        self,
        name: str,
        group: int,
        topology: Topology,
        store: ObjectStore,
        *,
        counters: Counters,
        block_cache_bytes: int = defaults.COLD_BLOCK_CACHE_MB << 20,
        spool: Path | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        super().__init__(name, group, topology, counters, block_cache_bytes, clock)
        self.store = GuardedStore(store, counters, clock)
        self._url = prefix.url if (prefix := topology.prefix_of(group)) else "its prefix"
        self._wall_s = wall_s
        self._began = clock()  # to count requests
        self._files = ObjectFiles(self.store, group, wall_s)
        self._uploads = Uploads(spool, self._put, clock)
        self._damage = DamageRecord(name, spool)
        self._scrubber = ObjectScrubber(name, self._files, self._damage, counters, self._tasks, wall_s)
        self._epoch = 0
        self._totals = (0, 0)  # files and bytes of the group
        self._pages = 1  # of its listing
        self._counted, self._listed_at = -math.inf, 0.0  # when: by `clock`, and by `wall_s`
        self._has_changed = False  # since then, as far as this node knows
        self._counting = asyncio.Lock()

    async def start(self) -> None:
        """Start serving, whether or not the store answers."""
        self._state = "serving"
        backoff = partial(Backoff, UPKEEP_S, UPKEEP_S)
        self._tasks.repeat(_COUNT_TASK, self._recount, backoff=backoff())
        self._tasks.repeat("object-upkeep", self._keep_up, after_s=UPKEEP_S, backoff=backoff())

    async def stop(self) -> None:
        """Stop all work."""
        self._state, self._reason = "stopped", "stopped"
        await self._tasks.stop()
        await self._uploads.stop()
        await self._files.stop()

    def status(self) -> ColdStatus:
        """Return what a node with disks does, with the group's files as of `listed_at`, and `object_store`."""
        files, size = self._totals
        self.counters.set("files", files)
        self.counters.set("file_bytes", size)
        self.counters.set("repairs_failing", len(self._damage))
        counted_s = round(self._clock() - self._began, 3)
        checks = self._scrubber.status(files, size)
        store: ObjectStoreStatus = {
            "url": self._url,
            **self.store.status(),
            "troubled": self.store.troubled,
            "counted_s": counted_s,
        }
        return {
            "name": self.name,
            "tier": "cold",
            "state": self._state,
            "reason": self._reason,
            "alarms": ([store["reason"]] if store["reason"] else []) + self._scrubber.alarms(),
            "tasks": self._tasks.status(),
            "files": files,
            "bytes": size,
            "listed_at": round(self._listed_at, 3),
            "disks": [],
            "object_store": store,
            "repair_queue": len(self._damage),
            "scrub": checks["scrub"],
            "repairs": checks["repairs"],
            "reads": self.counters.totals.get("block_reads", 0),
            "crc_failures": self.counters.totals.get("crc_failures", 0),
            "counters": self.counters.read(),
        }

    async def handle(self, message: Message) -> Message | None:
        """Respond to one message. Raises InvalidRequest for one that is not for such a node."""
        if isinstance(message, Ping):
            return Pong()
        if isinstance(message, StatusRequest):
            return Status(json.dumps(self.status()).encode())
        self._require_serving()
        match message:
            case BlockRead():
                return await (call_fast_path(self.begin, message) if message.owner else self._read_block(message))
            case FileWrite():
                return await self._write(message)
            case FileList() | DiskList():
                return listing_of(*await self._files.list_files(message.cursor))
            case FileInfo():
                layout = await self._files.layout(message.file)
                return facts_of(layout.size, 0, layout.file_index)
            case FileRead():
                data, size = await self._files.read(message.file, message.offset, message.length)
                return FilePiece(size, 0, checksum(data), data)
            case FileRemove():
                return await self._remove(message)
            case AskMarkers() | PutMarker():
                return await answer_markers(self.store, message)
            case DamageNews():
                self._damage.forget_files(set(message.settled))
                self._damage.forget([(file, NO_FILE) for file in message.present])
                self._damage.note({(file, NO_FILE): f"{file} is missing or cut short" for file in message.missing})
                return KnownDamage(self._damage.files())
            case ScrubNow():
                self._scrubber.begin(message.mb_per_s)
                return Pong()
            case AskDisks():
                return self._unless_leaving(Disks(bytes([DISK_SERVES]), pack_i64([_FREE_BYTES]), [""]))
            case AskSpace():
                await self._count(0.0 if self._has_changed else _ASKED_COUNT_S)
                files, size = self._totals
                return SpaceUsed(size, max(0, size - files * FILE_OVERHEAD_BYTES))
            case AskFilePaths():
                return FilePaths(host_id(), [""] * len(message.files))
            case DiskReplace() | DiskRetry():
                raise InvalidRequest(f"{self.name} has no disks: its files are in an object store")
        raise self._unsupported(message)

    # ------------------------------------------------------------ blocks

    def _read_checked(
        self, message: BlockRead, then: Callable[[bytes], T], wanted: Decoding
    ) -> asyncio.Future[T | Corrupt | Unavailable]:
        file, offset, length = check_name(message.file), message.offset, message.length

        async def read() -> T | Corrupt | Unavailable:
            try:
                data = await self._files.read_joined(file, offset, length, 0.0 if message.owner else _GATHER_S)
                check_block(file, offset, length, message.crc, data)
                self._damage.forget([(file, offset)])  # it was damaged on its way, or has been restored
                is_slow = message.owner and length > MAX_CACHED_BYTES  # to decode
                return await asyncio.to_thread(then, data) if is_slow else then(data)
            except Corrupt as error:
                return error

        return asyncio.create_task(read())

    def _wait_for(self, decoding: Decoding, message: BlockRead, reply: Reply) -> None:
        """Wait for a block, but not until the caller's deadline: it would blame this node. The GET goes on."""
        if not message.timeout_ms:
            decoding.waiting.append((message, reply))
            return
        replies = [reply]

        def once(answer: Message | Exception | None) -> None:
            timer.cancel()
            if replies:
                replies.pop()(answer)

        left_s = message.timeout_ms / 1_000
        late = store_error("slow", "the object store is slow: it has not answered in time")
        timer = asyncio.get_running_loop().call_later(left_s - min(_ANSWER_EARLY_S, left_s / 10), once, late)
        decoding.waiting.append((message, once))

    def _note_damage(self, message: BlockRead, error: Corrupt) -> None:
        if error.fields.get("reason") != MISSING:  # readers with an old link ask for files that are rightly gone
            self._damage.note({(message.file, message.offset): error.message})

    # ------------------------------------------------------------ changes

    def _admit(self, epoch: int) -> None:
        if epoch > self._epoch:
            self._epoch = epoch
            self._uploads.drop()
        if epoch:
            check_epoch(epoch, self._epoch)

    async def _write(self, message: FileWrite) -> FileWritten:
        self._require_staying()
        self._require_under_way(message.restore)
        self._admit(message.epoch)
        doubts = self._files.puts_in_doubt
        size = await self._uploads.add(message)
        self.counters.add("file_write_bytes", len(message.data))
        return FileWritten(size, message.crc if message.last else 0, self._files.puts_in_doubt > doubts)

    async def _put(self, last: FileWrite, data: memoryview) -> None:
        async def allowed() -> None:
            await require_owner(self.store, self._url, last.tokens)
            self._admit(last.epoch)
            self._require_staying()
            self._require_under_way(last.restore)

        await self._files.write(last.file, data, last.crc, allowed, is_damaged=last.file in self._damage.files())
        self._damage.forget_files([last.file])
        self._has_changed = True
        self.counters.add("files_written")

    async def _remove(self, message: FileRemove) -> Pong:
        for file in message.files:
            check_name(file)  # all or nothing, as far as names are concerned
        self._admit(message.epoch)
        if message.files:
            await require_owner(self.store, self._url, message.tokens)
        try:
            for start in range(0, len(message.files), _REMOVALS_AT_ONCE):
                files = message.files[start : start + _REMOVALS_AT_ONCE]
                self._admit(message.epoch)
                for error in await asyncio.gather(*map(self._files.remove, files), return_exceptions=True):
                    if error is not None:
                        raise error
                self._damage.forget_files(files)
                self.counters.add("files_removed", len(files))
        finally:
            self._has_changed = True  # also without files: a run of the sink begins
        if message.partial:
            self._uploads.drop()
            if len(self._uploads):
                raise Unavailable("a file is being written to the object store", retry_after_s=1.0)
        return Pong()

    # ------------------------------------------------------------ upkeep

    async def _keep_up(self) -> float:
        self._uploads.drop(ABANDONED_S)
        await self.store.check()
        return UPKEEP_S

    async def _recount(self) -> float:
        while not await self._count(UPKEEP_S if self._has_changed else _COUNT_S):
            self._tasks.note_progress(_COUNT_TASK)
            await asyncio.sleep(UPKEEP_S)
        return UPKEEP_S

    async def _count(self, each_s: float) -> bool:
        """Count the group's files, at most once in `each_s` for each page. Return whether it was time to.

        That also shows an outage when idle.
        """
        async with self._counting:
            if self._clock() < self._counted + each_s * self._pages:
                return False
            self._has_changed, self._counted, began = False, self._clock(), self._wall_s()
            files = size = pages = 0
            cursor, more = "", True
            try:
                while more:
                    entries, more = await self._files.list_files(cursor)
                    files, size, pages = files + len(entries), size + sum(one.size for one in entries), pages + 1
                    cursor = entries[-1].name if entries else cursor
                    self._tasks.note_progress(_COUNT_TASK)
            except BaseException:
                self._has_changed = True  # the totals are not as new as `_counted` says
                raise
            self._totals, self._pages, self._listed_at = (files, size), pages, began
            return True
