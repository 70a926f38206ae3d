"""Catching up: by log entries while the sender still has them, otherwise by the timeline's whole state.

A state transfer comes in installments and replaces what the receiver has, in one write. Rows that the sender has
evicted are found only through cold links, so a state is installed only after the receiver has applied the bucket's
system timeline as far as the sender had. Otherwise there would be a moment with neither row nor link.

A state of one installment, for a timeline with few rows, is written directly. Any other is staged on disk
(`incoming.py`), so that neither memory nor the length of a step depends on the size of a timeline. Meanwhile the sender
keeps its log tail (`state/held_tails.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from ....model.keys import bucket_of, is_system, system_timeline
from ....model.messages import NO_BALLOT, Accept, Entries, Fetch, Prepare, State
from ....model.timelines.id_kinds import last_stamp
from ..state.core import Core
from ..state.held_tails import TRANSFER_TAILS
from ..state.jumps import place_in_log
from ..state.past_deletions import has_summary, summary_to
from ..state.replica_state import MAX_ENTRY
from ..state.rows import (
    VERSION_BYTES,
    Record,
    decode_record,
    log_entry,
    log_key,
    prefix_end,
    rows_prefix,
    version_of,
)
from ..state.slice_budget import take_slice
from ..state.timeline import IncomingState, Timeline
from .acceptor import Acceptor
from .incoming import IncomingStates, is_wanted
from .receipt_copies import ReceiptCopies
from .whole_states import put_state

ROWS_PER_INSTALLMENT = 10_000  # rows scanned: millions may be hidden, and add little to the installment's size
# bytes of rows that are left out, for each byte of an installment: more than writers add meanwhile
_PASSED_PER_SENT = 16


class CatchUp:
    """Both sides of catching up, for all timelines of one replica. `on_installed(timeline, version)`: after a state."""

    def __init__(self, core: Core, acceptor: Acceptor) -> None:
        self.core = core
        self.acceptor = acceptor
        self._receipts = ReceiptCopies(core)
        self.incoming = IncomingStates(core)
        self.on_installed: Callable[[bytes, int], None] = lambda _key, _version: None
        self._waiting: dict[int, set[bytes]] = {}  # bucket -> timelines whose state waits for its system timeline

    # ---- the sender's side

    def on_fetch(self, timeline: Timeline, sender: int, message: Fetch) -> None:
        """Answer with entries, or with an installment of state if the log does not reach back so far (never to 0)."""
        first = place_in_log(self.core, timeline, message.first - 1) + 1
        if first <= timeline.floor and first <= timeline.chosen:
            self._send_state(timeline, sender, message)
        else:
            last = self.acceptor.send_entries(timeline, sender, max(first, timeline.floor + 1))
            self.core.tails.advance(timeline, sender, first - 1, is_done=last >= timeline.chosen)

    def keeps_tail(self, timeline: Timeline) -> bool:
        """Return whether a long log tail is needed as it is."""
        is_short = timeline.chosen - timeline.log_low < TRANSFER_TAILS * self.core.settings.log_keep_entries
        if timeline.repairing and (is_short or timeline.incoming is not None):
            return True  # otherwise the floor would outrun the state that is to replace what is here
        return self.core.tails.keeps(timeline)

    def _send_state(self, timeline: Timeline, sender: int, message: Fetch) -> None:
        key = timeline.key
        # A cursor continues this very state as long as all its rows exist: none were trimmed or wiped since by later
        # versions, and a restart has not forgotten that its version was chosen.
        whole = max(timeline.floor, timeline.cleared + 1) <= message.state_version <= timeline.chosen
        goes_on = bool(message.cursor) and whole
        version, cursor = (message.state_version, message.cursor) if goes_on else (timeline.chosen, b"")
        receipts = None if goes_on else self._receipts.read_with_changes(timeline, message)
        if receipts is not None and receipts.more:
            self._receipts.send_alone(timeline, sender, receipts)
            return
        names, rows, following = self._installment(timeline, version, cursor)
        size = sum(map(len, names)) + sum(map(len, rows))
        needs = 0 if is_system(key) else self.core.timelines.of(system_timeline(bucket_of(key))).chosen
        recent = [] if following else self.recent_records(timeline, version)
        ids = [(entry, record.request_ids) for entry, record in recent]
        tells_deletions = not following and has_summary(timeline)
        deletions = summary_to(self.core, timeline, version, last=recent) if tells_deletions else b""
        left_out = [] if following else self.core.ids.older(timeline, version)
        exact = version == timeline.chosen
        if following:
            self.core.tails.hold(timeline, sender, version)
        elif exact:
            self.core.tails.advance(timeline, sender, version, is_done=True)
        if not self.core.outbox.has_room(size + (receipts.nbytes() if receipts else 0), timeline.last_write_batch):
            return
        self.core.counters.add("state_pieces_sent")
        self.core.outbox.send(
            sender,
            State(
                key,
                version,
                timeline.ballot if exact else NO_BALLOT,
                timeline.origin if exact else self._origin_at(timeline, version),
                timeline.wiped,
                needs,
                ids,
                cursor,
                following,
                names,
                rows,
                timeline.deleted_spans,
                max(timeline.forgotten, last_stamp(request_id for _, some in left_out for request_id in some)),
                receipts,
                deletions,
            ),
            timeline.last_write_batch,
        )

    def _installment(self, timeline: Timeline, version: int, cursor: bytes) -> tuple[list[bytes], list[bytes], bytes]:
        """Return the names and rows of an installment, and the cursor of the next one, b"" for none."""
        prefix = rows_prefix(timeline.key)
        names: list[bytes] = []
        rows: list[bytes] = []
        size, last = 0, b""
        for seen, (name, row) in enumerate(self.core.engine.scan_once(prefix + cursor, prefix_end(prefix))):
            item, row_version = name[len(prefix) : -VERSION_BYTES], version_of(name)
            is_full = size >= self.core.settings.transfer_bytes or seen >= ROWS_PER_INSTALLMENT
            # No row may arrive without the one that replaces it, which may be gone before the next installment.
            if is_full and not (is_system(timeline.key) and item == last):
                while row_version <= version and names and names[-1][:-VERSION_BYTES] == item:
                    del names[-1], rows[-1]
                return names, rows, name[len(prefix) :]
            last = item
            if row_version <= version and not timeline.hides(item, row_version):
                names.append(name[len(prefix) :])
                rows.append(row)
                size += len(name) + len(row)
            else:
                size += len(row) // _PASSED_PER_SENT
        return names, rows, b""

    def recent_records(self, timeline: Timeline, version: int) -> list[tuple[int, Record]]:
        """Return the last entries up to `version`, with their numbers."""
        low = max(timeline.log_low, version - self.core.settings.request_id_entries + 1, 1)
        records = self.core.engine.scan(log_key(timeline.key, low), log_key(timeline.key, version + 1))
        return [(log_entry(name), decode_record(row)) for name, row in records]

    def _origin_at(self, timeline: Timeline, version: int) -> tuple[int, int, int]:
        row = self.core.engine.get(log_key(timeline.key, version))
        return decode_record(row).origin if row is not None else (-1, 0, 0)

    # ---- the receiver's side

    def repair(self, timeline: Timeline, peer: int, now: float) -> None:
        """Replace this replica's state of a timeline by that of a peer, even at the same version."""
        incoming = timeline.incoming
        if timeline.repairing and incoming is not None and incoming.sender == peer and now < incoming.patient_until:
            return  # the transfer is in progress
        self.incoming.forget(timeline)
        timeline.repairing = True
        timeline.asked_until = now + self.core.settings.fetch_timeout_s
        receipts_to = min(timeline.chosen, self._receipts.complete_to(timeline))
        self.core.outbox.send(peer, Fetch(timeline.key, 0, receipts_to=receipts_to))

    def on_entries(self, timeline: Timeline, sender: int, message: Entries, now: float) -> None:
        """Apply the entries that come next, and fetch more if there are any."""
        timeline.asked_until = 0.0
        for offset, value in enumerate(message.values):
            entry = message.first + offset
            if value.jump == (timeline.chosen, entry) if value.jump else entry == timeline.chosen + 1:
                last = offset == len(message.values) - 1
                self.acceptor.install(timeline, message.ballot if last else NO_BALLOT, value)
                self.core.counters.add("entries_fetched")
                self.core.timelines.note_copied(timeline.key, sum(map(len, value.values)) + sum(map(len, value.keys)))
        if message.chosen > timeline.chosen:
            self.acceptor.fetch(timeline, sender, now)
        self._release(timeline, now)

    def on_state(self, timeline: Timeline, sender: int, message: State, now: float) -> None:
        """Collect the installments of a state; install them when complete."""
        if not self.incoming.expects(timeline, sender, message, now):
            return  # an installment of an abandoned transfer, or a duplicate
        timeline.asked_until = 0.0
        if not is_wanted(timeline, message.version):
            timeline.repairing = False
            self.incoming.forget(timeline)
            self._release(timeline, now)
            return
        if not message.cursor:
            self.incoming.forget(timeline)
        if message.receipts is not None and not self._receipts.take(timeline, sender, message.receipts, now):
            return
        if self.incoming.take(timeline, sender, message, now).complete:
            self._install_when_possible(timeline, sender, now)

    def _install_when_possible(self, timeline: Timeline, sender: int, now: float) -> None:
        incoming = timeline.incoming
        assert incoming is not None
        bucket = bucket_of(timeline.key)
        system = self.core.timelines.to_catch_up(system_timeline(bucket))
        if system.chosen < incoming.needs_system:
            self.incoming.stage(timeline, incoming)
            self._waiting.setdefault(bucket, set()).add(timeline.key)
            self.acceptor.fetch(system, sender, now)
            return
        self._install(timeline, incoming)
        self.incoming.forget(timeline)
        if timeline.ballot == NO_BALLOT:
            self.acceptor.fetch(timeline, sender, now)  # the sender has advanced while it sent the installments
        self._release(timeline, now)

    def install_first(self, timeline: Timeline, first: IncomingState) -> None:
        """Install a whole state in a timeline that has none yet; see `restores.py` and `rebuilding.py`."""
        self.incoming.forget(timeline)
        self._install(timeline, first)

    def _install(self, timeline: Timeline, incoming: IncomingState) -> None:
        """Replace everything known of the timeline up to the state's version, in one write.

        A timeline being repaired may have advanced meanwhile: what came after that version stays, and so does what is
        promised and accepted.
        """
        assert is_wanted(timeline, incoming.version), "a state never takes a timeline back"
        engine, key = self.core.engine, timeline.key
        stays = incoming.version <= timeline.chosen
        open_entry = incoming.version + 1 if stays else MAX_ENTRY
        if key not in self.core.timelines.relearned:
            self.core.kept.keep(timeline, min(timeline.chosen, incoming.version))
        old = [name for name in self._old_rows(timeline, incoming) if version_of(name) < open_entry]
        if not is_system(key):
            # In the same write: what these rows leave out is found only through links, also after a crash.
            self.core.meta_rows.save(self.core.timelines.to_catch_up(system_timeline(bucket_of(key))))
        old += [name for name, _ in engine.scan(log_key(key, 0), log_key(key, open_entry))]
        self.core.is_half_written = True
        for name in old:
            engine.delete(name)
        if not stays:
            self.acceptor.cancel_task(timeline)
        ids = put_state(self.core, timeline, incoming, self.core.wall_us())
        timeline.repairing = False
        self.core.ids.forget(timeline)
        self.core.trim_queue.replaced(key, is_clean=not stays and not is_system(key))
        self.core.held_versions.release(key)
        self.core.meta_rows.save(timeline)
        self.core.touch(timeline)
        self.core.is_half_written = False
        self.core.counters.add("states_installed")
        self.on_installed(key, incoming.version)
        for entry, request_ids in sorted(ids.items()) or ([] if stays else [(incoming.version, [])]):
            self.core.on_chosen(timeline, entry, request_ids)

    def _old_rows(self, timeline: Timeline, incoming: IncomingState) -> list[bytes]:
        """Return the names of the rows that a state replaces directly; none if it has to be staged, which is done."""
        if incoming.is_in_place:
            return []
        if not incoming.area:
            prefix = rows_prefix(timeline.key)
            rows, are_many = take_slice(self.core.engine.scan(prefix, prefix_end(prefix)), self.core.settings)
            if not are_many:
                return [name for name, _ in rows]
        self.incoming.stage(timeline, incoming, with_open_entry=True)
        return []

    def on_system_chosen(self, system: Timeline, now: float) -> None:
        """Install the states that waited for this system timeline."""
        for key in list(self._waiting.get(bucket_of(system.key), ())):
            if self.core.quarantine.covers(key) and key not in self.core.timelines.relearned:
                continue
            timeline = self.core.timelines.to_catch_up(key)
            incoming = timeline.incoming
            if incoming is None or not incoming.complete:
                self._waiting[bucket_of(key)].discard(key)
            elif not is_wanted(timeline, incoming.version):
                # It has caught up by the log meanwhile: what it promised and accepted since then must stay.
                self._waiting[bucket_of(key)].discard(key)
                self.incoming.forget(timeline)
            elif system.chosen >= incoming.needs_system:
                self._waiting[bucket_of(key)].discard(key)
                try:
                    self._install(timeline, incoming)
                    self.incoming.forget(timeline)
                    self._release(timeline, now)
                except Exception as error:
                    self.core.isolation.isolate(key, error)
        if not self._waiting.get(bucket_of(system.key)):
            self._waiting.pop(bucket_of(system.key), None)

    def abandon(self, timeline: Timeline) -> None:
        """Drop a state transfer in progress."""
        self.incoming.forget(timeline)
        self._waiting.get(bucket_of(timeline.key), set()).discard(timeline.key)

    def _release(self, timeline: Timeline, now: float) -> None:
        """Process a message that was held while this replica was behind."""
        held = timeline.held
        if held is None:
            return
        sender, message = held
        if message.entry > timeline.chosen + 1 and timeline.asked_until > now:
            return
        self.core.held_messages.drop(timeline)
        if message.entry > timeline.chosen + 1:
            return  # we did not catch up that far; the proposer will resend
        if isinstance(message, Accept):
            self.acceptor.on_accept(timeline, sender, message, now)
        elif isinstance(message, Prepare):
            self.acceptor.on_prepare(timeline, sender, message, now)
