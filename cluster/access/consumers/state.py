"""One worker as a state machine (*pure*): its lease, its deliveries, and what it has to save. `worker.py` drives it.

    JOINING -> ACTIVE <-> RENEWING        work is handed out only while ACTIVE, and until the lease expires
       any  -> LEAVING

A delivery is *reserved*, then *open* while the application has it, and *in flight* until its end is saved. It is
*marked* in its owner's pending entry so that a death counts: at the next renewal, or while it is still reserved if the
owner has failed before or its partition comes from a dead worker.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from hashlib import blake2b
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ...model.timelines.erasures import digest_of
from .behind import Owner, OwnersBehind
from .group_calls import (
    MOST_AT_ONCE,
    Heartbeat,
    Lease,
    Load,
    OwnerChanges,
    Progress,
    Renewal,
    Start,
    Wanted,
    retry_pause_s,
)
from .membership import SILENCE
from .sweeps import Sweep, progress_to

RENEWALS = 1 / 6  # of `takeover_s`, between two of them
MOST_UNSAVED = 2 * MOST_AT_ONCE
RECOVERY_DELIVERIES = 5_000  # more than a worker reads ahead, so what has killed one is among them

Phase = Enum("Phase", ["JOINING", "ACTIVE", "RENEWING", "LEAVING"])
Outcome = Enum("Outcome", ["DONE", "FAILED", "RETURNED"])
"""Of a delivery. What is RETURNED comes again without a pause."""

_LEAST_HELD_S = 0.001  # 0 would mean that the work is no longer held
_version = attrgetter("version")


class Options(NamedTuple):
    """See `AsyncTable.consume`."""

    group: str
    start: Start
    concurrency: int
    takeover_s: float
    timeout_s: float | None
    max_changes: int | None = None
    drain: bool = False

    @property
    def tick_s(self) -> float:
        """How often a worker looks at its load."""
        return min(1.0, self.takeover_s / 30)


@dataclass(slots=True, eq=False)
class Delivery:
    """The changes `start` to `end` of a `batch`, which were taken from `behind`."""

    behind: OwnersBehind
    owner: Owner
    batch: OwnerChanges
    taken_at: float
    start: int = 0
    end: int = 0
    mark: Save | None = None
    is_overdue: bool = False
    on_drop: object = None  # while it is open: a weak reference that ends it if the application drops its work

    @property
    def wanted(self) -> int:
        """The version up to which the owner is known to be behind."""
        return max(self.batch.version, Sweep.decode(self.batch.sweep).through)

    def progress(self, count: int) -> Progress:
        """Return what to save when that many changes of the batch are done."""
        batch, changes = self.batch, self.batch.changes
        if not batch.sweep:
            return self._progress_of_versions(count)
        if batch.missed_deletions and count < len(changes):
            progress = Progress(batch.owner, batch.position, sweep=progress_to(batch, count))
        else:
            progress = self._progress_of_versions(count)
            progress.sweep = batch.sweep
        progress.wanted = self.wanted
        if progress.done == batch.position and progress.part is None and not (changes and changes[0].kind == "clear"):
            progress.part = self.owner.part  # gaps spare the items that are done
        return progress

    def _progress_of_versions(self, count: int) -> Progress:
        owner, _, version, changes = self.batch[:4]
        if count == len(changes):
            return Progress(owner, version)
        first = bisect_left(changes, changes[count].version, key=_version)
        part = self.fingerprint(first) + (count - first).to_bytes(4) if first < count else None
        return Progress(owner, changes[count].version - 1, version, part=part)

    def fingerprint(self, first: int) -> bytes:
        """Identify the changes of the version that begins at an index. Beyond the log they may be other ones."""
        changes = self.batch.changes
        whole = changes[first : bisect_right(changes, changes[first].version, key=_version)]
        named = [(change.version, change.kind, change.timestamp, change.id) for change in whole]
        return blake2b(msgspec.msgpack.encode(named), digest_size=8).digest()


@dataclass(slots=True, eq=False)
class Save:
    """`progress` that is to be written, and the delivery that it `ends`."""

    generation: str
    progress: Progress
    ends: Delivery | None
    is_saved: bool = False


class WorkerState:
    """See the module's docstring. `now` is always the time of a monotonic clock."""

    def __init__(self, name: str, options: Options, table: bytes, now: float) -> None:
        self.name, self.options, self._table = name, options, table
        self.phase = Phase.JOINING
        self.lease = Lease("", is_ready=False)
        self.behind = OwnersBehind(self.lease, table)
        self.renew_at = now
        self.unsaved: dict[int | None, list[Save]] = {None: []}  # a partition whose write has failed has its own list
        self.open: dict[Delivery, None] = {}
        self.takers = 0  # steps of the application that wait
        self._sent, self._sent_at = Renewal(name), now
        self._seen: dict[Heartbeat, float] = {}  # when the last beats of the others were first seen
        self._alive_at: dict[str, float] = {}  # when each was last seen to have made another one
        self._reserved: list[Delivery] = []
        self._in_flight: dict[bytes, Delivery] = {}
        self._deliveries = 0  # since the last renewal
        self._stepped_at = now
        self._quiet_since = math.inf  # since when the application has asked in vain, and ended nothing

    # ------------------------------------------------------------ the application

    def begin_step(self, now: float) -> None:
        if self.options.concurrency == 1:
            self._fail_open(now)
        self.takers += 1
        self._quiet_since = min(self._quiet_since, now)
        if self._sent.is_busy:
            self.renew_at = -math.inf

    def end_step(self, now: float) -> None:
        self.takers -= 1
        if len(self.open) < self.options.concurrency:
            self._stepped_at = now

    def has_lease(self, now: float) -> bool:
        return self.phase is Phase.ACTIVE and now < self._sent_at + self.options.takeover_s * SILENCE

    def can_take(self, now: float) -> bool:
        if len(self.open) >= self.options.concurrency or not self.has_lease(now):
            return False
        if self._reserved:
            return all(delivery.mark is None or delivery.mark.is_saved for delivery in self._reserved)
        return self.behind.is_ordered and bool(self.behind.ready) and len(self.unsaved[None]) < MOST_UNSAVED

    def take(self, most: int, now: float) -> list[Delivery]:
        """Open the next deliveries, if `can_take`. There are none if their marks have to be saved first."""
        most = min(most, self.options.concurrency - len(self.open))
        if not self._reserved:
            if self.lease.is_orphaned and not self.behind.deliveries:
                self._submit_pending()  # this worker too may die before its next renewal
            self._reserved = [self._reserve(now) for _ in range(min(most, len(self.behind.ready)))]
            if any(delivery.mark for delivery in self._reserved):
                return []
        taken, self._reserved = self._reserved[:most], self._reserved[most:]
        self.open.update(dict.fromkeys(taken))
        self._deliveries += len(taken)
        self._stepped_at, self._quiet_since = now, math.inf
        return taken

    def _reserve(self, now: float) -> Delivery:
        owner, batch = self.behind.take()
        self._in_flight[owner.name] = delivery = Delivery(self.behind, owner, batch, now, end=len(batch.changes))
        owner.wanted = max(owner.wanted, batch.version)
        if owner.part and batch.changes and owner.part[:8] == delivery.fingerprint(0):
            delivery.start = int.from_bytes(owner.part[8:])
        if self.options.max_changes:
            delivery.end = min(delivery.end, delivery.start + self.options.max_changes)
        if owner.failures or self.lease.is_orphaned:
            self._mark(delivery, now)
        return delivery

    def _mark(self, delivery: Delivery, now: float) -> None:
        if self.lease.is_extended and delivery.mark is None:
            owner, held_s = delivery.owner, now - delivery.taken_at + _LEAST_HELD_S
            progress = Progress(owner.name, wanted=delivery.wanted, failures=owner.failures, held_s=held_s)
            delivery.mark = self._submit(delivery.behind, progress)

    def advance(self, delivery: Delivery, count: int, now: float) -> Save:
        """Record that a delivery is done up to an index of its batch. It stays open."""
        progress = delivery.progress(count)
        if delivery in self.open:
            delivery.owner.advance(progress)
            progress.held_s = now - delivery.taken_at + _LEAST_HELD_S
        return self._submit(delivery.behind, progress)

    def end(self, delivery: Delivery, outcome: Outcome, now: float) -> Save | None:
        """End a delivery. One that was given up can still be done."""
        if delivery not in self.open:
            return self.advance(delivery, delivery.end, now) if outcome is Outcome.DONE else None
        del self.open[delivery]
        delivery.on_drop = None
        delivery.owner.ticket = self.behind.next_ticket()
        self._quiet_since = max(self._quiet_since, now)
        return self._end(delivery, outcome)

    def _end(self, delivery: Delivery, outcome: Outcome) -> Save:
        owner = delivery.owner
        if outcome is Outcome.DONE:
            progress = delivery.progress(delivery.end)
            owner.advance(progress)
        else:
            progress = Progress(owner.name, wanted=delivery.wanted)
            if outcome is Outcome.FAILED:
                progress.failures = owner.failures = owner.failures + 1
        progress.held_s, progress.ticket = 0.0, owner.ticket
        return self._submit(delivery.behind, progress, delivery)

    def asking_for(self, owner: Owner) -> Wanted:
        """Return what to send for an owner's next batch."""
        was_tried = bool(owner.failures or owner.part or self.behind.lease.is_orphaned)
        return Wanted(owner.name, owner.wanted, owner.sweep, was_tried)

    def skip(self, owner: Owner, batch: OwnerChanges, now: float) -> None:
        """Save the position after a batch that has nothing to hand out."""
        self._in_flight[owner.name] = delivery = Delivery(self.behind, owner, batch, now)
        self._end(delivery, Outcome.DONE)

    def _fail_open(self, now: float) -> None:
        for delivery in list(self.open):
            self.end(delivery, Outcome.FAILED, now)

    def _return_reserved(self) -> None:
        while self._reserved:
            self._end(self._reserved.pop(), Outcome.RETURNED)

    def newly_overdue(self, now: float) -> list[Delivery]:
        """Return the deliveries that have been open for `takeover_s`, each once."""
        overdue = [
            delivery
            for delivery in self.open
            if not delivery.is_overdue and now - delivery.taken_at >= self.options.takeover_s
        ]
        for delivery in overdue:
            delivery.is_overdue = True
            delivery.behind.admit_next_suspect(delivery.owner)
        return overdue

    def has_asked(self) -> bool:
        """Return whether the store has listed all changes since the application last had work."""
        return self.behind.listed_at >= self._quiet_since and not self.behind.unloaded

    def _is_through(self) -> bool:
        return self.options.drain and not (self.behind.owners or self._in_flight) and self.has_asked()

    def is_drained(self, now: float) -> bool:
        """Return whether nothing waits in this worker's partitions, and workers that live have all the others."""
        lease, since = self.lease, self._quiet_since
        if not (self._is_through() and self.has_lease(now) and self._sent_at >= since and lease.is_balanced):
            return False
        return lease.is_ready and all(at >= since for at in self._alive_at.values())

    def leave(self, now: float) -> None:
        self.phase = Phase.LEAVING
        self._fail_open(now)
        self._return_reserved()

    # ------------------------------------------------------------ the lease

    def _load(self, now: float) -> tuple[Load, bool]:
        """Return the worker's load, and whether it is stalled."""
        behind, options = self.behind, self.options
        is_asking = self.takers > 0 and len(self.open) < options.concurrency
        away_s = 0.0 if is_asking else now - self._stepped_at
        is_stalled = away_s >= options.takeover_s
        if not self.lease.is_extended:
            return "", is_stalled
        if behind.ready and max(away_s, now - behind.ready[0].since) >= 2 * options.tick_s:
            return "backlogged", is_stalled
        # One that drains borrows nothing: it may be about to leave.
        is_idle = is_asking and not (behind.has_work or self._reserved or options.drain)
        return "idle" if is_idle else "working", is_stalled

    def must_renew(self, now: float) -> bool:
        """Return whether a renewal is due at once."""
        return now >= self.renew_at or (self._is_through() and self._sent_at < self._quiet_since)

    def has_news(self, now: float) -> bool:
        """Return whether a renewal is due at a tick."""
        return self._load(now) != (self._sent.load, self._sent.is_busy) or self._is_through()

    def checkpoint(self, now: float) -> str | None:
        """Begin a renewal. Return the cursor that it may store once all that is unsaved now is saved."""
        self.phase = Phase.RENEWING if self.phase is Phase.ACTIVE else self.phase
        self.renew_at = math.inf
        if not self.takers or len(self.unsaved) > 1:
            self._return_reserved()
        for delivery in self.open:
            self._mark(delivery, now)
        return None if len(self.unsaved) > 1 else self._submit_pending()

    def _submit_pending(self) -> str | None:
        entries, cursor = self.behind.checkpoint()
        for entry in entries:
            self._submit(self.behind, entry)
        return cursor

    def renewal(self, cursor: str | None, now: float, dead: Sequence[Heartbeat] = ()) -> Renewal:
        """Return what to send. Then call `adopt` or `renewal_failed`."""
        lease, options, behind = self.lease, self.options, self.behind
        sent = Renewal(self.name, lease.generation, lease.claim, options.start, options.takeover_s, cursor)
        held = [
            *self.open,
            *(
                delivery
                for delivery in self._in_flight.values()
                if delivery not in self.open and delivery.batch.is_work
            ),
        ]
        sent.in_flight = [delivery.owner.name for delivery in held[:MOST_AT_ONCE]]
        sent.dead = [
            heartbeat
            for heartbeat, at in self._seen.items()
            if heartbeat in dead or now - at >= heartbeat.takeover_s * SILENCE
        ]
        (sent.load, sent.is_busy), sent.leaves = self._load(now), self.phase is Phase.LEAVING
        if lease.is_extended:
            sent.deliveries, self._deliveries = self._deliveries, 0
            sent.waiting = behind.waiting_partitions() if sent.load == "backlogged" and lease.others else []
            is_through = behind.listed_at > -math.inf and not behind.has_work
            sent.has_recovered = lease.is_orphaned and (is_through or behind.deliveries >= RECOVERY_DELIVERIES)
        self._sent, self._sent_at = sent, now
        return sent

    def renewal_failed(self) -> None:
        self._seen = {}  # an outage must not count as the others' silence

    def adopt(self, lease: Lease, now: float) -> None:
        """End a renewal. With another claim, all that was read ahead is dropped: erasure relies on that."""
        before, self.lease, self.phase = self.lease, lease, Phase.ACTIVE
        self._seen = {heartbeat: self._seen.get(heartbeat, now) for heartbeat in lease.others}
        beats = {heartbeat.worker: heartbeat.beat for heartbeat in before.others}
        self._alive_at = {
            heartbeat.worker: now
            if beats.get(heartbeat.worker, heartbeat.beat) != heartbeat.beat
            else self._alive_at.get(heartbeat.worker, -math.inf)
            for heartbeat in lease.others
        }
        if (lease.generation, lease.claim) != (before.generation, before.claim):
            self._return_reserved()
            self.behind = OwnersBehind(lease, self._table)
            self._sent = msgspec.structs.replace(self._sent, load="")  # as the membership has it now
        self._update_held()
        is_due = not lease.is_ready or any(owner not in self._in_flight for owner in lease.away)
        shortest_s = min([self.options.takeover_s, *(heartbeat.takeover_s for heartbeat in lease.others)])
        self.renew_at = min(self.renew_at, now if is_due else now + shortest_s * RENEWALS)

    def _update_held(self) -> None:
        earlier = [digest_of(name) for name, delivery in self._in_flight.items() if delivery.behind is not self.behind]
        self.behind.held = {*self.lease.held, *earlier}

    # ------------------------------------------------------------ saving

    def _submit(self, behind: OwnersBehind, progress: Progress, ends: Delivery | None = None) -> Save:
        if not self.lease.is_extended:
            progress.held_s = progress.part = progress.ticket = None
        save, lists = Save(behind.lease.generation, progress, ends), self.unsaved
        lists.get(self.behind.partition_of(progress.owner) if len(lists) > 1 else None, lists[None]).append(save)
        return save

    def next_write(self, partition: int | None) -> list[Save]:
        saves = self.unsaved[partition][:MOST_AT_ONCE]
        return saves[: next((at for at, save in enumerate(saves) if save.generation != saves[0].generation), None)]

    def write_failed(self) -> None:
        """Give each partition its own list, so that one that can't be written holds up only itself."""
        self._return_reserved()
        for save in self.unsaved[None]:
            self.unsaved.setdefault(self.behind.partition_of(save.progress.owner), []).append(save)
        self.unsaved[None] = []

    def written(self, partition: int | None, saves: list[Save], now: float) -> None:
        """Let the owners of ended deliveries have their next turns, here or with the worker that has them now."""
        del self.unsaved[partition][: len(saves)]
        if partition is not None and not self.unsaved[partition]:
            del self.unsaved[partition]
        away = set(self.lease.away)
        for save in saves:
            save.is_saved = True
            if (delivery := save.ends) is not None:
                del self._in_flight[delivery.owner.name]
                failures = save.progress.failures
                delivery.behind.ended(
                    delivery.owner, save.progress.done, now + retry_pause_s(failures) if failures else None
                )
                if delivery.owner.name in away:
                    self.renew_at = -math.inf
        if self.behind.held:
            self._update_held()
