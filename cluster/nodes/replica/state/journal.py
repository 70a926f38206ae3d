"""The journal of changed timelines, in order, so that a peer that was away only needs to compare changes (*pure*).

A replica finds out what it lacks by asking each peer "what has changed since the position up to which I have compared
myself with you?". The cost of the answer depends on the number of changes since then, not on the amount of data. It
asks at a start, every few seconds in between, and after an outage.

| row | value |
|---|---|
| `J boot number` | keys of the timelines that were written or chosen since the row before, one row per engine batch |
| `N journal` | `_JournalState`: up to where rows were removed, up to where every `M` row is right, bytes of the rows |
| `N journal-read` | when a client has last read the journal, to within a share of `journal_keep_s` |
| `N compared peer` | the `Position` in a peer's journal up to which this replica has all that the peer had |

A row is in the same batch as the records that it describes, and positions grow with each boot. So whatever survives a
crash is reported: a change that is on disk has a row on disk, and a position that a peer holds is never used for
another row. A timeline is listed once per *generation*, which ends when a peer has received it, or after a few seconds.

What was chosen is saved in a meta row (`M`) within two seconds, so after a crash some meta rows lag behind the log.
They belong to timelines with a row after `settled`; those are read back before the first answer, a slice at each
request.

Rows are deleted when every peer has compared itself beyond them and they are old enough, since clients read them too
(`queries/table_changes.py`): after `journal_keep_s` if a client has done so within that time, else after `log_keep_s`.
The oldest rows also go when all exceed `journal_bytes`. A peer that was away for longer is notified of that, and
compares all timelines, once.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from itertools import filterfalse
from typing import NamedTuple

import msgspec

from ....errors import InvalidRequest
from ....model.keys import bucket_of
from ....model.messages import AskChanged, ChangedList, Journals, Position, boot_of, pack_i64
from ....model.timelines.partitions import ALL_PARTITIONS, has_timeline
from .engine import Engine
from .isolation import Isolation
from .meta_rows import MetaRows
from .replica_state import ReplicaState
from .row_kinds import FACT, JOURNAL, end_of
from .timeline_cache import TimelineCache

JOURNAL_KEY = FACT + b"journal"
READ_KEY = FACT + b"journal-read"
NOWHERE: Position = (0, 0, 0)
TIMELINES_PER_ANSWER = 5_000
READ_BACK_PER_QUERY = 200  # each costs a read of its meta row and a scan of its log
ROWS_AT_ONCE = 500  # rows that one slice of trimming scans
BYTES_AT_ONCE = 256 << 10  # the same in bytes: after large writes a row names thousands of timelines
ROWS_PER_READ = 2_000  # of a client; their bytes are limited as for trimming
AGE_STEPS = 16  # times within the age of the oldest row that the end of the journal is noted
SAVES_PER_GENERATION = 4
MAX_NOTED = 100_000  # number of names of the present generation that are remembered as already listed
_PLACE = struct.Struct(">QQ")
_START = (0, 0)

JournalOffset = tuple[int, int]
"""(boot, number): a position in the journal of one incarnation."""


class _JournalState(msgspec.Struct, array_like=True):
    trimmed: JournalOffset
    settled: JournalOffset
    size: int = 0
    skipped: JournalOffset = _START  # see `Journal.skip`


_facts_decoder = msgspec.msgpack.Decoder(_JournalState)
_names_decoder = msgspec.msgpack.Decoder(list[bytes])
_position_decoder = msgspec.msgpack.Decoder(Position)
_encoder = msgspec.msgpack.Encoder()


class _End(NamedTuple):
    """The `last` row of the journal at a time."""

    at_us: int
    last: JournalOffset


def _next(place: JournalOffset) -> JournalOffset:
    boot, number = place
    return boot, number + 1


def journal_key(place: JournalOffset) -> bytes:
    return JOURNAL + _PLACE.pack(*place)


def cut_journal() -> bytes:
    """Return the row `JOURNAL_KEY` of a replica with data that its journal never listed: peers compare all, once."""
    return _encoder.encode(_JournalState((0, 1), (0, 1)))


def cut_journal_below(engine: Engine, key: bytes) -> tuple[bytes, bool]:
    """Record that the rows below a key are gone. Return the key below which all must be deleted for that.

    Also return whether they may have listed timelines whose meta rows lag.
    """
    row = engine.get(JOURNAL_KEY)
    facts = _JournalState(_START, _START) if row is None else _facts_decoder.decode(row)
    last = _place(key.ljust(1 + _PLACE.size, b"\0") if key.startswith(JOURNAL) else JOURNAL + b"\xff" * _PLACE.size)
    facts.trimmed = max(facts.trimmed, last)
    engine.put(JOURNAL_KEY, _encoder.encode(facts))
    return _after(last), last > facts.settled


def compared_key(peer: int) -> bytes:
    return FACT + b"compared" + bytes((peer,))


class Journal:
    """The journal of one replica, and how far it has compared itself with those of its peers.

    `on_row`: if set, it is called with the timelines of each new row.
    """

    def __init__(self, core: ReplicaState, cache: TimelineCache, meta_rows: MetaRows, isolation: Isolation) -> None:
        self._core, self._cache, self._meta_rows, self._isolation = core, cache, meta_rows, isolation
        self._engine = core.engine
        _, self._incarnation, boot = core.boot_id
        self._last: JournalOffset = (boot, 0)  # the last row, or the start of this boot's rows
        self.pending: list[bytes] = []  # timelines to be listed in the next row
        self._noted: set[bytes] = set()  # timelines of the present generation
        self.has_compared = False  # this boot has once had all that a peer had
        self._saves = 0
        self._acked: dict[int, JournalOffset] = {}
        self._facts = self._read_facts()
        if self._facts.trimmed > self._last:  # by `cut_journal_below`, which can't know where this boot begins
            self._facts.trimmed = self._last
            self._put_facts()
        # Rows of earlier boots from here on must be read back before a peer is answered.
        self._unread: JournalOffset | None = self._facts.settled if core.peers else None
        self._ends: deque[_End] = deque()
        self._aged = _START  # rows up to here are old enough to go
        self._read_us = int.from_bytes(self._engine.get(READ_KEY) or b"", signed=True)
        self.on_row: Callable[[list[bytes]], None] | None = None
        self._compared = {peer: self._read_compared(peer) for peer in core.peers}
        self._safe = dict(self._compared)
        self._unsafe: dict[int, tuple[int, Position]] = {}  # engine batch that makes a position durable
        self.compared_batch = 0  # the last of these batches: peers keep their rows until it is durable

    @property
    def size(self) -> int:
        """Bytes of its rows."""
        return self._facts.size

    # ---- what changes here

    def note(self, timeline: bytes) -> None:
        """Record that the pending engine batch changes a timeline, or that an entry of it was chosen."""
        if timeline not in self._noted:
            if len(self._noted) >= MAX_NOTED:
                self._noted.clear()
            self._noted.add(timeline)
            self.pending.append(timeline)

    def note_all(self, timelines: list[bytes]) -> None:
        """Do the same as `note` for many timelines, each named once."""
        fresh = list(filterfalse(self._noted.__contains__, timelines))
        if not fresh:
            return
        if len(self._noted) + len(fresh) > MAX_NOTED:
            self._noted.clear()
        self._noted.update(fresh)
        self.pending += fresh

    def end_generation(self) -> None:
        """List each timeline again at its next change."""
        self._noted.clear()

    def skip(self) -> None:
        """Record that the pending batch has changes that are not listed, because every peer gets them by itself.

        Clients don't, so the positions that they have end here.
        """
        self._last = _next(self._last)
        self._facts.skipped = self._last
        self._put_facts()

    def meta_saved(self) -> None:
        """Called when the pending batch saves the meta rows of everything that was chosen so far."""
        self._saves += 1
        if self._saves % SAVES_PER_GENERATION == 0:
            self.settle()

    def settle(self) -> None:
        """End the generation, and record that everything up to the last row is saved, so that a start can skip it."""
        if self._unread is None:
            self._noted.clear()
            # Not the row that is about to be written: it will also list what is still to be added to this batch.
            # What is in quarantine has lost its meta row, and has to be read back after a restart.
            if self._last != self._facts.settled and not self._core.quarantine.has_timelines:
                self._facts.settled = self._last
                self._put_facts()

    def write_row(self) -> None:
        """Write the row of this batch; called before each commit."""
        if not self.pending:
            return
        names, self.pending = self.pending, []
        self._last = _next(self._last)
        row = _encoder.encode(names)
        self._engine.put(journal_key(self._last), row)
        self._facts.size += len(row)
        if self.on_row is not None:
            self.on_row(names)

    # ---- responses to clients

    def end(self) -> Position:
        """Return the position after which every later change will be listed."""
        self._engine.commit()
        self._noted.clear()
        return self._position(self._last)

    def reaches(self, since: Position) -> bool:
        """Return whether the rows that are here list all changes after a position."""
        first = max(self._facts.trimmed, self._facts.skipped)
        return since[0] == self._incarnation and first <= since[1:] <= self._last

    def keep_for_clients(self) -> None:
        """Record that a client reads the journal, and may come back for it after `journal_keep_s`."""
        now_us = self._core.wall_us()
        if not self._read_us or abs(now_us - self._read_us) >= self._core.settings.journal_keep_s * 1e6 / AGE_STEPS:
            self._read_us = now_us
            self._engine.put(READ_KEY, now_us.to_bytes(8, signed=True))

    def read(
        self, since: Position, head: bytes, limit: int, partitions: int = ALL_PARTITIONS
    ) -> tuple[list[bytes], Position, bool]:
        """Return about `limit` keys with `head` after their bucket, how far that is, and whether rows follow."""
        end = self.end()
        names: dict[bytes, None] = {}
        read = 0
        for count, (key, row) in enumerate(self._engine.scan(_after(since[1:]), end_of(JOURNAL)), 1):
            if head in row:
                found = [name for name in _names_decoder.decode(row) if name.startswith(head, 4)]
                names.update(
                    (name, None) for name in found if partitions == ALL_PARTITIONS or has_timeline(partitions, name)
                )
            read += len(row)
            if len(names) >= limit or count == ROWS_PER_READ or read >= BYTES_AT_ONCE:
                return list(names), self._position(_place(key)), _place(key) < self._last
        return list(names), end, False

    # ---- responses to peers

    def answer(self, message: AskChanged) -> ChangedList:
        """Return what has changed since a peer's position. Raises InvalidRequest if the sender is no peer."""
        if message.replica not in self._core.peers:
            raise InvalidRequest(f"replica {message.replica} is not a peer of replica {self._core.replica}")
        self._engine.commit()
        since, end = self._place_of(message.since), self._last
        if self._read_back():
            return self._changed_list([], message.since, more=True)
        self._acked[message.replica] = min(self._place_of(message.safe), end)
        if since < self._facts.trimmed:
            self._core.counters.add("catch_up_too_old")
            return self._changed_list([], self._position(end), whole=False)
        names: dict[bytes, None] = {}
        reached = end
        for key, row in self._engine.scan(_after(since), end_of(JOURNAL)):
            if len(names) >= TIMELINES_PER_ANSWER:
                break
            names.update(dict.fromkeys(_names_decoder.decode(row)))
            reached = _place(key)
        else:
            reached = end
        self._noted.clear()  # later changes belong after `reached`, even if the timeline has changed before
        return self._changed_list(list(names), self._position(reached), more=reached < end)

    def _changed_list(
        self, names: list[bytes], reached: Position, *, more: bool = False, whole: bool = True
    ) -> ChangedList:
        self._core.counters.add("catch_up_told", len(names))
        return ChangedList(names, pack_i64(self._cache.chosen_of(names)), reached, more, whole)

    def _place_of(self, position: Position) -> JournalOffset:
        """Return the place of a peer's position in this journal; the start, if it is of an earlier incarnation."""
        return position[1:] if position[0] == self._incarnation else _START

    def _position(self, place: JournalOffset) -> Position:
        return (self._incarnation, *place)

    # ---- after a start

    def _read_facts(self) -> _JournalState:
        row = self._engine.get(JOURNAL_KEY)
        return _JournalState(_START, _START) if row is None else _facts_decoder.decode(row)

    def _put_facts(self) -> None:
        self._engine.put(JOURNAL_KEY, _encoder.encode(self._facts))

    def _read_back(self) -> bool:
        """Load and save a slice of the timelines whose meta rows may lag. True if there are more."""
        if self._unread is None:
            return False
        names: set[bytes] = set()
        rows = self._engine.scan(_after(self._unread), journal_key((boot_of(self._core.boot_id), 0)))
        self._unread = None
        for key, row in rows:
            names.update(_names_decoder.decode(row))
            if len(names) >= READ_BACK_PER_QUERY:
                self._unread = _place(key)
                break
        for name in names:
            if bucket_of(name) in self._core.owned:
                try:
                    self._meta_rows.unsaved[name] = self._cache.of(name)
                except Exception as error:
                    self._isolation.isolate(name, error)
        self._core.counters.add("timelines_read_back", len(names))
        self._meta_rows.save_all()
        return self._unread is not None

    # ---- how far this replica has compared itself

    def _read_compared(self, peer: int) -> Position:
        row = self._engine.get(compared_key(peer))
        return NOWHERE if row is None else _position_decoder.decode(row)

    def question(self, peer: int) -> AskChanged:
        """Return the next request to send to a peer."""
        batch, position = self._unsafe.get(peer, (0, NOWHERE))
        if batch and batch <= self._core.durable:
            self._safe[peer] = position
            del self._unsafe[peer]
        return AskChanged(self._core.replica, self._compared[peer], self._safe[peer])

    def positions(self) -> Journals:
        """Return its end, and how far it has durably compared itself. With a quarantine it vouches for nothing."""
        compared = dict.fromkeys(self._safe, NOWHERE) if self._core.quarantine.has_timelines else dict(self._safe)
        return Journals(self.end(), compared)

    def compared(self, peer: int, position: Position) -> None:
        """Record that this replica has all that `peer` had at a position of its journal."""
        self.has_compared = True
        if position != self._compared[peer]:
            self._meta_rows.save_all()  # a crash could lose that it was chosen here, and no peer would report it again
            self._compared[peer] = position
            if self._core.quarantine.has_timelines:
                return  # quarantined timelines were skipped, so a restart must compare from before that
            self._engine.put(compared_key(peer), _encoder.encode(position))
            self._unsafe[peer] = self._engine.sequence, position
            self.compared_batch = self._engine.sequence

    # ---- trimming

    def trim(self) -> bool:
        """Delete a slice of the rows that are no longer needed. True if there are others."""
        bounds = [self._old_enough(), *(self._acked.get(peer, _START) for peer in self._core.peers)]
        bound = min(bounds)
        over = self._facts.size > self._core.settings.journal_bytes and self._unread is None
        if not over and bound <= self._facts.trimmed:
            return False
        rows: list[tuple[bytes, int]] = []
        read, is_cut = 0, False
        for key, row in self._engine.scan(_after(self._facts.trimmed), end_of(JOURNAL)):
            rows.append((key, len(row)))
            read += len(row)
            if is_cut := len(rows) == ROWS_AT_ONCE or read >= BYTES_AT_ONCE:
                break
        doomed = [(key, size) for key, size in rows if over or _place(key) <= bound]
        self._core.is_half_written = True
        for key, size in doomed:
            self._engine.delete(key)
            self._facts.size -= size
        if not rows:
            self._facts.size = 0  # after a crash, the size may still count rows that were removed
        reached = self._facts.trimmed
        if doomed:
            last, _ = doomed[-1]
            reached = _place(last)
        more = is_cut and len(doomed) == len(rows)
        self._facts.trimmed = reached if more or over else max(reached, bound)
        self._put_facts()
        self._core.is_half_written = False
        return more

    def _old_enough(self) -> JournalOffset:
        """Return the place up to which rows are old enough to go. Those of earlier boots age from the start."""
        ends, now_us, settings = self._ends, self._core.wall_us(), self._core.settings
        keep_us = settings.log_keep_s * 1e6
        if self._read_us and abs(now_us - self._read_us) < settings.journal_keep_s * 1e6 * (1 + 1 / AGE_STEPS):
            keep_us = max(keep_us, settings.journal_keep_s * 1e6)
        while ends and abs(now_us - ends[0].at_us) >= keep_us:
            self._aged = ends.popleft().last
        is_due = not ends or (abs(now_us - ends[-1].at_us) >= keep_us / AGE_STEPS and len(ends) <= 2 * AGE_STEPS)
        if is_due and self._last != (ends[-1].last if ends else self._aged):
            ends.append(_End(now_us, self._last))
        return self._aged


def _place(key: bytes) -> JournalOffset:
    boot, number = _PLACE.unpack_from(key, 1)
    return boot, number


def _after(place: JournalOffset) -> bytes:
    return journal_key(place) + b"\x00"
