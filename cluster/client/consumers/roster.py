"""The roster of a group: which worker has which shares, and how far their changes are read (*pure*).

It is one item, which workers replace by conditional writes. A worker only ever changes its own lot, takes free shares,
and frees the lots of the dead. The others hear the *bell*, and adjust theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar

import msgspec

from ...errors import TooLarge
from ...gates import Gate
from ...timelines.shares import CONSUMERS, numbers_in, set_of
from ..group_calls import MOST_AT_ONCE, Heartbeat, Lease, Renewal, Start, digest_of

Earliest = Callable[[Sequence[str | None]], str | None]
"""See `table_changes.earliest_of`."""


class Lot(msgspec.Struct, array_like=True):
    """Some `shares`, and the `cursor` before which their owners are done or noted. Without a `worker` they are free.

    `claim`, `beat`: the roster's version when the shares last changed, and when the worker last wrote. `away`: digests
    of the owners that it has in hand, although they are not of its shares.
    """

    gate: ClassVar[Gate] = CONSUMERS

    shares: int
    cursor: str | None
    worker: str = ""
    claim: int = 0
    beat: int = 0
    takeover_s: float = 0.0
    is_busy: bool = False
    away: list[bytes] = []


class Roster(msgspec.Struct, array_like=True):
    """`generation`: random, and new after a reset. `is_ready`: the positions of all shares are prepared."""

    gate: ClassVar[Gate] = CONSUMERS

    generation: str
    start: Start
    created_us: int
    lots: list[Lot]
    is_ready: bool = False

    @property
    def workers(self) -> list[Lot]:
        return [lot for lot in self.lots if lot.worker]

    def arrangement(self) -> list[object]:
        """Return all that other workers have to learn at once."""
        return [(lot.worker, lot.shares, lot.is_busy, lot.away) for lot in self.lots]

    def renew(self, renewal: Renewal, version: int, in_hand: Mapping[bytes, int], earliest: Earliest) -> Lease:
        """Apply a renewal, as the roster's next `version`. `in_hand`: each such owner's share. Raises TooLarge."""
        dead = {(one.worker, one.beat) for one in renewal.dead}
        self.lots = [Lot(lot.shares, lot.cursor) if (lot.worker, lot.beat) in dead else lot for lot in self.lots]
        own = self._lot_of(renewal.worker, version)
        if renewal.cursor is not None and (renewal.generation, renewal.claim) == (self.generation, own.claim):
            own.cursor = renewal.cursor  # with another claim it may be that of other shares
        own.beat, own.takeover_s, own.is_busy = version, renewal.takeover_s, renewal.is_busy
        before = own.shares
        self._resize(own, 0 if renewal.leaves else self._fair_count(own), earliest)
        if own.shares != before:
            own.claim = version
        away = [owner for owner, share in in_hand.items() if not own.shares >> share & 1]
        own.away = sorted(map(digest_of, away))
        self.lots = [lot for lot in self.lots if lot.shares or (lot.worker and not (lot is own and renewal.leaves))]
        others = [lot for lot in self.workers if lot is not own]
        return Lease(
            self.generation,
            is_ready=True,
            claim=own.claim,
            shares=numbers_in(own.shares),
            cursor=own.cursor,
            others=[Heartbeat(lot.worker, lot.beat, lot.takeover_s) for lot in others],
            held=[digest for lot in others for digest in lot.away],
            away=away,
        )

    def _lot_of(self, worker: str, version: int) -> Lot:
        own = next((lot for lot in self.lots if lot.worker == worker), None)
        if own is None:
            if len(self.workers) >= MOST_AT_ONCE:
                raise TooLarge(f"the group has {MOST_AT_ONCE} workers, which is the limit", limit=MOST_AT_ONCE)
            self.lots.append(own := Lot(0, None, worker, claim=version))
        return own

    def _fair_count(self, own: Lot) -> int:
        """Return how many shares a worker should have. If all are busy, each keeps what it has."""
        willing = [lot.worker for lot in self.workers if not lot.is_busy]
        if own.is_busy:
            return 0 if willing else own.shares.bit_count()
        each, left = divmod(sum(lot.shares.bit_count() for lot in self.lots), len(willing))
        return each + (willing.index(own.worker) < left)

    def _resize(self, own: Lot, count: int, earliest: Earliest) -> None:
        """Free shares, or take free ones, until a lot has that many or none is left."""
        if surplus := set_of(numbers_in(own.shares)[count:]):
            own.shares &= ~surplus
            self.lots.append(Lot(surplus, own.cursor))
        for free in self.lots:
            if not free.worker and (taken := set_of(numbers_in(free.shares)[: count - own.shares.bit_count()])):
                own.cursor = earliest([own.cursor, free.cursor]) if own.shares else free.cursor
                own.shares |= taken
                free.shares &= ~taken
        if not own.shares:
            own.cursor = None
