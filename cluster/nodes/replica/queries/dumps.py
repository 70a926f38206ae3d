"""A replica's answers to a backup: whole timelines, each as of one version (*pure*).

Unlike a scan of the sink, a dump iterates over the meta rows of timelines, not over their rows, so a timeline without
rows (all of them sunk, or wiped) is still included with its version. A timeline that is too large for one answer is
sent in installments, all as of the version of the first; unless the rows are frozen, its log tail is kept until the
last installment. Its receipts come first. A `row_cursor` among them is a version, which is shorter than any item key.

A state in one installment has a *fingerprint*: a hash of the stored rows and facts that it is made of. Hashing them
costs far less than making the state, so the replica does that first, and sends no more if the backup knows the result.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections.abc import Container, Iterable, Sequence, Set
from itertools import accumulate, islice

from ....errors import InvalidRequest
from ....model.keys import bucket_of, is_system, system_timeline
from ....model.messages import FINGERPRINT_BYTES, Dump, Dumped, TimelineState, pack_i64
from ..state.core import Core
from ..state.held_tails import BACKUP
from ..state.jumps import open_jump
from ..state.needs import ScanNeeds
from ..state.past_deletions import has_summary, summary_to
from ..state.row_kinds import META, end_of
from ..state.rows import VERSION_BYTES, prefix_end
from ..state.timeline import Timeline
from .damaged_timelines import DamagedTimelines
from .receipt_dumps import DumpedReceipts, read_receipts
from .short_states import Fingerprint, ShortStates
from .slices import MAX_RESTARTS, PinnedTimeline, Slices
from .visible_rows import RowsPart, VisibleRows

TIMELINES_PER_ANSWER = 1_000
MAX_ANSWER_BYTES = 16 << 20
_NAMES_AT_ONCE = 100
_TIMELINES_PER_SLICE = 10  # or a multiple, if they are small


class _Source(enum.Enum):
    """Whose rows are read. Only a voter leaves out an entry that is accepted, and not known to be chosen."""

    VOTER = enum.auto()
    CUT = enum.auto()
    SURVIVOR = enum.auto()


class Dumps:
    """Answers of one replica to a backup."""

    def __init__(self, core: Core) -> None:
        self._core = core

    def slices(self, message: Dump, owned: Container[int], *, is_alone: bool = False) -> Slices[tuple[Dumped, int]]:
        """Return states from the cursor on, and the engine batch that must be durable first.

        `is_alone`: the peers are lost, so an entry that is only accepted counts. It may have been acknowledged.
        Of lost timelines it gives what is left.
        """
        rows = VisibleRows(self._core)
        damaged = DamagedTimelines(self._core) if self._core.quarantine.lost else None
        keys = (key for key in self._names(message.cursor, damaged) if bucket_of(key) in owned)
        source = _Source.SURVIVOR if is_alone else _Source.VOTER
        return rows.in_slices(self._answer(message, keys, rows, source, damaged))

    def of_cut(self, message: Dump, timelines: Sequence[bytes]) -> Slices[Dumped]:
        """Return the states of some timelines in frozen rows. An entry that is only accepted counts."""
        rows = VisibleRows(self._core)
        short = ShortStates(self._core, message, timelines, _known_in(message), self._loaded)
        answer, _ = yield from rows.in_slices(self._answer(message, timelines, rows, _Source.CUT, None, short))
        return answer

    def _answer(
        self,
        message: Dump,
        keys: Iterable[bytes],
        rows: VisibleRows,
        source: _Source,
        damaged: DamagedTimelines | None,
        short: ShortStates | None = None,
    ) -> Slices[tuple[Dumped, int]]:
        core = self._core
        if len(message.cursor) < 4 or message.limit_bytes < 1:
            raise InvalidRequest(
                f"malformed Dump: cursor={message.cursor!r}, limit_bytes={message.limit_bytes}; pass a cursor of at "
                "least 4 bytes and a limit of at least 1"
            )
        limit = min(message.limit_bytes, MAX_ANSWER_BYTES)
        answer = Dumped([], b"", b"")
        systems: list[int] = []
        size = after = 0
        known = _known_in(message)
        core.meta_rows.save_all()
        ahead = ScanNeeds(core.upcoming, core.engine, b"")
        for key in keys:
            if len(systems) >= TIMELINES_PER_ANSWER or size >= limit:
                answer.cursor = key
                break
            if short is not None and (found := short.found.pop(key, None) or (yield from short.read(key))):
                answer.states.append(found[0])
                systems.append(0)
                size += found[1]
                continue
            if damaged is None and core.upcoming.is_wanted:
                yield from ahead.before(key)
            goes_on = key == message.cursor and message.at >= 0
            at, row_cursor = (message.at, message.row_cursor) if goes_on else (-1, b"")
            installment = _Installment(
                core, rows, key, at, row_cursor, limit, known, source, with_receipts=message.with_receipts
            )
            if damaged is not None and core.quarantine.has_lost(key):
                installment.read_remains(damaged)
            else:
                core.isolation.set_subject(key)
                yield from installment.read()
            core.isolation.subject = b""
            answer.whole &= installment.is_as_asked
            if installment.state is None:
                continue
            answer.states.append(installment.state)
            systems.append(installment.system_version)
            size += installment.size
            after = max(after, installment.last_write_batch)
            if installment.state.more:
                answer.cursor, answer.row_cursor = key, installment.next_row
                if source is not _Source.CUT and not core.quarantine.covers(key):  # else nothing trims it
                    core.tails.hold(core.timelines.read_only(key), BACKUP, installment.state.version)
                break
            if goes_on:
                core.tails.release(key, BACKUP, installment.state.version)
            if len(systems) % _TIMELINES_PER_SLICE == 0 and rows.is_slice_over:
                yield
        answer.systems = pack_i64(systems)
        answer.unreadable = [] if damaged is None else list(damaged.unreadable)
        core.counters.add("timelines_dumped", len(systems))
        return answer, after

    def _names(self, cursor: bytes, damaged: DamagedTimelines | None) -> Iterable[bytes]:
        """Yield timelines with a meta row, in order; read in small batches, because they change during the dump."""
        while True:
            if damaged is None:
                meta_rows = islice(self._core.engine.scan(META + cursor, end_of(META)), _NAMES_AT_ONCE)
                keys = [name[1:] for name, _ in meta_rows]
                del meta_rows  # a scan that stays open keeps old files
            else:
                keys = damaged.names(cursor, _NAMES_AT_ONCE)
            yield from self._loaded(keys)
            if len(keys) < _NAMES_AT_ONCE:
                return
            cursor = keys[-1] + b"\x00"

    def _loaded(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Prepare to read some timelines in order, and return them."""
        if not self._core.upcoming.is_slow:  # else threads read ahead
            self._core.timelines.load(keys)
        return keys


def _known_in(message: Dump) -> set[bytes] | None:
    if (joined := message.known) is None:
        return None
    return {joined[at : at + FINGERPRINT_BYTES] for at in range(0, len(joined), FINGERPRINT_BYTES)}


class _Installment:
    """A timeline's state from `row_cursor` on, as of version `at` (-1: the current one), up to about `limit` bytes.

    `state`: None for a timeline without a chosen entry. `is_as_asked`: the state is as of the requested version.
    """

    def __init__(
        self,
        core: Core,
        rows: VisibleRows,
        key: bytes,
        at: int,
        row_cursor: bytes,
        limit: int,
        known: Set[bytes] | None = None,
        source: _Source = _Source.VOTER,
        *,
        with_receipts: bool = False,
    ) -> None:
        self._with_receipts = with_receipts
        self._read_ahead: dict[int, DumpedReceipts] = {}  # by version
        self._known = None if row_cursor or at >= 0 or is_system(key) else known  # the backup has to see all links
        self._source = source
        self._core = core
        self._rows = rows
        self._key = key
        self._at = at
        self._row_cursor = row_cursor
        self._limit = limit
        self.state: TimelineState | None = None
        self.is_as_asked = True
        self.system_version = self.last_write_batch = self.size = 0
        self.next_row = b""

    def read(self) -> Slices[None]:
        """Read the state; start over if rows of the version may have been removed during the read."""
        if self._known and (yield from self._is_among(self._known)):
            return
        for attempt in range(MAX_RESTARTS + 1):
            done = yield from self._read(whole=attempt == MAX_RESTARTS)
            if done:
                return
            yield

    def _is_among(self, known: Set[bytes]) -> Slices[bool]:
        """Return whether the present state has one of these fingerprints; then `state` is without rows."""
        core, key = self._core, self._key
        timeline = core.timelines.of(key)
        if self._source is not _Source.VOTER and timeline.record is not None:
            return False
        pinned = PinnedTimeline(core, timeline, core.timelines.of(system_timeline(bucket_of(key))), timeline.chosen)
        receipts, rest = self._read_ahead[pinned.version] = yield from self._receipts(timeline, pinned.version)
        if rest or not pinned.holds():
            return False
        fingerprint = Fingerprint(key, timeline, receipts)
        for stored, has_more in self._rows.stored(key):
            if fingerprint.size > self._limit:
                return False
            fingerprint.add(stored)
            if has_more:
                yield
                if not pinned.holds():
                    return False
        if (found := fingerprint.result()) not in known:
            return False
        self.state = TimelineState(key, pinned.version, pinned.wiped, [], 0, False, [], [], pinned.deleted_spans, found)
        self.system_version, self.last_write_batch, self.size = (
            pinned.system_version,
            pinned.last_write_batch,
            fingerprint.size,
        )
        return True

    def _read(self, *, whole: bool) -> Slices[bool]:
        """Return False to be restarted. `whole`: read without a pause, but only up to the limit."""
        core = self._core
        stored = core.timelines.of(self._key)
        timeline = stored if self._source is _Source.VOTER else stored.with_open_entry()
        if not (version := self._begin(timeline)):
            return True
        pinned = PinnedTimeline(core, stored, core.timelines.of(system_timeline(bucket_of(self._key))), version)
        self.system_version, self.last_write_batch = pinned.system_version, pinned.last_write_batch
        state = self._without_rows(timeline, version)
        self._note_open_entry(state, stored)
        for _ in self._add_receipts(state, stored):
            if not whole:
                yield
                if not pinned.holds():
                    return False
        if state.more:
            return True
        is_hashed = self._known is not None and not state.is_doubtful
        fingerprint = Fingerprint(self._key, timeline, state.receipts) if is_hashed else None
        for part in self._rows.of(timeline, version, self._first_item):
            if fingerprint is not None:
                fingerprint.add(part.stored)
            self._add(state, part)
            if state.more:
                return True
            if part.has_more and not whole:
                yield
                if not pinned.holds():
                    return False
        state.fingerprint = b"" if fingerprint is None else fingerprint.result()
        return True

    def read_remains(self, damaged: DamagedTimelines) -> None:
        """Read what is left of the state, without a pause."""
        stored = damaged.timeline(self._key)
        timeline = stored.with_open_entry()
        if not (version := self._begin(timeline)):
            return
        self.system_version, self.last_write_batch = (
            damaged.timeline(system_timeline(bucket_of(self._key))).chosen,
            stored.last_write_batch,
        )
        state = self._without_rows(timeline, version)
        self._note_open_entry(state, stored)
        for _ in self._add_receipts(state, stored):
            pass
        for part in () if state.more else self._rows.of(timeline, version, self._first_item):
            self._add(state, part)
            if state.more:
                return

    @property
    def _first_item(self) -> bytes:
        """Where the rows of this installment begin."""
        return self._row_cursor if len(self._row_cursor) > VERSION_BYTES else b""

    def _add_receipts(self, state: TimelineState, stored: Timeline) -> Slices[None]:
        """Add the next receipts. The state has `more` if they reach the limit."""
        known = self._read_ahead.pop(state.version, None)
        state.receipts, rest = known or (yield from self._receipts(stored, state.version))
        self.size += len(state.receipts or b"")
        if rest:
            state.more, self.next_row = True, rest.to_bytes(VERSION_BYTES)

    def _receipts(self, stored: Timeline, version: int) -> Slices[DumpedReceipts]:
        """Return the receipts from the cursor on."""
        if not self._with_receipts or self._first_item:
            return DumpedReceipts(b"" if self._with_receipts else None)
        versions = range(int.from_bytes(self._row_cursor), version + 1)
        return (yield from read_receipts(self._core, self._rows, stored, versions, self._limit))

    def _begin(self, timeline: Timeline) -> int:
        """Forget what was read, and return the version to read."""
        if self._at >= 0 and not max(timeline.floor, timeline.cleared + 1) <= self._at <= timeline.chosen:
            self._at, self._row_cursor, self.is_as_asked = -1, b"", False
        self.state, self.size, self.next_row = None, 0, b""
        return timeline.chosen if self._at < 0 else self._at

    def _without_rows(self, timeline: Timeline, version: int) -> TimelineState:
        """Begin the state.

        The first installment has the request ids of the last entries, and the summary of deletions.
        """
        oldest = max(timeline.log_low, version - self._core.settings.request_id_entries + 1, 1)
        last = [] if self._row_cursor else self._rows.records(self._key, range(oldest, version + 1))
        ids = [(entry, record.request_ids) for entry, record in last]
        self.state = TimelineState(self._key, version, timeline.wiped, ids, 0, False, [], [], timeline.deleted_spans)
        may_lack_entries = self._source is _Source.SURVIVOR
        if not (self._row_cursor or may_lack_entries) and has_summary(timeline):
            self.state.deletions = summary_to(self._core, timeline, version, last=last)
        self.size = self.state.nbytes()
        return self.state

    def _note_open_entry(self, state: TimelineState, stored: Timeline) -> None:
        state.is_doubtful = state.version > stored.chosen
        if state.is_doubtful and (jump := open_jump(stored)):
            _, state.jumps_to = jump

    def _add(self, state: TimelineState, part: RowsPart) -> None:
        """Add visible rows. The state ends with the one that reaches the limit, and has `more` if others follow."""
        if not part.visible:
            return
        names, rows = [name for name, _ in part.visible], [row for _, row in part.visible]
        size = self.size + sum(map(len, names)) + sum(map(len, rows))
        if size >= self._limit:
            sizes = list(accumulate((len(name) + len(row) for name, row in part.visible), initial=self.size))
            count = bisect_left(sizes, self._limit, lo=1)
            if count < len(rows) or part.has_more:
                names, rows, size = names[:count], rows[:count], sizes[count]
                state.more, self.next_row = True, prefix_end(names[-1][:-VERSION_BYTES])
        state.row_keys += names
        state.rows += rows
        self.size = size
