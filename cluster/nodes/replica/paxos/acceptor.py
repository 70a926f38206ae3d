"""The acceptor: promises, acceptances, and the rules by which an entry counts as chosen here.

Rules (docs/internals/design.md; Lamport, "Paxos Made Simple", 2001, with per-entry instances and round-0 fast accept):

* Only entry chosen+1 can be open. If a message is about an older entry, its sender is behind and is sent what it lacks.
  If it is about a later one, this replica is behind: it holds the message and fetches.
* Nothing is answered before its record is durable: answers carry the number of the engine batch.
* Round 0 of entry e belongs to one replica (`round_zero.py`). A claim is checked against the own entry e-1.
* A peer's report that an entry is chosen counts only at the very ballot at which this replica accepted it.
* What a replica that had lost its data copied from its peers (`learned`) is reported in promises like an acceptance of
  its own, but never counts as a vote.

Nearly every entry puts or deletes one item, is proposed in round 0, and meets an acceptor that has nothing open.
`accept_all` and `choose_all` take many such entries at once, through the same functions as `accept` and `choose`.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from ....model.keys import bucket_of, is_system, system_timeline, timestamp_floor
from ....model.messages import (
    CLOCK_TOLERANCE_US,
    DELETE,
    ERASE,
    NO_BALLOT,
    WIPE,
    Accept,
    Accepted,
    Ballot,
    BootId,
    Chosen,
    Entries,
    Fetch,
    Nack,
    Prepare,
    Promise,
    Value,
)
from ....model.timelines.deleted_spans import MANY_DELETED_SPANS, without_expired
from ....model.timelines.id_kinds import any_keyed
from ..state import loops
from ..state.bucket_summaries import NO_SUMMARY, horizons_in
from ..state.core import Core
from ..state.jumps import open_jump, place_in_log, skip_to
from ..state.receipts import popped_key
from ..state.recent_entries import MOST_AT_ONCE, RecentEntry
from ..state.replica_state import value_bytes
from ..state.rows import (
    OFFERED,
    Record,
    content_of,
    decode_record,
    keys_with_rows,
    log_key,
    row_key,
    task_key,
)
from ..state.sink_bounds import table_prefix_of
from ..state.timeline import IncomingState, Timeline
from .round_zero import may_propose, must_offer

_LEAST_SENT = 4  # large entries in one answer: writers add one in each round trip, and a peer has to gain on them

_key_of, _written_of = attrgetter("key"), attrgetter("written")


def _note_own_time(core: Core, timelines: list[Timeline], values: list[Value]) -> None:
    """Record this replica's time in the meta rows of timelines whose open entries claim to be from well before it.

    Their proposer's time may be wrong, as when its machine was frozen, and must not make the timelines look idle.
    """
    now_us = core.wall_us()
    if min(map(_written_of, values)) < now_us - CLOCK_TOLERANCE_US:
        for timeline, value in zip(timelines, values, strict=True):
            if keys_with_rows(value.kinds, value.keys):
                timeline.written = max(timeline.written, now_us)
                core.meta_rows.save(timeline)


def next_installment(timeline: Timeline, incoming: IncomingState) -> Fetch:
    """Return the request that continues a state transfer."""
    first = 0 if timeline.repairing else timeline.chosen + 1  # a timeline being repaired need not be behind
    return Fetch(timeline.key, first, incoming.expected, incoming.version, incoming.receipts_to)


class Acceptor:
    """Acceptor of all timelines of one replica."""

    def __init__(self, core: Core) -> None:
        self.core, self._outbox = core, core.outbox

    # ---- messages

    def on_prepare(self, timeline: Timeline, sender: int, message: Prepare, now: float) -> None:
        """Promise or reject; if the sender or this replica is behind, start catching up instead."""
        if not self._is_next(timeline, sender, message, now):
            return
        against = max(timeline.promised, timeline.accepted)
        if message.ballot < against:
            self._outbox.send(
                sender, Nack(timeline.key, message.entry, message.ballot, against), timeline.last_write_batch
            )
            return
        if message.ballot > timeline.promised:
            self.promise(timeline, message.ballot)
        value = self.accepted_value(timeline)
        if value is None or self._outbox.has_room(value_bytes(value), timeline.last_write_batch):
            answer = Promise(timeline.key, message.entry, message.ballot, timeline.accepted, value)
            self._outbox.send(sender, answer, timeline.last_write_batch)

    def on_accept(self, timeline: Timeline, sender: int, message: Accept, now: float) -> None:
        """Accept or reject; if the sender or this replica is behind, start catching up instead."""
        if self.try_accept(timeline, sender, message, now):
            self._outbox.send(sender, Accepted(timeline.key, message.entry, message.ballot), timeline.last_write_batch)

    def try_accept(self, timeline: Timeline, sender: int, message: Accept, now: float) -> bool:
        """Do the same as `on_accept`, but return whether the value is accepted instead of sending the vote."""
        self.try_choose(timeline, message.entry - 1, message.before)
        if not self._is_next(timeline, sender, message, now):
            return False
        ballot = message.ballot
        is_allowed = timeline.may_accept(message.entry, ballot)
        if not (is_allowed and self.claim_holds(timeline, ballot, message.value.origin)):
            against = max(timeline.promised, timeline.accepted, ballot)
            self._outbox.send(sender, Nack(timeline.key, message.entry, ballot, against), timeline.last_write_batch)
            return False
        if ballot != timeline.accepted or timeline.learned:
            self.accept(timeline, ballot, message.value)
        return True

    def on_chosen(self, timeline: Timeline, sender: int, message: Chosen, now: float) -> None:
        """Apply the open entry if it was accepted at that very ballot, else fetch what was chosen."""
        if not self.try_choose(timeline, message.entry, message.ballot) and message.entry > timeline.chosen:
            self.fetch(timeline, sender, now)

    def try_choose(self, timeline: Timeline, entry: int, ballot: Ballot) -> bool:
        """Apply an entry that is chosen at a ballot, if it is open here at that one. Return whether it is."""
        if is_here := timeline.has_accepted(entry, ballot):
            self.choose(timeline, ballot)
        return is_here

    # ---- checks used by on_*

    def _is_next(self, timeline: Timeline, sender: int, message: Prepare | Accept, now: float) -> bool:
        if message.entry == timeline.chosen + 1:
            return True
        if message.entry <= timeline.chosen:
            self.send_entries(timeline, sender, message.entry)
        else:
            self.core.held_messages.hold(timeline, sender, message)
            self.fetch(timeline, sender, now)
        return False

    def claim_holds(self, timeline: Timeline, ballot: Ballot, origin: BootId) -> bool:
        """Return whether a ballot, if it is of round 0, is used by a boot that may do so, with a value of its own."""
        number, boot_id = ballot
        if number > 0:
            return True
        if origin != boot_id:
            return False
        if must_offer(boot_id, timeline) and timeline.accepted not in (NO_BALLOT, ballot):
            return False  # an earlier boot's value may be chosen
        return may_propose(boot_id, [timeline], self.core.replicas, with_offers=True)[0]

    # ---- state changes

    def promise(self, timeline: Timeline, ballot: Ballot) -> int:
        """Durably promise not to accept below `ballot`. Return the engine batch to wait for."""
        timeline.promised = ballot
        batch = self.core.touch(timeline)
        self.core.meta_rows.save(timeline)
        return batch

    def accept(self, timeline: Timeline, ballot: Ballot, value: Value) -> int:
        """Write `value` as the accepted one of entry chosen+1. Return the engine batch to wait for."""
        assert ballot >= max(timeline.promised, timeline.accepted), "Only the next entry is accepted"
        self._write_entry(timeline, timeline.chosen + 1, ballot, value)
        return timeline.last_write_batch

    def accept_all(self, timelines: list[Timeline], ballot: Ballot, values: list[Value]) -> int:
        """Do the same as `accept` for the common entries of `loops.claim_all` or `loops.admit_all`; 0 for none."""
        if not timelines:
            return 0
        batch = self._begin_write(timelines, ballot, values, vote=True)
        self._end_write(batch)
        return batch

    def learn(self, timeline: Timeline, ballot: Ballot, value: Value) -> None:
        """Record that `value` was accepted for entry chosen+1, as copied knowledge of a replica that lost its votes."""
        self._write_entry(timeline, timeline.chosen + 1, ballot, value, vote=False)

    def forget(self, timeline: Timeline) -> None:
        """Delete what was accepted for entry chosen+1: another group has served the bucket since, and not chosen it."""
        record, entry = timeline.record, timeline.chosen + 1
        for item in keys_with_rows(record.kinds, record.keys) if record is not None else ():
            self.core.engine.delete(row_key(timeline.key, item, entry))
        self.core.engine.delete(log_key(timeline.key, entry))
        self.core.versions.recent.clear()
        self.cancel_task(timeline)
        timeline.record, timeline.accepted, timeline.learned = None, NO_BALLOT, False
        self.core.touch(timeline)

    def cancel_task(self, timeline: Timeline) -> None:
        """Delete the task of an accepted entry that something else replaces: it would never become due."""
        if timeline.record is not None and loops.has_task(timeline.key, timeline.record.kinds):
            self.core.engine.delete(task_key(timeline.key, timeline.chosen + 1))

    def install(self, timeline: Timeline, ballot: Ballot, value: Value) -> None:
        """Write an entry that is known to be chosen, whatever was promised or accepted here, and apply it."""
        self._write_entry(timeline, value.jump[1] if value.jump else timeline.chosen + 1, ballot, value)
        self.core.is_half_written = ballot == NO_BALLOT or bool(value.jump)  # until `choose` has saved its meta row
        self.choose(timeline, ballot)

    def _write_entry(self, timeline: Timeline, entry: int, ballot: Ballot, value: Value, *, vote: bool = True) -> None:
        """Write a value as the open entry, with all that an uncommon one needs; delete the rows of a replaced value."""
        core, engine, key = self.core, self.core.engine, timeline.key
        if is_system(key):
            core.summaries.invalidate(bucket_of(key))
            if horizons_in(value.keys):
                core.summaries.horizon_moved(bucket_of(key))
        if value.kinds[:1] == bytes((ERASE,)):
            core.kept.note_expiry(timeline, value)
        if value.jump and entry == value.jump[1]:
            assert value.jump[0] == timeline.chosen, "An entry jumps from its timeline's version"
            skip_to(core, timeline, entry)
        replaced = timeline.record
        batch = self._begin_write([timeline], ballot, [value], vote=vote)
        if replaced is not None and replaced.keys:
            if loops.has_task(key, replaced.kinds):
                engine.delete(task_key(key, entry))
            kept = set(value.keys)
            for old in keys_with_rows(replaced.kinds, replaced.keys):
                if old not in kept:
                    engine.delete(row_key(key, old, entry))
        if loops.has_task(key, value.kinds):
            engine.put(task_key(key, entry), b"")
        if value.popped:
            core.receipts.keep_popped(popped_key(key, value.request_ids[0], entry), value.written, value.popped)
        self._end_write(batch)

    def _begin_write(self, timelines: list[Timeline], ballot: Ballot, values: list[Value], *, vote: bool) -> int:
        """Put the rows of entry chosen+1 of each timeline into the pending batch, and return its number."""
        core = self.core
        keys = list(map(_key_of, timelines))  # not those of a message: a set finds identical objects faster
        if core.sink_bounds.watches or core.expiry.watches:  # first: this does no harm if the rows don't follow
            for key, value in zip(keys, values, strict=True):
                items = keys_with_rows(value.kinds, value.keys)
                core.sink_bounds.note(key, value.written, items)
                core.expiry.note(key, items)
        batch = core.engine.sequence
        names, rows = loops.entry_rows(timelines, ballot, values, vote, batch)
        core.is_half_written = True
        core.engine.put_all(names, rows)
        for timeline, value in zip(timelines, values, strict=True) if len(values) <= MOST_AT_ONCE else ():
            recent = RecentEntry(timeline.key, value.written, value.kinds, value.keys, value.values)
            core.versions.recent.note(timeline.digest, timeline.chosen + 1, recent)
        _note_own_time(core, timelines, values)
        core.versions.changed += timelines
        core.journal.note_all(keys)
        return batch

    def _end_write(self, batch: int) -> None:
        assert self.core.engine.sequence == batch, "The layout of rows"  # all of them are in one engine batch
        self.core.is_half_written = False

    def choose(self, timeline: Timeline, ballot: Ballot) -> None:
        """Apply the open entry, which is known to be chosen at `ballot`."""
        core, key = self.core, timeline.key
        assert timeline.accepted == ballot != OFFERED, "Chosen counts only at the ballot accepted here"
        jump = open_jump(timeline)
        if jump and jump[0] == timeline.chosen:  # it is stored under its number, not yet its version
            self.install(timeline, ballot, self.read_value(timeline, timeline.chosen + 1))
            return
        (record,) = self._apply({key: timeline}, ballot)
        if loops.has_task(key, record.kinds):
            if len(timeline.deleted_spans) > MANY_DELETED_SPANS:
                horizon = core.summaries.known.get(table_prefix_of(key), NO_SUMMARY).horizon
                if not core.expiry.is_held(table_prefix_of(key)):
                    timeline.deleted_spans = without_expired(timeline.deleted_spans, timestamp_floor(horizon))
            core.tasks_due.append((key, timeline.chosen))
        if ballot == NO_BALLOT or jump:
            # Fetched without its ballot, the record may have replaced the one with our vote. By itself it proves
            # nothing after a restart, so the meta row saying that it is chosen goes to disk in the same write.
            # And after a jump only the meta row says where the log is.
            core.meta_rows.save(timeline)
            core.is_half_written = False
        core.on_chosen(timeline, timeline.chosen, record.request_ids)

    def choose_all(self, timelines: Sequence[Timeline | None], entries: list[int], ballot: Ballot) -> list[int]:
        """Do the same as `try_choose` for the common ones among some entries. Return the indices of the others."""
        core = self.core
        by_key, others = loops.accepted_at(timelines, entries, ballot)
        known, records = list(by_key.values()), self._apply(by_key, ballot)
        rest = core.on_all_chosen(known, records)
        for index in rest if core.on_chosen is core.skips_idle else range(len(known)):
            timeline = known[index]
            try:
                core.on_chosen(timeline, timeline.chosen, records[index].request_ids)
            except Exception as error:
                core.isolation.isolate(timeline.key, error)
        return others

    def _apply(self, by_key: dict[bytes, Timeline], ballot: Ballot) -> list[Record]:
        """Apply the open entries of some timelines, and return their records."""
        core, timelines = self.core, list(by_key.values())
        core.receipts.write(timelines)
        records, more = loops.apply_all(timelines, ballot, core.settings.request_id_entries)
        core.ids.count(timelines, more)
        core.versions.changed += timelines
        core.meta_rows.unsaved.update(by_key)
        core.journal.note_all(list(by_key))
        core.counters.add("entries_chosen", len(timelines))
        return records

    # ---- values, and catching up by log

    def accepted_value(self, timeline: Timeline) -> Value | None:
        """Return the value accepted for the open entry, assembled from its record and rows.

        It is not kept in memory: open entries of writers that are gone would accumulate without bound.
        """
        return None if timeline.record is None else self.read_value(timeline, timeline.chosen + 1)

    def read_value(self, timeline: Timeline, entry: int) -> Value:
        """Return the value of a log entry above the floor."""
        encoded = self.core.engine.get(log_key(timeline.key, entry))
        assert encoded is not None, f"the log record of entry {entry} is missing (floor: {timeline.floor})"
        record = decode_record(encoded)
        items = keys_with_rows(record.kinds, record.keys)
        contents = iter(self.core.engine.get_many([row_key(timeline.key, item, entry) for item in items]))
        values = []
        for kind in record.kinds:
            row = next(contents) if kind not in (WIPE, ERASE) else b""
            assert row is not None, f"an item of log entry {entry} is missing (floor: {timeline.floor})"
            values.append(content_of(row) if row else b"")
        value = Value(record.origin, record.written, record.request_ids, record.kinds, record.keys, values)
        value.jump = record.jump
        if record.kinds == bytes((DELETE,)) and any_keyed(record.request_ids):
            value.popped = self.core.receipts.popped(timeline.key, record.request_ids[0], entry)
        return value

    def fetch(self, timeline: Timeline, peer: int, now: float) -> None:
        """Request from a peer what was chosen after our last entry; one request at a time.

        A state transfer in progress is continued instead; see `incoming.py`.
        """
        if now < timeline.asked_until:
            return
        request, incoming = Fetch(timeline.key, timeline.chosen + 1), timeline.incoming
        if incoming is not None and incoming.version > timeline.chosen:
            is_patient = now < incoming.patient_until
            if incoming.complete and is_patient:  # it waits for links
                self.fetch(self.core.timelines.to_catch_up(system_timeline(bucket_of(timeline.key))), peer, now)
                return
            if not incoming.complete and (is_patient or peer == incoming.sender):
                peer, request = incoming.sender, next_installment(timeline, incoming)
        timeline.asked_until = now + self.core.settings.fetch_timeout_s
        self.core.counters.add("fetches")
        self._outbox.send(peer, request)

    def send_entries(self, timeline: Timeline, peer: int, first: int) -> int:
        """Send chosen entries from `first` on, as many as fit in one message; below the floor there are none.

        Return the last entry that the peer has then.
        """
        first = place_in_log(self.core, timeline, first - 1) + 1
        if first <= timeline.floor:
            # An empty list informs the peer that it is behind; its Fetch then leads to a state transfer.
            self._outbox.send(
                peer, Entries(timeline.key, first, [], NO_BALLOT, timeline.chosen), timeline.last_write_batch
            )
            return first - 1
        settings = self.core.settings
        values: list[Value] = []
        size = 0
        last = first - 1
        while last < timeline.chosen and len(values) < 256:
            if size >= (2 * settings.entry_bytes if len(values) < _LEAST_SENT else settings.transfer_bytes):
                break
            last += 1
            value = self.read_value(timeline, last)
            size += value_bytes(value)
            values.append(value)
        if not self._outbox.has_room(size, timeline.last_write_batch):
            return first - 1
        ballot = timeline.ballot if last == timeline.chosen else NO_BALLOT
        self._outbox.send(
            peer, Entries(timeline.key, first, values, ballot, timeline.chosen), timeline.last_write_batch
        )
        return last
