"""Catching up: by log entries while the sender still has them, otherwise by the timeline's whole state.

A state transfer comes in pieces and replaces what the receiver has, in one write. Rows that the sender has evicted are
found only through cold links, so a state is installed only after the receiver has applied the bucket's system timeline
as far as the sender had. Otherwise there would be a moment with neither row nor link.

Pieces wait in memory, `incoming_bytes` at most. Beyond half of that, only rows that the receiver lacks are held: rows
that are equal on its disk are *kept* there, and only the bounds of each run of them are in memory. A replica that was
down usually lacks little. If even that does not fit, the timeline stays behind, with an alarm.

The receiver may delete a kept row before the state is installed: once it has sunk, expired, or is hidden. In each case
the state does not need the row either. Tombstones are different, since the receiver's `wiped` may replace them, so none
is kept. Nor is a row kept if an older row of its item is lacking: the older one must not outlast it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import attrgetter

from ...erasures import joined
from ...keys import bucket_of, is_parts_table, is_system, main_table, owner_text, split_timeline, system_timeline
from ...messages import DELETE, NO_BALLOT, Accept, Entries, Fetch, Prepare, State
from ...request_stamps import last_stamp
from ..state.core import Core
from ..state.engine import Engine
from ..state.replica_state import MAX_ENTRY
from ..state.rows import (
    VERSION_BYTES,
    decode_record,
    ids_record,
    log_entry,
    log_key,
    prefix_end,
    row_head_of,
    rows_prefix,
    task_key,
    version_of,
)
from ..state.timeline import IncomingState, RowRun, Timeline
from .acceptor import Acceptor
from .receipt_copies import ReceiptCopies

TRANSFER_TAILS = 16  # limit of a tail during a transfer, in multiples of `log_keep_entries` and `log_keep_bytes`
MAX_SENDING = 1_000
MAX_ALARMS = 10
_ROW_OVERHEAD = 100  # bytes of memory
ROWS_PER_PIECE = 10_000  # rows scanned: millions may be hidden, and add nothing to the piece's size

_first_of = attrgetter("first")


class CatchUp:
    """Both sides of catching up, for all timelines of one replica."""

    def __init__(self, core: Core, acceptor: Acceptor) -> None:
        self.core = core
        self.acceptor = acceptor
        self._receipts = ReceiptCopies(core)
        self._incoming_bytes = 0
        self._too_large: set[bytes] = set()  # timelines whose state alone did not fit in memory
        self._sending: dict[bytes, int] = {}  # timelines being sent in pieces -> version that the receiver will have
        self._sent_us: dict[bytes, int] = {}  # the same -> when the last piece was sent
        self._waiting: dict[int, set[bytes]] = {}  # bucket -> timelines whose state waits for its system timeline

    # ---- the sender's side

    def on_fetch(self, timeline: Timeline, sender: int, message: Fetch) -> None:
        """Answer with entries, or with a piece of state if the log does not reach back far enough (never to 0)."""
        if message.first <= timeline.floor and message.first <= timeline.chosen:
            self._send_state(timeline, sender, message)
        else:
            self._note_progress(timeline, message.first)
            self.acceptor.send_entries(timeline, sender, max(message.first, timeline.floor + 1))

    def keeps_tail(self, timeline: Timeline) -> bool:
        """Return whether a state transfer needs the log tail as it is.

        A transfer needs the rows as of its version, and the entries since. Otherwise a large timeline that is written
        constantly would outrun its own transfer forever. The tail is kept only up to a limit of entries and bytes, so
        that a receiver that has disappeared can't delay trimming forever. Two uploads would exceed that limit, so
        the tail of a timeline of parts is kept for as long as pieces are fetched.
        """
        settings = self.core.settings
        if timeline.mending and timeline.chosen - timeline.log_low < TRANSFER_TAILS * settings.log_keep_entries:
            return True  # otherwise the floor would outrun the state that is to replace what is here
        since = self._sending.get(timeline.key)
        if since is None:
            return False
        if (
            timeline.chosen - since < TRANSFER_TAILS * settings.log_keep_entries
            and timeline.log_bytes < TRANSFER_TAILS * settings.log_keep_bytes
        ):
            return True
        if is_parts_table(split_timeline(timeline.key)[1]) and self.sent_version(timeline) == since:
            return True
        self._end_sending(timeline.key)
        return False

    def sent_version(self, timeline: Timeline) -> int:
        """Return the version as of which a state is being sent in pieces; the present one if there is none."""
        since = self._sending.get(timeline.key)
        if since is None:
            return timeline.chosen
        silent_s = abs(self.core.wall_us() - self._sent_us[timeline.key]) / 1e6
        return min(since, timeline.chosen) if silent_s < self.core.settings.log_keep_s else timeline.chosen

    def _end_sending(self, key: bytes) -> None:
        del self._sending[key], self._sent_us[key]

    def _note_progress(self, timeline: Timeline, first: int) -> None:
        """Release the tail once the receiver of a state needs only entries that the usual tail has."""
        if timeline.key in self._sending:
            self._sending[timeline.key] = max(first - 1, self._sending[timeline.key])
            if timeline.chosen - first < self.core.settings.log_keep_entries:
                self._end_sending(timeline.key)

    def _send_state(self, timeline: Timeline, sender: int, message: Fetch) -> None:
        key = timeline.key
        # A cursor continues this very state as long as all its rows exist: none were trimmed or wiped since by later
        # versions, and a restart has not forgotten that its version was chosen.
        whole = max(timeline.floor, timeline.cleared + 1) <= message.state_version <= timeline.chosen
        goes_on = bool(message.cursor) and whole
        version, cursor = (message.state_version, message.cursor) if goes_on else (timeline.chosen, b"")
        receipts = None if goes_on else self._receipts.read(timeline, message)
        if receipts is not None and receipts.more:
            self._receipts.send_alone(timeline, sender, receipts)
            return
        prefix = rows_prefix(key)
        names: list[bytes] = []
        rows: list[bytes] = []
        size = 0
        following = last = b""
        for seen, (name, row) in enumerate(self.core.engine.scan(prefix + cursor, prefix_end(prefix))):
            is_full = size >= self.core.settings.transfer_bytes or seen >= ROWS_PER_PIECE
            # A link must not arrive without its tombstone, which may be dropped before the next piece.
            if is_full and not (is_system(key) and name[:-VERSION_BYTES] == last[:-VERSION_BYTES]):
                following = name[len(prefix) :]
                break
            last = name
            row_version = version_of(name)
            if row_version <= version and not timeline.hides(name[len(prefix) : -VERSION_BYTES], row_version):
                names.append(name[len(prefix) :])
                rows.append(row)
                size += len(name) + len(row)
        needs = 0 if is_system(key) else self.core.timeline(system_timeline(bucket_of(key))).chosen
        ids = [] if following else self.recent_ids(timeline, version)
        left_out = [] if following else self.core.ids.older(timeline, version)
        exact = version == timeline.chosen
        if following:
            self.hold_tail(key, version)
        if not self.core.has_room(size + (receipts.nbytes() if receipts else 0), timeline.dirty):
            return
        self.core.counters.add("state_pieces_sent")
        self.core.send(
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
                timeline.erasures,
                max(timeline.forgotten, last_stamp(one for _, some in left_out for one in some)),
                receipts,
            ),
            timeline.dirty,
        )

    def hold_tail(self, key: bytes, version: int) -> None:
        """Keep the log tail while a timeline's state as of `version` is sent in pieces; see `keeps_tail`."""
        self._sending[key] = min(self._sending.get(key, version), version)
        self._sent_us[key] = self.core.wall_us()
        if len(self._sending) > MAX_SENDING:
            self._end_sending(next(iter(self._sending)))

    def release_tail(self, key: bytes, version: int) -> None:
        """Release the log tail after the state as of `version` was sent completely."""
        if self._sending.get(key) == version:
            self._end_sending(key)

    def recent_ids(self, timeline: Timeline, version: int) -> list[tuple[int, list[bytes]]]:
        """Return the request ids of the last entries up to `version`, by entry."""
        low = max(timeline.log_low, version - self.core.settings.request_id_entries + 1, 1)
        records = self.core.engine.scan(log_key(timeline.key, low), log_key(timeline.key, version + 1))
        return [(log_entry(name), decode_record(row).request_ids) for name, row in records]

    def _origin_at(self, timeline: Timeline, version: int) -> tuple[int, int, int]:
        row = self.core.engine.get(log_key(timeline.key, version))
        return decode_record(row).origin if row is not None else (-1, 0, 0)

    # ---- the receiver's side

    def mend(self, timeline: Timeline, peer: int, now: float) -> None:
        """Replace this replica's state of a timeline by that of a peer, even at the same version."""
        if timeline.mending and timeline.incoming is not None and now < timeline.incoming.due:
            return  # the transfer is in progress
        timeline.mending = True
        timeline.asked_until = now + self.core.settings.fetch_timeout_s
        self.core.send(peer, Fetch(timeline.key, 0, receipts_to=timeline.chosen))

    def on_entries(self, timeline: Timeline, sender: int, message: Entries, now: float) -> None:
        """Apply the entries that come next, and fetch more if there are any."""
        timeline.asked_until = 0.0
        for offset, value in enumerate(message.values):
            entry = message.first + offset
            if entry == timeline.chosen + 1:
                last = offset == len(message.values) - 1
                self.acceptor.install(timeline, message.ballot if last else NO_BALLOT, value)
                self.core.counters.add("entries_fetched")
                self.core.counters.add("catch_up_bytes", sum(map(len, value.values)) + sum(map(len, value.keys)))
        if message.chosen > timeline.chosen:
            self.acceptor.fetch(timeline, sender, now)
        elif self._too_large and message.values:
            self._too_large.discard(timeline.key)  # another peer still had the entries
        self._release(timeline, now)

    def on_state(self, timeline: Timeline, sender: int, message: State, now: float) -> None:
        """Collect the pieces of a state; install them when complete."""
        timeline.asked_until = 0.0
        incoming = timeline.incoming
        if message.version < 1 or not self._is_wanted(timeline, message.version):
            timeline.mending = False
            self._forget(timeline)
            self._release(timeline, now)
            return
        if message.receipts is not None and not self._receipts.take(timeline, sender, message.receipts, now):
            return
        if not message.cursor:
            self._forget(timeline)
            incoming = timeline.incoming = IncomingState(message.version)
        elif (
            incoming is None
            or incoming.complete
            or (incoming.version, incoming.expected) != (message.version, message.cursor)
        ):
            return  # a piece of an abandoned transfer, or a duplicate
        if not self._hold(timeline, incoming, message):
            self.core.counters.add("transfers_postponed")
            self._forget(timeline)
            return
        incoming.needs_system = max(incoming.needs_system, message.needs_system)
        if message.next:
            incoming.expected = message.next
            incoming.due = timeline.asked_until = now + self.core.settings.fetch_timeout_s
            first = 0 if timeline.mending else timeline.chosen + 1  # a timeline being mended need not be behind
            receipts_to = self._receipts.complete_to(timeline)
            self.core.send(sender, Fetch(timeline.key, first, message.next, message.version, receipts_to))
            return
        incoming.complete = True
        incoming.ballot, incoming.origin, incoming.request_ids = message.ballot, message.origin, message.request_ids
        incoming.wiped, incoming.erasures, incoming.forgotten = message.wiped, message.erasures, message.forgotten
        self._install_when_possible(timeline, sender, now)

    def _hold(self, timeline: Timeline, incoming: IncomingState, piece: State) -> bool:
        """Add the rows of a piece to a state. Return False if there is no room."""
        limit = self.core.settings.incoming_bytes
        rows = list(zip(piece.row_keys, piece.rows, strict=True))
        size = sent = sum(map(len, piece.row_keys)) + sum(map(len, piece.rows)) + _ROW_OVERHEAD * len(rows)
        if rows and not timeline.mending and self._incoming_bytes + size > limit * self.core.settings.whole_share:
            last = incoming.rows[-1][0] if incoming.rows else b""
            rows, runs = split_piece(self.core.engine, rows_prefix(timeline.key), timeline.chosen, rows, last)
            incoming.kept += runs
            size = sum([len(name) + len(row) + _ROW_OVERHEAD for name, row in rows])
            size += sum([len(run.first) + len(run.last) + _ROW_OVERHEAD for run in runs])
        if self._incoming_bytes + size > limit:
            if incoming.size + size > limit and len(self._too_large) < MAX_ALARMS:
                self._too_large.add(timeline.key)
            return False
        incoming.rows += rows
        incoming.size += size
        self._incoming_bytes += size
        self.core.counters.add("catch_up_bytes", sent)
        return True

    def alarms(self) -> list[str]:
        """Return alarms for the node's status about timelines that can't be copied."""
        core = self.core
        self._too_large = {
            key for key in self._too_large if bucket_of(key) in core.owned or bucket_of(key) in core.coming
        }
        return [
            f"can't copy {_describe(key)} from a peer: it lacks more than fits in memory; raise storage.max_queued_mb"
            for key in sorted(self._too_large)
        ]

    def _install_when_possible(self, timeline: Timeline, sender: int, now: float) -> None:
        incoming = timeline.incoming
        assert incoming is not None
        bucket = bucket_of(timeline.key)
        system = self.core.timeline(system_timeline(bucket))
        if system.chosen < incoming.needs_system:
            self._waiting.setdefault(bucket, set()).add(timeline.key)
            self.acceptor.fetch(system, sender, now)
            return
        self._install(timeline, incoming)
        self._forget(timeline)
        if timeline.ballot == NO_BALLOT:
            self.acceptor.fetch(timeline, sender, now)  # the sender has advanced while it sent the pieces
        self._release(timeline, now)

    def install_first(self, timeline: Timeline, first: IncomingState) -> None:
        """Install a whole state in a timeline that has none yet; see `restores.py`."""
        self._forget(timeline)
        self._install(timeline, first)

    @staticmethod
    def _is_wanted(timeline: Timeline, version: int) -> bool:
        """Return whether a state as of `version` is useful: it is ahead, or replaces what is there up to that version.

        A state from before the floor would bring back rows whose successors were evicted.
        """
        return version > timeline.chosen or (timeline.mending and version >= timeline.floor)

    def _install(self, timeline: Timeline, incoming: IncomingState) -> None:
        """Replace everything known of the timeline up to the state's version, in one write.

        A timeline being mended may have advanced meanwhile: what came after that version stays, and so does what is
        promised and accepted.
        """
        assert self._is_wanted(timeline, incoming.version), "a state never takes a timeline back"
        engine, key, kept = self.core.engine, timeline.key, incoming.kept
        if not is_system(key):
            # In the same write: what these rows leave out is found only through links, also after a crash.
            self.core.mark(self.core.timeline(system_timeline(bucket_of(key))))
        stays = incoming.version <= timeline.chosen
        open_entry = incoming.version + 1 if stays else MAX_ENTRY
        prefix = rows_prefix(key)
        rows = engine.scan(prefix, prefix_end(prefix))
        # Replaced values are left out, so that a state does not bring back what a purge has deleted.
        new = incoming.rows if is_system(key) else _without_replaced(incoming.rows)
        old = _obsolete((name for name, _ in rows if version_of(name) < open_entry), len(prefix), kept, new)
        old += [name for name, _ in engine.scan(log_key(key, 0), log_key(key, open_entry))]
        self.core.is_half_written = True
        for name in old:
            engine.delete(name)
        if not stays:
            self.acceptor.cancel_task(timeline)
        for name, row in new:
            engine.put(prefix + name, row)
        self.core.sink_bounds.forget(key)
        if incoming.rows:
            self.core.expiry.note(key, [min(incoming.rows)[0]])
        ids, now_us = dict(incoming.request_ids), self.core.wall_us()
        if stays and timeline.log_low > incoming.version + 1:
            ids = {}  # our own log begins later: it would have a gap
        else:
            timeline.log_low = min(ids, default=incoming.version + 1)
        for entry, request_ids in ids.items():
            last = entry == incoming.version
            ballot = incoming.ballot if last else NO_BALLOT
            engine.put(log_key(key, entry), ids_record(ballot, incoming.origin, request_ids, now_us))
        if is_system(key):
            self.core.summaries.invalidate(bucket_of(key))
            self.core.summaries.replaced.add(bucket_of(key))
            self.core.summaries.horizon_moved(bucket_of(key))
            for version in sorted({incoming.version, *(version_of(name) for name, _ in incoming.rows)}):
                engine.put(task_key(key, version), b"")
                self.core.tasks_due.append((key, version))
        elif incoming.wiped != timeline.wiped or incoming.erasures != timeline.erasures:
            engine.put(task_key(key, incoming.version), b"")
            self.core.tasks_due.append((key, incoming.version))
        timeline.stamp = max(timeline.stamp, last_stamp(one for some in ids.values() for one in some))
        timeline.forgotten = max(timeline.forgotten, incoming.forgotten)
        timeline.checked, timeline.written = 0, max(timeline.written, now_us)
        timeline.floor = max(timeline.floor, incoming.version)
        if timeline.wiped < incoming.version:  # even if it is greater: it may stand for rows that are replaced here
            timeline.wiped = incoming.wiped
        timeline.erasures = joined(timeline.erasures, incoming.erasures) if stays else incoming.erasures
        if not stays:
            timeline.chosen = incoming.version
            timeline.log_mark, timeline.log_bytes = incoming.version + 1, 0
            timeline.ballot, timeline.origin = incoming.ballot, incoming.origin
            timeline.promised = timeline.accepted = NO_BALLOT
            timeline.record = None
            timeline.learned = False
        timeline.mending = False
        self._too_large.discard(key)
        self.core.ids.forget(timeline)
        self.core.trim_queue.replaced(key, is_clean=not stays and not is_system(key))
        self.core.held_versions.release(key)
        self.core.mark(timeline)
        self.core.touch(timeline)
        self.core.is_half_written = False
        self.core.counters.add("states_installed")
        for entry, request_ids in sorted(ids.items()) or ([] if stays else [(incoming.version, [])]):
            self.core.on_chosen(timeline, entry, request_ids)

    def on_system_chosen(self, system: Timeline, now: float) -> None:
        """Install the states that waited for this system timeline."""
        for key in list(self._waiting.get(bucket_of(system.key), ())):
            if self.core.quarantine.covers(key):
                continue
            timeline = self.core.timeline(key)
            incoming = timeline.incoming
            if incoming is None or not incoming.complete:
                self._waiting[bucket_of(key)].discard(key)
            elif not self._is_wanted(timeline, incoming.version):
                # It has caught up by the log meanwhile: what it promised and accepted since then must stay.
                self._waiting[bucket_of(key)].discard(key)
                self._forget(timeline)
            elif system.chosen >= incoming.needs_system:
                self._waiting[bucket_of(key)].discard(key)
                try:
                    self._install(timeline, incoming)
                    self._forget(timeline)
                    self._release(timeline, now)
                except Exception as error:
                    self.core.contain(key, error)
        if not self._waiting.get(bucket_of(system.key)):
            self._waiting.pop(bucket_of(system.key), None)

    def abandon(self, timeline: Timeline) -> None:
        """Drop a state transfer in progress."""
        self._forget(timeline)
        self._waiting.get(bucket_of(timeline.key), set()).discard(timeline.key)

    def _forget(self, timeline: Timeline) -> None:
        if timeline.incoming is not None:
            self._incoming_bytes -= timeline.incoming.size
            timeline.incoming = None

    def _release(self, timeline: Timeline, now: float) -> None:
        """Process a message that was held while this replica was behind."""
        held = timeline.held
        if held is None:
            return
        sender, message = held
        if message.entry > timeline.chosen + 1 and timeline.asked_until > now:
            return
        self.core.drop_held(timeline)
        if message.entry > timeline.chosen + 1:
            return  # we did not catch up that far; the proposer will resend
        if isinstance(message, Accept):
            self.acceptor.on_accept(timeline, sender, message, now)
        elif isinstance(message, Prepare):
            self.acceptor.on_prepare(timeline, sender, message, now)


def _describe(key: bytes) -> str:
    if is_system(key):
        return f"the links of bucket {bucket_of(key)}"
    _, table, owner = split_timeline(key)
    return f"the timeline of owner {owner_text(owner)} in table {owner_text(main_table(table))}"


def split_piece(
    engine: Engine, prefix: bytes, chosen: int, rows: list[tuple[bytes, bytes]], last_lacking: bytes
) -> tuple[list[tuple[bytes, bytes]], list[RowRun]]:
    """Return the rows of a piece (ascending, named without `prefix`) that the engine lacks, and runs of the others.

    `last_lacking`: the name of the last such row of the pieces before, b"" for none.
    """
    lacking = dict(rows)
    before = dict(zip(lacking, [last_lacking, *lacking], strict=False))
    runs: list[RowRun] = []
    first = last = b""
    for name, row in engine.scan(prefix + rows[0][0], prefix + rows[-1][0] + b"\x00"):
        short = name[len(prefix) :]
        is_equal = version_of(name) <= chosen and lacking.get(short) == row and row_head_of(row)[1] != DELETE
        older = before.get(short, b"")
        lacks_older = older[:-VERSION_BYTES] == short[:-VERSION_BYTES] and (older in lacking or older == last_lacking)
        if is_equal and not lacks_older:
            del lacking[short]
            first, last = first or name, name
        elif first:
            runs.append(RowRun(first, last, chosen))
            first = b""
    if first:
        runs.append(RowRun(first, last, chosen))
    return list(lacking.items()), runs


def _without_replaced(rows: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the newest row of each item."""
    return list({row[0][:-VERSION_BYTES]: row for row in sorted(rows)}.values())


def _obsolete(names: Iterable[bytes], start: int, kept: list[RowRun], new: list[tuple[bytes, bytes]]) -> list[bytes]:
    """Return which rows on disk (ascending) a state removes: all but kept ones that are the newest of their item.

    `start`: the length of their prefix. `new`: the rows that the state adds, named without it.
    """
    if not kept:
        return list(names)
    added = {name[:-VERSION_BYTES] for name, _ in new}
    obsolete: list[bytes] = []
    last_kept = b""
    for name in names:
        if not is_kept(kept, name) or name[start:-VERSION_BYTES] in added:
            obsolete.append(name)
            continue
        if last_kept[:-VERSION_BYTES] == name[:-VERSION_BYTES]:
            obsolete.append(last_kept)
        last_kept = name
    return obsolete


def is_kept(runs: list[RowRun], name: bytes) -> bool:
    """Return whether a row is in one of the runs (ascending)."""
    at = bisect_right(runs, name, key=_first_of) - 1
    return at >= 0 and name <= runs[at].last and version_of(name) <= runs[at].chosen
