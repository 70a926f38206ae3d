"""A replica's answers to a backup: whole timelines, each as of one version (*pure*).

Unlike a scan of the sink, a dump iterates over the meta rows of timelines, not over their rows, so a timeline without
rows (all of them sunk, or wiped) is still included with its version. A timeline that is too large for one answer is
sent in pieces, all as of the version of the first; until the last piece its log tail is kept, as during a state
transfer to a peer.

A state in one piece has a *fingerprint*: a hash of the stored rows and facts that it is made of. Hashing them costs far
less than making the state, so the replica does that first, and sends no more if the backup knows the result.
"""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Container, Iterable, Set
from itertools import islice

import msgspec

from ...errors import InvalidRequest
from ...keys import bucket_of, is_system, system_timeline
from ...messages import FINGERPRINT_BYTES, Dump, Dumped, TimelineState, pack_i64
from ...timelines.heads import MARKER
from ..paxos.catch_up import CatchUp
from ..state.core import Core
from ..state.held_tails import BACKUP
from ..state.needs import ScanNeeds
from ..state.row_kinds import META, end_of
from ..state.rows import VERSION_BYTES, prefix_end, rows_prefix
from ..state.timeline import Timeline
from .damaged_timelines import DamagedTimelines
from .digests import NewestRows
from .slices import MAX_RESTARTS, PinnedTimeline, Slices

TIMELINES_PER_ANSWER = 1_000
MAX_ANSWER_BYTES = 16 << 20
_NAMES_AT_ONCE = 100
_TIMELINES_PER_SLICE = 10

_encode = msgspec.msgpack.Encoder().encode


class Dumps:
    """Answers of one replica to a backup."""

    def __init__(self, core: Core, catch_up: CatchUp) -> None:
        self._core = core
        self._catch_up = catch_up

    def slices(self, message: Dump, owned: Container[int], *, is_alone: bool = False) -> Slices[tuple[Dumped, int]]:
        """Return states from the cursor on, and the engine batch that must be durable first.

        `is_alone`: the peers are lost, so an entry that is only accepted counts. It may have been acknowledged.
        Of lost timelines it gives what is left.
        """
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
        known = None if message.known is None else _split(message.known)
        core.save_all_meta()
        ahead = ScanNeeds(core.upcoming, core.engine, b"")
        damaged = DamagedTimelines(core) if core.quarantine.lost else None
        for key in self._names(message.cursor, damaged):
            if bucket_of(key) not in owned:
                continue
            if len(systems) >= TIMELINES_PER_ANSWER or size >= limit:
                answer.cursor = key
                break
            if damaged is None:
                yield from ahead.before(key)
            goes_on = key == message.cursor and message.at >= 0
            at, row_cursor = (message.at, message.row_cursor) if goes_on else (-1, b"")
            piece = _Piece(core, key, at, row_cursor, limit, known, is_alone=is_alone)
            if damaged is not None and core.quarantine.has_lost(key):
                piece.read_remains(damaged, self._catch_up)
            else:
                core.set_subject(key)
                yield from piece.read(self._catch_up)
            core.subject = b""
            answer.whole &= piece.is_as_asked
            if piece.state is None:
                continue
            answer.states.append(piece.state)
            systems.append(piece.system_version)
            size += piece.size
            after = max(after, piece.dirty)
            if piece.state.more:
                answer.cursor, answer.row_cursor = key, piece.next_row
                if not core.quarantine.covers(key):  # else nothing trims it
                    core.tails.hold(core.read_only(key), BACKUP, piece.state.version)
                break
            if goes_on:
                core.tails.release(key, BACKUP, piece.state.version)
            if len(systems) % _TIMELINES_PER_SLICE == 0:
                yield
        answer.systems = pack_i64(systems)
        answer.unreadable = [] if damaged is None else list(damaged.unreadable)
        core.counters.add("timelines_dumped", len(systems))
        return answer, after

    def _names(self, cursor: bytes, damaged: DamagedTimelines | None) -> Iterable[bytes]:
        """Yield timelines with a meta row, in order; read in small batches, because they change during the dump."""
        while True:
            if damaged is None:
                rows = islice(self._core.engine.scan(META + cursor, end_of(META)), _NAMES_AT_ONCE)
                keys = [name[1:] for name, _ in rows]
                del rows  # a scan that stays open keeps old files
            else:
                keys = damaged.names(cursor, _NAMES_AT_ONCE)
            if not self._core.upcoming.is_wanted:  # else the disk may be slow, and threads read ahead
                self._core.load(keys)
            yield from keys
            if len(keys) < _NAMES_AT_ONCE:
                return
            cursor = keys[-1] + b"\x00"


def _split(fingerprints: bytes) -> set[bytes]:
    return {fingerprints[at : at + FINGERPRINT_BYTES] for at in range(0, len(fingerprints), FINGERPRINT_BYTES)}


def _with_accepted(timeline: Timeline) -> Timeline:
    """Return a timeline as if its open entry were chosen. The replica's own object stays as it is."""
    if (record := timeline.record) is not None:
        timeline = copy.copy(timeline)
        timeline.chosen += 1
        timeline.delete_older(record)
    return timeline


class _Fingerprint:
    """Hashes a timeline's facts, and its rows as they are read. `size`: their bytes so far."""

    def __init__(self, timeline: Timeline) -> None:
        facts = timeline.key, timeline.chosen, timeline.origin, timeline.log_low, timeline.wiped, timeline.erasures
        self.size = 0
        self._hash = hashlib.sha256(_encode(facts))
        self._has_heads = False

    def add(self, rows: list[tuple[bytes, bytes]]) -> None:
        encoded = _encode(rows)
        self._hash.update(encoded)
        self.size += len(encoded)
        self._has_heads |= MARKER in encoded

    def result(self) -> bytes:
        """Return b"" for a timeline with heads of large values: the backup has to see them, to look for their parts."""
        return b"" if self._has_heads else self._hash.digest()[:FINGERPRINT_BYTES]


class _Piece:
    """A timeline's state from `row_cursor` on, as of version `at` (-1: the current one), up to about `limit` bytes.

    `state`: None for a timeline without a chosen entry. `is_as_asked`: the state is as of the requested version.
    """

    def __init__(
        self,
        core: Core,
        key: bytes,
        at: int,
        row_cursor: bytes,
        limit: int,
        known: Set[bytes] | None = None,
        *,
        is_alone: bool = False,
    ) -> None:
        self._known = None if row_cursor or at >= 0 or is_system(key) else known  # the backup has to see all links
        self._is_alone = is_alone
        self._core = core
        self._key = key
        self._at = at
        self._row_cursor = row_cursor
        self._limit = limit
        self.state: TimelineState | None = None
        self.is_as_asked = True
        self.system_version = self.dirty = self.size = 0
        self.next_row = b""

    def read(self, catch_up: CatchUp) -> Slices[None]:
        """Read the state; start over if rows of the version may have been removed during the read."""
        if self._known and (yield from self._is_among(self._known)):
            return
        for attempt in range(MAX_RESTARTS + 1):
            done = yield from self._read(catch_up, whole=attempt == MAX_RESTARTS)
            if done:
                return
            yield

    def _is_among(self, known: Set[bytes]) -> Slices[bool]:
        """Return whether the present state has one of these fingerprints; then `state` is without rows."""
        core, key = self._core, self._key
        timeline = core.timeline(key)
        if self._is_alone and timeline.record is not None:
            return False
        pinned = PinnedTimeline(core, timeline, core.timeline(system_timeline(bucket_of(key))), timeline.chosen)
        fingerprint, prefix = _Fingerprint(timeline), rows_prefix(key)
        for part in pinned.rows(prefix, prefix_end(prefix), whole=False):
            if part is None or fingerprint.size > self._limit:
                return False
            fingerprint.add(part)
            if pinned.has_more:
                yield
        if (found := fingerprint.result()) not in known:
            return False
        self.state = TimelineState(key, pinned.version, pinned.wiped, [], 0, False, [], [], pinned.erasures, found)
        self.system_version, self.dirty, self.size = pinned.system_version, pinned.dirty, fingerprint.size
        return True

    def _read(self, catch_up: CatchUp, *, whole: bool) -> Slices[bool]:
        core = self._core
        stored = core.timeline(self._key)
        timeline = _with_accepted(stored) if self._is_alone else stored
        if not (version := self._begin(timeline)):
            return True
        pinned = PinnedTimeline(core, stored, core.timeline(system_timeline(bucket_of(self._key))), version)
        self.system_version, self.dirty = pinned.system_version, pinned.dirty
        state = self.state = TimelineState(self._key, version, timeline.wiped, [], 0, False, [], [], timeline.erasures)
        state.request_ids = [] if self._row_cursor else catch_up.recent_ids(timeline, version)
        self.size = state.nbytes()
        fingerprint = None if self._known is None else _Fingerprint(timeline)
        prefix = rows_prefix(self._key)
        newest = NewestRows(prefix, pinned if timeline is stored else timeline, version)
        low, high = prefix + self._row_cursor, prefix_end(prefix)
        for part in pinned.rows(low, high, whole=False):  # without interruption if `whole`, but up to the limit
            if part is None:
                return False
            if fingerprint is not None:
                fingerprint.add(part)
            for name, row in newest.of(part):
                if self._is_full(state, name, row):
                    return True
            if not whole and pinned.has_more:
                yield
        for name, row in newest.last():
            self._is_full(state, name, row)
        state.more, self.next_row = False, b""
        state.fingerprint = b"" if fingerprint is None else fingerprint.result()
        return True

    def read_remains(self, damaged: DamagedTimelines, catch_up: CatchUp) -> None:
        """Read what is left of the state, without a pause."""
        stored = damaged.timeline(self._key)
        timeline = _with_accepted(stored)
        if not (version := self._begin(timeline)):
            return
        self.system_version, self.dirty = damaged.timeline(system_timeline(bucket_of(self._key))).chosen, stored.dirty
        state = self.state = TimelineState(self._key, version, timeline.wiped, [], 0, False, [], [], timeline.erasures)
        state.request_ids = [] if self._row_cursor else catch_up.recent_ids(timeline, version)
        self.size = state.nbytes()
        newest = NewestRows(rows_prefix(self._key), timeline, version)
        for name, row in newest.of(damaged.rows(self._key, self._row_cursor)):
            if self._is_full(state, name, row):
                return
        for name, row in newest.last():
            self._is_full(state, name, row)
        state.more, self.next_row = False, b""

    def _begin(self, timeline: Timeline) -> int:
        """Forget what was read, and return the version to read."""
        if self._at >= 0 and not max(timeline.floor, timeline.cleared + 1) <= self._at <= timeline.chosen:
            self._at, self._row_cursor, self.is_as_asked = -1, b"", False
        self.state, self.size, self.next_row = None, 0, b""
        return timeline.chosen if self._at < 0 else self._at

    def _is_full(self, state: TimelineState, name: bytes, row: bytes) -> bool:
        state.row_keys.append(name)
        state.rows.append(row)
        self.size += len(name) + len(row)
        if self.size < self._limit:
            return False
        state.more, self.next_row = True, prefix_end(name[:-VERSION_BYTES])
        return True
