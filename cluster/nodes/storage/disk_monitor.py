"""Watches a storage node's disk: its free space (`disk_space.py`), and whether it hangs (`stall_detector.py`)."""

from __future__ import annotations

import asyncio
import logging

from ...base.status.nodes import DiskDelay
from ...base.support.folder_size import folder_size
from ...base.support.formatting import duration
from ...errors import Unavailable
from ...model.messages import AskSpace, SpaceUsed
from .context import NodeContext
from .data_folder import CHECKPOINT_FOLDER
from .disk_space import DiskSpace
from .life_cycle import REOPEN_S, LifeCycle
from .rejoin.former_databases import FormerDatabases
from .stall_detector import LONGEST_WAIT_S, MAX_WAIT_S, StallDetector
from .steps import Steps

logger = logging.getLogger(__name__)

_DATA_SUFFIXES = (".sst", ".log", ".blob")  # RocksDB's tables, and its write-ahead log


class DiskMonitor:
    """The monitor of one node, which calls `measure` and `fail_stalled_writes` every tenth of a second."""

    def __init__(
        self, node: NodeContext, life_cycle: LifeCycle, steps: Steps, space: DiskSpace, former: FormerDatabases
    ) -> None:
        self.space = space
        self.stalls = StallDetector(node.transport, node.now)
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._former = former
        self._is_unmeasured = False  # whether the last attempt to read the free space failed

    def measure_near_reserve(self) -> None:
        """Measure before a message that may write: between two polls, fast writes could use up the reserve."""
        if self.space.is_near_reserve and not self.stalls.is_disk_hung:
            self.measure()

    def measure(self) -> None:
        """Record the free space, and tell the peers at once when the disk has become full, or has room again."""
        was_full = self.space.full
        try:
            self.space.measure()
        except FileNotFoundError:
            self._life_cycle.end_without_folder()
        except OSError as error:
            if not self._is_unmeasured:  # this runs many times a second
                logger.warning(
                    "%s can't read the free space of its disk, and keeps the last value: %s", self._node.name, error
                )
            self._is_unmeasured = True
        else:
            self._is_unmeasured = False
            self._node.counters.set("disk_free_bytes", self.space.free_bytes)
        if self._life_cycle.replica is not None:
            self._life_cycle.replica.core.kept.lacks_room = self.space.full or self.space.is_near_reserve
        if self._life_cycle.rejoining is not None and self._life_cycle.replica is not None:
            self._former.check_room()
        if self.space.full != was_full and self._life_cycle.replica is not None:
            self._life_cycle.replica.greet_at_once()
            self._steps.schedule_end()

    def why_stalled(self) -> str:
        """Return for how long a flush has hung, if that is longer than any write waits. Any thread may ask."""
        hanging_s = self._node.flusher.times.hanging_s()
        if hanging_s < LONGEST_WAIT_S:
            return ""
        return f"the disk of {self._node.identity.folder} hangs: a flush has not returned for {duration(hanging_s)}"

    def require_working_disk(self) -> None:
        if self.stalls.is_disk_hung and (reason := self.why_stalled()):
            raise Unavailable(f"{self._node.name}: {reason}", retry_after_s=REOPEN_S)

    def fail_stalled_writes(self) -> None:
        """Fail the waiting writes when this replica makes no progress, so that they can go to the next replica."""
        since, replica = self._node.pending.oldest_write(), self._life_cycle.replica
        if replica is None:
            return
        waiting = since is not None and since < self._node.now() - MAX_WAIT_S / 4
        flushing, adaptive_timeout = self._steps.flushing_since, replica.core.adaptive_timeout
        reason = self.stalls.check(waiting, flushing, self._node.peers().values(), adaptive_timeout)
        replica.proposer.slow_flush_s = self.stalls.majority_flush_s(self._node.flusher.latest_s)
        if reason:
            self._node.counters.add("writes_given_up")
            self._node.pending.fail_all(
                f"{self._node.name} makes no progress: {reason}", writes_before=self._node.now() - MAX_WAIT_S / 4
            )

    def delays(self) -> list[DiskDelay]:
        node, folder = self._node, self._node.identity.folder
        flushes, reads = node.flusher.times.status(folder, "flushes"), node.read_times.status(folder, "reads")
        self._node.counters.set("disk_write_delay_s", flushes["seconds"])
        self._node.counters.set("disk_read_delay_s", reads["seconds"])
        return [flushes, reads]

    async def space_used(self, _: AskSpace) -> SpaceUsed:
        """Measure the node's folder, in a thread; it has a few files for each GB. Raises Unavailable."""
        folder, replica = self._node.identity.folder, self._life_cycle.replica
        is_scarce = self.space.is_scarce
        try:
            hard_links = [folder / CHECKPOINT_FOLDER]
            size = await asyncio.to_thread(folder_size, folder, _DATA_SUFFIXES, hard_links)
        except OSError as error:
            raise Unavailable(f"can't measure {folder}: {error.strerror}") from error
        return SpaceUsed(size.nbytes, size.data_bytes, 0 if replica is None else replica.core.journal.size, is_scarce)
