"""A replica's part in moving buckets from one storage group to another during a rebalancing (*pure*).

The steps of a move are decided elsewhere (`cluster/model/placement/rebalancing.py`, `scaling/`). A replica may receive
them in any order, and follows the latest. A *batch* is a set of buckets that move together. A bucket can leave a group
and return to it later; each period in which a group serves it is a *tenure*.

Why a move is safe:

* *Seal.* Once a replica of the old group has sealed a batch, it accepts no entries, makes no promises and answers no
  readers for those buckets. The seal is on disk before it is confirmed. So once a majority has sealed, nothing more can
  be chosen in the old group, and no strong read can succeed there.
* *Copy.* A replica of the new group queries a majority of sealed replicas, at least one of which has accepted each
  chosen entry. It fetches the entries that they know to be chosen. An entry that is only accepted may have been chosen,
  too, so it is kept as *knowledge*, as after a loss of data (`learning.py`), at a ballot below all that the new group
  uses. A later proposer then has to propose this very value, unless another one was chosen in the new group first,
  which is only possible if this one was not chosen in the old group.
* *Which replicas count.* A replica that has lost its data since it served a bucket no longer knows what it had accepted
  (`lost`), and does not count. A replica that was down during a bucket's last tenure, or never copied the bucket, has
  accepted nothing in that tenure, whatever it still holds of earlier ones (`absent`). It counts towards a majority, but
  another member of that majority must have served the bucket.
* *Ballots* need not name their group: round 0 of an entry still belongs to one boot of the group that serves it. Only
  when buckets return can delayed messages of an earlier tenure arrive, so peers' messages are ignored unless they carry
  a placement version of at least `since`.

The old group keeps its copy until the rebalancing is done. So a replica of the new group that was down copies later,
and does not serve those buckets until then (`missing`).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

import msgspec
import numpy as np

from ....errors import InvalidRequest, Unavailable
from ....model.keys import bucket_of
from ....model.messages import (
    NO_BALLOT,
    AskMoving,
    AskRows,
    Ballot,
    CopiedEntries,
    CopyEntries,
    EngineRows,
    Entries,
    Fetch,
    MovingList,
    OpenValue,
    PeerMessage,
    SingleMessage,
    State,
    Value,
    pack_i64,
    pack_u32,
)
from ....model.placement.bucket_set import BucketSet
from ....model.placement.rebalancing import GroupShare, Rebalancing
from ..paxos.acceptor import Acceptor, next_installment
from ..paxos.catch_up import CatchUp
from ..paxos.peer_messages import weight
from ..paxos.proposer import Proposer
from ..state.core import Core
from ..state.held_tails import OTHER_GROUP
from ..state.row_kinds import FACT, KEPT, META
from ..state.rows import LEARNING_KEY, TimelineMeta, log_key
from ..state.timeline import Timeline
from .bucket_rows import all_meta_rows, meta_rows_from, prefixes_of, whole_timelines
from .maintenance import Maintenance
from .moved_cleanup import MovedCleanup

PLACEMENT_KEY = FACT + b"placement"
COPY_BYTES = 8 << 20
LISTS_KEPT = 256  # cached slices of lists of sealed buckets, about 30 KB each
LEAVING_PER_SLICE = 100  # timelines; about a millisecond of work, which hot reads wait for
FRESH_S = 1.0  # how long the result of a comparison with the old group stays valid
OLD_BALLOT: Ballot = (-1, (0, 0, 0))
"""Ballot of values that the bucket's previous group had accepted: below round 0, and above `NO_BALLOT`."""

_OUTSIDE = OTHER_GROUP  # peer number under which messages for another group are queued
_PREFIX = struct.Struct("4s")


class Placement(msgspec.Struct, array_like=True, frozen=True):
    """What a replica stores on disk about the rebalancing.

    `ready`: buckets that were copied after their seal, and are not served yet. `missing`: buckets of this group that
    are not copied yet. `since`, `lost`, `absent`: see the module's docstring; the latter two list buckets that have
    left this group.
    """

    rebalancing: Rebalancing
    ready: list[int] = []
    missing: list[int] = []
    since: int = 0
    lost: list[int] = []
    absent: list[int] = []


class _Listed(NamedTuple):
    """A slice of the timelines of some buckets.

    `chosen`: according to their meta rows. `beyond`: indices of those that have log records after the meta row.
    """

    keys: list[bytes]
    chosen: list[int]
    beyond: list[int]
    following: bytes


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Placement)


class _Departure(NamedTuple):
    """The buckets that this replica goes on serving, and those that it has stopped to."""

    staying: Set[int]
    leaving: BucketSet


class Handover:
    """Moves buckets into and out of one replica's group.

    `placement`: None if the number of groups has never changed.
    """

    def __init__(
        self, core: Core, acceptor: Acceptor, proposer: Proposer, catch_up: CatchUp, maintenance: Maintenance
    ) -> None:
        self.placement: Placement | None = None
        self.share = GroupShare(frozenset())
        self._core = core
        self._acceptor = acceptor
        self._proposer = proposer
        self._catch_up = catch_up
        self._chores = maintenance
        self.placement_batch = 0  # engine batch that holds the placement
        self.wants_comparison = False  # the mover waits for a new comparison with the old group
        self._behind = -1  # timelines of the batch that were behind at the last comparison; -1 before the first
        self._compared_at = -math.inf
        self._cleanup = MovedCleanup(core)
        self._left: _Departure | None = None  # set by `leave`
        self._final: dict[tuple[bytes, bytes], _Listed] = {}  # lists of sealed buckets, by buckets and cursor

    @property
    def version(self) -> int:
        """Placement version: that of the last applied state of the rebalancing, 0 for none."""
        return 0 if self.placement is None else self.placement.rebalancing.version

    @property
    def rebalancing(self) -> Rebalancing | None:
        """The last applied state of the rebalancing."""
        return None if self.placement is None else self.placement.rebalancing

    @property
    def since(self) -> int:
        """Oldest placement version that is accepted from peers."""
        return 0 if self.placement is None else self.placement.since

    @property
    def missing(self) -> Set[int]:
        """Buckets of this group that the replica has yet to copy."""
        return frozenset(() if self.placement is None else self.placement.missing)

    # ---- the steps

    def resume(self, share: GroupShare) -> None:
        """Restore the placement that an earlier boot has applied. `share`: computed from `stored_rebalancing`."""
        row = self._core.engine.get(PLACEMENT_KEY)
        if row is not None:
            self.placement = _decoder.decode(row)
            self._serve(share, set(self.placement.missing))

    def leave(self, share: GroupShare) -> Iterator[None]:
        """Prepare to hand over the buckets that `share` lacks, so that `place` is quick. Yields after each slice.

        The replica still serves these buckets until `place`. But it drops their timelines from memory, and stops
        confirming their versions from the version cache.
        """
        core = self._core
        leaving = core.owned - share.owned
        if not leaving:
            return
        served = core.owned - leaving
        core.versions.serve(served)
        for keys in all_meta_rows(core.engine, list(leaving), LEAVING_PER_SLICE):
            core.versions.forget(keys)
            for timeline in filter(None, map(core.timelines.peek, keys)):
                if not timeline.busy and timeline.last_write_batch <= core.durable:
                    core.timelines.evict(timeline)
            yield
        self._left = _Departure(served, leaving)

    def place(self, rebalancing: Rebalancing, share: GroupShare, *, learns: bool = False) -> int:
        """Apply a state of the rebalancing, unless a later one is known.

        Return the engine batch that must be durable before this is confirmed.

        `learns`: this replica has lost its data and is copying from its peers. Buckets that the group began to serve
        after that copy had started can't depend on the lost votes, so they are copied from the other group.
        """
        core, known = self._core, self.placement
        if rebalancing.version <= self.version:
            return self.placement_batch
        before = known or Placement(rebalancing)
        owned = core.owned
        served = owned - share.moved  # data of a bucket that moved away and back is stale
        missing = BucketSet.of(before.missing, core.buckets) & share.owned
        arriving = share.owned - served - missing
        if not learns or core.engine.get(LEARNING_KEY) is not None:
            # A copy is stale if the rebalancing has changed direction since: the buckets may have moved again.
            ready = set(before.ready) if rebalancing.turns[-1][0] <= self.version else set()
            missing |= arriving - ready
        since = before.since if rebalancing.is_first or not arriving else rebalancing.version
        lost, absent = self._unknown(before, rebalancing, share, learns=learns)
        self._close(owned - (served & share.owned))
        self._keep(Placement(rebalancing, [], sorted(missing), since, lost, absent))
        self._serve(share, missing)
        self._behind = -1
        if arriving - missing:
            self._chores.recover()
            core.expiry.enter(arriving - missing)
        if share.remains or (self._cleanup and arriving - missing):  # a learner may serve buckets without copying them
            self._cleanup.update(share.remains)
        return self.placement_batch

    @staticmethod
    def _unknown(
        before: Placement, rebalancing: Rebalancing, share: GroupShare, *, learns: bool
    ) -> tuple[list[int], list[int]]:
        """Return the `lost` and the `absent` buckets among those that have left this group."""
        if rebalancing.done:
            return [], []
        if learns:
            return sorted(share.gone), []
        lost, absent = set(before.lost), {*before.absent, *before.missing}
        if not rebalancing.continues(before.rebalancing):
            lost, absent = set(), set()
        absent |= share.again  # it was down during their last tenure
        return sorted((lost - absent) & share.gone), sorted(absent & share.gone)

    def _keep(self, placement: Placement) -> None:
        self.placement = placement
        self._final.clear()
        self._core.engine.put(PLACEMENT_KEY, _encoder.encode(placement))
        self.placement_batch = self._core.engine.sequence

    def _serve(self, share: GroupShare, missing: Set[int]) -> None:
        core = self._core
        self.share = share
        self._own(BucketSet.of((), core.buckets) | share.owned - missing)
        core.copied_batch = self.placement_batch  # copied rows can be read before they are durable
        core.coming = BucketSet.of((), core.buckets) | missing | share.coming.keys()
        for timeline in core.timelines.guests():
            if bucket_of(timeline.key) not in core.coming:
                self._catch_up.abandon(timeline)
                core.timelines.evict(timeline)
        is_over = self.placement is not None and self.placement.rebalancing.done and not missing
        core.versions.serve(None if is_over else core.owned)
        core.timelines.served.index_by_bucket(not is_over)

    def _own(self, buckets: BucketSet) -> None:
        """Serve these buckets. The set is replaced only if it differs: callers detect changes by identity."""
        if not np.array_equal(buckets.mask, self._core.owned.mask):
            self._core.owned = buckets

    def _close(self, buckets: BucketSet) -> None:
        """Stop serving these buckets: from the next step on, no request reaches their timelines."""
        if not buckets:
            return
        core = self._core
        prefixes = {prefix for (prefix,) in _PREFIX.iter_unpack(prefixes_of(buckets))}
        for timeline in core.timelines.served.of_buckets(prefixes):
            self._proposer.leave(timeline)
            self._catch_up.abandon(timeline)
            core.timelines.evict(timeline)
        # A vote that still waits for the disk could be mistaken for a vote of a later tenure.
        core.outbox.messages = [
            (after, peer, message)
            for after, peer, message in core.outbox.messages
            if not isinstance(message, SingleMessage) or bucket_of(message.timeline) not in buckets
        ]
        # `leave` has already removed these buckets from the version cache, unless another state was applied since.
        if self._left is None or self._left.staying is not core.versions.served or not buckets <= self._left.leaving:
            for keys in all_meta_rows(core.engine, list(buckets)):
                core.versions.forget(keys)
        self._left = None
        self._own(core.owned - buckets)
        self._chores.leave(prefixes)

    # ---- the old group's side

    def moving_list(self, message: AskMoving) -> tuple[MovingList, int]:
        """Return the timelines of buckets that move, and the engine batch that must be durable first.

        Raises Unavailable if the caller needs the list of sealed buckets and they are not sealed here yet.
        """
        core = self._core
        column = np.frombuffer(message.buckets, dtype="<u4")
        buckets: list[int] = column.tolist()
        if not buckets or buckets[-1] >= core.buckets or not (column[1:] > column[:-1]).all():
            raise InvalidRequest("an AskMoving without buckets, with unknown ones, or not in their order")
        if message.sealed and (self.version < message.version or core.owned & column):
            raise Unavailable(f"replica {core.replica} still serves these buckets", retry_after_s=0.01)
        self._require_whole(buckets)
        placement = self.placement or Placement(Rebalancing(0, 1, 1))
        absent = set(placement.absent).intersection(buckets)
        if not {*placement.lost, *placement.missing}.isdisjoint(buckets) or (absent and not message.sealed):
            raise Unavailable(f"replica {core.replica} does not have all of these buckets", retry_after_s=0.5)
        served = [bucket for bucket in buckets if bucket not in absent] if absent else buckets
        keys, saved, beyond, following = self._listed(message, served)
        chosen = list(saved)
        opens: list[OpenValue] = []
        for index in beyond:
            core.isolation.set_subject(keys[index])
            timeline = core.timelines.read_only(keys[index])
            chosen[index] = timeline.chosen
            value = self._acceptor.accepted_value(timeline)
            if value is not None:
                opens.append(OpenValue(index, timeline.accepted, value))
        core.isolation.subject = b""
        answer = MovingList(
            keys, pack_i64(chosen), opens, following, core.boot_id, core.incarnations(), pack_u32(sorted(absent))
        )
        answer.consumed = core.kept.consumed
        return answer, self.placement_batch if message.sealed else 0

    def _require_whole(self, buckets: list[int]) -> None:
        """Raise Unavailable if rows of these buckets are lost, or being deleted: their meta rows may remain."""
        if self._has_lost_any_in(buckets):
            raise Unavailable(f"replica {self._core.replica} has lost timelines of these buckets", retry_after_s=0.5)
        if self._cleanup.has_any_of(buckets):
            raise Unavailable(f"replica {self._core.replica} deletes what is left of these buckets", retry_after_s=0.5)

    def _has_lost_any_in(self, buckets: Iterable[int]) -> bool:
        quarantine = self._core.quarantine
        return bool(quarantine.lost) and any(map(quarantine.has_lost_any_in, buckets))

    def _listed(self, message: AskMoving, buckets: list[int]) -> _Listed:
        """Read a slice of a list. For sealed buckets it is cached: each new replica asks for it while clients wait."""
        core, name = self._core, (message.buckets, message.cursor)
        if message.sealed and name in self._final:
            return self._final[name]
        core.meta_rows.save_all()
        meta_rows, following = meta_rows_from(core.engine, buckets, message.cursor)
        listed = _Listed(
            list(meta_rows), [TimelineMeta.decode(row).chosen for row in meta_rows.values()], [], following
        )
        if message.sealed:
            # After its meta row a timeline may have an open entry or, after a crash, some more that are chosen.
            records = core.engine.get_many(
                [log_key(key, at + 1) for key, at in zip(meta_rows, listed.chosen, strict=True)]
            )
            listed.beyond.extend(index for index, record in enumerate(records) if record is not None)
            if not core.coming and len(self._final) < LISTS_KEPT:  # buckets that are being copied back still change
                self._final[name] = listed
        return listed

    def rows(self, message: AskRows) -> tuple[EngineRows, int]:
        """Return the engine rows of many timelines: much cheaper than entries, for a group that has nothing yet."""
        buckets: list[int] = np.frombuffer(message.buckets, dtype="<u4").tolist()
        self._require_whole(buckets)
        self._core.meta_rows.save_all()
        has_receipts, has_kept = self._core.receipts.may_have_any, self._core.kept.has_rows
        return whole_timelines(
            self._core.engine, buckets, message.cursor, has_receipts=has_receipts, has_kept=has_kept
        ), 0

    def copy(self, message: CopyEntries) -> tuple[CopiedEntries, int]:
        """Answer the requests of another group for chosen entries, up to the size limit of a message."""
        copied: list[Entries | State] = []
        size, after = 0, self.placement_batch
        for fetch in message.fetches:
            self._core.isolation.set_subject(fetch.timeline)
            self._catch_up.on_fetch(self._core.timelines.read_only(fetch.timeline), _OUTSIDE, fetch)
            for wait, answer in self._queued():
                if isinstance(answer, Entries | State):
                    copied.append(answer)
                    size += weight(answer)
                    after = max(after, wait)
            if size >= COPY_BYTES:
                break
        return CopiedEntries(copied), after

    def _queued(self) -> list[tuple[int, PeerMessage]]:
        """Take the messages for another group out of the outbox."""
        core = self._core
        taken = [(after, message) for after, peer, message in core.outbox.messages if peer == _OUTSIDE]
        if taken:
            core.outbox.messages = [
                (after, peer, message) for after, peer, message in core.outbox.messages if peer != _OUTSIDE
            ]
        return taken

    # ---- the new group's side

    def wanted(self) -> dict[int, int]:
        """Return the buckets that have to be copied, with the group to copy each from.

        Nothing can be copied before the rows of an earlier tenure are deleted, and what is left of lost timelines.
        """
        if self.placement is None or self._cleanup:
            return {}
        ready = set(self.placement.ready)
        coming = {bucket: group for bucket, group in self.share.coming.items() if bucket not in ready}
        wanted = coming | {b: int(self.share.others[b]) for b in self.placement.missing}
        return {} if self._has_lost_any_in(wanted) else wanted

    @property
    def is_ready(self) -> bool:
        """Whether the whole batch was copied after its seal."""
        return self.placement is not None and self.is_sealed and self.share.coming.keys() <= set(self.placement.ready)

    @property
    def is_sealed(self) -> bool:
        """Whether the old groups have stopped serving the batch."""
        return self.placement is not None and self.placement.rebalancing.sealed

    def holds_none_of(self, buckets: Iterable[int]) -> bool:
        """Return whether this replica has no timeline in these buckets, which it is about to copy."""
        return not any(all_meta_rows(self._core.engine, sorted(buckets)))

    def _takes(self, key: bytes) -> bool:
        """Return whether a copy of a timeline may be stored: it may be a late response from an earlier rebalancing."""
        return bucket_of(key) in self._core.coming and not self._cleanup

    def put_rows(self, message: EngineRows) -> None:
        """Store the rows of timelines that this replica did not have."""
        if message.names and self._takes(message.names[0][1:]):
            self.drop_copied()
            self._core.engine.put_all(message.names, message.rows)
            self._core.receipts.note_moved(message.names, message.rows)
            self._core.counters.add("moved_bytes", sum(map(len, message.rows)))
            for name in message.names:
                if name.startswith(META):
                    self._core.trim_queue.note(name[1:])
                    if self._core.sink_bounds.watches:  # bounds from an earlier tenure don't hold for these rows
                        self._core.sink_bounds.forget(name[1:])
                elif name.startswith(KEPT):
                    self._core.kept.note_copied()

    def record_comparison(self, version: int, behind: int, now: float) -> None:
        """Record how many timelines of the batch lag behind the old group, which still serves them."""
        if version == self.version:
            self._behind, self._compared_at, self.wants_comparison = behind, now, False

    def timelines_behind(self, now: float) -> int:
        """Return how many timelines of the batch are behind, -1 if the last comparison is too old.

        In that case a new comparison is requested. The mover asks only before it seals a batch, which may be a while
        after it was copied.
        """
        if now < self._compared_at + FRESH_S:
            return self._behind
        self.wants_comparison = True
        return -1

    def drop_copied(self) -> None:
        """Drop the copied timelines from memory, except for state transfers in progress."""
        for timeline in self._core.timelines.guests():
            if timeline.incoming is None:
                self._core.timelines.evict(timeline)

    def behind(self, timelines: Sequence[bytes], chosen: Sequence[int], source: str = "") -> list[Fetch]:
        """Return the requests for what this replica lacks, given the versions that the node `source` has."""
        core = self._core
        rows = zip(timelines, core.timelines.chosen_of(timelines), chosen, strict=True)
        seem_behind = [(key, at) for key, has, at in rows if has < at and self._takes(key)]
        found = [(core.timelines.of(key), at) for key, at in seem_behind]  # meta rows may lag after a crash
        return [self._request(timeline, source) for timeline, at in found if timeline.chosen < at]

    def _request(self, timeline: Timeline, source: str) -> Fetch:
        """Return the next request for a timeline. A state transfer goes on where an earlier round has failed."""
        incoming = timeline.incoming
        if incoming is not None and incoming.source == source and not incoming.complete:
            return next_installment(timeline, incoming)
        if incoming is not None:
            incoming.patient_until = 0.0  # the first installment of another state replaces it
        return Fetch(timeline.key, timeline.chosen + 1)

    def take(self, message: CopiedEntries, now: float, source: str = "") -> list[Fetch]:
        """Apply entries from the node `source`, and return the requests for what follows them."""
        core = self._core
        for answer in message.messages:
            if not self._takes(answer.timeline):
                continue  # the rebalancing has advanced meanwhile
            core.counters.add("moved_bytes", weight(answer))
            # The ballots of another group mean nothing here.
            answer.ballot = NO_BALLOT
            try:
                timeline = core.timelines.of(answer.timeline)
                if timeline.incoming is not None and timeline.incoming.source != source:
                    self._catch_up.abandon(timeline)
                if isinstance(answer, Entries):
                    self._catch_up.on_entries(timeline, _OUTSIDE, answer, now)
                else:
                    self._catch_up.on_state(timeline, _OUTSIDE, answer, now)
                if timeline.incoming is not None:
                    timeline.incoming.source = source
            except Exception as error:
                core.isolation.isolate(answer.timeline, error)
                core.quarantine.require_free(answer.timeline)  # without it, its bucket must not count as copied
        return [fetch for _, fetch in self._queued() if isinstance(fetch, Fetch)]

    def adopt(self, opens: Mapping[bytes, tuple[int, Value]]) -> set[bytes]:
        """Store the open entries that the old group may have chosen. `opens`: by timeline, last version and value.

        Return the timelines that have adopted theirs; the others are already past that entry.
        """
        adopted = set()
        for key, (chosen, value) in opens.items():
            if not self._takes(key):
                continue
            timeline = self._core.timelines.of(key)
            if timeline.chosen == chosen:
                self._acceptor.learn(timeline, OLD_BALLOT, value)
                adopted.add(key)
        return adopted

    def _forget_opens(self, buckets: Set[int], kept: Set[bytes]) -> None:
        """Drop the promises and open entries that are left from an earlier tenure of these buckets.

        `kept`: timelines whose open entry has just been copied.
        """
        core = self._core
        for part in all_meta_rows(core.engine, sorted(buckets)):
            meta_rows = {key: TimelineMeta.decode(row) for key, row in part.items() if key not in kept}
            records = core.engine.get_many([log_key(key, meta_row.chosen + 1) for key, meta_row in meta_rows.items()])
            for (key, meta_row), record in zip(meta_rows.items(), records, strict=True):
                if record is not None or meta_row.promised != NO_BALLOT:
                    timeline = core.timelines.of(key)
                    if timeline.accepted != NO_BALLOT:
                        self._acceptor.forget(timeline)
                    timeline.promised = NO_BALLOT
                    core.meta_rows.save(timeline)

    def finish(self, version: int, buckets: Set[int], opens: Set[bytes]) -> int:
        """Record that buckets were copied after their seal. Return the engine batch that makes it durable.

        `opens`: timelines whose open entry was adopted from the old group.
        """
        placement = self.placement
        if placement is None or placement.rebalancing.version != version:
            raise Unavailable("the rebalancing has advanced meanwhile")
        if not placement.rebalancing.is_first:
            self._forget_opens(buckets, opens)
        missing = set(placement.missing)
        ready = sorted({*placement.ready, *(buckets - missing)})
        self._keep(msgspec.structs.replace(placement, ready=ready, missing=sorted(missing - buckets)))
        late = missing & buckets
        if late:
            self._serve(self.share, missing - buckets)
            self._chores.recover()
            self._core.expiry.enter(late)
        return self.placement_batch

    # ---- cleanup after a rebalancing

    @property
    def has_moved_rows(self) -> bool:
        """Whether rows of buckets that have moved away are still to be deleted."""
        return bool(self._cleanup)

    def delete_moved_rows(self) -> bool:
        """Delete a slice of those rows. True if there is more."""
        return self._cleanup.delete()


def stored_rebalancing(row: bytes | None) -> Rebalancing | None:
    """Return the state of the rebalancing in the row `PLACEMENT_KEY`, None without one."""
    return None if row is None else _decoder.decode(row).rebalancing
