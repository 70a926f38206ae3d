"""The owners of one assignment that are behind, and whose turn it is (*pure*).

Owners take turns in a round: one that has had its turn goes to the end. A worker makes a new `OwnersBehind` for each
claim. So that the order outlasts it, pending entries store each owner's *ticket*: the claim under which it went to the
end, and a count. Claims only rise, so no clock is needed to compare the tickets of different workers.

A *suspect* is an owner whose work a worker held when it died. One suspect at a time joins the round.

The round never waits long for the cold tier. An owner that an urgent read has left out is *slow* until it has been read
by a call that waits, beside the round.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple

from ...base.support.backoff import doubled_s
from ...model.keys import timeline_key
from ...model.timelines.erasures import digest_of
from ...model.timelines.partitions import partition_of
from .change_batches import BATCH_BYTES
from .group_calls import Lease, Noted, OwnerChanges, Progress
from .sweeps import Sweep

OWNERS_A_READ = 1_000
READY_OWNERS, READY_BYTES = 1_000, 2 * BATCH_BYTES  # no more is read while so much waits for the application
UNTRIED_OWNERS = 1_000  # no further page of changes is read while so many wait for their first turn
MOST_OWNERS = 100_000  # the same while so many are behind, which takes as many failing ones
FEW_OWNERS = 250  # if no more are ready they get pending entries, or lively ones could hold the cursor back forever
FIRST_PROBLEM_S, LONGEST_PROBLEM_S = 0.02, 30.0  # pauses of an owner that can't be read


class Stage(IntEnum):
    """Where an owner is. The first four make the round."""

    QUEUED = 0
    READING = 1
    READY = 2
    IN_FLIGHT = 3  # until the end of its delivery is saved
    APART = 4  # read by a call that may take long
    PAUSED = 5  # after a failure, or behind other suspects
    PARKED = 6  # its pending entry is not known: that can't be read yet, or an earlier assignment holds its work


@dataclass(slots=True, eq=False)
class _Page:
    """A page of changes: the `cursor` before it, and how many of its owners are `untried`."""

    cursor: str | None
    untried: int = 0


@dataclass(slots=True, eq=False)
class Owner:
    """An owner that has to reach the version `wanted`. `page`: the one that listed it, until it has had a turn."""

    name: bytes
    wanted: int
    page: _Page | None = None
    stage: Stage = Stage.PARKED
    stored: int = 0  # the version in its pending entry
    failures: int = 0
    problems: int = 0  # how often in a row it could not be read
    is_slow: bool = False
    is_suspect: bool = False
    part: bytes = b""  # see `Progress`
    tried_us: int = 0  # see `Noted`
    ticket: bytes = b""
    sweep: bytes = b""  # see `Progress`

    def advance(self, progress: Progress) -> None:
        """Continue after some changes that are done."""
        self.failures, self.part, self.sweep = 0, progress.part or b"", progress.sweep or b""


class Ready(NamedTuple):
    """A batch of that `size` that has waited for the application `since` then."""

    batch: OwnerChanges
    size: int
    since: float


class _Pause(NamedTuple):
    until: float
    owner: bytes


class OwnersBehind:
    """See the module's docstring. `held`: digests of the owners that earlier assignments have in flight."""

    def __init__(self, lease: Lease, table: bytes) -> None:
        self.lease, self.cursor, self.held = lease, lease.cursor, set[bytes]()
        self.owners: dict[bytes, Owner] = {}
        self.backlogs: dict[bytes, Any] = {}  # of `backlogs.py`, by owner
        self.unloaded = set(lease.partitions)  # their pending entries are not read yet
        self.listed_at = -math.inf if lease.partitions else math.inf  # all that had changed by then is known
        self.is_ordered = not lease.partitions  # whether the first round has begun
        self.deliveries = 0
        self.retries: deque[list[Owner]] = deque()  # each list is to be read by a call of its own
        self.slow: deque[list[Owner]] = deque()  # the same for slow owners
        self.slow_retries: deque[list[Owner]] = deque()  # and for those of them that have had a problem
        self.ready: deque[Ready] = deque()
        self._table = table
        self._counts = [0] * len(Stage)
        self._pages: deque[_Page] = deque()
        self._untried = self._ready_bytes = 0
        self._queued: deque[Owner] = deque()
        self._paused: list[_Pause] = []  # a heap
        self.parked: list[Owner] = []
        self._suspects: deque[Owner] = deque()  # the first one is in the round
        self._tickets = count(lease.claim << 64)
        self._recent = b""  # lower tickets are of the first round, or from before the last checkpoint

    @property
    def has_work(self) -> bool:
        """Whether any work is ready, or about to be."""
        return not self.is_ordered or any(self._counts[: Stage.IN_FLIGHT])

    @property
    def is_long(self) -> bool:
        """Whether many owners wait for their turn."""
        return sum(self._counts[: Stage.IN_FLIGHT]) > FEW_OWNERS

    def partition_of(self, owner: bytes) -> int:
        return partition_of(timeline_key(self._table, owner, self.lease.buckets))

    def partitions_of(self, owners: Iterable[bytes]) -> list[int]:
        return sorted(set(map(self.partition_of, owners)))

    def waiting_partitions(self) -> list[int]:
        return self.partitions_of(name for name, owner in self.owners.items() if owner.stage <= Stage.READY)

    def checkpoint(self) -> tuple[list[Progress], str | None]:
        """Return pending entries, and a cursor that may be stored once they are."""
        for batch, _, _ in self.ready if len(self.ready) <= FEW_OWNERS else ():
            self._count_as_tried(self.owners[batch.owner])
        while self._pages and not self._pages[0].untried:
            self._pages.popleft()
        is_slow, entries = self._is_round_slow(), []
        for owner in self.owners.values():
            if owner.stored < owner.wanted and (owner.page is None or (is_slow and owner.stage <= Stage.READY)):
                owner.stored = owner.wanted
                entries.append(Progress(owner.name, wanted=owner.wanted, ticket=owner.ticket))
        self._recent = self.next_ticket()
        return entries, self._pages[0].cursor if self._pages else self.cursor

    def _is_round_slow(self) -> bool:
        """Return whether all tickets have to be stored. In a fast round that would only double the writes."""
        has_begun = self.lease.is_extended and self.is_ordered and (self.deliveries > 0 or self.lease.is_orphaned)
        return has_begun and any(
            owner.stage <= Stage.READY and owner.ticket < self._recent for owner in self.owners.values()
        )

    # ------------------------------------------------------------ finding owners

    def wants_owners(self) -> bool:
        return self._untried < UNTRIED_OWNERS and len(self.owners) < MOST_OWNERS

    def add_pending(self, entries: Iterable[Noted], held: set[bytes], now: float) -> None:
        """Add the owners of pending entries. `held`: as it was before they were read."""
        for entry in entries:
            if (owner := self.owners.get(entry.owner)) is not None:
                owner.wanted = max(owner.wanted, entry.wanted)
                continue
            self.owners[entry.owner] = owner = Owner(entry.owner, entry.wanted, stored=entry.wanted)
            if held and digest_of(owner.name) in held:
                self.parked.append(owner)
            else:
                self.resume(owner, entry, now)
        if not self.is_ordered:  # there may be more than are read for the first round
            self._queued = deque(sorted(self._queued, key=lambda owner: (not owner.ticket, owner.ticket)))

    def add_changed(self, changed: Iterable[tuple[bytes, int]], cursor: str) -> None:
        """Add the owners of the next page of changes."""
        page, self.cursor = _Page(self.cursor), cursor
        for name, version in changed:
            if (owner := self.owners.get(name)) is not None:
                owner.wanted = max(owner.wanted, version)
                continue
            self.owners[name] = owner = Owner(name, version)
            if self._must_park(name):
                self.parked.append(owner)
            else:
                owner.page = page
                page.untried += 1
                self._queue(owner)
        if page.untried:
            self._untried += page.untried
            self._pages.append(page)

    def _must_park(self, name: bytes) -> object:
        is_held = self.held and digest_of(name) in self.held
        return is_held or (self.unloaded and self.partition_of(name) in self.unloaded)

    def unpark(self) -> list[Owner]:
        """Return the owners whose pending entries can be read now. Call `resume` for each."""
        parked, self.parked, freed = self.parked, [], list[Owner]()
        for owner in parked:
            (self.parked if self._must_park(owner.name) else freed).append(owner)
        return freed

    def resume(self, owner: Owner, entry: Noted | None, now: float) -> None:
        """Continue by an owner's pending entry. If that says that it is held, although nobody does, a worker died."""
        if entry is not None:
            owner.is_suspect, owner.part, owner.tried_us = entry.held_s > 0, entry.part, entry.tried_us
            owner.failures = entry.failures + owner.is_suspect
            owner.ticket, owner.sweep = entry.ticket, entry.sweep
        if entry is not None and (entry.pause_s or owner.is_suspect):
            self._pause(owner, now + entry.pause_s)
        else:
            self._queue(owner)

    # ------------------------------------------------------------ reading their batches

    def has_room(self) -> bool:
        return len(self.ready) < READY_OWNERS and self._ready_bytes < READY_BYTES

    def wants_read(self) -> bool:
        return bool(self._queued) and self.has_room()

    def next_read(self) -> list[Owner]:
        owners = [self._queued.popleft() for _ in range(min(len(self._queued), OWNERS_A_READ))]
        for owner in owners:
            self._move(owner, Stage.READING)
        return owners

    def put_back(self, owners: Sequence[Owner]) -> None:
        """Give their places back to owners for which an answer had no room."""
        if owners and owners[0].is_slow:
            self._reads_of(owners[0]).appendleft(list(owners))
            return
        for owner in reversed(owners):
            self._move(owner, Stage.QUEUED)
            self._queued.appendleft(owner)

    def read_failed(self, owners: list[Owner], now: float) -> None:
        """Halve the owners of a read that has failed, until the one that is to blame pauses alone."""
        if len(owners) == 1:
            self._pause(owners[0], now + doubled_s(FIRST_PROBLEM_S, owners[0].problems, LONGEST_PROBLEM_S))
            owners[0].problems += 1
            return
        for owner in owners:
            self._count_as_tried(owner)
            self._move(owner, Stage.APART)
        self._reads_of(owners[0]).extend((owners[::2], owners[1::2]))

    def set_slow(self, owner: Owner) -> None:
        """Have an owner read by a call that waits."""
        owner.is_slow = True
        self._count_as_tried(owner)
        self._queue(owner)

    def pass_backlogs(self) -> None:
        """Look for further owners although backlogs wait for their first turn, since reading them is slow."""
        for name in self.backlogs if self._untried >= UNTRIED_OWNERS else ():
            self._count_as_tried(self.owners[name])

    def _reads_of(self, owner: Owner) -> deque[list[Owner]]:
        if not owner.is_slow:
            return self.retries
        return self.slow_retries if owner.problems else self.slow

    def arrived(self, owner: Owner, batch: OwnerChanges, now: float) -> bool:
        """Take in a batch. Return True if it has nothing to hand out: then save its version, and call `ended`."""
        owner.is_slow = False
        if batch.sweep:
            owner.wanted = max(owner.wanted, Sweep.decode(batch.sweep).through)
        if batch.is_long:
            self._move(owner, Stage.APART)
            return False
        owner.problems = 0
        if batch.version <= batch.position and not batch.changes and batch.sweep in (b"", owner.sweep):
            self.ended(owner, batch.position)
        elif batch.is_work:
            size = sum([len(change.value) + 100 for change in batch.changes])
            self._move(owner, Stage.READY)
            self.ready.append(Ready(batch, size, now))
            self._ready_bytes += size
        else:
            self._move(owner, Stage.IN_FLIGHT)
            return True
        return False

    # ------------------------------------------------------------ turns

    def begin_round(self) -> None:
        """Begin to hand out work, first of the owner that has waited longest."""
        self.ready = deque(sorted(self.ready, key=lambda ready: self._rank(ready.batch)))
        for owner in (*(self.owners[batch.owner] for batch, _, _ in self.ready), *self.owners.values()):
            if owner.stage < Stage.PAUSED:
                self._ensure_ticket(owner)
        self.is_ordered, self._recent = True, self.next_ticket()

    def _rank(self, batch: OwnerChanges) -> tuple[bool, bytes, int]:
        """Times only order the owners that have no ticket yet."""
        owner, written_us = self.owners[batch.owner], batch.changes[0].written_us if batch.changes else 0
        return not owner.ticket, owner.ticket, max(written_us, batch.done_us, owner.tried_us)

    def next_ticket(self) -> bytes:
        return next(self._tickets).to_bytes(16)

    def _ensure_ticket(self, owner: Owner) -> None:
        if not owner.ticket and self.lease.is_extended:
            owner.ticket, owner.stored = self.next_ticket(), 0  # its pending entry has to be written again

    def take(self) -> tuple[Owner, OwnerChanges]:
        """Return the next ready batch. Call `ended` once the end of its delivery is saved."""
        batch, size, _ = self.ready.popleft()
        owner = self.owners[batch.owner]
        self._ready_bytes -= size
        self.deliveries += 1
        self._count_as_tried(owner)
        self._move(owner, Stage.IN_FLIGHT)
        return owner, batch

    def ended(self, owner: Owner, position: int, paused_until: float | None = None) -> None:
        """End an owner's turn. If it is still behind, it gets another one."""
        self._count_as_tried(owner)
        self.admit_next_suspect(owner)
        owner.is_suspect = False
        if position >= owner.wanted:
            self._counts[owner.stage] -= 1
            self.backlogs.pop(owner.name, None)
            del self.owners[owner.name]
        elif paused_until is not None:
            self._pause(owner, paused_until)
        else:
            self._queue(owner)

    def admit_next_suspect(self, owner: Owner) -> None:
        """If this owner is the suspect in the round, let the next one wait for it no longer."""
        if self._suspects and self._suspects[0] is owner:
            self._suspects.popleft()
            if self._suspects:
                self._queue(self._suspects[0])

    @property
    def wake_at(self) -> float:
        """When `wake` is due."""
        return self._paused[0].until if self._paused else math.inf

    def wake(self, now: float) -> None:
        """End the pauses that are over."""
        while self.wake_at <= now:
            owner = self.owners[heappop(self._paused).owner]
            if owner.is_suspect:
                self._suspects.append(owner)
            if not owner.is_suspect or len(self._suspects) == 1:
                self._queue(owner)

    def _queue(self, owner: Owner) -> None:
        if self.is_ordered:
            self._ensure_ticket(owner)
        if not (owner.problems or owner.is_slow):
            self._move(owner, Stage.QUEUED)
            self._queued.append(owner)
            return
        self._move(owner, Stage.APART)
        reads = self._reads_of(owner)
        if reads and (owner.is_slow or reads[-1][0].problems) and len(reads[-1]) < OWNERS_A_READ:
            reads[-1].append(owner)
        else:
            reads.append([owner])

    def _pause(self, owner: Owner, until: float) -> None:
        self._count_as_tried(owner)
        self.admit_next_suspect(owner)
        self.backlogs.pop(owner.name, None)
        self._move(owner, Stage.PAUSED)
        heappush(self._paused, _Pause(until, owner.name))

    def _move(self, owner: Owner, stage: Stage) -> None:
        self._counts[owner.stage] -= 1
        self._counts[stage] += 1
        owner.stage = stage

    def _count_as_tried(self, owner: Owner) -> None:
        """Let the cursor pass an owner. While it is behind, it then needs a pending entry."""
        if owner.page is not None:
            owner.page.untried -= 1
            self._untried -= 1
            owner.page = None
