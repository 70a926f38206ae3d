"""The entries of consumed tables that have left the log, with their values (*pure*).

Whoever raises a timeline's floor calls `keep` first. So the kept entries, followed by the log, are all that the
timeline has had within `changes_for_s`. A replica that takes a whole state gets the sender's entries before it
(`paxos/receipt_copies.py`). Only consumers read them (`queries/later_changes.py`), and `upkeep/old_changes.py` removes
them.

| row | value |
|---|---|
| `E timeline last-entry` | consecutive entries up to that one |
| `E timeline 0` | the timeline's expiries (`timelines/fences.py`), as entries with the end of the span for a key |
| `N consumed` | the `ConsumedTables`; without this row there are none of the others |

They are facts about chosen entries, so rows may overlap, and any may be missing: a reader then asks another replica.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Annotated

import msgspec

from ....model.keys import table_in
from ....model.messages import DELETE, ERASE, KEPT_CHANGES, PUT, WIPE, ConsumedTables, Value, WatchedEntry
from ....model.timelines.deleted_spans import span_of
from ....model.timelines.fences import NO_ITEM_KEY, is_expiry
from .replica_state import ReplicaState
from .row_kinds import FACT, KEPT
from .rows import (
    ROW_HEAD_BYTES,
    VERSION_BYTES,
    Record,
    decode_record,
    keys_with_rows,
    log_entry,
    log_key,
    prefix_end,
    row_key,
)
from .timeline import Timeline

CONSUMED_KEY: Annotated[bytes, KEPT_CHANGES] = FACT + b"consumed"
ROW_ENTRIES, ROW_BYTES = 256, 256 << 10  # a row ends with the entry that reaches one of these
SWEEPS = 8  # within `changes_for_s`
_ITEM_BYTES = 32  # beside its value

encode_entries = msgspec.msgpack.Encoder().encode
decode_entries = msgspec.msgpack.Decoder(list[WatchedEntry]).decode


def kept_key(timeline: bytes, last: int) -> bytes:
    return KEPT + timeline + last.to_bytes(VERSION_BYTES)


def bytes_of(entry: WatchedEntry) -> int:
    return sum(map(len, entry.values)) + _ITEM_BYTES * len(entry.values)


def follows(entry: WatchedEntry, version: int) -> bool:
    """Return whether an entry is the next one after a version."""
    return version in (entry.version - 1, entry.jumped_from)


def entry_of(number: int, record: Record, rows: Sequence[bytes | None]) -> WatchedEntry | None:
    """Return an entry of the log for its readers, given the rows of `keys_with_rows`. None if a part is missing."""
    jumped_from = record.jump and record.jump[0]
    if record.request_ids and is_expiry(record.request_ids[0]):  # it changes nothing
        return WatchedEntry(number, record.written, bytes((DELETE,)), [NO_ITEM_KEY], [b""], jumped_from)
    values = [row[ROW_HEAD_BYTES:] for row in rows if row is not None]
    if len(values) < len(rows):
        return None
    if len(values) < len(record.kinds):
        contents = iter(values)
        values = [b"" if kind in (WIPE, ERASE) else next(contents) for kind in record.kinds]
    return WatchedEntry(number, record.written, record.kinds, record.keys, values, jumped_from)


def without_expired(entry: WatchedEntry, floor: bytes) -> WatchedEntry:
    """Return an entry whose puts below an item key change nothing."""
    keys = [
        NO_ITEM_KEY if kind == PUT and key < floor else key for kind, key in zip(entry.kinds, entry.keys, strict=True)
    ]
    return msgspec.structs.replace(entry, keys=keys)


class KeptChanges:
    """The kept entries of one replica.

    `consumed`: None if it has never heard of a group. `has_rows`: False if it surely keeps nothing. From its node:
    `lacks_room`, while nothing is to be kept; `erased_at`, the version of a timeline's last erasure, or 0;
    `former_clocks`, see `GroupClock`. `before_trim`: lets the open cuts read a log whose floor is about to rise.
    """

    def __init__(self, core: ReplicaState) -> None:
        row = core.engine.get(CONSUMED_KEY)
        self.consumed = None if row is None else msgspec.msgpack.decode(row, type=ConsumedTables)
        self.has_rows = row is not None
        self.lacks_room = False
        self.erased_at: Callable[[bytes], int] = lambda _timeline: 0
        self.former_clocks: Callable[[], list[tuple[int, range]]] = list
        self.before_trim: Callable[[Timeline], None] = lambda _timeline: None
        self._core = core
        self._tables = frozenset(self.consumed.tables if self.consumed else ())

    def learn(self, consumed: ConsumedTables) -> None:
        """Record which tables have groups, unless something later is known."""
        if self.consumed is None or consumed.version > self.consumed.version:
            self.consumed, self._tables = consumed, frozenset(consumed.tables)
            self._core.engine.put(CONSUMED_KEY, msgspec.msgpack.encode(consumed))

    def is_consumed(self, table: bytes) -> bool:
        return table in self._tables

    def covers(self, timeline: bytes) -> bool:
        """Return whether a timeline is of a consumed table."""
        return bool(self._tables) and table_in(timeline) in self._tables

    def young_times(self) -> range:
        """Return the times of the entries that are kept now, by the present clock.

        That counts even if it is unconfirmed after a stop, whose length nothing else tells: erasure comes first. For
        the same reason, a clock that was ahead adds only half of the time.
        """
        now_us, keep_us = self._core.wall_us(), int(self._core.settings.changes_for_s * 1e6)
        return range(now_us - keep_us, now_us + keep_us // 2)

    def times_before_jumps(self) -> list[range]:
        """Return further times of entries that are kept: the uptime shows them to be young, although the clock doesn't.

        If the clock has gone back, it will give these times again. They end two sweeps before it can take them for its
        own, or they would be kept twice.
        """
        if not (clocks := self.former_clocks()):
            return []
        young, keep_us, found = self.young_times(), int(self._core.settings.changes_for_s * 1e6), []
        for now_us, given in clocks:
            first_us = max(given.start, now_us - keep_us)
            found.append(range(first_us, min(given.stop, young.start)))
            found.append(range(max(first_us, young.stop + 2 * keep_us // SWEEPS), given.stop))
        return [times for times in found if times]

    def oldest_us(self) -> int:
        """Return the earliest time of which entries are kept."""
        return min(times.start for times in (self.young_times(), *self.times_before_jumps()))

    # ---- writing

    def keep(self, timeline: Timeline, floor: int, at_hand: Sequence[WatchedEntry] = ()) -> None:
        """Keep the entries up to a version that is about to be the floor. It may read, and so commit what is pending.

        `at_hand`: those of them that the caller has read anyway.
        """
        self.before_trim(timeline)
        if floor > timeline.floor and self.covers(timeline.key) and not self.lacks_room:
            if len(at_hand) == floor - timeline.floor:
                self._put(timeline.key, iter(at_hand))
                return
            last = self._core.engine.get(log_key(timeline.key, floor))
            if last is None or decode_record(last).written >= self.oldest_us():  # not so if its items sink
                self._put(timeline.key, self._logged(timeline.key, timeline.floor, floor))

    def take_copies(self, timeline: bytes, entries: list[WatchedEntry], expiries: list[WatchedEntry]) -> None:
        """Keep what another replica has sent, which may know of the table's groups before this one does."""
        if (entries or expiries) and not self.lacks_room:
            self.note_copied()
            self._put(timeline, iter(entries))
            self._add_expiries(timeline, expiries)

    def note_copied(self) -> None:
        """Record that rows have come from another replica."""
        self.learn(ConsumedTables(0, []))
        self.has_rows = True

    def note_expiry(self, timeline: Timeline, value: Value) -> None:
        """Record the next entry if it is an expiry. What it names has expired, whether or not it is chosen."""
        if value.request_ids and is_expiry(value.request_ids[0]) and self.covers(timeline.key):
            _, end = span_of(value.keys[0])
            self._add_expiries(timeline.key, [WatchedEntry(timeline.chosen + 1, value.written, b"", [end], [])])

    def _add_expiries(self, timeline: bytes, expiries: list[WatchedEntry]) -> None:
        known = self.expiries(timeline) if expiries else []
        if new := [expiry for expiry in expiries if expiry not in known]:
            self._core.engine.put(kept_key(timeline, 0), encode_entries(known + new))
            self.has_rows = True

    def _put(self, timeline: bytes, entries: Iterator[WatchedEntry]) -> None:
        young, others, run, size = self.young_times(), self.times_before_jumps(), list[WatchedEntry](), 0
        for entry in entries:
            if entry.written in young or any(entry.written in times for times in others):
                if run and (size >= ROW_BYTES or len(run) >= ROW_ENTRIES or not follows(entry, run[-1].version)):
                    self._put_row(timeline, run)
                    run, size = [], 0
                run.append(entry)
                size += bytes_of(entry)
        if run:
            self._put_row(timeline, run)

    def _put_row(self, timeline: bytes, entries: list[WatchedEntry]) -> None:
        self._core.engine.put(kept_key(timeline, entries[-1].version), encode_entries(entries))
        self.has_rows = True

    # ---- reading

    def expiries(self, timeline: bytes) -> list[WatchedEntry]:
        row = self._core.engine.get(kept_key(timeline, 0))
        return [] if row is None else decode_entries(row)

    def after(self, timeline: Timeline, version: int) -> Iterator[WatchedEntry]:
        """Yield the entries after a version, kept ones and then those of the log. Any may be missing, or old."""
        key = timeline.key
        if version < timeline.floor:
            for _, row in self._core.engine.scan_once(kept_key(key, version + 1), prefix_end(KEPT + key)):
                for entry in decode_entries(row):
                    if version < entry.version <= timeline.floor:
                        version = entry.version
                        yield entry
        yield from self._logged(key, max(version, timeline.floor), timeline.chosen)

    def first_since(self, timeline: Timeline, version: int, since_us: int) -> WatchedEntry | None:
        """Return the first entry after a version that is young, and not from before a time. It reads only a few."""
        since_us, versions = max(since_us, self.oldest_us()), range(version, timeline.chosen)

        def is_late(after: int) -> bool:
            entry = next(self.after(timeline, after), None)
            return entry is None or entry.written >= since_us

        if not (versions and is_late(versions[-1])):
            return None
        at = 0 if is_late(version) else bisect_left(versions, True, key=is_late)
        return next(self.after(timeline, versions[at]), None)

    def _logged(self, key: bytes, after: int, last: int) -> Iterator[WatchedEntry]:
        """Yield those entries of the log that are whole. Their rows are read together, more each time."""
        engine, count = self._core.engine, 1
        scan = engine.scan(log_key(key, after + 1), log_key(key, last + 1))
        while records := [(log_entry(name), decode_record(row)) for name, row in islice(scan, count)]:
            names = [[row_key(key, item, at) for item in keys_with_rows(one.kinds, one.keys)] for at, one in records]
            rows, at = engine.get_many([name for some in names for name in some]), 0
            for (number, record), some in zip(records, names, strict=True):
                if record.keys and (entry := entry_of(number, record, rows[at : at + len(some)])):
                    yield entry
                at += len(some)
            count = min(4 * count, ROW_ENTRIES)
