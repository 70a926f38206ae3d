"""Relearning: how a voting replica gets back the timelines that a damaged block has taken from it (*pure*).

For those it is a learner, and the argument of `learning.py` holds timeline by timeline. The block is removed between
two lives, and proposers count only the votes of a replica's latest life. So once all peers have recorded the present
life, no forgotten vote can decide anything more. Then, for each timeline:

* If only items are lost, the replica's votes stand. It takes the state of any peer that is whole and not behind.
* If its votes are lost, it needs those of all peers. It deletes its log, takes the state of a peer that is whole and
  has the greatest version, and adopts their promises and accepted values.

Otherwise the timeline has too few good copies, and stays lost. An operator may *accept* that: the replica then goes by
the peers that are whole, or if there is none, by what is left of its own rows.

The copies are kept out of the reach of everything else (`ReplicaState.relearned`). They are served by the next life,
which also finds the maintenance that this one has skipped.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import groupby, islice

from ...keys import bucket_of, bucket_prefix, is_system, system_timeline
from ...messages import NO_BALLOT, AcceptedList, Chosen
from ...support.key_ranges import KeyRange, common, covers, only, union, within, without
from ...timelines.request_stamps import LAST_STAMP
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
from ..state.rows import TimelineMeta, meta_key, prefix_end, task_key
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

MAX_RANGES = 1_000  # of the record; beyond that, whole timelines between lost ones stay in it

_NOBODY = -1
_NAMING = (kinds.META, kinds.LOG, kinds.ITEM, kinds.RECEIPT)  # kinds of rows that a timeline may be left with
_BESIDE_ITEMS = (kinds.LOG, kinds.RECEIPT, kinds.RECEIPT_INDEX, kinds.POPPED, kinds.ARCHIVE, kinds.TASK, kinds.META)


@dataclass(slots=True)
class _Copy:
    """The work on one timeline, in the order of the fields.

    `doomed`: kinds of its rows that are still to be deleted. `source`: the peer whose state it needs, of version
    `target` at least. `adopted`: votes of peers. `remains`: the meta row with which it goes on instead.
    """

    doomed: list[bytes] = field(default_factory=list)
    source: int = _NOBODY
    target: int = 0
    adopted: list[PeerVotes] = field(default_factory=list)
    remains: TimelineMeta | None = None


@dataclass(slots=True)
class Page:
    """The timelines with low <= key < high, as far as the lists of all replicas reach.

    `stuck`: those with too few good copies. `unnamed`: where there may be others, which no peer can rule out.
    `unsettled`: by peer, the timelines with an entry that it doesn't know to be chosen, and that entry.
    """

    low: bytes
    high: bytes
    stuck: list[bytes] = field(default_factory=list)
    unnamed: list[KeyRange] = field(default_factory=list)
    unsettled: dict[int, dict[bytes, int]] = field(default_factory=dict)


class Relearning:
    """The work of one life, a page at a time: `begin`, `advance` until nothing is left or arrives, `finish`."""

    def __init__(self, core: Core, catch_up: CatchUp, learning: Learning) -> None:
        self.lost = read_lost(core.engine)
        self.accepted = AcceptedLosses(core)
        self._core = core
        self._catch_up = catch_up
        self._learning = learning
        self._copies: dict[bytes, _Copy] = {}
        catch_up.on_installed = self._on_installed

    # ---- what is to be done

    def begin(self, low: bytes, high: bytes, lists: Mapping[int, AcceptedList], accepted_below: bytes) -> Page:
        """Plan the first page of a range, which must not have a bucket whose rows are being moved.

        `lists`: by peer, from `low` on, of the same placement, and asked for after all these peers had recorded this
        life. `accepted_below`: see `AskLosses`.
        """
        core = self._core
        high = min([high, *map(end_of_list, lists.values())])
        merged = heapq.merge(*(timelines_with_rows(core.engine, kind, low, high) for kind in _NAMING))
        own = [key for key, _ in islice(groupby(merged), TIMELINES_PER_ANSWER + 1)]
        page = Page(low, own.pop() if len(own) > TIMELINES_PER_ANSWER else high)
        told = {peer: {votes.timeline: votes for votes in votes_in(answer)} for peer, answer in lists.items()}
        if len(lists) < len(core.peers):
            accepted_below = b""  # a peer that is away may well be whole
        listed = {key for by_key in told.values() for key in by_key if covers(self.lost.names, key)}
        self._copies = {}
        page.unnamed = self._unnamed(page, lists, accepted_below)
        for key in sorted(key for key in {*own, *listed} if low <= key < page.high):
            copy = self._plan(key, page, lists, told, is_accepted=key < accepted_below)
            if copy is None:
                page.stuck.append(key)
            else:
                self._copies[key] = copy
        emptied = union(only(key) for key, copy in self._copies.items() if kinds.META in copy.doomed)
        if without(emptied, self.lost.names):
            self.lost = also_lost(self.lost, names=emptied)
            save_lost(core.engine, self.lost)
            core.quarantine.lose(also_lost(core.quarantine.lost, names=emptied), core.buckets)
        return page

    def _plan(
        self,
        key: bytes,
        page: Page,
        lists: Mapping[int, AcceptedList],
        told: Mapping[int, Mapping[bytes, PeerVotes]],
        *,
        is_accepted: bool,
    ) -> _Copy | None:
        """Return how a timeline gets whole; None if it can't."""
        core = self._core
        if bucket_of(key) not in core.owned:
            return _Copy([kinds.ITEM, *_BESIDE_ITEMS])  # it comes from another group, if ever
        if key in core.quarantine.keys or (not is_system(key) and self._lacks_links(bucket_of(key), page)):
            return None
        nothing = PeerVotes(key, 0, NO_BALLOT, NO_BALLOT, None)
        votes = {peer: told[peer].get(key, nothing) for peer in lists if not covers(lists[peer].lost.votes, key)}
        whole = {peer: votes[peer].chosen for peer in votes if not covers(lists[peer].lost.items, key)}
        source = max(whole, key=whole.__getitem__, default=_NOBODY)
        version = whole.get(source, 0)
        own = None if covers(self.lost.votes, key) else core.even_in_quarantine(key)
        if own is not None and knows_open_entry(core, own):
            if version >= own.chosen:
                return _Copy(source=source if own.chosen else _NOBODY, target=own.chosen)
            for peer in whole:
                core.send(peer, Chosen(key, own.chosen, own.ballot))
                page.unsettled.setdefault(peer, {})[key] = own.chosen
        elif core.peers and len(votes) == len(core.peers) and version == max(vote.chosen for vote in votes.values()):
            return _anew(source, version, list(votes.values()))
        if not is_accepted:
            return None
        remains = None if version else self._from_remains(key, own)
        if remains is not None or not whole:
            return remains
        return _anew(source, version, [vote for vote in votes.values() if vote.chosen <= version])

    def _lacks_links(self, bucket: int, page: Page) -> bool:
        """Return whether the system timeline of a bucket stays lost, on which each state in it depends."""
        system = system_timeline(bucket)
        if system < page.low:
            return covers(self.lost.items, system)
        return system in page.stuck or covers(page.unnamed, system)

    def _from_remains(self, key: bytes, own: Timeline | None) -> _Copy | None:
        """Return the plan that keeps the rows which are left. None for links, or if deletions are unknown."""
        row = self._core.engine.get(meta_key(key))
        if row is None or is_system(key) or covers(self.lost.names, key):
            return None
        known = TimelineMeta.decode(row) if own is None else own.meta()
        # Greater than any version that a cache, a link or a peer can have, since no timeline takes a write in each µs.
        now_us = self._core.wall_us()
        version = max(now_us, known.chosen + 1)
        remains = TimelineMeta(
            version, version, version + 1, known.wiped, deleted_spans=known.deleted_spans, written=now_us
        )
        remains.log_split, remains.forgotten = version + 1, LAST_STAMP
        return _Copy([kinds.LOG], remains=remains)

    def _unnamed(self, page: Page, lists: Mapping[int, AcceptedList], accepted_below: bytes) -> list[KeyRange]:
        """Return where a timeline could have been written without a trace on the peers that can tell."""
        core, own = self._core, within(self.lost.names, page.low, page.high)
        by_all = own
        for answer in lists.values():
            by_all = common(by_all, answer.lost.names)
        if len(lists) < len(core.peers):
            found = own
        else:
            by_some = common(own, union(keys for answer in lists.values() for keys in answer.lost.names))
            found = union([*by_all, *without(by_some, [(b"", accepted_below)])])
        others = (bucket for keys in found for bucket in buckets_in(keys, core.buckets) if bucket not in core.owned)
        beyond = bucket_prefix(core.buckets), b"\xff\xff"
        return without(
            found, union([beyond, *((bucket_prefix(bucket), bucket_prefix(bucket + 1)) for bucket in others)])
        )

    # ---- doing it

    def advance(self, now: float) -> int:
        """Do a slice of the page's work. Return the number of timelines that are left."""
        for key, copy in list(islice(self._copies.items(), FETCHES_AT_ONCE)):
            if key in self._core.quarantine.keys:
                continue
            if copy.doomed and not self._delete(key, copy.doomed):
                break
            if self._is_whole(key, copy, now):
                del self._copies[key]
                self._core.counters.add("timelines_relearned")
        return len(self._copies)

    def _delete(self, key: bytes, doomed: list[bytes]) -> bool:
        """Delete a slice of a timeline's rows. Return whether that was the last."""
        core = self._core
        while doomed:
            rows, are_many = take_slice(core.engine.scan(doomed[0] + key, prefix_end(doomed[0] + key)), core.settings)
            for name, _ in rows:
                core.engine.delete(name)
            core.counters.add("catch_up_bytes", sum(len(name) for name, _ in rows))
            if are_many:
                return False
            del doomed[0]
        return True

    def _is_whole(self, key: bytes, copy: _Copy, now: float) -> bool:
        """Request the state of a timeline, or end its work."""
        core = self._core
        if bucket_of(key) not in core.owned:
            return True
        if copy.remains is not None:
            self.accepted.fence(key, copy.remains.chosen)
            self.accepted.lift_fence(key)
            core.engine.put(meta_key(key), copy.remains.encode())
            core.engine.put(task_key(key, 1), b"")  # deleted rows may have come back
            core.sink_bounds.forget(key)
            core.journal.note(key)
            return True
        system = system_timeline(bucket_of(key))
        if key != system and copy.source != _NOBODY and core.quarantine.covers(system):
            if system in self._copies:
                return False
            core.to_relearn(system)
        timeline = core.to_relearn(key)
        if copy.source != _NOBODY:
            if now >= timeline.asked_until:
                self._catch_up.mend(timeline, copy.source, now)
            return False
        for votes in copy.adopted:
            self._learning.adopt(timeline, votes)
        if not is_system(key):
            self._drop(key)
        return True

    def _on_installed(self, key: bytes, version: int) -> None:
        if (copy := self._copies.get(key)) is not None and version >= copy.target:
            copy.source = _NOBODY

    def _drop(self, key: bytes) -> None:
        if (timeline := self._core.relearned.pop(key, None)) is not None:
            self._catch_up.abandon(timeline)
            if key in self._core.unsaved:
                self._core.save_meta(timeline)
            self._core.ids.forget(timeline)

    def finish(self, page: Page, *, counts: bool) -> None:
        """Take all of a page out of the record that is whole now. `counts`: False if buckets have moved meanwhile."""
        page.stuck = sorted([*page.stuck, *self._copies])
        for key in self._copies:
            self._drop(key)
        self._copies = {}
        left = union([*map(only, page.stuck), *page.unnamed])
        whole = without([(page.low, page.high)], left) if counts else []
        lost = no_longer_lost(self.lost, whole)
        if lost != self.lost and len(lost.items) <= max(MAX_RANGES, len(self.lost.items)):
            self.lost = lost
            save_lost(self._core.engine, lost)


def _anew(source: int, version: int, adopted: list[PeerVotes]) -> _Copy:
    """Return the plan for a timeline whose own log counts for nothing. Its items stay until a state replaces them."""
    if version:
        return _Copy(list(_BESIDE_ITEMS), source, version, adopted)
    return _Copy([kinds.ITEM, *_BESIDE_ITEMS], adopted=adopted)
