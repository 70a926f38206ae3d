"""Fills one disk of a cold node with the files that its peers have on the disk of the same ordinal.

The files wanted are those that any peer lists. `repair.py` assembles and checks each of them: it verifies every piece
by the file's own checksums, takes it from any peer that has it intact, and reads it back from the disk before the file
gets its name. So files with their final name need not be copied again after a restart; partial copies are. The disk's
marker records that the disk is being filled, so a restarted node resumes by itself. The marker is reset only when the
peers list nothing more to copy.

All copying of a node, repairs included, goes through one token bucket, however many disks wait to be filled; they take
turns.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import TypeVar, cast

from ...base.status.cold import RebuildStatus
from ...base.support.backoff import Backoff
from ...errors import Corrupt, TimeTierError, Unavailable
from ...infra.transports.base import Transport
from ...model.messages import DiskList, Files, raise_failure, unpack_i64
from ...model.messages.cold import DISK_REASON, DISK_REPLACING
from .context import ColdContext
from .disk import Disk
from .file_store import FileStore
from .rate_limited_transport import RateLimitedTransport
from .repair import MISSING, DiskWork, Gone, Repair, Repairer

PEER_TIMEOUT_S = 10.0
FIRST_PAUSE_S = 0.5  # after a pass with files left over; doubles
LONGEST_PAUSE_S = 30.0
WAITING = "waiting"  # phase: waiting for peers, or to begin
MAX_TRIES = 3  # for a file that is intact on no peer

logger = logging.getLogger(__name__)
T = TypeVar("T")


@dataclass(slots=True)
class RebuildProgress:
    """Progress of filling a disk.

    `peer`: source of the last bytes; `reason`: why it waits, "" if it does not. `files`, `bytes`: wanted, 0 until the
    peers have listed them; `..._done`: present. `given_up`: files that are damaged on every peer. `mb_per_s`: MiB
    copied per second since this process has started.
    """

    phase: str = WAITING
    peer: str = ""
    files: int = 0
    files_done: int = 0
    bytes: int = 0
    bytes_done: int = 0
    given_up: int = 0
    mb_per_s: float = 0.0
    reason: str = ""

    def to_json(self) -> RebuildStatus:
        """Return the fields, ready for JSON."""
        return cast("RebuildStatus", asdict(self))


class _FillingWork(DiskWork):
    """Work on a disk that is being filled: a file that it lacks counts as missing, not as on a disk that is out."""

    async def on_file(self, file: str, work: Callable[[FileStore], T]) -> T:
        try:
            return await super().on_file(file, work)
        except Unavailable as error:
            if error.fields.get("reason") != DISK_REASON:
                raise
            raise Corrupt(f"{file} is not copied yet", reason=MISSING) from None


class Rebuild:
    """Fills one `disk`."""

    def __init__(self, node: ColdContext, disk: Disk) -> None:
        self.disk = disk
        self.progress = RebuildProgress()
        self.copied = 0  # files
        self._node = node
        self._store = node.store
        self._work = _FillingWork(node.store, node.writes)
        transport = RateLimitedTransport(node.transport, node.copying, node.clock, self._count)
        self._repairer = Repairer(transport, peers=node.peers)
        self._failed: Counter[str] = Counter()  # tries of files that are intact on no peer
        self._nbytes = 0
        self._began_s = node.clock()

    async def run(self) -> None:
        """Fill the disk. Returns when it serves, or was taken out."""
        backoff = Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S)
        while self.disk.state == DISK_REPLACING:
            try:
                copied, left = await self._pass()
                if not copied and not left:
                    self.progress.phase = "done"
                    await self._node.writes.run(lambda: self._store.end_rebuild(self.disk), disk=self.disk.ordinal)
                    return
            except TimeTierError as error:
                self.progress.reason, copied = error.message, 0
            if not copied and self.disk.state == DISK_REPLACING:
                self.progress.phase = WAITING
                logger.warning("disk %d waits to be filled: %s", self.disk.ordinal, self.progress.reason)
                await asyncio.sleep(backoff.next_s())

    async def _pass(self) -> tuple[int, int]:
        """Copy what the peers have and this disk lacks.

        Return how many files were copied, and how many could not be.
        """
        progress = self.progress
        progress.phase = "listing"
        wanted = await self._list()
        self._store.expect(self.disk, wanted)
        lacking = self._store.lacking(self.disk)
        progress.phase, progress.reason = "copying", ""
        progress.files, progress.bytes = len(wanted), sum(size for size, _ in wanted.values())
        progress.files_done = len(wanted) - len(lacking)
        progress.bytes_done = progress.bytes - sum(wanted[name][0] for name in lacking)
        before, left = self.copied, 0
        for name in sorted(lacking):
            if self._failed[name] >= MAX_TRIES:
                continue
            size, age_s = wanted[name]
            if size > self.disk.free_bytes:  # the peers would send most of it for nothing, in each pass
                progress.reason = f"{name} has {size:,} bytes, {self.disk.free_bytes:,} are free: make room"
                left += 1
            elif await self._copy(name, self._node.wall_s() - age_s):
                progress.files_done += 1
                progress.bytes_done += size
            elif self._failed[name] < MAX_TRIES:
                left += 1
        progress.given_up = sum(tries >= MAX_TRIES for tries in self._failed.values())
        return self.copied - before, left

    async def _copy(self, name: str, modified_s: float) -> bool:
        """Copy one file. Return whether it is there, or no longer wanted. Raises Unavailable if the disk is out."""

        def wanted() -> bool:
            return self._store.is_expected(self.disk, name)

        try:
            self.disk.require(filling=True)  # else it was replaced by a disk that is filled separately
            await self._repairer.restore(self._work, Repair.of_file(name), wanted)
            await self._node.writes.run(lambda: self._store.set_modified(name, modified_s), disk=self.disk.ordinal)
        except Gone:  # a peer may keep listing a file that it has lost: that alone does not justify another pass
            self._store.forget_away(self.disk, name)
            return True
        except Corrupt as error:
            self._failed[name] += 1
            self.progress.reason = error.message
            if self._failed[name] >= MAX_TRIES:
                logger.error("disk %d: %s is not copied: %s", self.disk.ordinal, name, error.message)
            return False
        except TimeTierError as error:
            if self.disk.state != DISK_REPLACING:
                raise
            self.progress.reason = f"{name}: {error.message}"
            return False
        self._store.forget_away(self.disk, name)
        self.copied += 1
        return True

    async def _list(self) -> dict[str, tuple[int, int]]:
        """Return (size, age in seconds) of each file that any peer has on this disk.

        Raises Unavailable if none responds.
        """
        found: dict[str, tuple[int, int]] = {}
        reasons = []
        peers = self._node.peers()
        for peer in peers:
            try:
                for name, size, age_s in await files_of(self._node.transport, peer, self.disk.ordinal):
                    known_age_s = found[name][1] if name in found else 0
                    found[name] = size, max(age_s, known_age_s)
            except TimeTierError as error:
                reasons.append(f"{peer}: {error.message}")
        if len(reasons) == len(peers) and peers:
            raise Unavailable(f"no other replica has disk {self.disk.ordinal} in service ({'; '.join(reasons)})")
        return found

    def _count(self, peer: str, nbytes: int) -> None:
        """Count a piece of a file received from a peer."""
        self._nbytes += nbytes
        self.progress.peer = peer
        took_s = self._node.clock() - self._began_s
        self.progress.mb_per_s = round(self._nbytes / (1 << 20) / took_s, 1) if took_s > 0 else 0.0


async def files_of(transport: Transport, node: str, disk: int) -> list[tuple[str, int, int]]:
    """Return (name, size, age in seconds) of all files on one disk of a node. Raises TimeTierError unless it serves."""
    files: list[tuple[str, int, int]] = []
    cursor, more = "", True
    while more:
        answer = await transport.call(node, DiskList(disk, cursor), PEER_TIMEOUT_S)
        raise_failure(answer)
        if not isinstance(answer, Files):
            raise Unavailable(f"unexpected response to DiskList: {type(answer).__name__}")
        files += zip(answer.names, unpack_i64(answer.sizes), unpack_i64(answer.ages_s), strict=True)
        more = answer.more and bool(answer.names) and answer.names[-1] > cursor
        cursor = answer.names[-1] if answer.names else cursor
    return files
