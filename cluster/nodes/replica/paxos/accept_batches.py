"""Accept batches: the round-0 Accepts of one step as one message, for all their timelines (*pure*).

In a healthy group nearly every entry is decided in round 0 by the boot that proposed the entry before. The entries that
such a boot proposes in one step share everything but their values: ballot, timers, and the fsync of each replica. So
they are sent together, and answered together:

    proposer                                  each peer
    Accepts 7: columns of timelines   ->      writes them all, one fsync
                                      <-      AcceptedAll 7, except for those at `others`
    ChosenAll 7                       ->      applies them all

This changes only how many messages are sent, not what they mean: each timeline's entry is decided by itself. A peer
takes the fast path for a timeline only if nothing conflicts with it. Any other timeline is handled like a single
`Accept`; if that is refused, it is answered separately, and listed in `others`. Whatever gets lost is resent as single
messages. A peer that did not receive an accept batch, and is notified that it was chosen, responds with `Unheard` and
is notified of each entry.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import repeat
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ....errors import InvalidRequest
from ....model.keys import bucket_of
from ....model.messages import (
    Accept,
    AcceptedAll,
    Accepts,
    Ballot,
    BootId,
    Chosen,
    ChosenAll,
    Unheard,
    Value,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ....model.timelines.id_kinds import ID_BYTES
from ..state import loops
from ..state.core import Core
from ..state.replica_state import MAX_ENTRY
from ..state.timeline import ACCEPT, ACCEPT_BATCH, OFFER, Proposal, Timeline
from .acceptor import Acceptor
from .round_zero import batch_to_flush_first, may_propose

MAX_ACCEPT_BATCHES = 1_024
MAX_ENTRIES_KEPT = 50_000  # of accept batches that are decided, or that were received from peers: 5 MB

_proposal_of, _ballot_of = attrgetter("proposal"), attrgetter("ballot")


class PendingAccept(msgspec.Struct, gc=False):
    """A proposal of round 0 that waits for the end of its step."""

    timeline: Timeline
    proposal: Proposal
    value: Value
    before: Ballot  # at which the entry before was chosen
    batch: int  # the engine batch that holds this replica's acceptance


class OwnVote(NamedTuple):
    """A vote of this replica, which counts once its engine `batch` is durable.

    For a whole accept batch the `phase` is ACCEPT_BATCH, the `timeline` empty, and the `entry` the accept batch's
    number.
    """

    batch: int
    timeline: bytes
    entry: int
    ballot: Ballot
    phase: str


def _own_vote(accept: PendingAccept, timeline: bytes, entry: int, phase: str) -> OwnVote:
    """Return the vote for a proposal, or for an accept batch that ends with it. An offer gets none that counts."""
    return OwnVote(accept.batch, timeline, entry, accept.proposal.ballot, OFFER if accept.proposal.is_offer else phase)


@dataclass(slots=True)
class AcceptBatch:
    """Entries of one step that are sent as one message.

    * `timelines`, `proposals`, `entries`: columns.
    * `votes`: replicas that have accepted all of them, with the boot that gave each vote.
    * `message`: as it was sent, to be resent unchanged, since a proposal may continue with a higher ballot and another
      value.
    * `sent_at`: when it was first sent.
    * `open`: number of entries that are still undecided and belong to it.
    * `mixed`: some entries have votes of their own, which count together with these.
    * `is_offer`: all entries were sent as offers (`round_zero.py`); otherwise none was.
    """

    number: int
    timelines: list[Timeline]
    proposals: list[Proposal]
    entries: list[int]
    message: Accepts
    sent_at: float
    open: int
    votes: dict[int, BootId] = field(default_factory=dict)
    mixed: bool = False
    is_offer: bool = False

    def members(self) -> Iterator[tuple[Timeline, Proposal]]:
        """Return all entries, also those that do not belong to it any more."""
        return zip(self.timelines, self.proposals, strict=True)

    def waiting(self) -> Iterator[tuple[Timeline, Proposal]]:
        """Return the entries that are undecided and belong to it."""
        for timeline, proposal in self.members():
            if timeline.proposal is proposal and proposal.accept_batch is self and proposal.phase == ACCEPT:
                yield timeline, proposal


class AcceptSender:
    """The proposer's side: accept batches of this boot."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self._step: list[PendingAccept] = []
        self._number = 0
        self._accept_batches: OrderedDict[int, AcceptBatch] = OrderedDict()  # undecided ones
        self._decided: OrderedDict[int, tuple[list[bytes], bytes]] = OrderedDict()  # timelines and entries of each
        self._entries_kept = 0

    def add(self, timelines: list[Timeline], values: list[Value], batch: int) -> None:
        """Send the proposals of timelines in round 0 at the end of this step. Engine batch `batch` has their values."""
        columns = timelines, map(_proposal_of, timelines), values, map(_ballot_of, timelines), repeat(batch)
        self._step += map(PendingAccept, *columns)

    @property
    def is_waiting(self) -> bool:
        """Whether anything waits for the end of the step."""
        return bool(self._step)

    def close(self, now: float) -> list[OwnVote]:
        """End a step: move what was added to the outbox. Return this replica's votes, to be counted when durable."""
        if not self._step:
            return []
        step, self._step = self._step, []
        self.core.counters.add("fast_accepts", len(step))
        least = self.core.settings.accept_batch_entries
        if len(step) == 1 < least:
            return [self._send_single(step[0], now)]
        votes: list[OwnVote] = []
        # by what an accept batch shares
        alike: defaultdict[tuple[object, ...], list[PendingAccept]] = defaultdict(list)
        for accept in step:
            if accept.value.popped:  # an accept batch has no column for it
                votes.append(self._send_single(accept, now))
            else:
                proposal, jump = accept.proposal, accept.value.jump
                alike[proposal.entry == 1, accept.before, proposal.is_offer, jump and jump[1]].append(accept)
        for together in alike.values():
            for part in self._parts(together):
                votes.append(
                    self._send_single(part[0], now) if len(part) < least else self._send_accept_batch(part, now)
                )
        return votes

    def _parts(self, members: list[PendingAccept]) -> Iterator[list[PendingAccept]]:
        """Split the members of an accept batch so that each message is of bounded size."""
        limit = self.core.settings.message_bytes
        weights = [accept.timeline.open_bytes + 2 * len(accept.timeline.key) + 64 for accept in members]
        if sum(weights) <= limit:
            yield members
            return
        part: list[PendingAccept] = []
        size = 0
        for accept, weight in zip(members, weights, strict=True):
            size += weight
            if part and size > limit:
                yield part
                part, size = [], weight
            part.append(accept)
        yield part

    def _send_single(self, accept: PendingAccept, now: float) -> OwnVote:
        timeline, proposal = accept.timeline, accept.proposal
        proposal.sent_at = now
        self._broadcast(Accept(timeline.key, proposal.entry, proposal.ballot, accept.before, accept.value), accept)
        self.core.timers.wake_at(proposal.due, timeline)
        return _own_vote(accept, timeline.key, proposal.entry, proposal.phase)

    def _send_accept_batch(self, members: list[PendingAccept], now: float) -> OwnVote:
        self._number += 1
        timelines = [accept.timeline for accept in members]
        proposals = [accept.proposal for accept in members]
        entries = [proposal.entry for proposal in proposals]
        last = members[-1]  # its batch is the latest
        keys, columns = (
            [timeline.key for timeline in timelines],
            loops.accept_batch_columns([one.value for one in members]),
        )
        message = Accepts(self._number, self.core.boot_id, last.before, keys, pack_i64(entries), *columns)
        message.jump_to = last.value.jump[1] if last.value.jump else 0
        accept_batch = AcceptBatch(message.number, timelines, proposals, entries, message, now, len(entries))
        accept_batch.is_offer = proposals[0].is_offer
        self._accept_batches[accept_batch.number] = accept_batch
        if len(self._accept_batches) > MAX_ACCEPT_BATCHES:
            _, oldest = self._accept_batches.popitem(last=False)
            oldest.mixed = True  # its entries are resent one by one
        due = proposals[0].due
        for proposal in proposals:
            proposal.accept_batch = accept_batch
            if proposal.due < due:
                due = proposal.due
        self.core.timers.wake_all_at(due, timelines)
        self._broadcast(message, last)
        self.core.counters.add("flights")
        return _own_vote(last, b"", accept_batch.number, ACCEPT_BATCH)

    def _broadcast(self, message: Accept | Accepts, accept: PendingAccept) -> None:
        """Send a proposal to all peers, or an accept batch that ends with it."""
        after = batch_to_flush_first(accept.proposal.entry, self.core.first_ballot, accept.batch)
        try:
            assert after >= accept.batch or accept.proposal.entry > 1, "A first entry is durable before it is sent"
        except AssertionError as error:
            self.core.isolation.isolate_and_restart(accept.timeline.key, error)
        self.core.outbox.broadcast(message, after)

    def send_again(self, accept_batch: AcceptBatch, peer: int) -> None:
        """Resend an accept batch to one peer."""
        batch = max([timeline.last_write_batch for timeline in accept_batch.timelines])
        after = batch_to_flush_first(accept_batch.entries[0], self.core.first_ballot, batch)
        self.core.outbox.send(peer, accept_batch.message, after)

    def find(self, number: int) -> AcceptBatch | None:
        """Return an accept batch that is not decided yet, or None."""
        return self._accept_batches.get(number)

    def leave(self, proposal: Proposal) -> None:
        """Detach a proposal that ended or continues separately. An accept batch without proposals is dropped."""
        accept_batch, proposal.accept_batch = proposal.accept_batch, None
        if accept_batch is not None:
            accept_batch.open -= 1
            if not accept_batch.open:
                self._accept_batches.pop(accept_batch.number, None)

    def decide(self, accept_batch: AcceptBatch) -> None:
        """Record that a majority has accepted the whole accept batch.

        Its entries are kept for a while, for `Unheard`.
        """
        del self._accept_batches[accept_batch.number]
        self._decided[accept_batch.number] = accept_batch.message.timelines, accept_batch.message.entries
        self._entries_kept += len(accept_batch.entries)
        while self._entries_kept > MAX_ENTRIES_KEPT:
            _, (keys, _) = self._decided.popitem(last=False)
            self._entries_kept -= len(keys)

    def on_unheard(self, sender: int, message: Unheard) -> None:
        """Notify a peer of each entry of a decided accept batch that it did not receive."""
        if message.boot_id == self.core.boot_id:
            keys, entries = self._decided.get(message.number, ([], b""))
            for key, entry in zip(keys, unpack_i64(entries), strict=True):
                self.core.outbox.send(sender, Chosen(key, entry, (0, self.core.boot_id)))


class AcceptReceiver:
    """The acceptor's side: accept batches of peers."""

    def __init__(self, core: Core, acceptor: Acceptor) -> None:
        self.core = core
        self.acceptor = acceptor
        self._received: OrderedDict[tuple[BootId, int], _ReceivedAcceptBatch] = OrderedDict()
        self._entries_kept = 0

    def on_accepts(self, sender: int, message: Accepts, now: float) -> None:
        """Accept every entry that nothing conflicts with; the others are answered separately."""
        core, acceptor = self.core, self.acceptor
        ballot, boot_id, entries = (0, message.boot_id), message.boot_id, unpack_i64(message.entries)
        found, values = core.timelines.find_all(message.timelines), loops.accept_batch_values(message, entries)
        rights = may_propose(boot_id, found, core.replicas, with_offers=True)
        usual, their_values, rest = loops.admit_all(found, rights, entries, values, ballot)
        after = acceptor.accept_all(usual, ballot, their_values)  # nothing was read from the engine meanwhile
        others: list[int] = []
        for index in rest:
            key, entry = message.timelines[index], entries[index]
            try:
                timeline, accept = core.timelines.owned(key), Accept(key, entry, ballot, message.before, values[index])
                is_late = entry == timeline.chosen and timeline.ballot == ballot  # it is chosen at this very ballot
                if is_late or acceptor.try_accept(timeline, sender, accept, now):
                    after = max(after, timeline.last_write_batch)
                else:
                    others.append(index)
            except Exception as error:
                if isinstance(error, InvalidRequest) and not core.is_half_written:
                    core.counters.add("malformed_peer_messages")
                else:
                    core.isolation.isolate(key, error)
                others.append(index)
        self._note(message, _ReceivedAcceptBatch(message.timelines, entries, found))
        core.outbox.send(sender, AcceptedAll(message.number, boot_id, pack_u32(others)), after)

    def _note(self, message: Accepts, received: _ReceivedAcceptBatch) -> None:
        if (message.boot_id, message.number) not in self._received:
            self._received[message.boot_id, message.number] = received
            self._entries_kept += len(received.entries)
            while self._entries_kept > MAX_ENTRIES_KEPT:
                _, oldest = self._received.popitem(last=False)
                self._entries_kept -= len(oldest.entries)

    def on_chosen_all(self, sender: int, message: ChosenAll, now: float) -> None:
        """Apply the accepted entries of an accept batch, and fetch the others."""
        received = self._received.pop((message.boot_id, message.number), None)
        if received is None:
            self.core.outbox.send(sender, Unheard(message.number, message.boot_id))
            return
        self._entries_kept -= len(received.entries)
        ballot = 0, message.boot_id
        for index in self.acceptor.choose_all(received.found, received.entries, ballot):
            if bucket_of(received.timelines[index]) not in self.core.owned:
                continue  # it has moved to another group since: a new meta row could outlast the deletion of its rows
            try:
                # It may have been evicted from memory since, and loaded again.
                timeline = self.core.timelines.of(received.timelines[index])
                self.acceptor.on_chosen(timeline, sender, Chosen(timeline.key, received.entries[index], ballot), now)
            except InvalidRequest:
                self.core.counters.add("malformed_peer_messages")
            except Exception as error:
                self.core.isolation.isolate(received.timelines[index], error)


class _ReceivedAcceptBatch(NamedTuple):
    """An accept batch from a peer: its timelines, their entries, and the timelines that were found in memory."""

    timelines: list[bytes]
    entries: list[int]
    found: list[Timeline | None]


def is_sound(message: Accepts) -> bool:
    """Return whether the columns of a message are consistent, and its boot is a possible one."""
    count = len(message.timelines)
    if min(message.boot_id) < 0 or max(message.boot_id) >= MAX_ENTRY:
        return False
    if not 8 * count == len(message.entries) == len(message.written):
        return False
    if not 4 * count == len(message.id_counts) == len(message.counts):
        return False
    items = sum(unpack_u32(message.counts))
    ids = sum(unpack_u32(message.id_counts))
    return items == len(message.kinds) == len(message.keys) == len(message.values) and (
        len(message.request_ids) == ID_BYTES * ids
    )
