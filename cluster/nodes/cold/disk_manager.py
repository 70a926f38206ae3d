"""Manages the disks of a cold node: opens them, detects failures, and starts rebuilds.

Each disk has threads of its own (`disk_lanes.py`), so one that is slow to open, or hangs, does not delay access to the
others. A disk whose read takes longer than `timeout_s` is taken out like one that fails, and requests that wait for it
are answered.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence

from ...base.status.cold import DiskStatus, RebuildStatus
from ...base.status.nodes import DiskDelay
from ...base.support.backoff import Backoff
from ...base.support.formatting import seconds
from ...errors import InvalidRequest, TimeTierError, Unavailable
from ...model.messages import DiskList, DiskReplace, DiskRetry, Disks, Files, Pong, pack_i64
from ...model.messages.cold import DISK_ABSENT, DISK_FAILED, DISK_REPLACING, DISK_SERVES
from .base_service import listing_of
from .context import ColdContext
from .disk import OPENING, RETRY_AFTER_S, STATES, Disk
from .disk_lanes import DiskLanes
from .rebuild import WAITING, Rebuild, files_of

TICK_S = 1.0
MEASURE_TICKS = 10  # between two measurements of free space
WRITE_TIMES = 10  # a write may take this many times as long as a read: it may have to wait for an fsync of a large file
ERASING = "it is about to be erased"

logger = logging.getLogger(__name__)


class DiskManager:
    """The disks of one node, and the lanes of all work on them.

    `on_whole`: called when all disks serve after some were filled, or after the start of a node that was lost.
    """

    def __init__(self, node: ColdContext, timeout_s: float, on_whole: Callable[[], None]) -> None:
        self._node = node
        self._store = node.store
        self._reads = node.reads
        self._writes = node.writes
        self._timeout_s = timeout_s
        self._on_whole = on_whole
        self._rebuilds: dict[int, Rebuild] = {}
        self._disks_changed = asyncio.Event()
        self._ticks = 0
        self._replacing = asyncio.Lock()
        self._replaced: Counter[int] = Counter()  # how often, by ordinal
        self._erasing: int | None = None  # ordinal of a disk that is about to be erased
        node.store.on_failure = lambda: node.counters.add("disk_failures")

    # ------------------------------------------------------------ start

    async def open(self, *, lost: bool) -> None:
        """Open the disks in parallel; one that takes long is opened while the others serve. See `FileStore.begin`.

        Raises Unavailable; InvalidRequest if it is unknown which disks there should be.
        """
        await self._writes.run(lambda: self._store.begin(lost=lost))
        opening = [self._node.tasks.spawn("disk-open", self._open(disk, lost=lost)) for disk in self._store.disks]
        await asyncio.wait(opening, timeout=self._timeout_s)
        self._node.tasks.repeat("disk-monitor", self._monitor, after_s=TICK_S, backoff=Backoff(TICK_S, TICK_S))
        self._node.tasks.repeat("disk-rebuilds", self._begin_rebuilds, wake=self._disks_changed)

    async def _open(self, disk: Disk, *, lost: bool) -> None:
        try:
            await self._writes.run(lambda: self._store.open_disk(disk), disk=disk.ordinal)
        except TimeTierError as error:
            logger.error("%s: disk %d was not opened: %s", self._node.name, disk.ordinal, error.message)
        self._disks_changed.set()
        if lost:  # the node may have crashed between the last file and its report
            self._report_if_whole()

    # ------------------------------------------------------------ monitoring

    async def _monitor(self) -> float:
        self._ticks += 1
        for disk in self._store.disks:
            self._check_for_hang(disk)
            if self._ticks % MEASURE_TICKS == 0 and disk.readable:
                self._node.tasks.spawn("disk-space", self._measure(disk))
        return TICK_S

    def _check_for_hang(self, disk: Disk) -> None:
        """Take out a disk that hangs, and fail the requests that wait for it, even if it has failed before."""
        read_s = TICK_S * self._reads.of(disk.ordinal).tick()
        write_s = TICK_S * self._writes.of(disk.ordinal).tick()
        if read_s <= self._timeout_s and write_s <= WRITE_TIMES * self._timeout_s:
            return
        disk.fail(f"it hangs: no answer for {seconds(max(read_s, write_s))}")
        self._release(disk)

    async def _measure(self, disk: Disk) -> None:
        try:
            await self._writes.run(lambda: self._store.measure(disk), disk=disk.ordinal)
        except TimeTierError as error:
            logger.info("%s: can't measure the free space of disk %d: %s", self._node.name, disk.ordinal, error.message)

    # ------------------------------------------------------------ reporting

    def disk(self, ordinal: int) -> Disk:
        """Return a disk by its ordinal. Raises InvalidRequest."""
        return self._store.disk(ordinal)

    def status(self) -> list[DiskStatus]:
        """Return the state of each disk, ready for JSON."""
        disks = self._store.disks
        self._node.counters.set("disks_out", sum(disk.state != DISK_SERVES for disk in disks))
        sizes = [(disk.free_bytes, disk.size_bytes) for disk in disks if disk.state == DISK_SERVES and disk.size_bytes]
        if sizes:
            free, size = map(sum, zip(*sizes, strict=True))
            self._node.counters.set("disk_free_share", round(free / size, 4))
        return [self._status_of(disk) for disk in disks]

    def _status_of(self, disk: Disk) -> DiskStatus:
        status: DiskStatus = {
            "disk": disk.ordinal,
            "folder": str(disk.folder),
            "state": STATES[disk.state],
            "reason": disk.reason,
            "files": disk.files,
            "bytes": disk.nbytes,
            "free_bytes": disk.free_bytes,
        }
        if disk.state == DISK_REPLACING:
            status["rebuild"] = self._rebuild_of(disk)
        return status

    def _rebuild_of(self, disk: Disk) -> RebuildStatus:
        rebuild = self._rebuilds.get(disk.ordinal)
        return rebuild.progress.to_json() if rebuild is not None and rebuild.disk is disk else {"phase": WAITING}

    def state(self) -> tuple[str, str]:
        """Return the node's state as far as its disks determine it, and the reason.

        The node serves as long as one of its disks does.
        """
        out = [disk for disk in self._store.disks if disk.state != DISK_SERVES]
        reason = "; ".join(f"disk {disk.ordinal} is {STATES[disk.state]}: {disk.reason}" for disk in out)
        if len(out) < len(self._store.disks) or any(disk.readable for disk in out):
            return "serving", reason
        return "starting" if any(disk.reason == OPENING for disk in out) else "refused", reason

    def alarms(self) -> list[str]:
        """Return conditions that need an operator."""
        alarms = []
        for disk in self._store.disks:
            if disk.state in (DISK_FAILED, DISK_ABSENT):
                alarms.append(f"disk {disk.ordinal} is {STATES[disk.state]}: {disk.reason}")
            elif disk.state == DISK_REPLACING:
                rebuild = self._rebuild_of(disk)
                if rebuild.get("given_up"):
                    alarms.append(
                        f"disk {disk.ordinal}: {rebuild['given_up']} files are damaged on every other replica"
                    )
                if rebuild["phase"] == WAITING and rebuild.get("reason"):
                    alarms.append(f"disk {disk.ordinal} waits to be filled: {rebuild['reason']}")
        return alarms

    def delays(self) -> list[DiskDelay]:
        """Return how long reads and writes take on each disk that serves."""
        serving = [disk for disk in self._store.disks if disk.state == DISK_SERVES]
        reads = [self._reads.of(disk.ordinal).times.status(disk.folder, "reads") for disk in serving]
        writes = [self._writes.of(disk.ordinal).times.status(disk.folder, "writes") for disk in serving]
        self._node.counters.set("disk_read_delay_s", max([one["seconds"] for one in reads], default=0.0))
        self._node.counters.set("disk_write_delay_s", max([one["seconds"] for one in writes], default=0.0))
        return reads + writes

    def read_delay_us(self) -> int:
        """Return how long a read takes on the slowest disk. One that is out of service refuses at once."""
        return max([_delay_us(disk, [self._reads]) for disk in self._store.disks if disk.readable], default=0)

    def answer(self) -> Disks:
        """Return the response to `AskDisks`."""
        disks = self._store.disks
        states = [(DISK_REPLACING, ERASING) if d.ordinal == self._erasing else (d.state, d.reason) for d in disks]
        return Disks(
            bytes(state for state, _ in states),
            pack_i64([disk.free_bytes for disk in disks]),
            [reason for _, reason in states],
            pack_i64([_delay_us(disk, [self._reads, self._writes]) for disk in disks]),
        )

    def list(self, message: DiskList) -> Files:
        """Return the files of one disk. Raises InvalidRequest; Unavailable unless it has all of its files."""
        disk = self._store.disk(message.disk)
        disk.require()
        if disk.ordinal == self._erasing:
            raise Unavailable(f"disk {disk.ordinal}: {ERASING}", retry_after_s=RETRY_AFTER_S)
        return listing_of(*self._store.list_files(message.cursor, disk=message.disk))

    # ------------------------------------------------------------ replacing

    async def retry(self, message: DiskRetry) -> Disks:
        """Reopen a disk that is out. Raises InvalidRequest, Unavailable."""
        disk = self._store.disk(message.disk)
        if not disk.readable:
            self._release(disk)
            await self._writes.run(lambda: self._store.reopen_disk(disk.ordinal), disk=disk.ordinal)
            self._disks_changed.set()
        return self.answer()

    async def replace(self, message: DiskReplace) -> Pong:
        """Start filling a disk from the peers. Raises InvalidRequest, Unavailable."""
        ordinal = message.disk
        if self._store.disk(ordinal).state == DISK_REPLACING and not message.erase:
            return Pong()  # already in progress
        before = self._replaced[ordinal]
        async with self._replacing:
            if self._replaced[ordinal] != before:
                return Pong()  # done while this request waited: doing it again would remove what was copied since
            try:
                if message.erase:
                    self._erasing = ordinal  # set first: two nodes that ask each other must not rely on the answer
                    await self._require_peer(self._store.disk(ordinal))
                self._release(self._store.disk(ordinal))  # a retry may have put another object in its place
                await self._writes.run(lambda: self._store.replace_disk(ordinal, erase=message.erase), disk=ordinal)
                self._replaced[ordinal] += 1
            finally:
                self._erasing = None
        logger.warning("%s: disk %d is replaced and filled from the other replicas", self._node.name, ordinal)
        self._node.counters.add("disks_replaced")
        self._disks_changed.set()
        return Pong()

    def _release(self, disk: Disk) -> None:
        """Release threads that hang on a disk that is out."""
        if not disk.readable:
            for lanes in (self._reads, self._writes, self._node.upkeep):
                lanes.of(disk.ordinal).release(disk.out())

    async def _require_peer(self, disk: Disk) -> None:
        """Raise InvalidRequest unless other replicas have the files that are to be removed here."""
        reasons = []
        elsewhere: set[str] = set()
        for peer in self._node.peers():
            try:
                elsewhere.update(name for name, _, _ in await files_of(self._node.transport, peer, disk.ordinal))
            except TimeTierError as error:
                reasons.append(f"{peer}: {error.message}")
        if len(reasons) == len(self._node.peers()):
            raise InvalidRequest(
                f"disk {disk.ordinal} is not erased: no other replica has that disk in service, so nothing could be "
                f"copied back ({'; '.join(reasons) or 'there is no other replica'})"
            )
        alone = self._store.names_on(disk) - elsewhere
        if alone:
            raise InvalidRequest(
                f"disk {disk.ordinal} is not erased: {len(alone)} of its files, such as {min(alone)}, are on no other "
                "replica that responds. `timetier sink --check-files` removes garbage among them, and what is needed "
                f"is copied to the others when it is read{''.join(f'; {reason}' for reason in reasons)}"
            )

    async def _begin_rebuilds(self) -> float:
        """Start to fill each disk that waits for it."""
        self._disks_changed.clear()
        for disk in self._store.disks:
            known = self._rebuilds.get(disk.ordinal)
            if disk.state == DISK_REPLACING and disk.marker is not None and (known is None or known.disk is not disk):
                rebuild = self._rebuilds[disk.ordinal] = Rebuild(self._node, disk)
                self._node.tasks.spawn("disk-fill", self._fill(rebuild))
        return math.inf

    async def _fill(self, rebuild: Rebuild) -> None:
        disk = rebuild.disk
        try:
            await rebuild.run()
        except Exception as error:  # any error must be visible
            disk.fail(f"it can't be filled: {error}")
            logger.exception("%s: disk %d can't be filled", self._node.name, disk.ordinal)
        self._node.counters.add("files_rebuilt", rebuild.copied)
        if disk.state != DISK_SERVES:
            return
        self._node.counters.add("disks_rebuilt")
        logger.warning("%s: disk %d is filled: %d files", self._node.name, disk.ordinal, rebuild.progress.files_done)
        self._report_if_whole()

    def _report_if_whole(self) -> None:
        if all(disk.state == DISK_SERVES for disk in self._store.disks):
            self._on_whole()


def _delay_us(disk: Disk, lanes: Sequence[DiskLanes]) -> int:
    return round(1e6 * max(one.of(disk.ordinal).times.delay_s() for one in lanes))
