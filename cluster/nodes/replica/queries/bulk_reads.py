"""Reads many short timelines as columns: their names, their versions, and their visible rows (*pure*).

Most timelines have a few items, so an answer about a whole table costs what it spends on each timeline. Here that is a
meta row, one look-up in the log, and a step of a shared scan. All that one slice reads is of one instant, so nothing is
pinned. Nothing is loaded into memory, and no `Timeline` is built where a meta row says it all.

This has no rule of its own. Its conditions only narrow what it takes as it is stored: `NewestRows` decides about the
other rows, and a timeline that is too long for a slice, or in quarantine, is left to the caller (`BulkAnswer`).

Call `announce` before each slice, so that threads read a slow disk. It may pause: what was read before is then stale.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, compress
from operator import itemgetter, sub
from typing import NamedTuple

import numpy as np

from ....base.support.key_ranges import KeyRange
from ....model.keys import MAX_OWNER_BYTES, MAX_TIMESTAMP, bucket_of, bucket_prefix, timestamp_floor
from ..state.core import Core
from ..state.engine import NAME, VALUE, Engine, Row, RowsUnreadable, Seek
from ..state.needs import Need, Part
from ..state.row_kinds import ITEM, META
from ..state.rows import VERSION_BYTES, TimelineMeta, chosen_in, log_keys, prefix_end
from ..state.sink_bounds import table_prefix_of
from ..state.timeline import Timeline
from .slices import Slices
from .visible_rows import NewestRows

ABOVE_ALL = timestamp_floor(MAX_TIMESTAMP + 1)  # item keys, and entries
SEEK_ROWS = 2  # cost of a seek with an open iterator, in rows scanned
_SCAN_ROWS = 8  # and of a new iterator
_PARTS_PER_SLICE = 3  # a row costs a fraction of those that `slice_rows` is meant for
_SCANS_US = 2_000  # after which a slice begins no further scan: evicted rows take time, and can't be counted
_NEIGHBOURS = 32  # timelines that share a scan: one step of it may pass over the evicted rows of them all
_SEEKS_AT_ONCE = 100
_KEYS_OF_A_NEED = 64  # threads share the needs of a slice

State = Timeline | TimelineMeta
"""Of a timeline. It is a meta row only if nothing is accepted after that."""

bucket_in = itemgetter(slice(4))
"""Returns the `bucket_prefix` in the key of a timeline."""


def announce(
    core: Core, keys: Sequence[bytes], kinds: Sequence[bytes] = (), low: bytes = b"", high: bytes = ABOVE_ALL
) -> Iterator[None]:
    """Announce the states of timelines, and a slice of their rows of some kinds. May end the slice."""

    def need_of(some: Sequence[bytes]) -> Need:
        names = [*(META + key for key in some), *log_keys(some, [0] * len(some))]  # any entry has the same filters
        ranges = sorted((kind + key + low, kind + key + high) for kind in kinds for key in some)
        return Need(b"", Part.ROWS, count=core.settings.slice_bytes, names=names, ranges=ranges)

    keys = keys if core.upcoming.is_slow else keys[:1]  # a sample, by which the node sees whether it is
    starts = range(0, len(keys), _KEYS_OF_A_NEED)
    yield from core.upcoming.announce(need_of(keys[at : at + _KEYS_OF_A_NEED]) for at in starts) if keys else ()


def announce_rows(core: Core, *, names: Sequence[bytes] = (), ranges: Sequence[KeyRange] = ()) -> Iterator[None]:
    """Announce rows by their names, or a slice of those in ascending ranges. May end the slice."""
    if names or ranges:
        need = Need(b"", Part.ROWS, count=core.settings.slice_bytes // _PARTS_PER_SLICE, names=names, ranges=ranges)
        yield from core.upcoming.announce([need])


# ---- which timelines


class MetaRows(NamedTuple):
    """Timelines with their meta rows, and the `seeks` needed to find them. `next`: where to go on, b"" at the end."""

    keys: list[bytes]
    rows: list[bytes]
    next: bytes
    seeks: int


def meta_rows_of_table(
    core: Core, head: bytes, buckets: Sequence[int], at: bytes, most: int, prefix: bytes = b""
) -> Slices[MetaRows]:
    """Return a table's next meta rows in some buckets, from the key `at` on, at most `most`. Announces their states.

    `head`: the table as it is in a key. `prefix`: of the owners. Buckets without any meta row cost nothing.
    """
    if core.upcoming.is_wanted:
        first, count = bisect_left(buckets, bucket_of(at)), _SEEKS_AT_ONCE if core.upcoming.is_slow else 1
        places = [META + bucket_prefix(bucket) + head for bucket in buckets[first : first + count]]
        yield from announce_rows(core, ranges=[(max(META + at, place), prefix_end(place)) for place in places])
        if core.upcoming.is_slow:
            yield from announce(core, _meta_rows(core.engine, head, buckets, at, most, prefix).keys)
    return _meta_rows(core.engine, head, buckets, at, most, prefix)


def _meta_rows(engine: Engine, head: bytes, buckets: Sequence[int], at: bytes, most: int, prefix: bytes) -> MetaRows:
    keys: list[bytes] = []
    rows: list[bytes] = []
    seek = engine.seeker(META + bucket_prefix(buckets[-1] + 1 if buckets else 0))
    index, seeks, owner_at = bisect_left(buckets, bucket_of(at)), 0, len(head) + 6
    least = head + bytes((len(prefix),)) + prefix
    while index < len(buckets):
        start = bucket_prefix(buckets[index])
        place, at = META + start + head, max(at, start + least)
        if len(keys) == most or seeks == _SEEKS_AT_ONCE:
            return MetaRows(keys, rows, at, seeks)
        seeks += 1
        for name, row in seek(META + at):
            if not name.startswith(place) or (prefix and not name.startswith(prefix, owner_at)):
                break
            if len(keys) == most:
                return MetaRows(keys, rows, name[1:], seeks)
            keys.append(name[1:])
            rows.append(row)
        else:
            break
        # After an owner with another prefix, longer ones may follow.
        length = name[len(place)] + (name[owner_at:] > prefix) if name.startswith(place) else 0
        if 0 < length <= MAX_OWNER_BYTES:
            at = place[1:] + bytes((length,)) + prefix
        else:
            index = bisect_left(buckets, bucket_of(name[1:]), index + 1)
    return MetaRows(keys, rows, b"", seeks)


# ---- how far they have got


def _not_as_saved(core: Core, keys: Sequence[bytes], chosen: Sequence[int]) -> dict[int, Timeline]:
    """Return by index the timelines whose meta row, with this version, may not be all. Raises Unavailable.

    A meta row may lag. But then the timeline is in memory, or the log has the next entry, as for an open one.
    """
    for key in keys if core.quarantine.has_timelines else ():
        core.quarantine.require_free(key)
    held = core.timelines.peek_all(keys)
    found = {at: timeline for at, timeline in enumerate(held) if timeline is not None} if any(held) else {}
    places: Sequence[int] = range(len(keys))
    if found:
        places = [at for at in places if at not in found]
    names = log_keys([keys[at] for at in places] if found else keys, [chosen[at] + 1 for at in places])
    return found | {at: core.timelines.read_only(keys[at]) for at in compress(places, core.engine.get_many(names))}


def versions_of(core: Core, keys: Sequence[bytes], meta_rows: list[bytes]) -> tuple[list[int], dict[int, Timeline]]:
    """Return the last chosen entry of each timeline, and by index those that may have an open one, or be unflushed.

    Raises Unavailable for a timeline in quarantine.
    """
    chosen = list(map(chosen_in, meta_rows))
    timelines = _not_as_saved(core, keys, chosen)
    for at, timeline in timelines.items():
        chosen[at] = timeline.chosen
    return chosen, timelines


def states_of(core: Core, keys: Sequence[bytes]) -> list[State]:
    """Return the state of each timeline. Raises Unavailable for one in quarantine, where an unreadable one goes."""
    meta_rows = core.engine.get_many([META + key for key in keys])
    try:
        states: list[State] = [TimelineMeta.decode(row) if row else TimelineMeta() for row in meta_rows]
    except Exception as error:
        if not core.isolation.can_isolate(error):
            raise
        return list(map(core.timelines.read_only, keys))
    for at, timeline in _not_as_saved(core, keys, [state.chosen for state in states]).items():
        states[at] = timeline
    return states


def as_timeline(key: bytes, state: State) -> Timeline:
    """Return a state to read from. Never save it: it lacks the promise of a meta row."""
    return state if isinstance(state, Timeline) else Timeline(key, state)


def last_batch(states: Sequence[State]) -> int:
    """Return the engine batch that must be durable before anything is said of these timelines."""
    return max([state.last_write_batch for state in states if isinstance(state, Timeline)], default=0)


# ---- their rows


def _scan_end(ascending: Sequence[bytes], key: bytes) -> bytes:
    """Return where a scan ends that begins at one of some timelines."""
    last = ascending[min(bisect_left(ascending, key) + _NEIGHBOURS, len(ascending)) - 1]
    return min(prefix_end(last), prefix_end(table_prefix_of(key)))


def first_names(core: Core, spans: Mapping[bytes, KeyRange]) -> dict[bytes, bytes]:
    """Return the name of the first stored row in a span of item keys, for those timelines that have one."""
    keys, found, end = sorted(spans), {}, b""
    for key in keys:
        low, high = ITEM + key + spans[key][0], ITEM + key + spans[key][1]
        if key >= end:
            end, name = _scan_end(keys, key), b""
            seek = core.engine.seeker(ITEM + end)
        if name < low:
            try:
                name = next(seek(low), (ITEM + end, b""))[NAME]
            except RowsUnreadable:  # the damage may lie between two timelines; if not, the error comes again
                end, name = b"", next(core.engine.scan(low, high), (high, b""))[NAME]
        if name < high:
            found[key] = name
    return found


class VisibleColumns(NamedTuple):
    """The result of `NewestRows` for some timelines, one after the other. `starts`: of their rows, and the end."""

    row_keys: list[bytes]
    rows: list[bytes]
    starts: list[int]

    @property
    def counts(self) -> list[int]:
        return list(map(sub, self.starts[1:], self.starts))

    def part(self, start: int, stop: int) -> VisibleColumns:
        """Return those of some timelines, for their rows and `counts`."""
        rows = slice(self.starts[start], self.starts[stop])
        return VisibleColumns(self.row_keys[rows], self.rows[rows], self.starts[start : stop + 1])


class _Scan:
    """Of the timelines below `end`. While it is open, `ahead` and then `rows` are all their rows from `at` on."""

    __slots__ = ("ahead", "at", "end", "rows", "seek")

    def __init__(self, seek: Seek, at: bytes, end: bytes) -> None:
        self.seek = seek
        self.at = at
        self.end = end
        self.rows = seek(at)
        self.ahead = next(self.rows, None)


class ShortTimelines:
    """The `stored` rows of one kind of some timelines, read within one slice, after which it must be dropped.

    `keys`: the timelines so far. `ends`: of the rows of each. `sizes`: of the values of each; `size`: of all.
    `is_stuck`: the next timeline has to be read by itself.
    """

    def __init__(self, core: Core, coming: Sequence[bytes], kind: bytes = ITEM) -> None:
        """`coming`: timelines among which are all that will be taken."""
        self.keys: list[bytes] = []
        self.stored: list[Row] = []
        self.ends: list[int] = []
        self.sizes: list[int] = []
        self.size = 0
        self.is_stuck = False
        self._core = core
        self._kind = kind
        self._coming = sorted(coming)
        self._scans: dict[int, _Scan] = {}  # by the length of keys: callers may go by owner, and rows go by that first
        self._row_keys: list[bytes] = []
        self._room = _PARTS_PER_SLICE * core.settings.slice_rows
        self._ends_us = core.wall_us() + _SCANS_US

    def take(self, keys: Sequence[bytes], low: bytes = b"", high: bytes = ABOVE_ALL) -> bool:
        """Add the rows with low <= item key < high of further timelines. Return False if the slice ends before them."""
        try:
            if self._take(keys, low, max(low, high)):
                return True
        except RowsUnreadable:  # the damage may lie between two timelines; if not, the error comes again
            self.is_stuck = True
        end = self.ends[-1] if self.ends else 0
        del self.stored[end:], self._row_keys[end:]
        return False

    def _take(self, keys: Sequence[bytes], low: bytes, high: bytes) -> bool:
        core, stored, row_keys, kind, scans = self._core, self.stored, self._row_keys, self._kind, self._scans
        most_rows, most_bytes = core.settings.slice_rows, core.settings.slice_bytes
        has_quarantine = core.quarantine.has_timelines
        for key in keys:
            if self._room <= 0 or self.size >= most_bytes:
                return False
            if has_quarantine and core.quarantine.covers(key):
                self.is_stuck = True
                return False
            prefix = kind + key
            start, stop, key_at = prefix + low, prefix + high, len(prefix)
            scan = scans.get(key_at)
            if scan is None or key >= scan.end or start < scan.at:
                if self.keys and core.wall_us() > self._ends_us:
                    return False
                end = _scan_end(self._coming, key)
                scan = scans[key_at] = _Scan(core.engine.seeker_once(kind + end), start, end)
                self._room -= _SCAN_ROWS
            rows, row, count, size = scan.rows, scan.ahead, 0, 0
            if row is not None and row[NAME] < start:
                rows = scan.rows = scan.seek(start)
                row = next(rows, None)
            while row is not None and (name := row[NAME]) < stop:
                stored.append(row)
                row_keys.append(name[key_at:])
                count += 1
                size += len(row[VALUE])
                if count == most_rows or size >= most_bytes:  # `take_slice` would call it full
                    self.is_stuck = True
                    return False
                row = next(rows, None)
            scan.ahead, scan.at = row, stop
            self.keys.append(key)
            self.ends.append(len(stored))
            self.sizes.append(size)
            self.size += size
            self._room -= count + 1
        return True

    def close(self) -> None:
        """End the scans: they keep old files."""
        self._scans.clear()

    def visible(self, states: Sequence[State]) -> VisibleColumns:
        """Return the rows of items as of the states of their timelines, of this same slice; with tombstones."""
        self.close()
        stored, ends = self.stored, self.ends
        row_keys, rows = list(self._row_keys), list(map(itemgetter(VALUE), stored))
        if not (others := self._not_as_stored(states)):
            return VisibleColumns(row_keys, rows, [0, *ends])
        counts = list(map(sub, ends, [0, *ends]))
        for at in reversed(others):
            its = slice(ends[at] - counts[at], ends[at])
            newest = NewestRows(ITEM + self.keys[at], as_timeline(self.keys[at], states[at]), states[at].chosen)
            found = newest.of(stored[its]) + newest.last()
            row_keys[its], rows[its], counts[at] = [key for key, _ in found], [row for _, row in found], len(found)
        return VisibleColumns(row_keys, rows, list(accumulate(counts, initial=0)))

    def _not_as_stored(self, states: Sequence[State]) -> list[int]:
        """Return the indices of the timelines of which any stored row may be invisible, ascending."""
        if not self.stored:
            return []
        parents = np.repeat(np.arange(len(states)), list(map(sub, self.ends, [0, *self.ends])))
        keys, joined = self._row_keys, b"".join(self._row_keys)
        sizes = np.fromiter(map(len, keys), np.intp, len(keys))
        numbers = np.ndarray(len(joined) - 7, ">i8", joined, strides=(1,))  # the one that begins at each byte
        versions, times = numbers[(ends := sizes.cumsum()) - VERSION_BYTES], numbers[ends - sizes]
        highest = np.array([state.chosen for state in states])[parents]
        lowest = np.array([MAX_TIMESTAMP if state.deleted_spans else state.wiped + 1 for state in states])[parents]
        is_other = (versions < lowest) | (versions > highest)
        for at in np.flatnonzero((times[1:] == times[:-1]) & (parents[1:] == parents[:-1])).tolist():
            if keys[at][:-VERSION_BYTES] == keys[at + 1][:-VERSION_BYTES]:
                is_other[at] = True
        return list(dict.fromkeys(parents[is_other].tolist()))


class BulkAnswer(ABC):
    """An answer that takes short timelines many in a slice, and each other one by itself. `done`: of one `read`."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.done = 0
        self._at_once = core.settings.slice_rows  # so that little is announced in vain; 0 among long timelines

    @property
    @abstractmethod
    def is_full(self) -> bool:
        """Whether it takes no further timeline."""

    @abstractmethod
    def add_short(self, keys: Sequence[bytes]) -> bool:
        """Add the first of some timelines, and count them in `done`. Return whether the next needs `add_one`."""

    @abstractmethod
    def add_one(self, key: bytes) -> Slices[bool]:
        """Add a timeline of any length. Return whether it was long: then the next one probably is, too."""

    def read(
        self, keys: Sequence[bytes], kinds: Sequence[bytes] = (ITEM,), low: bytes = b"", high: bytes = ABOVE_ALL
    ) -> Slices[None]:
        """Add timelines in this order, until the answer is full. The other arguments are for `announce`."""
        core, self.done, has_begun = self.core, 0, False
        while (before := self.done) < len(keys) and not self.is_full:
            if has_begun:
                yield
            has_begun = True
            if self._at_once:
                yield from announce(core, some := keys[before : before + self._at_once], kinds, low, high)
                try:
                    is_stuck = self.add_short(some)
                except Exception as error:
                    if not core.isolation.can_isolate(error):
                        raise
                    is_stuck = True  # to find the timeline that fails
                more = self._at_once if self.done - before == len(some) else self.done - before
                self._at_once = 0 if is_stuck else min(2 * more, 2 * core.settings.slice_rows)
            else:
                yield from core.upcoming.before_rows(keys[before], low, high)
                self._at_once = 0 if (yield from self.add_one(keys[before])) else _NEIGHBOURS
                self.done += 1
            core.isolation.subject = b""
