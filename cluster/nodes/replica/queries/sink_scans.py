"""A replica's answers to the sink: rows that may sink, bucket by bucket.

A scan is made in slices (`slices.py`), because a bucket may have many rows and readers wait during each slice. Links,
horizon and version of the bucket's system timeline are of one instant, and so are the rows of each timeline; if a link
is chosen between slices, the answer ends before the next timeline.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import chain, islice
from operator import itemgetter

from ....model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_prefix,
    is_parts_table,
    split_item_key,
    system_timeline,
    timestamp_floor,
)
from ....model.messages import AskTables, Erased, Scan, Scanned, Tables, pack_i64, pack_u32
from ..state import loops
from ..state.bucket_summaries import NO_SUMMARY, TableSummary
from ..state.core import Core
from ..state.engine import NAME, VALUE
from ..state.held_tails import QUERY
from ..state.link_index import NO_LINKS, LinkIndex, TableLinks
from ..state.needs import ScanNeeds
from ..state.oldest_rows import OldRows, oldest_rows
from ..state.row_kinds import ITEM, META
from ..state.rows import ROW_HEAD_BYTES, VERSION_BYTES, prefix_end, row_head_of, rows_prefix, written_of
from ..state.sink_bounds import table_prefix
from .slices import PinnedTimeline, Slices, read_pinned

_SEEKS_PER_ANSWER = 512  # to `AskTables`
_EMPTY_PER_SEEK = 8  # buckets that cost as much as a seek
QUIET_PER_ANSWER = 65_536  # buckets that are skipped at the cost of a look-up
_QUIET_PER_SLICE = 512
ROWS_PER_ANSWER = 50_000  # rows scanned, which bounds the duration of an answer
_ANSWER_US = 2_000_000  # on a slow disk time ends an answer instead, well before the sink gives up
_TABLES_US = 100_000  # the same for `AskTables`, during which readers wait
_LOOK_ROWS = 8  # cost of examining a bucket, in rows scanned
MAX_ANSWER_BYTES = 16 << 20  # regardless of the requested limit
_PARTS_BYTES = 2 << 20  # the same for the parts of a large value, which all have one timestamp
_SEEK_ROWS = 8  # cost of a seek, in rows scanned
_ROW_BYTES = 4_096  # a larger row counts as several
_INSTANT_BYTES = 8  # length of the timestamp that an item key begins with

_Row = tuple[bytes, int, int, int, bytes]  # item key, version, written, kind, value
_KEY, _WRITTEN, _VALUE = itemgetter(0), itemgetter(2), itemgetter(4)


class _Answer:
    """Columns of a `Scanned` under construction. `summary`: as of `system_version`."""

    def __init__(
        self, bucket: int, summary: TableSummary, system_version: int, last_write_batch: int, now_us: int
    ) -> None:
        self.bucket = bucket
        self.now_us = now_us
        self.summary = summary
        self.links: TableLinks | None = None  # parsed only if they are to be sent
        self.system_version = system_version
        self.after = last_write_batch
        self.timelines: list[bytes] = []
        self.timeline_versions: list[int] = []
        self.wiped: list[int] = []
        self.erased: list[Erased] = []
        self.counts: list[int] = []
        self.kinds = bytearray()
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.versions: list[int] = []
        self.written: list[int] = []
        self.size = 0

    def add(self, pinned: PinnedTimeline, rows: list[_Row]) -> None:
        """Add the eligible rows of one timeline; none if it is reported only because it was wiped."""
        self.after = max(self.after, pinned.last_write_batch)
        if rows:
            keys, versions, written, kinds, values = zip(*rows, strict=True)
            self.kinds.extend(kinds)
            self.keys += keys
            self.values += values
            self.versions += versions
            self.written += written
            self.size += sum(map(len, keys)) + sum(map(len, values)) + 32 * len(rows)
        if pinned.deleted_spans:
            self.erased.append(Erased(len(self.timelines), pinned.deleted_spans))
        self.timelines.append(pinned.key)
        self.timeline_versions.append(pinned.version)
        self.wiped.append(pinned.wiped)
        self.counts.append(len(rows))

    def message(self, next_bucket: int, next_cursor: bytes, *, with_links: bool = False) -> Scanned:
        known = self.links or NO_LINKS
        links = known.encoded() if with_links else []
        are_left_out = len(links) < len(known.links)
        return Scanned(
            self.bucket,
            self.timelines,
            pack_i64(self.timeline_versions),
            pack_i64(self.wiped),
            pack_u32(self.counts),
            bytes(self.kinds),
            self.keys,
            self.values,
            pack_i64(self.versions),
            pack_i64(self.written),
            [] if are_left_out else links,
            self.system_version,
            self.summary.horizon,
            next_bucket,
            next_cursor,
            self.now_us,
            self.erased,
            are_left_out,
        )


class SinkScans:
    """Answers of one replica to the sink."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self.core = core
        self.links = links

    def slices(self, message: Scan, owned: Sequence[int]) -> Slices[tuple[Scanned, int]]:
        """Return the work in the next bucket that has any, and the engine batch that must be durable first."""
        work = _Work(self.core.settings.slice_rows, self.core.wall_us)
        at = bisect_left(owned, message.bucket)
        if at == len(owned):
            return self._stop_before(-1)
        skip = _Skip(self.core, message)
        cursor = message.cursor if owned[at] == message.bucket else b""
        passed = 0
        while at < len(owned):
            bucket = owned[at]
            if not cursor and skip.is_quiet(bucket):
                at += 1
                passed += 1
                if passed % _QUIET_PER_SLICE == 0:
                    if passed >= QUIET_PER_ANSWER and at < len(owned):
                        break
                    yield
                continue
            if work.is_enough:
                break
            answer, rest = yield from self._scan_bucket(bucket, message, cursor, work)
            cursor = b""
            at += 1
            if answer is not None:
                self.core.counters.add("quiet_buckets", passed)
                following = bucket if rest else owned[at] if at < len(owned) else -1
                return answer.message(following, rest, with_links=message.with_links), answer.after
        self.core.counters.add("quiet_buckets", passed)
        return self._stop_before(owned[at] if at < len(owned) else -1)

    def tables(self, message: AskTables, owned: Sequence[int]) -> Tables:
        """Return the tables that have rows or blocks in the next buckets; costs one seek per table of a bucket.

        Tables that are not asked for are skipped, any number of them by one seek.
        """
        only = sorted([bytes((len(name),)) + name for name in message.only])  # as in the keys of rows
        names: set[bytes] = set()
        known: set[bytes] = set()  # have a horizon or links
        first = bisect_left(owned, message.bucket)
        ends_us = self.core.wall_us() + _TABLES_US
        kind, seeks, end, row = META if message.ever else ITEM, 0, b"", None
        for passed, bucket in enumerate(islice(owned, first, None)):
            if seeks + passed // _EMPTY_PER_SEEK >= _SEEKS_PER_ANSWER or (passed and self.core.wall_us() > ends_us):
                return Tables(sorted(names), bucket, sorted(known - names))
            if bucket in self.core.summaries.stale:
                self.links.summary(bucket, b"")
            prefix = kind + bucket_prefix(bucket)
            at = prefix + b"\x01"  # after the system timeline, whose table has an empty name
            if at > end:
                # A seek may pass the evicted rows of all its buckets. These are spread evenly, so it takes a fraction
                # of the time so far.
                end = kind + bucket_prefix(bucket + passed // 4 + 1)
                row = next((seek := self.core.engine.seeker(end))(at), None)
            while row is not None:  # which is the first from some earlier place on: buckets before it are empty
                if row[NAME] < at:
                    row, seeks = next(seek(at), None), seeks + 1
                if row is None or not row[NAME].startswith(prefix):
                    break
                name_end = len(prefix) + 1 + row[NAME][len(prefix)]
                found = row[NAME][len(prefix) : name_end]
                if not only or found in only:
                    names.add(found[1:])
                if not only:
                    at = prefix_end(prefix + found)
                elif found < only[-1]:
                    at = prefix + only[bisect_right(only, found)]
                else:
                    break
            for table in self.core.summaries.tables_of(bucket):
                if not only or table in message.only:
                    known.add(table)
                    if table not in names and self._has_blocks(bucket, table):
                        names.add(table)
        return Tables(sorted(names), -1, sorted(known - names))

    def _has_blocks(self, bucket: int, table: bytes) -> bool:
        has_links = self.links.summary(bucket, table).first != MAX_TIMESTAMP
        return has_links and any(link.blocks for link in self.links.of_table(bucket, table).links)

    def _begin(self, bucket: int, table: bytes) -> _Answer:
        system = self.core.timelines.of(system_timeline(bucket))
        return _Answer(
            bucket,
            self.links.summary(bucket, table),
            system.chosen,
            system.last_write_batch,
            self.core.deletion_time_us(),
        )

    def _stop_before(self, bucket: int) -> tuple[Scanned, int]:
        """Return an empty answer that continues at `bucket`, since the scan limit is reached; -1: nothing is left."""
        return _Answer(bucket, NO_SUMMARY, 0, 0, self.core.deletion_time_us()).message(bucket, b""), 0

    def _scan_bucket(
        self, bucket: int, message: Scan, cursor: bytes, work: _Work
    ) -> Slices[tuple[_Answer | None, bytes]]:
        """Return the bucket's timelines to report, from `cursor` on, and where to continue, b"" at the end.

        The answer is None if the bucket has nothing for the sink.
        """
        answer, rest, oldest = yield from self._gather(bucket, message, cursor, work)
        if not answer.timelines:
            if self.core.timelines.of(system_timeline(bucket)).chosen != answer.system_version:
                answer = self._begin(bucket, message.table)
            if not cursor and not self._is_due(message, answer.summary, oldest):
                return None, b""
        if answer.links is None:
            answer.links = self.links.of_table(bucket, message.table)
        return answer, rest

    @staticmethod
    def _is_due(message: Scan, summary: TableSummary, oldest: int) -> bool:
        """Return whether a bucket with nothing to sink is answered, given the least timestamp of its rows."""
        if message.all_links and summary.first != MAX_TIMESTAMP:
            return True
        may_step = summary.horizon <= message.expire_before - message.expire_step
        return may_step and min(oldest, summary.first) < message.expire_before

    def _gather(self, bucket: int, message: Scan, cursor: bytes, work: _Work) -> Slices[tuple[_Answer, bytes, int]]:
        """Return what to report of a bucket, where to continue, and the least timestamp of its rows."""
        work.done(_LOOK_ROWS)
        answer = self._begin(bucket, message.table)
        limit_bytes = min(message.limit_bytes, MAX_ANSWER_BYTES)
        walk = _Walk(self, bucket, message, cursor, answer.summary)
        while True:
            yield from walk.take_short(answer, limit_bytes, work)
            key = yield from walk.next(work)
            if key is None:
                if not answer.timelines:
                    walk.end()
                return answer, b"", walk.oldest
            if answer.timelines and (answer.size >= limit_bytes or work.is_enough):
                return answer, key, walk.oldest
            if self.core.quarantine.covers(key):  # the others have to sink all the same
                walk.leave_out(key)
                continue
            self.core.isolation.subject = key
            timeline = _Timeline(self, key, message, answer.summary.horizon, work)
            timeline.in_parts = bool(cursor or answer.timelines)  # otherwise all is scanned, which gives a bound
            pinned, rows = yield from read_pinned(timeline.read)
            self.core.tails.release(key, QUERY, pinned.version)
            self.core.isolation.subject = b""
            if pinned.system_version != answer.system_version:  # a link was chosen since the answer began
                if answer.timelines:
                    return answer, key, walk.oldest
                answer = self._begin(bucket, message.table)
                continue
            if rows or timeline.rest or walk.is_listed(key):
                if answer.links is None:
                    answer.links = self.links.of_table(bucket, message.table)
                answer.add(pinned, rows)
            if timeline.rest:
                return answer, key + timeline.rest, walk.oldest
            walk.passed(key, timeline)


class _Skip:
    """Decides which buckets are skipped at the cost of a look-up."""

    def __init__(self, core: Core, message: Scan) -> None:
        self._message = message
        self._tail = bytes((len(message.table),)) + message.table
        self._bounds, self._held = core.sink_bounds.bounds, core.wipes.held
        self._known, self._stirred = core.summaries.known, core.summaries.stale
        self._floor = timestamp_floor(message.expire_before)
        self._horizon = message.expire_before - message.expire_step  # highest horizon at which a bucket may take a step

    def is_quiet(self, bucket: int) -> bool:
        """Return whether a bucket is known to have nothing for the sink."""
        place = bucket_prefix(bucket) + self._tail
        bound, message = self._bounds.get(place), self._message
        if bound is None or message.event_before > bound.event or message.written_before > bound.written:
            return False
        if place in self._held or bucket in self._stirred:
            return False
        summary = self._known.get(place, NO_SUMMARY)
        if message.all_links and summary.first != MAX_TIMESTAMP:
            return False
        return summary.horizon > self._horizon or (
            bound.floor >= self._floor and summary.first >= message.expire_before
        )


class _Walk:
    """The timelines of a table in a bucket that must be examined, in order.

    These are the ones with a row that is old enough, and those that are listed even without one: if they were wiped
    while blocks still hold their rows, or if the request asks for every timeline.
    `oldest`: least timestamp of the rows of the timelines passed so far.
    """

    def __init__(self, scans: SinkScans, bucket: int, message: Scan, cursor: bytes, summary: TableSummary) -> None:
        self._core, self._links = scans.core, scans.links
        self._message = message
        place = self._place = table_prefix(bucket_prefix(bucket), message.table)
        self._at = max(ITEM + cursor, ITEM + place)
        self._end = prefix_end(ITEM + place)
        self._ahead = ScanNeeds(self._core.upcoming, self._core.engine, place, timestamp_floor(message.event_before))
        self._listed_at = cursor
        self._listed: bytes | None = None
        sink_bounds = self._core.sink_bounds
        self.oldest = self._event = self._written = self._first = MAX_TIMESTAMP
        may_step = summary.horizon <= message.expire_before - message.expire_step
        is_old = may_step and sink_bounds.may_be_below(place, timestamp_floor(message.expire_before))
        self._covered = sink_bounds.covers(place, message.event_before, message.written_before) and not is_old
        self._covered |= message.event_before == message.written_before == MIN_TIMESTAMP
        self._scan = 0 if cursor or self._covered else sink_bounds.begin(place)

    def take_short(self, answer: _Answer, limit_bytes: int, work: _Work) -> Slices[None]:
        """Add timelines with few old rows to the answer, many in a slice. Stop before anything that `next` must see."""
        core, stop = self._core, timestamp_floor(self._message.event_before)
        low = timestamp_floor(max(answer.summary.horizon, MIN_TIMESTAMP + 1))
        while not self._covered and self._at < self._end and not self._message.every_timeline:
            if answer.timelines and (answer.size >= limit_bytes or work.is_enough):
                return
            yield from self._ahead.before(self._at[1:])
            system = core.timelines.of(system_timeline(answer.bucket))
            if self._place in core.wipes.held or system.chosen != answer.system_version:
                return
            some = oldest_rows(core, self._place, self._at, stop, self._ahead.until, load=True)
            if some.young:
                young = split_item_key(some.young[:-VERSION_BYTES])[0]
                self._event, self.oldest = min(self._event, young), min(self.oldest, young)
            following, is_stuck = some.following or self._end, some.is_stuck
            for old in some.found:
                if answer.size + sum([len(name) + len(row) for name, row in old.rows]) >= limit_bytes:
                    following, is_stuck = max(self._at, rows_prefix(old.timeline.key)), True
                    break
                core.isolation.subject = old.timeline.key
                rows = self._eligible(old, low)
                core.isolation.subject = b""
                if rows:
                    if answer.links is None:
                        answer.links = self._links.of_table(answer.bucket, self._message.table)
                    answer.add(PinnedTimeline(core, old.timeline, system, old.timeline.chosen), rows)
                    self._listed_at = old.timeline.key + b"\x00"
            self._at = following
            if work.done(some.cost):
                yield
            if is_stuck:
                return

    def _eligible(self, old: OldRows, low: bytes) -> list[_Row]:
        """Return what `_Timeline.read` would, from the item key `low` on."""
        prefix = rows_prefix(old.timeline.key)
        stored = old.rows[bisect_left(old.rows, (prefix + low,)) :]
        newest, open_written = _newest_rows(stored, len(prefix), old.timeline.chosen)
        self._written = min(self._written, open_written)
        eligible = [row for row in newest if _WRITTEN(row) < self._message.written_before]
        if not eligible:  # else the scan gives no bound
            self._written = min([self._written, *map(_WRITTEN, newest)])
            self.oldest = min(self.oldest, timestamp_in(old.rows[0][NAME], old.timeline.key))
        return eligible

    def next(self, work: _Work) -> Slices[bytes | None]:
        """Return the next timeline, None at the end. It stays the same until `passed` is called."""
        with_rows = None if self._covered else (yield from self._next_with_rows(work))
        if self._message.every_timeline:
            if work.done(2 * _SEEK_ROWS):
                yield
            metas = self._core.engine.scan(META + max(self._listed_at, self._place), prefix_end(META + self._place))
            self._listed = next((name[1:] for name, _ in metas), None)
        else:
            self._listed = self._core.wipes.next(self._place, self._listed_at)
        keys = [key for key in (self._listed, with_rows) if key is not None]
        return min(keys, default=None)

    def _next_with_rows(self, work: _Work) -> Slices[bytes | None]:
        prefix = len(self._place) + 1
        while True:
            if work.done(_SEEK_ROWS):  # most of a bucket's thousands of timelines may be young
                yield
            yield from self._ahead.before(self._at[1:])
            row = next(iter(self._core.engine.scan(self._at, self._end)), None)
            if row is None:
                return None
            work.add_row(row[VALUE])
            key = row[NAME][1 : prefix + 1 + row[NAME][prefix]]
            first = timestamp_in(row[NAME], key)
            if first < self._message.event_before:
                self._first = first
                return key
            self._event, self.oldest = min(self._event, first), min(self.oldest, first)  # its other rows are younger
            self._at = prefix_end(rows_prefix(key))

    def is_listed(self, key: bytes) -> bool:
        """Return whether a timeline is listed even without eligible rows."""
        return key == self._listed

    def passed(self, key: bytes, timeline: _Timeline) -> None:
        """Advance past a timeline."""
        self._listed_at = key + b"\x00"
        self._at = max(self._at, prefix_end(rows_prefix(key)))
        young = timeline.next_timestamp()
        self._event, self._written = min(self._event, young), min(self._written, timeline.written)
        self.oldest = min(self.oldest, young, self._first)
        self._first = MAX_TIMESTAMP

    def leave_out(self, key: bytes) -> None:
        """Advance past a timeline that was not read. Such a scan gives no bound."""
        self._listed_at = key + b"\x00"
        self._at = max(self._at, prefix_end(rows_prefix(key)))
        self._scan = 0

    def end(self) -> None:
        """Record that everything was scanned and nothing may sink."""
        if self._scan:
            self._core.sink_bounds.end(self._place, self._scan, self._event, self._written, self.oldest)


class _Work:
    """Counts rows, so that a slice ends after `slice_rows` of them."""

    def __init__(self, slice_rows: int, wall_us: Callable[[], int]) -> None:
        self._seen = 0
        self._slice_rows = slice_rows
        self._since = 0
        self._wall_us = wall_us
        self._ends_us = wall_us() + _ANSWER_US

    @property
    def is_enough(self) -> bool:
        """Whether the answer should end; never before anything was scanned."""
        return self._seen >= ROWS_PER_ANSWER or (self._seen > 0 and self._wall_us() > self._ends_us)

    def add_row(self, row: bytes) -> None:
        """Count the bytes of a row that a seek has read."""
        self._since += len(row) // _ROW_BYTES

    def done(self, rows: int) -> bool:
        """Count scanned rows. Return whether the slice should end."""
        self._seen += rows
        self._since += rows
        if self._since < self._slice_rows:
            return False
        self._since = 0
        return True


class _Timeline:
    """The eligible rows of one timeline.

    Rows below `horizon` have expired. Rows at the first instant of all never sink, since links cannot represent it.

    `written`: least write time of a row that is old enough, but not eligible. `rest`: start of the item keys that are
    left for another answer, between two instants unless one is too large; b"" if there are none. `in_parts`: the answer
    may also end there when many rows were scanned and none is eligible.
    """

    def __init__(self, scans: SinkScans, key: bytes, message: Scan, horizon: int, work: _Work) -> None:
        self._core = scans.core
        self._key = key
        self._message = message
        self._low = timestamp_floor(max(horizon, MIN_TIMESTAMP + 1))
        if message.cursor.startswith(key):  # an earlier answer contained the beginning
            self._low = max(self._low, message.cursor[len(key) :])
        self._work = work
        self.written = MAX_TIMESTAMP
        self.rest = b""
        self.in_parts = False

    def next_timestamp(self) -> int:
        """Return the timestamp of the oldest item that is too young, MAX_TIMESTAMP without one."""
        prefix = rows_prefix(self._key)
        low = prefix + timestamp_floor(self._message.event_before)
        row = next(iter(self._core.engine.scan(low, prefix_end(prefix))), None)
        return MAX_TIMESTAMP if row is None else timestamp_in(row[NAME], self._key)

    def read(self, whole: bool) -> Slices[tuple[PinnedTimeline, list[_Row]] | None]:
        """Return the rows, oldest item first, and the version they are of; None if rows of it may have been removed."""
        core, message = self._core, self._message
        timeline = core.timelines.of(self._key)
        system = core.timelines.of(system_timeline(int.from_bytes(self._key[:4], "big")))
        pinned = PinnedTimeline(core, timeline, system, timeline.chosen)
        prefix = rows_prefix(self._key)
        newest = _Newest(prefix, pinned.version)
        found: list[_Row] = []
        size = seen = 0
        last = b""
        most = min(message.limit_bytes, MAX_ANSWER_BYTES)
        of_instant = max(most, _PARTS_BYTES) if is_parts_table(message.table) else MAX_ANSWER_BYTES
        low, high = prefix + self._low, prefix + timestamp_floor(message.event_before)
        # In parts even if `whole`: without interruption, the version always holds.
        for part in chain(pinned.rows(low, max(low, high), whole=False), [[]]):
            if part is None:
                return None
            rows = newest.of(part) if part else newest.last()
            more = sum(map(len, map(_KEY, rows))) + sum(map(len, map(_VALUE, rows)))
            is_within = size + more < most and seen < ROWS_PER_ANSWER
            if rows and is_within and max(map(_WRITTEN, rows)) < message.written_before:  # the common case
                found += rows
                size, last, rows = size + more, _KEY(rows[-1]), []
            for row in rows:
                key, _, written, _, value = row
                is_enough = size >= most or (seen >= ROWS_PER_ANSWER and (found or self.in_parts))
                if is_enough and last and key[:_INSTANT_BYTES] != last[:_INSTANT_BYTES]:
                    self.rest = key[:_INSTANT_BYTES]
                    return pinned, found
                if size >= of_instant:  # one instant may have more than a message holds
                    self.rest = key
                    return pinned, found
                last = key
                if written < message.written_before:
                    found.append(row)
                    size += len(key) + len(value)
                else:
                    self.written = min(self.written, written)
            cost = core.settings.slice_rows if pinned.has_more else len(part) + more // _ROW_BYTES
            seen += cost
            if self._work.done(cost) and not whole:
                core.tails.hold(core.timelines.read_only(self._key), QUERY, pinned.version)
                yield
        self.written = min(self.written, newest.open_written)
        return pinned, found


class _Newest:
    """The newest row of each item as of a version, from rows ordered by item, then oldest version first."""

    def __init__(self, prefix: bytes, version: int) -> None:
        self._start = len(prefix)
        self._version = version
        self._known: list[_Row] = []  # the last row so far, if any: the next part may have a newer one of its item
        self.open_written = MAX_TIMESTAMP  # least write time of a row of a later version

    def of(self, part: list[tuple[bytes, bytes]]) -> list[_Row]:
        """Return the rows that are known to be the newest ones, given the next engine rows."""
        rows, open_written = _newest_rows(part, self._start, self._version)
        self.open_written = min(self.open_written, open_written)
        if self._known and not (rows and _KEY(rows[0]) == _KEY(self._known[0])):
            rows[:0] = self._known
        self._known = rows[-1:]
        return rows[:-1]

    def last(self) -> list[_Row]:
        """Return the last row, if any, when there are no more engine rows."""
        rows, self._known = self._known, []
        return rows


def _newest_rows(stored: list[tuple[bytes, bytes]], key_at: int, version: int) -> tuple[list[_Row], int]:
    """Return the newest row of each item as of a version, and the least write time of a row of a later one."""
    newest, later = loops.newest_rows(stored, key_at, version)
    rows = [
        (name[key_at:-VERSION_BYTES], int.from_bytes(name[-VERSION_BYTES:]), *row_head_of(row), row[ROW_HEAD_BYTES:])
        for name, row in newest
    ]
    return rows, min([written_of(row) for _, row in later]) if later else MAX_TIMESTAMP


def timestamp_in(name: bytes, timeline: bytes) -> int:
    """Return the timestamp of the item in the name of a row."""
    return split_item_key(name[1 + len(timeline) : -VERSION_BYTES])[0]
