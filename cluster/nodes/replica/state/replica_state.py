"""What every part of a replica needs: its identity, its engine, its buckets, and how much is durable.

Nothing here touches a clock, a socket or a disk directly. Time is passed as an argument (`now`, monotonic seconds), the
wall clock and randomness are injected callables, and the disk is an `Engine`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Set

from ....base.support.adaptive_timeout import AdaptiveTimeout
from ....base.support.counters import Counters
from ....base.support.majority import majority_of
from ....model.messages import Ballot, BootId, Value, incarnation_of, replica_of
from ....model.placement.bucket_set import BucketSet
from .engine import Engine
from .needs import Upcoming
from .quarantine import Quarantine
from .receipts import Receipts
from .request_ids import RequestIds
from .rows import Record
from .settings import ReplicaSettings
from .timeline import Timeline
from .version_cache import VersionCache
from .version_tracker import VersionTracker

FIRST_INCARNATION = 1
MAX_ENTRY = (1 << 62) - 1  # of entries, rounds and boots: below the limits of the on-disk formats


class ReplicaState:
    """Shared context of one replica. `__init__` explains each field; `Core` adds the parts."""

    def __init__(
        self,
        *,
        replica: int,
        replicas: int,
        boot_id: BootId,
        buckets: int,
        engine: Engine,
        settings: ReplicaSettings,
        rng: random.Random,
        wall_us: Callable[[], int],
        counters: Counters,
        versions: VersionCache | None = None,
        quarantine: Quarantine | None = None,
        deletion_time_us: Callable[[], int] | None = None,
    ) -> None:
        # Its place in the group.
        self.replica = replica  # its number
        self.replicas = replicas
        self.majority = majority_of(replicas)
        self.peers = [r for r in range(replicas) if r != replica]
        self.boot_id = boot_id  # of this process
        self.first_ballot: Ballot = (0, boot_id)  # of entries for which this boot has the right to round 0
        self.makes_offers = True  # its node may forbid them; see `paxos/round_zero.py`
        self.boot_ids: dict[int, BootId] = {}  # the latest that is known of each peer
        self._incarnations = [incarnation_of(boot_id) if number == replica else 0 for number in range(replicas)]

        # What its node provides, so that the protocol itself has no I/O, clock or chance.
        self.engine = engine
        self.settings = settings
        self.rng = rng
        self.wall_us = wall_us  # the time of writes
        self.deletion_time_us = deletion_time_us or wall_us  # the time by which old things are removed
        self.counters = counters
        self.quarantine = Quarantine() if quarantine is None else quarantine

        # Its buckets.
        self.buckets = buckets  # of the whole cluster
        self.owned = BucketSet.of((), buckets)  # those that this replica serves
        self.coming: Set[int] = frozenset()  # those that are being copied from another group

        # Numbers of engine batches. What depends on a batch leaves the replica only when that is durable.
        self.durable = 0  # the last one that is on the disk
        self.copied_batch = 0  # has the last timelines that were copied from another group, or from a backup
        self.is_half_written = False  # set between writes that must reach the disk together

        # What is known of timelines, also of those that are not in memory.
        self.versions = VersionTracker(versions)  # answers readers without loading a timeline
        self.ids = RequestIds(engine, settings)  # of the last entries, so that a retry is applied once
        self.receipts = Receipts(engine, settings, wall_us, self.deletion_time_us)  # of idempotency keys

        # Work that is due later.
        self.adaptive_timeout = AdaptiveTimeout()  # times of proposals, from the first sending to the majority
        self.tasks_due: list[tuple[bytes, int]] = []  # timeline and entry of the new tasks for maintenance
        self.upcoming = Upcoming()  # what work in slices will read next, so that the node can prefetch it

        # Called after each chosen entry, with timeline, entry and request ids.
        self.on_chosen: Callable[[Timeline, int, list[bytes]], None] = lambda _t, _e, _i: None
        # Entries that are chosen together come here first. It returns the indices of those that it has left.
        self.on_all_chosen: Callable[[list[Timeline], list[Record]], list[int]] = lambda _timelines, _records: []
        # If `on_chosen` is this one, it would do nothing for the others, and is called only for those.
        self.skips_idle: Callable[[Timeline, int, list[bytes]], None] | None = None
        self.on_touched: Callable[[bytes], None] = lambda _timeline: None  # tells the journal of a change

    def incarnations(self) -> list[int]:
        """Return the greatest incarnation that this replica has seen of each replica, by number; 0 for none."""
        return self._incarnations.copy()

    def know_boot_id(self, boot_id: BootId) -> None:
        """Set the greatest boot of a peer."""
        self.boot_ids[replica_of(boot_id)] = boot_id
        self._incarnations[replica_of(boot_id)] = incarnation_of(boot_id)

    def touch(self, timeline: Timeline) -> int:
        """Record that the pending engine batch holds state of this timeline; return the batch's number."""
        timeline.last_write_batch = self.engine.sequence
        self.versions.changed.append(timeline)
        self.on_touched(timeline.key)
        return timeline.last_write_batch


def value_bytes(value: Value) -> int:
    """Return the approximate size in bytes of a value in a message."""
    return sum(map(len, value.values)) + len(value.popped) + 32 * len(value.keys) + 64
