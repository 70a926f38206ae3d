"""Relearning: how a voting replica gets back the timelines that a damaged block has taken from it (*pure*).

For those it is a learner, and the argument of `learning.py` holds timeline by timeline. The block is removed between
two boots, and proposers count only the votes of a replica's latest boot. So once all peers have recorded the present
boot, no forgotten vote can decide anything more. Then, for each timeline:

* If only items are lost, the replica's votes stand. It takes the state of any peer that is whole and not behind.
* If its votes are lost, it needs those of all peers. It deletes its log, takes the state of a peer that is whole and
  has the greatest version, and adopts their promises and accepted values.
* If it has a fence, a peer rebuilds it. The replica takes the state of a whole peer that has reached the fence: that
  is above all entries on which it has ever voted.

Otherwise the timeline has too few good copies, and stays lost until an operator approves that it is rebuilt from what
is left (`rebuilding.py`). That is impossible for links: old ones would make the sink remove live files. It is also
impossible without a meta row, or where a majority has lost these: versions and deletions are unknown then.

The copies are kept out of the reach of everything else (`TimelineCache.relearned`). They are served by the next boot,
which also finds the maintenance that this one has skipped.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import groupby, islice

from ....base.support.key_ranges import KeyRange, common, covers, only, union, within, without
from ....errors import Unavailable
from ....model.keys import bucket_of, bucket_prefix, is_system, system_timeline
from ....model.messages import NO_BALLOT, AcceptedList, AskRemains, Chosen, Remains
from ..state import row_kinds as kinds
from ..state.accepted_losses import AcceptedLosses
from ..state.core import Core
from ..state.lost_timelines import (
    also_lost,
    buckets_in,
    no_longer_lost,
    read_lost,
    save_lost,
    timelines_with_rows,
)
from ..state.row_kinds import Damage, Trait
from ..state.rows import prefix_end
from ..state.slice_budget import take_slice
from ..state.timeline import Timeline
from .catch_up import CatchUp
from .learning import (
    FETCHES_AT_ONCE,
    TIMELINES_PER_ANSWER,
    Learning,
    PeerVotes,
    end_of_list,
    knows_open_entry,
    votes_in,
)
from .remains import read_remains

MAX_RANGES = 1_000  # of the record; beyond that, whole timelines between lost ones stay in it

_NOBODY = -1
# Kinds of rows that a timeline may be left with.
_NAMING = kinds.with_damage(Damage.LOSES_NAMES, Damage.LOSES_VOTES, Damage.LOSES_ITEMS, Damage.LOSES_RECEIPTS)
_OF_LOG = kinds.having(Trait.OF_LOG)


@dataclass(slots=True)
class _Copy:
    """The work on one timeline, in the order of the fields.

    `source`: the peer whose state it needs, of version `target` at least. `adopted`: votes of peers.
    """

    kinds_to_delete: list[bytes] = field(default_factory=list)
    source: int = _NOBODY
    target: int = 0
    adopted: list[PeerVotes] = field(default_factory=list)


@dataclass(slots=True)
class _Peers:
    """What the lists of the peers say of one timeline, by peer.

    `votes`: of those that know theirs. `whole`: the versions of those that have lost nothing of it.
    `has_meta_row`: whether any has one that is not in doubt.
    """

    votes: dict[int, PeerVotes]
    whole: dict[int, int]
    has_meta_row: bool

    @property
    def source(self) -> int:
        """The whole peer with the greatest version."""
        return max(self.whole, key=self.whole.__getitem__, default=_NOBODY)

    @property
    def version(self) -> int:
        """The version of `source`."""
        return max(self.whole.values(), default=0)


@dataclass(slots=True)
class Batch:
    """The timelines with low <= key < high, as far as the lists of all replicas reach.

    `unrecoverable`: those with too few good copies. Of these, `rebuildable` has the ones whose loss an operator may
    approve, each with the greatest version that a peer has listed, and `beyond_help` the ones whose loss none may.
    `unknown_ranges`: where there may be others, which no peer can rule out. `fences`: see `AcceptedLosses`.
    `unsettled`: by peer, the timelines with an entry that it doesn't know to be chosen, and that entry.
    """

    low: bytes
    high: bytes
    unrecoverable: list[bytes] = field(default_factory=list)
    rebuildable: dict[bytes, int] = field(default_factory=dict)
    beyond_help: list[bytes] = field(default_factory=list)
    unknown_ranges: list[KeyRange] = field(default_factory=list)
    fences: dict[bytes, int] = field(default_factory=dict)
    unsettled: dict[int, dict[bytes, int]] = field(default_factory=dict)


class Relearning:
    """The work of one boot, a batch at a time: `begin`, `advance` until nothing is left or arrives, `finish`.

    `deleted_rows`: how many it has deleted so far.
    """

    def __init__(self, core: Core, catch_up: CatchUp, learning: Learning) -> None:
        self.lost = read_lost(core.engine)
        self.accepted = AcceptedLosses(core)
        self.deleted_rows = 0
        self._core = core
        self._catch_up = catch_up
        self._learning = learning
        self._batch: Batch | None = None
        self._copies: dict[bytes, _Copy] = {}
        catch_up.on_installed = self._on_installed

    # ---- for a replica that rebuilds

    def remains(self, message: AskRemains) -> tuple[Remains, int]:
        """Return the response, and the engine batch that must be durable first. Raises Unavailable."""
        key = message.timeline
        remains = read_remains(self._catch_up, message)
        if message.fence and not remains.is_whole:
            is_under_way = self._batch is not None and self._batch.low <= key < self._batch.high
            if is_under_way or not covers(self.lost.items, key):
                raise Unavailable(f"replica {self._core.replica} may be getting the timeline back by itself")
            self.accepted.fence(key, message.fence)
        return remains, self._core.engine.commit()

    # ---- what is to be done

    def begin(self, low: bytes, high: bytes, lists: Mapping[int, AcceptedList]) -> Batch:
        """Plan the first batch of a range, which must not have a bucket whose rows are being moved.

        `lists`: by peer, from `low` on, of the same placement, and asked for after all these peers had recorded this
        boot.
        """
        core = self._core
        assert all(answer.boot_id == core.boot_ids.get(peer) for peer, answer in lists.items()), "Relearning"
        high = min([high, *map(end_of_list, lists.values())])
        naming = [*_NAMING, kinds.ACCEPTED_LOSS] if self.accepted.has_any else _NAMING
        merged = heapq.merge(*(timelines_with_rows(core.engine, kind, low, high) for kind in naming))
        own = [key for key, _ in islice(groupby(merged), TIMELINES_PER_ANSWER + 1)]
        batch = self._batch = Batch(low, own.pop() if len(own) > TIMELINES_PER_ANSWER else high)
        told = {peer: {votes.timeline: votes for votes in votes_in(answer)} for peer, answer in lists.items()}
        listed = {key for by_key in told.values() for key in by_key if covers(self.lost.names, key)}
        keys = sorted(key for key in {*own, *listed} if low <= key < batch.high)
        batch.unknown_ranges = self._unknown_ranges(batch, lists, keys)
        batch.fences = self.accepted.fences(low, batch.high)
        self._copies = {}
        for key in keys:
            self._plan(key, batch, _peers_of(key, lists, told))
        emptied = union(only(key) for key, copy in self._copies.items() if kinds.META in copy.kinds_to_delete)
        if without(emptied, self.lost.names):
            self.lost = also_lost(self.lost, names=emptied)
            save_lost(core.engine, self.lost)
            core.quarantine.lose(also_lost(core.quarantine.lost, names=emptied), core.buckets)
        return batch

    def _plan(self, key: bytes, batch: Batch, peers: _Peers) -> None:
        """Decide how a timeline gets whole, if it can."""
        core = self._core
        if bucket_of(key) not in core.owned:
            self._copies[key] = _Copy([kinds.ITEM, *_OF_LOG])  # it comes from another group, if ever
        elif key in core.quarantine.keys or (not is_system(key) and self._lacks_links(bucket_of(key), batch)):
            batch.unrecoverable.append(key)
        elif (copy := self._from_peers(key, batch, peers)) is not None:
            self._copies[key] = copy
        else:
            batch.unrecoverable.append(key)
            self._judge(key, batch, peers)

    def _from_peers(self, key: bytes, batch: Batch, peers: _Peers) -> _Copy | None:
        """Return the plan for the case that applies; None if the peers lack what it needs."""
        core = self._core
        if (fence := batch.fences.get(key)) is not None:
            if peers.version >= fence:
                return _anew(peers.source, peers.version, [])
            if len(peers.whole) < core.majority:  # else the rebuild was given up, and they go on without it
                return None
        own = None if covers(self.lost.votes, key) else core.timelines.even_in_quarantine(key)
        if own is not None and knows_open_entry(core, own):
            return self._with_own_votes(own, batch, peers)
        return self._without_own_votes(peers)

    def _with_own_votes(self, own: Timeline, batch: Batch, peers: _Peers) -> _Copy | None:
        if peers.version >= own.chosen:
            return _Copy(source=peers.source if own.chosen else _NOBODY, target=own.chosen)
        for peer in peers.whole:
            self._core.outbox.send(peer, Chosen(own.key, own.chosen, own.ballot))
            batch.unsettled.setdefault(peer, {})[own.key] = own.chosen
        return None

    def _without_own_votes(self, peers: _Peers) -> _Copy | None:
        votes = list(peers.votes.values())
        if not votes or len(votes) < len(self._core.peers) or peers.version < max(vote.chosen for vote in votes):
            return None
        return _anew(peers.source, peers.version, votes)

    def _judge(self, key: bytes, batch: Batch, peers: _Peers) -> None:
        """Note what an operator can do about an unrecoverable timeline. That holds only if no peer is away."""
        if len(peers.whole) >= self._core.majority:
            return  # they will learn of the entry that they lack
        if is_system(key) or (covers(self.lost.names, key) and not peers.has_meta_row):
            batch.beyond_help.append(key)
        else:
            batch.rebuildable[key] = max((vote.chosen for vote in peers.votes.values()), default=0)

    def _lacks_links(self, bucket: int, batch: Batch) -> bool:
        """Return whether the system timeline of a bucket stays lost, on which each state in it depends."""
        system = system_timeline(bucket)
        if system < batch.low:
            return covers(self.lost.items, system)
        return system in batch.unrecoverable or covers(batch.unknown_ranges, system)

    def _unknown_ranges(self, batch: Batch, lists: Mapping[int, AcceptedList], known: list[bytes]) -> list[KeyRange]:
        """Return where a timeline could have been written without a trace on the peers that can tell."""
        core = self._core
        found = within(self.lost.names, batch.low, batch.high)
        if lists and len(lists) == len(core.peers):
            found = common(found, union(keys for answer in lists.values() for keys in answer.lost.names))
        of_one_known = set(map(only, known))
        found = [keys for keys in found if keys not in of_one_known]
        others = (bucket for keys in found for bucket in buckets_in(keys, core.buckets) if bucket not in core.owned)
        beyond = bucket_prefix(core.buckets), b"\xff\xff"
        return without(
            found, union([beyond, *((bucket_prefix(bucket), bucket_prefix(bucket + 1)) for bucket in others)])
        )

    # ---- doing it

    def advance(self, now: float) -> int:
        """Do a slice of the batch's work. Return the number of timelines that are left."""
        for key, copy in list(islice(self._copies.items(), FETCHES_AT_ONCE)):
            if key in self._core.quarantine.keys:
                continue
            if copy.kinds_to_delete and not self._delete(key, copy.kinds_to_delete):
                break
            if self._is_whole(key, copy, now):
                del self._copies[key]
                self._core.counters.add("timelines_relearned")
        return len(self._copies)

    def _delete(self, key: bytes, kinds_to_delete: list[bytes]) -> bool:
        """Delete a slice of a timeline's rows. Return whether that was the last."""
        core = self._core
        assert covers(self.lost.names, key) and core.quarantine.has_lost(key), "Relearning"
        while kinds_to_delete:
            prefix = kinds_to_delete[0] + key
            rows, are_many = take_slice(core.engine.scan(prefix, prefix_end(prefix)), core.settings)
            for name, _ in rows:
                core.engine.delete(name)
            self.deleted_rows += len(rows)
            if are_many:
                return False
            del kinds_to_delete[0]
        return True

    def _is_whole(self, key: bytes, copy: _Copy, now: float) -> bool:
        """Request the state of a timeline, or end its work."""
        core = self._core
        if bucket_of(key) not in core.owned:
            return True
        system = system_timeline(bucket_of(key))
        if key != system and copy.source != _NOBODY and core.quarantine.covers(system):
            if system in self._copies:
                return False
            core.timelines.to_relearn(system)
        timeline = core.timelines.to_relearn(key)
        if copy.source != _NOBODY:
            if now >= timeline.asked_until:
                self._catch_up.repair(timeline, copy.source, now)
            return False
        assert timeline.chosen >= copy.target, "Relearning"
        for votes in copy.adopted:
            self._learning.adopt(timeline, votes)
        if not is_system(key):
            self._drop(key)
        return True

    def _on_installed(self, key: bytes, version: int) -> None:
        if (copy := self._copies.get(key)) is not None and version >= copy.target:
            copy.source = _NOBODY

    def _drop(self, key: bytes) -> None:
        if (timeline := self._core.timelines.relearned.pop(key, None)) is not None:
            self._catch_up.abandon(timeline)
            if key in self._core.meta_rows.unsaved:
                self._core.meta_rows.save(timeline)
            self._core.ids.forget(timeline)

    def finish(self, batch: Batch, *, is_placement_unchanged: bool) -> None:
        """Take all of a batch out of the record that is whole now; nothing if buckets have moved meanwhile."""
        assert batch is self._batch, "Relearning"
        batch.unrecoverable = sorted([*batch.unrecoverable, *self._copies])
        for key in self._copies:
            self._drop(key)
        self._copies = {}
        self._batch = None
        left = union([*map(only, batch.unrecoverable), *batch.unknown_ranges])
        whole = without([(batch.low, batch.high)], left) if is_placement_unchanged else []
        lost = no_longer_lost(self.lost, whole)
        if lost == self.lost or len(lost.items) > max(MAX_RANGES, len(self.lost.items)):
            return
        # In one write: a fence that outlasted the loss would stand for votes that are still to come.
        for key in self.accepted.fences(batch.low, batch.high):
            if covers(whole, key):
                self.accepted.lift_fence(key)
        self.lost = lost
        save_lost(self._core.engine, lost)


def _peers_of(key: bytes, lists: Mapping[int, AcceptedList], told: Mapping[int, Mapping[bytes, PeerVotes]]) -> _Peers:
    nothing = PeerVotes(key, 0, NO_BALLOT, NO_BALLOT, None)
    votes = {peer: told[peer].get(key, nothing) for peer in lists if not covers(lists[peer].lost.votes, key)}
    whole = {peer: votes[peer].chosen for peer in votes if not covers(lists[peer].lost.items, key)}
    has_meta_row = any(key in told[peer] and not covers(lists[peer].lost.names, key) for peer in lists)
    return _Peers(votes, whole, has_meta_row)


def _anew(source: int, version: int, adopted: list[PeerVotes]) -> _Copy:
    """Return the plan for a timeline whose own log counts for nothing. Its items stay until a state replaces them."""
    if version:
        return _Copy(list(_OF_LOG), source, version, adopted)
    return _Copy([kinds.ITEM, *_OF_LOG], adopted=adopted)
