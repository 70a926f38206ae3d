"""Learning: what a replica that has lost its data copies from its peers before it may vote again (*pure*).

Such a replica could break promises that it no longer knows. It restarts under a new incarnation:

1. Every other replica records that incarnation durably and from then on refuses all messages and votes of earlier ones.
2. The learner asks each of them, timeline by timeline, how far it has chosen, and what it has promised and accepted
   for the entry after. It catches up to that version, takes the highest promise as its own, and keeps the highest
   accepted value as *knowledge*: it reports the value in promises like an acceptance of its own, but it is no vote.
3. It votes. What a peer has lost in a damaged block, it has lost too, and gets later (`relearning.py`).
4. While it votes, it compares the digests of all timelines with a peer (`storage/copy_check.py`). That checks the data
   that it was given; the safety of its votes does not depend on it.

Why that is enough: whatever an earlier vote of the lost replica has helped to decide was counted by a proposer, and its
majority had another member, which still has the acceptance or promise on disk. That member is one of those asked, and
it was asked after it began to refuse the old votes. A value that is known at ballot b was proposed at b. So reporting
it where no other replica has accepted above b leads a later proposer to a value that Paxos allows. Counted as a vote,
it could make a majority that never existed.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from itertools import islice

import msgspec

from ....base.support.key_ranges import covers, only
from ....errors import ProtocolError
from ....model.keys import bucket_of, bucket_prefix
from ....model.messages import (
    ABOVE_ALL,
    DELETE,
    NO_BALLOT,
    AcceptedList,
    AskAccepted,
    Ballot,
    Value,
    pack_i64,
    round_of,
    unpack_i64,
)
from ....model.timelines.id_kinds import any_keyed
from ..state.copy_record import read_copy_record
from ..state.core import Core
from ..state.engine import NAME
from ..state.lost_timelines import also_lost, lost_within, read_lost, save_lost
from ..state.row_kinds import META, end_of
from ..state.rows import LEARNING_KEY, TimelineMeta, is_plain_meta, keys_with_rows, log_key, row_key
from ..state.timeline import Timeline
from .acceptor import Acceptor

TIMELINES_PER_ANSWER = 200  # a millisecond or two, which clients wait for
BYTES_PER_ANSWER = 4 << 20
FETCHES_AT_ONCE = 64  # a peer answers each with up to `ReplicaSettings.transfer_bytes`
DONE = -1  # bucket of a position after the last one


class CopyPosition(msgspec.Struct, array_like=True):
    """Where copying from one peer continues; bucket `DONE` at the end."""

    bucket: int = 0
    cursor: bytes = b""


@dataclass(slots=True)
class PeerVotes:
    """State of one timeline on one peer at the time of the request."""

    timeline: bytes
    chosen: int
    promised: Ballot
    accepted: Ballot
    value: Value | None


class Learning:
    """Both sides of learning, for all timelines of one replica.

    `copy`: its record, until the copy is compared. `lost`: what a learner can't learn, since a peer has lost it.
    """

    def __init__(self, core: Core, acceptor: Acceptor) -> None:
        self.copy = read_copy_record(core)
        self.lost = read_lost(core.engine)
        self.core = core
        self.acceptor = acceptor
        self._wanted: list[PeerVotes] = []

    # ---- the peer's side

    def accepted_list(self, message: AskAccepted, owned: Set[int]) -> tuple[AcceptedList, int]:
        """Return the response, and the engine batch that must be durable before it is sent."""
        quarantine, unknown = self.core.quarantine, list[bytes]()
        self.core.meta_rows.save_all()
        answer = AcceptedList([], b"", [], [], [], DONE, b"", self.core.boot_id)
        chosen: list[int] = []
        size, after = 0, self.core.copied_batch
        first = message.cursor or bucket_prefix(max(message.bucket, 0))
        versions, rest = resting_versions(self.core, first)
        if rest:
            answer.next_bucket, answer.next_cursor = bucket_of(rest), rest
        for key, version in versions.items():
            if bucket_of(key) not in owned:
                continue
            if size >= BYTES_PER_ANSWER:
                answer.next_bucket, answer.next_cursor = bucket_of(key), key
                break
            answer.timelines.append(key)
            timeline = None if version >= 0 else self._with_votes(key)
            if timeline is None:
                if version < 0:
                    unknown.append(key)
                chosen.append(max(version, 0))
                answer.promised.append(NO_BALLOT)
                answer.accepted.append(NO_BALLOT)
                answer.values.append(None)
                continue
            value = self.acceptor.accepted_value(timeline)
            chosen.append(timeline.chosen)
            answer.promised.append(timeline.promised)
            answer.accepted.append(timeline.accepted)
            answer.values.append(value)
            size += 100 + (0 if value is None else sum(map(len, value.values)) + sum(map(len, value.keys)))
            after = max(after, timeline.last_write_batch)
        self.core.isolation.subject = b""
        answer.chosen = pack_i64(chosen)
        if quarantine.lost:
            lost = also_lost(quarantine.lost, items=quarantine.lost_keys, votes=list(map(only, unknown)))
            answer.lost = lost_within(lost, first, end_of_list(answer))
        return answer, after

    def _with_votes(self, key: bytes) -> Timeline | None:
        """Return a timeline; None if this replica has lost its votes on it."""
        core = self.core
        if not core.quarantine.has_lost(key):
            core.isolation.set_subject(key)
            return core.timelines.of(key)
        core.isolation.subject = b""
        if covers(core.quarantine.lost.votes, key):
            return None
        timeline = core.timelines.even_in_quarantine(key)
        return timeline if knows_open_entry(core, timeline) else None

    # ---- the learner's side

    def position(self, peer: int) -> CopyPosition:
        """Return where copying from a peer continues, also after a restart."""
        return self._positions().get(peer, CopyPosition())

    def take(self, answer: AcceptedList) -> None:
        """Record what a peer has; `advance` fetches it. Raises ProtocolError when its columns are inconsistent."""
        listed = zip(self.core.timelines.chosen_of(answer.timelines), votes_in(answer), strict=False)
        if answer.lost:
            self.lost = also_lost(self.lost, names=answer.lost.items)
            save_lost(self.core.engine, self.lost)
        self._wanted = [
            votes
            for own, votes in listed
            if own < votes.chosen or max(votes.promised, votes.accepted) != NO_BALLOT
            if not covers(answer.lost.items, votes.timeline)
        ]

    def advance(self, peer: int, now: float) -> int:
        """Fetch missing entries from `peer` and adopt what has arrived. Return the number of timelines left.

        Call it until that is 0.
        """
        left = []
        fetching = 0
        for wanted in self._wanted:
            if bucket_of(wanted.timeline) not in self.core.owned:
                continue  # it moves between groups, and `Handover` copies it if necessary
            timeline = self.core.timelines.of(wanted.timeline)
            if timeline.chosen >= wanted.chosen:
                self.adopt(timeline, wanted)
                continue
            left.append(wanted)
            if fetching < FETCHES_AT_ONCE:
                self.acceptor.fetch(timeline, peer, now)
                fetching += 1
        self._wanted = left
        return len(left)

    def adopt(self, timeline: Timeline, wanted: PeerVotes) -> None:
        """Take over the peer's promise as this replica's own, and its accepted value as knowledge."""
        assert timeline.proposal is None, "a learner must not propose"
        if timeline.chosen > wanted.chosen:
            return  # decided meanwhile, without any vote of the lost boot
        if wanted.accepted > timeline.accepted and wanted.value is not None:
            self.acceptor.learn(timeline, wanted.accepted, wanted.value)
        promised = max(wanted.promised, wanted.accepted)
        if promised > timeline.promised:
            self.acceptor.promise(timeline, promised)

    @property
    def has_begun(self) -> bool:
        """Whether this replica has begun to copy lost data from its peers."""
        return self.core.engine.get(LEARNING_KEY) is not None

    def begin(self) -> None:
        """Record that copying has begun, unless an earlier boot has done so."""
        if not self.has_begun:
            self.core.engine.put(LEARNING_KEY, _encoder.encode({}))

    def note_position(self, peer: int, position: CopyPosition) -> None:
        """Record that everything up to here was adopted from a peer.

        The engine preserves order: if this record is on disk, so is everything adopted.
        """
        positions = self._positions()
        positions[peer] = position
        self.core.engine.put(LEARNING_KEY, _encoder.encode(positions))

    def forget_positions(self) -> None:
        """Delete the positions at the end of the rejoin."""
        self.core.engine.delete(LEARNING_KEY)

    def _positions(self) -> dict[int, CopyPosition]:
        row = self.core.engine.get(LEARNING_KEY)
        return _decoder.decode(row) if row is not None else {}


def votes_in(answer: AcceptedList) -> list[PeerVotes]:
    """Return the rows of a peer's list. Raises ProtocolError when its columns are inconsistent."""
    columns = (unpack_i64(answer.chosen), answer.promised, answer.accepted, answer.values)
    if {len(column) for column in columns} != {len(answer.timelines)}:
        raise ProtocolError("malformed AcceptedList: its columns differ in length")
    if any((a == NO_BALLOT) != (v is None) for a, v in zip(answer.accepted, answer.values, strict=True)):
        raise ProtocolError("malformed AcceptedList: an accepted ballot without a value, or a value without a ballot")
    return list(map(PeerVotes, answer.timelines, *columns))


def end_of_list(answer: AcceptedList) -> bytes:
    """Return the timeline key below which a list is complete."""
    return ABOVE_ALL if answer.next_bucket == DONE else answer.next_cursor


def knows_open_entry(core: Core, timeline: Timeline) -> bool:
    """Return whether a replica that may have lost items of a timeline still has the value that it has accepted."""
    record = timeline.record
    if record is None or not covers(core.quarantine.lost.items, timeline.key):
        return True
    if round_of(record.ballot) > 0 or not record.vote:
        return False  # it may have replaced a value, whose rows have come back
    if record.kinds == bytes((DELETE,)) and any_keyed(record.request_ids):
        return False  # it may have popped an item
    names = [row_key(timeline.key, item, timeline.chosen + 1) for item in keys_with_rows(record.kinds, record.keys)]
    return None not in core.engine.get_many(names)


def resting_versions(core: Core, cursor: bytes) -> tuple[dict[bytes, int], bytes]:
    """Return the next timelines with their versions, without loading any; and where to continue, b"" at the end.

    A version is -1 unless the disk shows that nothing is promised or accepted after it.
    """
    rows = list(islice(core.engine.scan_once(META + cursor, end_of(META)), TIMELINES_PER_ANSWER + 1))
    rest = rows.pop()[NAME][1:] if len(rows) > TIMELINES_PER_ANSWER else b""
    versions = {name[1:]: -1 for name, _ in rows}
    if not core.quarantine.keys:
        saved = {name[1:]: _version_without_promise(row) for name, row in rows if not core.timelines.holds(name[1:])}
        records = core.engine.get_many([log_key(key, version + 1) for key, version in saved.items()])
        versions.update(pair for pair, record in zip(saved.items(), records, strict=True) if record is None)
    return versions, rest


def _version_without_promise(row: bytes) -> int:
    """Return the version in a meta row; -1 if it has a promise, or an error that loading its timeline will report."""
    if is_plain_meta(row):
        return int.from_bytes(row[:8], "little")
    try:
        meta = TimelineMeta.decode(row)
    except Exception:
        return -1
    return meta.chosen if meta.promised == NO_BALLOT else -1


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(dict[int, CopyPosition])
