"""The membership of a group: which worker has which partitions, and how far their changes are read (*pure*).

It is one item, which workers replace by conditional writes. Only a worker itself gives up its partitions, unless it is
dead. The others are notified, and adjust theirs. Partitions move for three reasons, and a slow handler is none of them:

* Workers join, leave or die. Then all get equally many.
* Work waits at one worker while others are idle. It *lends* them partitions.
* A worker is *stalled*: its application does not come back, while the others make turn after turn. It gives up all.

A membership that release 0.5 has stored lacks the fields about loads and turns, so their defaults must fit together.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from ...errors import TooLarge
from ...model.timelines.erasures import digest_of
from ...model.timelines.partitions import numbers_in, set_of
from .group_calls import MOST_AT_ONCE, Heartbeat, Lease, Load, Renewal, Start

SILENCE = 1 / 2  # of its `takeover_s` without a renewal, after which a worker is dead
OVERTAKES = 4  # deliveries for each worker, by which the group may overtake one that makes none

Earliest = Callable[[Sequence[str | None]], str | None]
"""See `table_changes.earliest_of`."""


class Assignment(msgspec.Struct, array_like=True):
    """Some `partitions`, and the `cursor` before which their owners are done or pending. No `worker`: they are free.

    `claim`, `beat`: the membership's version when the partitions last changed, and when the worker last wrote. `away`:
    digests of the owners that it has in flight, although they are not of its partitions. `is_busy`: it is stalled.
    """

    partitions: int
    cursor: str | None
    worker: str = ""
    claim: int = 0
    beat: int = 0
    takeover_s: float = 0.0
    is_busy: bool = False
    away: list[bytes] = []
    load: Load = ""
    borrowed: int = 0  # partitions beyond its equal part; negative if it has lent some
    credit: int = 0  # deliveries of the others until they have overtaken it
    renewed_us: int = 0  # by the store's clock, so only the next writer can fill it in

    @property
    def heartbeat(self) -> Heartbeat:
        return Heartbeat(self.worker, self.beat, self.takeover_s)

    def take(self, partitions: int, source: Assignment, earliest: Earliest) -> None:
        """Move some partitions of another assignment to this one."""
        self.cursor = earliest([self.cursor, source.cursor]) if self.partitions else source.cursor
        self.partitions |= partitions
        source.partitions &= ~partitions


class Membership(msgspec.Struct, array_like=True):
    """`generation`: random, and new after a reset. `is_ready`: the positions of all partitions are prepared."""

    generation: str
    start: Start
    created_us: int
    assignments: list[Assignment]
    is_ready: bool = False
    orphaned: int = 0  # partitions of dead workers, where the cause of death may still wait

    @property
    def workers(self) -> list[Assignment]:
        return [assignment for assignment in self.assignments if assignment.worker]

    def arrangement(self) -> list[object]:
        """Return all that other workers have to learn at once."""
        can_lend = {"idle", "backlogged"} <= {assignment.load for assignment in self.assignments}
        return [
            can_lend,
            *(
                (assignment.worker, assignment.partitions, assignment.is_busy, assignment.away)
                for assignment in self.assignments
            ),
        ]

    def renew(
        self, renewal: Renewal, version: int, written_us: int, in_flight: Mapping[bytes, int], earliest: Earliest
    ) -> Lease:
        """Apply a renewal, as the next `version`. Raises TooLarge.

        `written_us`: of the present version. `in_flight`: by owner, its partition.
        """
        willing, dead = self._willing(), {(heartbeat.worker, heartbeat.beat) for heartbeat in renewal.dead}
        for index, assignment in enumerate(self.assignments):
            assignment.renewed_us = assignment.renewed_us or written_us
            assignment.credit = max(0, assignment.credit - renewal.deliveries) if renewal.load else 0
            if (assignment.worker, assignment.beat) in dead:
                self.assignments[index] = Assignment(assignment.partitions, assignment.cursor)
                self.orphaned |= assignment.partitions if written_us else 0
        own = self._assignment_of(renewal.worker, version)
        before, is_current = own.partitions, (renewal.generation, renewal.claim) == (self.generation, own.claim)
        if is_current:  # else it speaks of other partitions
            own.cursor = renewal.cursor or own.cursor
            self.orphaned &= ~(before * renewal.has_recovered)
        if renewal.deliveries or renewal.load == "idle":
            own.credit = OVERTAKES * len(self.workers)
        own.beat, own.takeover_s, own.renewed_us = version, renewal.takeover_s, 0
        own.is_busy = renewal.is_busy and not own.credit
        if renewal.leaves or self._willing() != willing:
            for assignment in self.assignments:
                assignment.borrowed = 0
        self._resize(own, 0 if renewal.leaves else self._quotas().get(own.worker, 0), earliest)
        self._lend(own, set_of(renewal.waiting) & own.partitions, version, earliest)
        if own.partitions != before:
            own.claim = version
        own.load = renewal.load if is_current and own.partitions == before else ""
        away = [owner for owner, partition in in_flight.items() if not own.partitions >> partition & 1]
        own.away = sorted(map(digest_of, away))
        if renewal.leaves:
            own.worker = ""
        self.assignments = [assignment for assignment in self.assignments if assignment.partitions or assignment.worker]
        return self._lease(own, away, written_us)

    def _lease(self, own: Assignment, away: list[bytes], written_us: int) -> Lease:
        others, quotas = [member for member in self.workers if member is not own], self._quotas()
        return Lease(
            self.generation,
            is_ready=True,
            claim=own.claim,
            partitions=numbers_in(own.partitions),
            cursor=own.cursor if own.partitions else None,
            others=[member.heartbeat for member in others],
            held=[digest for member in others for digest in member.away],
            away=away,
            is_extended=bool(written_us),
            silent=[
                member.heartbeat
                for member in others
                if written_us - member.renewed_us >= member.takeover_s * SILENCE * 1e6
            ],
            is_orphaned=bool(self.orphaned & own.partitions),
            is_balanced=all(
                assignment.partitions.bit_count() == quotas.get(assignment.worker, 0) for assignment in self.assignments
            ),
        )

    def _assignment_of(self, worker: str, version: int) -> Assignment:
        own = next((assignment for assignment in self.assignments if assignment.worker == worker), None)
        if own is None:
            if len(self.workers) >= MOST_AT_ONCE:
                raise TooLarge(f"the group has {MOST_AT_ONCE} workers, which is the limit", limit=MOST_AT_ONCE)
            self.assignments.append(own := Assignment(0, None, worker, claim=version))
        return own

    def _willing(self) -> list[str]:
        return [member.worker for member in self.workers if not member.is_busy]

    def _quotas(self) -> dict[str, int]:
        """Return by worker how many partitions it should have, if any. If all are stalled, each keeps what it has."""
        willing = [member for member in self.workers if not member.is_busy]
        if not willing:
            return {member.worker: member.partitions.bit_count() for member in self.workers}
        each, left = divmod(sum(assignment.partitions.bit_count() for assignment in self.assignments), len(willing))
        return {member.worker: each + (index < left) + member.borrowed for index, member in enumerate(willing)}

    def _resize(self, own: Assignment, count: int, earliest: Earliest) -> None:
        """Free partitions, or take free ones, until an assignment has that many or none is left."""
        if surplus := set_of(numbers_in(own.partitions)[count:]):
            own.partitions &= ~surplus
            self.assignments.append(Assignment(surplus, own.cursor))
        for free in self.assignments:
            if not free.worker and (taken := set_of(numbers_in(free.partitions)[: count - own.partitions.bit_count()])):
                own.take(taken, free, earliest)

    def _lend(self, own: Assignment, waiting: int, version: int, earliest: Earliest) -> None:
        """Deal the partitions with `waiting` work among the idle workers, and their own unless it was overtaken."""
        idle = [member for member in self.workers if member.load == "idle" and member is not own] if waiting else []
        for index, member in enumerate(idle):
            if lent := numbers_in(waiting)[index :: len(idle) + bool(own.credit)]:
                member.take(set_of(lent), own, earliest)
                member.claim, member.load = version, ""
                member.borrowed += len(lent)
                own.borrowed -= len(lent)
