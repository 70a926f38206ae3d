"""The proposer: takes write and settle requests and has entries decided.

A timeline has one open proposal at a time; requests that arrive meanwhile wait and share the next entry. A proposal is

    (round 0) -> ACCEPT -> chosen
    PREPARE -> ACCEPT -> chosen
    PREPARE or ACCEPT, rejected -> BACKOFF -> PREPARE with a higher round

The right to round 0 of entry e is *not stored*: this boot has it if it is the origin of chosen entry e-1 and its own
acceptor has neither promised nor accepted anything for e. Using it first writes the acceptance of this replica, so it
can't be used twice; a restart changes the boot, so the right ends with the process. At e = 1 nothing in memory shows
whether an earlier boot has sent a value, so there this replica's acceptance is durable before anything is sent.
A later boot of the same replica *offers* its value in round 0 instead: see `round_zero.py`.
"""

from __future__ import annotations

from collections.abc import Mapping

from ....base.support.backoff import doubled_s
from ....model.keys import first_replicas
from ....model.messages import (
    MISPLACED,
    NO_BALLOT,
    OK,
    UNAVAILABLE,
    UNKNOWN,
    Accept,
    Accepted,
    AcceptedAll,
    Ballot,
    BootId,
    Nack,
    Prepare,
    Promise,
    Value,
    boot_id_of,
    replica_of,
    round_of,
    unpack_u32,
)
from ..state.core import Core
from ..state.jumps import place_in_log
from ..state.link_index import LinkIndex
from ..state.timeline import (
    ACCEPT,
    ACCEPT_BATCH,
    BACKOFF,
    CATCH_UP,
    NO_VOTES,
    OFFER,
    PREPARE,
    PromiseOfPeer,
    Proposal,
    SettleWaiter,
    Timeline,
    Waiter,
    WaitingMessage,
)
from ..writes.answers import NOBODY, Answers
from .accept_batches import AcceptBatch, AcceptSender, OwnVote
from .acceptor import Acceptor
from .entry_values import EntryValues
from .notices import ChosenNotices
from .round_zero import batch_to_flush_first, may_propose, must_offer

BACKGROUND_SETTLE_S = 2.0
LEAST_WAIT_S = 0.001  # for the second peer to accept an offer
LONGEST_PAUSE_S = 2.0  # maximum wait before a resend, however slow the peers are: the message may be lost
_FLUSHES_PER_PROPOSAL = 4  # a promise and a vote, each of which may wait for the flush before its own


class Proposer:
    """Proposer of all timelines of one replica.

    `slow_flush_s`: how long a majority takes for a flush, 0 unless that is slow; set by its node.
    """

    def __init__(self, core: Core, acceptor: Acceptor, links: LinkIndex) -> None:
        self.core = core
        self.acceptor = acceptor
        self.answers = Answers(core, links)
        self.appends = self.answers.appends
        self.values = EntryValues(core, acceptor, self.answers, links)
        self.accept_sender = AcceptSender(core)
        self.notices = ChosenNotices(core)
        self.slow_flush_s = 0.0
        self._own_votes: list[OwnVote] = []

    # ---- requests

    def enqueue(self, timeline: Timeline, waiter: Waiter, now: float) -> None:
        """Queue a write request. If its request id is already queued, only add the caller to those to be answered."""
        present = timeline.waiting.get(waiter.request_id)
        if present is not None and present.terms != waiter.terms:
            self.answers.answer(waiter, UNAVAILABLE, timeline.chosen, 0)  # the other's refusal would not hold for it
            return
        if present is not None:
            present.jobs.extend(waiter.jobs)
            present.deadline = max(present.deadline, waiter.deadline)
            present.is_retry |= waiter.is_retry
            return
        if not self.has_room(1, waiter.size):
            self.core.counters.add("overload_refusals")
            self.answers.answer(waiter, UNAVAILABLE, timeline.chosen, 0)
            return
        self.answers.queued += 1
        self.answers.queued_bytes += waiter.size
        timeline.waiting[waiter.request_id] = waiter
        if timeline.proposal is None:
            self.start(timeline, now)
        if timeline.proposal is None or waiter.deadline < timeline.proposal.due:
            self.core.timers.wake_at(waiter.deadline, timeline)  # otherwise its proposal's timer fires first

    def has_room(self, requests: int, size: int) -> bool:
        """Return whether this many more requests, of this many bytes in total, may be queued."""
        settings = self.core.settings
        return (
            self.answers.queued + requests <= settings.max_queued_requests
            and self.answers.queued_bytes + size <= settings.max_queued_bytes
        )

    def proposed(self, timelines: list[Timeline], ballot: Ballot, values: list[Value], size: int) -> None:
        """Store and send what `loops.propose_all` has proposed. `ballot`: at which it is stored. `size`: its bytes."""
        batch = self.acceptor.accept_all(timelines, ballot, values)
        self.answers.queued += len(timelines)
        self.answers.queued_bytes += size
        self.core.counters.add("entries_proposed", len(timelines))
        self.core.counters.add("requests_proposed", len(timelines))
        self.notices.forget(timelines)
        self.accept_sender.add(timelines, values, batch)

    def settle(self, timeline: Timeline, waiter: SettleWaiter, now: float) -> None:
        """Determine whether an entry was chosen, for a reader to whom the versions alone don't show it."""
        if timeline.chosen >= waiter.entry:
            self.answers.finish(waiter.job, waiter.index, OK, timeline.chosen, timeline.last_write_batch)
            return
        timeline.settles.append(waiter)
        if timeline.proposal is None:
            self.start(timeline, now)
        self.core.timers.wake_at(waiter.deadline, timeline)

    def settle_in_background(self, timeline: Timeline, now: float) -> None:
        """Settle the open entry for background work; no caller waits for the answer."""
        if not timeline.settles:
            job = WaitingMessage(NOBODY, bytearray(1), [0], 1, settle=True)
            self.settle(timeline, SettleWaiter(timeline.chosen + 1, now + BACKGROUND_SETTLE_S, job, 0), now)

    def leave(self, timeline: Timeline, outcome: int = MISPLACED) -> None:
        """End everything in progress on a timeline that is served elsewhere. `outcome`: of unsent writes."""
        for waiter in list(timeline.waiting.values()):
            self.answers.drop(timeline, waiter, UNKNOWN if waiter.sent else outcome, timeline.chosen)
        for settle in timeline.settles:
            self.answers.finish(settle.job, settle.index, UNAVAILABLE, timeline.chosen, 0)
        timeline.settles.clear()
        if timeline.proposal is not None:
            self.accept_sender.leave(timeline.proposal)
            timeline.proposal = None

    # ---- life cycle of a proposal

    def start(self, timeline: Timeline, now: float) -> None:
        """Start a proposal for entry chosen+1 if any request waits for it."""
        if not (timeline.waiting or timeline.settles):
            return
        entry = timeline.chosen + 1
        if timeline.waiting and self._has_right(timeline):
            value = self.values.form(timeline, self.core.first_ballot, now)
            if value is not None:
                timeline.proposal = Proposal(entry, (0, self.core.boot_id), ACCEPT, 0.0)
                timeline.proposal.is_offer = must_offer(self.core.boot_id, timeline)
                self._send_accept(timeline, timeline.proposal, value, now)
                return
            if timeline.proposal is not None:
                return  # the proposal queries its peers first
        if not timeline.settles and not self.values.eligible(timeline, now):
            return
        timeline.proposal = Proposal(entry, NO_BALLOT, PREPARE, 0.0)
        self._send_prepare(timeline, timeline.proposal, now)

    def _has_right(self, timeline: Timeline) -> bool:
        """Return whether this boot may propose the next entry in round 0; see the module's docstring."""
        if not timeline.is_unused():
            return False
        return may_propose(self.core.boot_id, [timeline], self.core.replicas, with_offers=self.core.makes_offers)[0]

    def _send_prepare(self, timeline: Timeline, proposal: Proposal, now: float) -> None:
        number = max(round_of(timeline.promised), round_of(timeline.accepted), round_of(proposal.ballot), 0) + 1
        proposal.ballot = (number, self.core.boot_id)
        proposal.phase = PREPARE
        self.accept_sender.leave(proposal)
        proposal.promises = proposal.votes = NO_VOTES
        proposal.resends = 0
        for asking in timeline.all_waiters():
            asking.prepared = proposal.ballot
        self.core.counters.add("prepares")
        batch = self.acceptor.promise(timeline, proposal.ballot)
        self._own_votes.append(OwnVote(batch, timeline.key, proposal.entry, proposal.ballot, PREPARE))
        self.core.outbox.broadcast(Prepare(timeline.key, proposal.entry, proposal.ballot))
        self._set_due(timeline, proposal, now)

    def _send_accept(self, timeline: Timeline, proposal: Proposal, value: Value, now: float) -> None:
        if not self._may_vote(timeline, proposal, now):
            return
        if round_of(proposal.ballot) == 0:
            assert timeline.accepted == NO_BALLOT and value.origin == self.core.boot_id, "The right to round 0"
        proposal.phase = ACCEPT
        proposal.value = value
        proposal.votes = NO_VOTES
        proposal.resends = 0
        for request_id in value.request_ids:
            waiter = timeline.waiting.get(request_id)
            if waiter is not None:
                waiter.sent = True
        batch = self.acceptor.accept(timeline, proposal.stored_ballot, value)
        self.notices.forget([timeline])  # `before` in the Accept tells peers that the entry before was chosen
        if round_of(proposal.ballot) == 0:
            proposal.due = now + self._pause_s(proposal, now)
            self.accept_sender.add([timeline], [value], batch)
            return
        self._own_votes.append(OwnVote(batch, timeline.key, proposal.entry, proposal.ballot, ACCEPT))
        self.core.outbox.broadcast(self._accept_message(timeline, proposal))
        self._set_due(timeline, proposal, now)

    def _may_vote(self, timeline: Timeline, proposal: Proposal, now: float) -> bool:
        """Return whether our own acceptor may accept a proposal. If not, back off: its promise binds us too."""
        assert proposal.entry == timeline.chosen + 1, "Only the next entry is accepted"
        if timeline.may_accept(proposal.entry, proposal.ballot):
            return True
        self._back_off(timeline, proposal, max(timeline.promised, timeline.accepted), now)
        return False

    def close_step(self, now: float) -> None:
        """Send what was proposed in round 0 since the last step ended."""
        self._own_votes += self.accept_sender.close(now)

    def _accept_message(self, timeline: Timeline, proposal: Proposal) -> Accept:
        assert proposal.value is not None
        return Accept(timeline.key, proposal.entry, proposal.ballot, timeline.ballot, proposal.value)

    def _pause_s(self, proposal: Proposal, now: float) -> float:
        """Return the wait before a resend. Slow peers have the message already: resends would slow them further."""
        settings = self.core.settings
        pause_s = doubled_s(settings.accept_timeout_s, min(proposal.resends, 8), settings.resend_max_s)
        return self.core.adaptive_timeout.max_wait_s(now, pause_s, LONGEST_PAUSE_S)

    def _set_due(self, timeline: Timeline, proposal: Proposal, now: float) -> None:
        proposal.due = now + self._pause_s(proposal, now)
        self.core.timers.wake_at(proposal.due, timeline)

    # ---- responses of peers

    def on_promise(self, timeline: Timeline, sender: int, boot_id: BootId, message: Promise, now: float) -> None:
        """Count a promise; with a majority of them, send Accepts with the value that the promises require."""
        proposal = timeline.proposal
        if not self._is_about(proposal, message.entry, message.ballot, PREPARE):
            return
        assert proposal is not None
        proposal.promises = {**proposal.promises, sender: PromiseOfPeer(message.accepted, message.value, boot_id)}
        if not self._is_majority(proposal.promisers):
            return
        accepted, value, _ = max(proposal.promises.values(), key=lambda promise: promise.accepted)
        if accepted != NO_BALLOT:
            assert value is not None
            self._send_accept(timeline, proposal, value, now)
            return
        # A majority had accepted nothing when it promised, so nothing was chosen at that time. That answers a settle
        # request, if it arrived before the Prepare was sent: otherwise a promise may be older than the request, and the
        # entry chosen in between.
        for settle in [s for s in timeline.settles if s.prepared == proposal.ballot]:
            timeline.settles.remove(settle)
            self.answers.finish(settle.job, settle.index, OK, timeline.chosen, timeline.last_write_batch)
        for waiter in timeline.waiting.values():
            if waiter.prepared == proposal.ballot:
                waiter.asked_peers = waiter.confirmed = True
        own = self.values.form(timeline, proposal.ballot, now)
        if own is None:
            timeline.proposal = None
            if timeline.waiting or timeline.settles:
                self.core.timers.wake_at(now, timeline)
        else:
            self._send_accept(timeline, proposal, own, now)

    def on_accepted(self, timeline: Timeline, sender: int, boot_id: BootId, message: Accepted, now: float) -> None:
        """Count a vote; with a majority of them the entry is chosen."""
        proposal = timeline.proposal
        if not self._is_about(proposal, message.entry, message.ballot, ACCEPT):
            return
        assert proposal is not None
        assert sender != self.core.replica or not proposal.is_open_offer, "An offer is no vote"
        proposal.votes = {**proposal.votes, sender: boot_id}
        if proposal.accept_batch is not None:
            proposal.accept_batch.mixed = True
        if not self._is_majority(self._votes_of(proposal)):
            if proposal.is_open_offer:
                sent_at = proposal.sent_at if proposal.accept_batch is None else proposal.accept_batch.sent_at
                self._await_second_peer([(timeline, proposal)], sent_at, now)
            return
        if proposal.sent_at:
            self.core.adaptive_timeout.note(now, now - proposal.sent_at)
        self.notices.note_entry(timeline, proposal.entry, proposal.ballot, now)
        self._choose(timeline, proposal)

    def _await_second_peer(self, offers: list[tuple[Timeline, Proposal]], sent_at: float, now: float) -> None:
        """One peer has accepted these offers. Give the other as long again, before this replica votes in its place."""
        due = now + max(now - sent_at, LEAST_WAIT_S)
        for _, proposal in offers:
            if due < proposal.due:
                proposal.due = due
        self.core.timers.wake_all_at(due, [timeline for timeline, _ in offers])

    def _vote_for_offer(self, timeline: Timeline, proposal: Proposal, now: float) -> None:
        """Vote for an offer that a peer has accepted, unless a higher ballot has come meanwhile."""
        if not self._may_vote(timeline, proposal, now):
            return
        assert proposal.value is not None
        assert self._current(self._votes_of(proposal)), "An offer is no vote"
        proposal.is_offer = False
        self.core.counters.add("own_votes_for_offers")
        stored = self.acceptor.accept(timeline, proposal.ballot, proposal.value)
        self._own_votes.append(OwnVote(stored, timeline.key, proposal.entry, proposal.ballot, ACCEPT))
        self._set_due(timeline, proposal, now)

    @staticmethod
    def _votes_of(proposal: Proposal) -> Mapping[int, BootId]:
        return proposal.votes if proposal.accept_batch is None else {**proposal.accept_batch.votes, **proposal.votes}

    def _choose(self, timeline: Timeline, proposal: Proposal) -> None:
        voters = self._current(self._votes_of(proposal))
        assert len(voters) >= self.core.majority, "A majority of present incarnations chooses"
        assert timeline.noted < 0, "A clean version"  # its acceptance was sent, so the version cache has to know of it
        timeline.confirm_offer(proposal.ballot)
        if not self.acceptor.try_choose(timeline, proposal.entry, proposal.ballot):
            # Our own acceptor has meanwhile accepted at a higher ballot; the entry is chosen all the same.
            assert proposal.value is not None
            self.acceptor.install(timeline, proposal.ballot, proposal.value)

    def on_accepted_all(self, sender: int, boot_id: BootId, message: AcceptedAll, now: float) -> None:
        """Count a vote for all entries of an accept batch but those in `others`, which are answered separately."""
        accept_batch = self.accept_sender.find(message.number) if message.boot_id == self.core.boot_id else None
        if accept_batch is None:
            return  # already decided, or so old that its entries are resent one by one
        others = set(unpack_u32(message.others))
        if not others:
            self._count(accept_batch, sender, boot_id, now)
            return
        for index, (timeline, proposal) in enumerate(accept_batch.members()):
            if index not in others and timeline.proposal is proposal:
                vote = Accepted(timeline.key, proposal.entry, (0, self.core.boot_id))
                self._count_one(timeline, sender, boot_id, vote, now)

    def _count_one(self, timeline: Timeline, sender: int, boot_id: BootId, vote: Accepted, now: float) -> None:
        """Count a vote for one entry of an accept batch, and keep its error from affecting the others."""
        try:
            self.on_accepted(timeline, sender, boot_id, vote, now)
        except Exception as error:
            self.core.isolation.isolate(timeline.key, error)

    def _count(self, accept_batch: AcceptBatch, sender: int, boot_id: BootId, now: float) -> None:
        """Count a vote for all entries of an accept batch; with a majority of them all are chosen."""
        accept_batch.votes[sender] = boot_id
        chosen = self._is_majority(accept_batch.votes)
        if accept_batch.is_offer and not chosen:
            self._await_second_peer(list(accept_batch.waiting()), accept_batch.sent_at, now)
        if chosen:
            self.core.adaptive_timeout.note(now, now - accept_batch.sent_at)
            self.accept_sender.decide(accept_batch)
            self.notices.note_accept_batch(accept_batch.number, now)
        elif not accept_batch.mixed:
            return
        if chosen:
            timelines, entries = accept_batch.timelines, accept_batch.entries
            if accept_batch.open < len(entries):
                live = list(accept_batch.waiting())
                timelines = [timeline for timeline, _ in live]
                entries = [proposal.entry for _, proposal in live]
            for timeline in timelines if accept_batch.is_offer else ():
                timeline.confirm_offer(self.core.first_ballot)
            for index in self.acceptor.choose_all(timelines, entries, self.core.first_ballot):
                timeline = timelines[index]
                open_proposal = timeline.proposal
                if (
                    open_proposal is not None
                    and open_proposal.accept_batch is accept_batch
                    and open_proposal.phase == ACCEPT
                ):
                    try:
                        self._choose(timeline, open_proposal)
                    except Exception as error:
                        self.core.isolation.isolate(timeline.key, error)
            return
        for timeline, proposal in list(accept_batch.waiting()):
            if proposal.votes:  # the proposal's own votes may make a majority with these
                vote = Accepted(timeline.key, proposal.entry, proposal.ballot)
                self._count_one(timeline, sender, boot_id, vote, now)

    def on_nack(self, timeline: Timeline, message: Nack, now: float) -> None:
        """Back off for a random time whose bound doubles, then prepare a higher round."""
        proposal = timeline.proposal
        if proposal is None or proposal.entry != message.entry or proposal.ballot != message.ballot:
            return
        if message.promised < message.ballot and round_of(message.ballot) > 0:
            return
        self._back_off(timeline, proposal, message.promised, now)

    def _back_off(self, timeline: Timeline, proposal: Proposal, against: Ballot, now: float) -> None:
        settings = self.core.settings
        timeline.backoff_s = min(max(timeline.backoff_s * 2, settings.backoff_s), settings.backoff_max_s)
        proposal.phase = BACKOFF
        self.accept_sender.leave(proposal)
        proposal.ballot = (max(round_of(proposal.ballot), round_of(against)), self.core.boot_id)
        proposal.due = now + self.core.rng.uniform(0, timeline.backoff_s)
        if round_of(against) and replica_of(boot_id_of(against)) != self.core.replica:
            # Else each would interrupt the other for ever. The wait ends when the entry is chosen.
            proposal.due += _FLUSHES_PER_PROPOSAL * self.slow_flush_s
        self.core.counters.add("backoffs")
        self.core.timers.wake_at(proposal.due, timeline)

    @staticmethod
    def _is_about(proposal: Proposal | None, entry: int, ballot: Ballot, phase: str) -> bool:
        return (
            proposal is not None and proposal.entry == entry and proposal.ballot == ballot and proposal.phase == phase
        )

    def _is_majority(self, votes: Mapping[int, BootId]) -> bool:
        return len(self._current(votes)) >= self.core.majority

    def _current(self, votes: Mapping[int, BootId]) -> list[int]:
        """Return the replicas whose vote was given by their latest boot: between two boots one may lose its votes."""
        boot_ids = self.core.boot_ids
        return [
            replica
            for replica, boot_id in votes.items()
            if replica == self.core.replica or boot_id == boot_ids[replica]
        ]

    @property
    def has_pending_work(self) -> bool:
        """Whether anything was proposed in this step, or votes of this replica wait to be durable."""
        return bool(self._own_votes) or self.accept_sender.is_waiting

    @property
    def waits_for_disk(self) -> bool:
        """Whether votes of this replica wait to be durable."""
        return bool(self._own_votes)

    def durable(self, now: float) -> None:
        """Count the votes of this replica whose records are on disk."""
        self.close_step(now)
        if not self._own_votes:
            return
        ready = [vote for vote in self._own_votes if vote.batch <= self.core.durable]
        if not ready:
            return
        self._own_votes = [vote for vote in self._own_votes if vote.batch > self.core.durable]
        boot_id = self.core.boot_id
        for _, key, entry, ballot, phase in ready:
            if phase == OFFER:
                continue
            if phase == ACCEPT_BATCH:
                accept_batch = self.accept_sender.find(entry)
                if accept_batch is not None:
                    self._count(accept_batch, self.core.replica, boot_id, now)
                continue
            try:
                timeline = self.core.timelines.of(key)
                if phase == ACCEPT:
                    self.on_accepted(timeline, self.core.replica, boot_id, Accepted(key, entry, ballot), now)
                elif timeline.chosen + 1 == entry:
                    value = self.acceptor.accepted_value(timeline)
                    promise = Promise(key, entry, ballot, timeline.accepted, value)
                    self.on_promise(timeline, self.core.replica, boot_id, promise, now)
            except Exception as error:
                self.core.isolation.isolate(key, error)

    # ---- chosen

    def on_chosen(self, timeline: Timeline, entry: int, request_ids: list[bytes], now: float) -> None:
        """Handle a chosen entry, whoever proposed it: answer the requests it serves and continue with the rest."""
        waiting = timeline.waiting
        for request_id in request_ids:
            waiter = waiting.get(request_id)
            if waiter is not None:
                self.answers.drop(timeline, waiter, OK, entry)
        if timeline.settles:
            for settle in [s for s in timeline.settles if s.entry <= entry]:
                timeline.settles.remove(settle)
                self.answers.finish(settle.job, settle.index, OK, entry, timeline.last_write_batch)
        proposal = timeline.proposal
        if proposal is not None and proposal.entry <= entry:
            if waiting and proposal.value is not None and self._is_decided_by(timeline, proposal, entry):
                # Not after a state transfer past the entry: the ids of the requests that the entry applied may have
                # been dropped.
                for request_id in proposal.value.request_ids:
                    lost = timeline.waiting.get(request_id)
                    if lost is not None:
                        lost.sent = False  # another value was chosen for the entry: this attempt is surely not applied
            self.end(timeline)
            if waiting and self.slow_flush_s and not round_of(timeline.ballot):
                self._give_way(timeline)
        if (waiting or timeline.settles) and timeline.proposal is None:
            self.core.timers.wake_at(now, timeline)

    def end(self, timeline: Timeline) -> None:
        """End the proposal of a timeline, since its entry is chosen."""
        assert timeline.proposal is not None
        self.accept_sender.leave(timeline.proposal)
        timeline.proposal = None
        timeline.backoff_s /= 2

    def _is_decided_by(self, timeline: Timeline, proposal: Proposal, entry: int) -> bool:
        """Return whether a chosen entry is in the log, and has taken the place for which a proposal was made."""
        return place_in_log(self.core, timeline, proposal.entry - 1) + 1 == entry > timeline.floor

    def _give_way(self, timeline: Timeline) -> None:
        """Send the waiting writes on if the timeline's first replica, not this one, has just won in round 0.

        It goes on winning as long as it has writes, and on slow disks callers wait long before they move on.
        """
        (first,) = first_replicas([timeline.key], self.core.replicas)
        if replica_of(timeline.origin) == first != self.core.replica:
            for waiter in list(timeline.waiting.values()):
                self.answers.drop(timeline, waiter, UNKNOWN if waiter.sent else UNAVAILABLE, timeline.chosen)

    # ---- time

    def wake(self, timeline: Timeline, now: float) -> None:
        """Process deadlines, resends, the end of a back-off and waiting requests, then set the next timer."""
        try:
            self._expire(timeline, now)
            self._advance(timeline, now)
        except Exception as error:
            self.core.isolation.isolate(timeline.key, error)
            return
        dues = [waiter.deadline for waiter in timeline.all_waiters()]
        if timeline.proposal is not None:
            dues.append(timeline.proposal.due)
        if dues:
            self.core.timers.wake_at(min(dues), timeline)

    def _expire(self, timeline: Timeline, now: float) -> None:
        for waiter in [w for w in timeline.waiting.values() if w.deadline <= now]:
            self.answers.drop(timeline, waiter, UNKNOWN if waiter.sent else UNAVAILABLE, timeline.chosen)
        for settle in [s for s in timeline.settles if s.deadline <= now]:
            timeline.settles.remove(settle)
            self.answers.finish(settle.job, settle.index, UNAVAILABLE, timeline.chosen, 0)

    def _advance(self, timeline: Timeline, now: float) -> None:
        proposal = timeline.proposal
        if proposal is None:
            self.start(timeline, now)
            return
        if not (timeline.waiting or timeline.settles):
            # No caller waits any more. What was accepted stays; a later read or write settles it.
            self.accept_sender.leave(proposal)
            timeline.proposal = None
            return
        if now < proposal.due:
            return
        if proposal.phase == CATCH_UP:
            timeline.proposal = None
            self.start(timeline, now)
        elif proposal.phase == BACKOFF:
            self._send_prepare(timeline, proposal, now)
        elif proposal.is_open_offer and self._current(self._votes_of(proposal)):
            self._vote_for_offer(timeline, proposal, now)
        elif proposal.is_open_offer and timeline.settles:
            self._send_prepare(timeline, proposal, now)  # a reader waits, and peers with full disks ignore round 0
        else:
            self._resend(timeline, proposal, now)

    def _resend(self, timeline: Timeline, proposal: Proposal, now: float) -> None:
        """Resend the open Prepare or Accept, at the same ballot, to the peers that have not answered it."""
        if proposal.accept_batch is not None and not proposal.accept_batch.mixed:
            self._resend_accept_batch(proposal.accept_batch, now)
            return
        proposal.resends += 1
        self.core.counters.add("resends")
        again = (
            Prepare(timeline.key, proposal.entry, proposal.ballot)
            if proposal.phase == PREPARE
            else self._accept_message(timeline, proposal)
        )
        answered = self._current(proposal.promisers if proposal.phase == PREPARE else self._votes_of(proposal))
        after = batch_to_flush_first(proposal.entry, proposal.ballot, timeline.last_write_batch)
        for peer in self.core.peers:
            if peer not in answered:
                self.core.outbox.send(peer, again, after)
        self._set_due(timeline, proposal, now)

    def _resend_accept_batch(self, accept_batch: AcceptBatch, now: float) -> None:
        """Resend a whole accept batch, none of whose entries has votes of its own."""
        self.core.counters.add("resends")
        answered = self._current(accept_batch.votes)
        for peer in self.core.peers:
            if peer not in answered:
                self.accept_sender.send_again(accept_batch, peer)
        waiting = [(t, proposal) for t, proposal in accept_batch.members() if t.proposal is proposal]
        for _, proposal in waiting:
            proposal.resends += 1
            proposal.due = now + self._pause_s(proposal, now)
        first_due = min([proposal.due for _, proposal in waiting])
        self.core.timers.wake_all_at(first_due, [timeline for timeline, _ in waiting])
