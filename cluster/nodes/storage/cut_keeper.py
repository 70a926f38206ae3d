"""A storage node's part in the cuts of backups (`backup/take/cut.py`): it freezes its rows, and holds its flushes.

To the protocol a hold is a slow disk, for a moment. It ends by itself, before any write would be given up.

Frozen rows keep the files that compactions replace, with deleted values in them. So nothing waits for a cut: it is
dropped when its backup is silent, when erasure waits for these files, and when the disk needs their room. The backup
then goes on with the other replicas, or takes another cut.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ...errors import Unavailable
from ...model.messages import BeginCut, CutHeld, EndCut, Message, Pong, PrepareCut, RenewCut, ResumeFlushes
from ...model.placement.bucket_set import BucketSet
from ...model.placement.rebalancing import moving_buckets, owners_during
from ..replica.queries.cuts import FrozenReplica
from ..replica.replica import Replica
from .context import NodeContext
from .disk_space import DiskSpace
from .life_cycle import LifeCycle
from .stall_detector import MAX_WAIT_S
from .steps import Steps

logger = logging.getLogger(__name__)

LONGEST_HOLD_S = 0.8 * MAX_WAIT_S
LEASE_S = 60.0
MAX_CUTS = 4

CutMessage = PrepareCut | BeginCut | ResumeFlushes | RenewCut | EndCut


@dataclass(slots=True)
class _Lease:
    """A cut of the boot `replica`. `batch`: the last one of the engine that is in its rows."""

    replica: Replica
    batch: int
    held: CutHeld
    began_at: float
    renewed_at: float


class CutKeeper:
    """The cuts of one node. All methods are called on its event loop."""

    def __init__(
        self,
        node: NodeContext,
        life_cycle: LifeCycle,
        steps: Steps,
        disk: DiskSpace,
        erasure_waits: Callable[[float], bool],
    ) -> None:
        """`erasure_waits`: see `FilePurger.waits_for_scans_of`."""
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._disk = disk
        self._erasure_waits = erasure_waits
        self._leases: dict[str, _Lease] = {}
        self._hold: tuple[str, asyncio.TimerHandle] | None = None

    def answer(self, replica: Replica, message: CutMessage) -> Message:
        """Respond for a replica that votes. Raises Unavailable."""
        match message:
            case PrepareCut():
                self._require_room()
                self._steps.take(_save)
            case BeginCut():
                self._begin(replica, message)
            case ResumeFlushes():
                return self._resume(replica, message.cut)
            case RenewCut():
                replica.cuts.require(message.cut)
                self._leases[message.cut].renewed_at = self._node.now()
            case EndCut():
                self._end(replica, message.cut, "its backup has ended the cut")
        return Pong()

    def check(self) -> None:
        """Drop the cuts that must not stay. Called several times a second."""
        for name, lease in list(self._leases.items()):
            if lease.replica is not self._life_cycle.replica:
                del self._leases[name]  # its engine has closed the rows
            elif why := self._why_to_drop(lease):
                logger.warning("%s drops the cut of a backup: %s", self._node.name, why)
                self._end(lease.replica, name, why)
                return  # which may be enough

    def _why_to_drop(self, lease: _Lease) -> str:
        if self._node.now() > lease.renewed_at + LEASE_S:
            return f"the backup was silent for {LEASE_S:.0f} s"
        if self._erasure_waits(lease.began_at):
            return "erasure has to remove its files"
        disk, engine = self._disk, self._life_cycle.rocks
        if engine is not None and (disk.warning or disk.full or disk.compaction_needs):
            room = 0 if disk.compaction_needs else max(0, disk.free_bytes - disk.reserve_bytes)
            if engine.space.pinned_bytes() > room:  # a nearly full disk must not rule out backups
                return "its disk needs the room"
        return ""

    def _require_room(self) -> None:
        if len(self._leases) >= MAX_CUTS:
            raise Unavailable(f"it serves {MAX_CUTS} other backups")

    def _begin(self, replica: Replica, message: BeginCut) -> None:
        engine, name, now = self._life_cycle.engine, message.cut, self._node.now()
        assert engine is not None
        if name in self._leases or replica.cuts.has_ended(name):
            return  # a repetition, or it was overtaken
        self._require_room()
        if self._hold is not None:  # holds in a row would add up
            raise Unavailable("it takes part in the cut of another backup")
        self._steps.take(_save)
        self._steps.require_boot(replica)
        handover, sealed = replica.handover, self._sealed(replica)
        buckets = replica.core.owned | sealed
        groups = 0 if handover.rebalancing is None else handover.rebalancing.high
        held = CutHeld(np.packbits(buckets.mask).tobytes(), list(sealed), groups, handover.version, handover.since, [])
        replica.cuts.open[name] = FrozenReplica(replica.core, engine.freeze(replica.core.buckets), buckets)
        self._leases[name] = _Lease(replica, engine.commit(), held, now, now)
        hold_s = min(message.hold_ms / 1000, LONGEST_HOLD_S)
        self._hold = name, asyncio.get_running_loop().call_later(hold_s, self._end_hold, name)
        self._steps.holds_flushes = True

    def _sealed(self, replica: Replica) -> BucketSet:
        """Return the buckets that are being handed over by this group, as far as this replica has their votes."""
        placement, static_map, count = replica.handover.placement, self._node.routing.static_map, replica.core.buckets
        if placement is None or not (rebalancing := placement.rebalancing).sealed:
            return BucketSet.of((), count)
        batch = moving_buckets(static_map, rebalancing.low, rebalancing.high)[rebalancing.span]
        leaving = BucketSet.of(batch[owners_during(static_map, rebalancing)[batch] == self._node.group], count)
        return leaving - [*placement.lost, *placement.absent, *placement.missing]

    def _resume(self, replica: Replica, name: str) -> CutHeld:
        self._end_hold(name)
        replica.cuts.require(name)
        lease = self._leases[name]
        if lease.held.incarnations:
            return lease.held  # a repetition
        # This makes the cut safe, and the hold only makes it likely: see docs/internals/safety-rules.md.
        if replica.core.durable > lease.batch:
            self._end(replica, name, "its hold has run out")
            replica.cuts.require(name)
        lease.held.incarnations = replica.core.incarnations()
        return lease.held

    def _end_hold(self, name: str) -> None:
        if self._hold is not None and self._hold[0] == name:
            self._hold[1].cancel()
            self._hold, self._steps.holds_flushes = None, False
            self._steps.schedule_end()

    def _end(self, replica: Replica, name: str, why: str) -> None:
        self._end_hold(name)
        self._leases.pop(name, None)
        replica.cuts.end(name, why)


def _save(replica: Replica) -> None:
    """Write the meta rows, without which the last entries of many timelines would look open."""
    replica.core.meta_rows.save_all()
    replica.core.engine.commit()
