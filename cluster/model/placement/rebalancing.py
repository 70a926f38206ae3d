"""Rebalancing: the placement of buckets while the number of storage groups changes, up or down (*pure*).

The static map gives the owner of each bucket for every number of groups. Between `low` and `high` groups, only the
`moving_buckets` change their owner. They move to the new groups when the cluster grows, and back when it shrinks.

Buckets move in a fixed order, so two numbers describe where all of them are: how many have arrived, and how many are
being handed over. Each step updates these numbers with one conditional write (`scaling/placement_log.py`), so two
movers can't disagree. The state with the greater `version` wins.
"""

from __future__ import annotations

import math
from collections.abc import Set
from functools import lru_cache
from itertools import pairwise

import msgspec

from ...base.status.scaling import BucketMoveStatus
from ...base.support.lazy_numpy import np, npt
from ...errors import InvalidRequest
from .bucket_set import BucketSet
from .static_map.map import StaticMap

FIRST_BATCH = 8
LEAST_BATCHES = 64  # per rebalancing, so that fewer than one call in a hundred meets a sealed bucket


class Rebalancing(msgspec.Struct, frozen=True):
    """One state of a change of the number of storage groups.

    - `version`: the number of this state. It grows with each step, and is not reset by the next rebalancing.
    - `low`, `high`: the smaller and the larger number of groups, whatever the direction.
    - `moved`: how many of the moving buckets are placed as in the map for `high` groups.
    - `batch`: how many buckets are being copied. They come after position `moved`, or before it if `back` is set.
    - `sealed`: the current owners of the batch have stopped serving it.
    - `back`: the cluster is shrinking from `high` to `low` groups.
    - `turns`: the values of `version` and `moved` at the start, and at each reversal of the direction.
    - `mb_per_s`: the rate limit for each replica, in MiB/s. 0 means the same limit as for rebuilding lost data.
    - `paused`: no further batch may begin.
    - `done`: the move is complete, and groups may delete the data of buckets that they don't own.
    """

    version: int
    low: int
    high: int
    moved: int = 0
    batch: int = 0
    sealed: bool = False
    back: bool = False
    turns: tuple[tuple[int, int], ...] = ((1, 0),)
    paused: bool = False
    done: bool = False
    mb_per_s: float = 0.0

    @property
    def span(self) -> slice:
        """Which of the moving buckets are in the batch."""
        return slice(self.moved - self.batch, self.moved) if self.back else slice(self.moved, self.moved + self.batch)

    @property
    def goal(self) -> int:
        """Number of groups that own buckets when the change is done."""
        return self.low if self.back else self.high

    @property
    def is_under_way(self) -> bool:
        """Whether buckets remain to be moved. False while new groups are only listed, before the first step commits."""
        return not self.done and self.turns[0][0] <= self.version

    @property
    def is_first(self) -> bool:
        """Whether this is the cluster's first rebalancing, never reversed, so no bucket has returned to a group."""
        return self.turns == ((1, 0),)

    def left_of(self, moving: int) -> int:
        """Return how many buckets have yet to move, out of `moving` in total."""
        return self.moved if self.back else moving - self.moved

    def moves_since(self, known: Rebalancing | None) -> list[slice]:
        """Return the slices of `moving_buckets` that have moved since the state `known`, one per direction taken.

        `known` is None for the state before the cluster's first rebalancing.
        """
        version, moved = self.turns[0]
        if known is not None and self.continues(known):
            version, moved = known.version, known.moved
        points = [moved, *[at for turned, at in self.turns if turned > version], self.moved]
        return [slice(*sorted(pair)) for pair in pairwise(points)]

    def moved_since(self, known: Rebalancing | None) -> slice:
        """Return a single slice that covers all slices of `moves_since`."""
        parts = self.moves_since(known)
        return slice(min(part.start for part in parts), max(part.stop for part in parts))

    def continues(self, known: Rebalancing) -> bool:
        """Return whether `known` belongs to the same rebalancing, which may have been reversed since."""
        return known.turns[0] == self.turns[0]


@lru_cache(maxsize=4)
def moving_buckets(static_map: StaticMap, low: int, high: int) -> npt.NDArray[np.uint32]:
    """Return the buckets whose owners differ between two numbers of groups, in the order in which they move."""
    buckets = np.flatnonzero(static_map.owners(low) != static_map.owners(high)).astype(np.uint32)
    buckets.flags.writeable = False
    return buckets


def largest_batch(moving: int) -> int:
    """Return how many of all `moving` buckets are handed over at once, at most."""
    return max(FIRST_BATCH, moving // LEAST_BATCHES)


def groups_of_moves(static_map: StaticMap, rebalancing: Rebalancing, span: slice) -> list[int]:
    """Return the storage groups that give or take some of the moving buckets."""
    buckets = moving_buckets(static_map, rebalancing.low, rebalancing.high)[span]
    ends = [static_map.owners(groups)[buckets].tolist() for groups in (rebalancing.low, rebalancing.high)]
    return sorted(set().union(*ends))


def owners_during(static_map: StaticMap, rebalancing: Rebalancing) -> npt.NDArray[np.uint16]:
    """Return the owning storage group of every bucket, sealed ones included: uint16[buckets], read-only."""
    return _owners(static_map, rebalancing.low, rebalancing.high, rebalancing.moved)


@lru_cache(maxsize=4)  # several parts of a node ask about each state
def _owners(static_map: StaticMap, low: int, high: int, moved: int) -> npt.NDArray[np.uint16]:
    owners = static_map.owners(low).copy()
    arrived = moving_buckets(static_map, low, high)[:moved]
    owners[arrived] = static_map.owners(high)[arrived]
    owners.flags.writeable = False
    return owners


class GroupShare(msgspec.Struct, frozen=True):
    """What one state of a rebalancing means for one storage group.

    * `owned`: buckets that the group owns and serves.
    * `coming`: buckets of the batch that move to this group, with the group that owns each.
    * `gone`: buckets that move from or to this group, and that it does not serve.
    * `moved`: buckets that have changed groups since the state that the replica knew; `again`: more than once.
    * `others`: for each moving bucket that the group owns, the group that owns it before or after the change.
    * `remains`: when nothing moves any more, buckets whose stale data may be here: they moved away, or were copied
      before a reversal.
    """

    owned: Set[int]
    coming: dict[int, int] = {}
    gone: Set[int] = frozenset()
    moved: Set[int] = frozenset()
    again: Set[int] = frozenset()
    # An array indexed by bucket, because building a dict would dominate the time of `share_of`.
    others: npt.NDArray[np.uint16] = msgspec.field(default_factory=lambda: np.zeros(0, np.uint16))
    remains: Set[int] = frozenset()


@lru_cache(maxsize=4)
def _exchanged(static_map: StaticMap, low: int, high: int, group: int) -> tuple[BucketSet, npt.NDArray[np.uint16]]:
    """Return the buckets that a group gains or loses, and an array with the other group involved for each bucket."""
    few, many = static_map.owners(low), static_map.owners(high)
    return BucketSet((few != many) & ((few == group) | (many == group))), np.where(few == group, many, few)


def share_of(
    static_map: StaticMap, rebalancing: Rebalancing, group: int, known: Rebalancing | None = None
) -> GroupShare:
    """Return a storage group's share in a rebalancing. `known` is the last state that the calling replica saw."""
    owners = owners_during(static_map, rebalancing)
    moving = moving_buckets(static_map, rebalancing.low, rebalancing.high)
    exchanged, others = _exchanged(static_map, rebalancing.low, rebalancing.high, group)
    after = static_map.owners(rebalancing.goal)
    batch = moving[rebalancing.span]
    coming = batch[after[batch] == group]
    owned = BucketSet(owners == group)
    if rebalancing.sealed:
        owned -= BucketSet.of(batch, len(owners))
    moved = again = BucketSet.of((), len(owners))
    for part in rebalancing.moves_since(known):
        buckets = BucketSet.of(moving[part], len(owners))
        moved, again = moved | buckets, again | (moved & buckets)
    return GroupShare(
        owned,
        dict(zip(coming.tolist(), owners[coming].tolist(), strict=True)),
        exchanged - owned,
        moved,
        again,
        others,
        exchanged - owned if rebalancing.done else frozenset(),
    )


def checked_rate(mb_per_s: float) -> float:
    """Return a rate limit for copying if it is valid. Raises InvalidRequest."""
    if not 0 <= mb_per_s < math.inf:
        raise InvalidRequest(f"rate {mb_per_s}: pass a number of MiB a second, or 0 for no limit")
    return mb_per_s


def describe(rebalancing: Rebalancing, moving: int) -> BucketMoveStatus:
    """Return a state of the rebalancing as a JSON object for users. `moving`: number of buckets that change groups."""
    state = "done" if rebalancing.done else "paused" if rebalancing.paused else "moving"
    moved = moving - rebalancing.left_of(moving)
    return {
        "state": state,
        "storage_groups": rebalancing.goal,
        "from_groups": rebalancing.high if rebalancing.back else rebalancing.low,
        "buckets_moved": moved,
        "buckets": moving,
        "share": round(moved / moving, 4) if moving else 1.0,
        "max_mb_per_s": rebalancing.mb_per_s or None,
    }
