"""The membership of a group: which worker has which partitions, and how far their changes are read (*pure*).

It is one item, which workers replace by conditional writes. A worker only ever changes its own assignment, takes free
partitions, and frees the assignments of the dead. The others are notified, and adjust theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar

import msgspec

from ...errors import TooLarge
from ...gates import Gate
from ...timelines.partitions import CONSUMERS, numbers_in, set_of
from ..group_calls import MOST_AT_ONCE, Heartbeat, Lease, Renewal, Start, digest_of

Earliest = Callable[[Sequence[str | None]], str | None]
"""See `table_changes.earliest_of`."""


class Assignment(msgspec.Struct, array_like=True):
    """Some `partitions`, and the `cursor` before which their owners are done or pending. No `worker`: they are free.

    `claim`, `beat`: the membership's version when the partitions last changed, and when the worker last wrote. `away`:
    digests of the owners that it has in flight, although they are not of its partitions.
    """

    gate: ClassVar[Gate] = CONSUMERS

    partitions: int
    cursor: str | None
    worker: str = ""
    claim: int = 0
    beat: int = 0
    takeover_s: float = 0.0
    is_busy: bool = False
    away: list[bytes] = []


class Membership(msgspec.Struct, array_like=True):
    """`generation`: random, and new after a reset. `is_ready`: the positions of all partitions are prepared."""

    gate: ClassVar[Gate] = CONSUMERS

    generation: str
    start: Start
    created_us: int
    assignments: list[Assignment]
    is_ready: bool = False

    @property
    def workers(self) -> list[Assignment]:
        return [assignment for assignment in self.assignments if assignment.worker]

    def arrangement(self) -> list[object]:
        """Return all that other workers have to learn at once."""
        return [
            (assignment.worker, assignment.partitions, assignment.is_busy, assignment.away)
            for assignment in self.assignments
        ]

    def renew(self, renewal: Renewal, version: int, in_flight: Mapping[bytes, int], earliest: Earliest) -> Lease:
        """Apply a renewal, as the next `version`. `in_flight`: by owner, its partition. Raises TooLarge."""
        dead = {(one.worker, one.beat) for one in renewal.dead}
        self.assignments = [
            Assignment(assignment.partitions, assignment.cursor)
            if (assignment.worker, assignment.beat) in dead
            else assignment
            for assignment in self.assignments
        ]
        own = self._assignment_of(renewal.worker, version)
        if renewal.cursor is not None and (renewal.generation, renewal.claim) == (self.generation, own.claim):
            own.cursor = renewal.cursor  # with another claim it may be that of other partitions
        own.beat, own.takeover_s, own.is_busy = version, renewal.takeover_s, renewal.is_busy
        before = own.partitions
        self._resize(own, 0 if renewal.leaves else self._fair_count(own), earliest)
        if own.partitions != before:
            own.claim = version
        away = [owner for owner, partition in in_flight.items() if not own.partitions >> partition & 1]
        own.away = sorted(map(digest_of, away))
        self.assignments = [
            assignment
            for assignment in self.assignments
            if assignment.partitions or (assignment.worker and not (assignment is own and renewal.leaves))
        ]
        others = [assignment for assignment in self.workers if assignment is not own]
        return Lease(
            self.generation,
            is_ready=True,
            claim=own.claim,
            partitions=numbers_in(own.partitions),
            cursor=own.cursor,
            others=[Heartbeat(assignment.worker, assignment.beat, assignment.takeover_s) for assignment in others],
            held=[digest for assignment in others for digest in assignment.away],
            away=away,
        )

    def _assignment_of(self, worker: str, version: int) -> Assignment:
        own = next((assignment for assignment in self.assignments if assignment.worker == worker), None)
        if own is None:
            if len(self.workers) >= MOST_AT_ONCE:
                raise TooLarge(f"the group has {MOST_AT_ONCE} workers, which is the limit", limit=MOST_AT_ONCE)
            self.assignments.append(own := Assignment(0, None, worker, claim=version))
        return own

    def _fair_count(self, own: Assignment) -> int:
        """Return how many partitions a worker should have. If all are busy, each keeps what it has."""
        willing = [assignment.worker for assignment in self.workers if not assignment.is_busy]
        if own.is_busy:
            return 0 if willing else own.partitions.bit_count()
        each, left = divmod(sum(assignment.partitions.bit_count() for assignment in self.assignments), len(willing))
        return each + (willing.index(own.worker) < left)

    def _resize(self, own: Assignment, count: int, earliest: Earliest) -> None:
        """Free partitions, or take free ones, until an assignment has that many or none is left."""
        if surplus := set_of(numbers_in(own.partitions)[count:]):
            own.partitions &= ~surplus
            self.assignments.append(Assignment(surplus, own.cursor))
        for free in self.assignments:
            if not free.worker and (taken := set_of(numbers_in(free.partitions)[: count - own.partitions.bit_count()])):
                own.cursor = earliest([own.cursor, free.cursor]) if own.partitions else free.cursor
                own.partitions |= taken
                free.partitions &= ~taken
        if not own.partitions:
            own.cursor = None
