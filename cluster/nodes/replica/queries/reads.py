"""A replica's answers to readers: versions, deltas, ranges and points, all from one instant.

A single replica never knows whether its version is the newest: that takes a majority, which the reader asks. It only
reports what it has: `chosen`, whether entry chosen+1 is open here, and data as of `chosen`. Rows, links, horizon and
`wiped` of one answer are consistent with each other, because a step of the replica is never interrupted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from itertools import islice

from ....errors import InvalidRequest, TooLarge
from ....model.keys import (
    MIN_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    split_timeline,
    system_timeline,
    table_in,
    timestamp_floor,
)
from ....model.messages import (
    DELETE,
    DELTA,
    ERASE,
    FORWARD,
    NO_BALLOT,
    POINT,
    PUT,
    RANGE,
    SAME,
    WIPE,
    AskChosen,
    AskSame,
    AskVersions,
    ChangesSince,
    Check,
    Checked,
    ChosenList,
    Erased,
    Links,
    Open,
    Same,
    Versions,
    boot_id_of,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ..paxos.acceptor import Acceptor
from ..state import loops
from ..state.bucket_summaries import NO_SUMMARY
from ..state.core import Core
from ..state.hidden_spans import LARGE_ROW_BYTES, AscendingScan, DescendingScan, note_deleted
from ..state.jumps import open_jump
from ..state.link_index import NO_LINKS, LinkIndex, OwnerLinks
from ..state.loops import ANSWER_ROW_BYTES
from ..state.row_kinds import META, end_of
from ..state.rows import (
    TIMESTAMP_BYTES,
    VERSION_BYTES,
    chosen_in,
    decode_record,
    decode_row,
    end_of_rows,
    keys_with_rows,
    kind_of,
    log_key,
    row_key,
    rows_prefix,
    version_of,
)
from ..state.sink_bounds import table_prefix, table_prefix_of
from ..state.timeline import Timeline
from ..state.version_cache import DIGEST_BYTES, DIRTY
from .long_scans import LONG_SCAN_ROWS, long_scan_down
from .timeline_blocks import TimelineBlocks

# In a timeline of up to this many versions, an item is looked up under each version. A scan reads a block from every
# level of RocksDB, while Bloom filters lead a lookup to the one file that has the row.
MAX_PROBED_VERSIONS = 8


class CheckAnswer:
    """Columns of a `Checked` under construction."""

    def __init__(self) -> None:
        self.chosen: list[int] = []
        self.opens: list[Open] = []
        self.payloads = bytearray()
        self.counts: list[int] = []
        self.kinds = bytearray()
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.versions: list[int] = []
        self.written: list[int] = []
        self.wiped: list[int] = []
        self.horizons: list[int] = []
        self.floors: list[bytes] = []
        self.links: list[Links] = []
        self.erased: list[Erased] = []
        self.size = 0
        self.after = 0

    def add_row(self, key: bytes, version: int, written: int, kind: int, value: bytes) -> None:
        self.kinds.append(kind)
        self.keys.append(key)
        self.values.append(value)
        self.versions.append(version)
        self.written.append(written)
        self.size += len(key) + len(value) + ANSWER_ROW_BYTES

    def drop_tombstones(self, start: int) -> None:
        """Remove the tombstones among the rows from index `start` on."""
        kept = [at for at in range(start, len(self.keys)) if self.kinds[at] != DELETE]
        self.kinds[start:] = bytes([self.kinds[at] for at in kept])
        self.keys[start:] = [self.keys[at] for at in kept]
        self.values[start:] = [self.values[at] for at in kept]
        self.versions[start:] = [self.versions[at] for at in kept]
        self.written[start:] = [self.written[at] for at in kept]

    def add_nothing(self, want: int) -> None:
        """Answer that this replica can provide neither a vote nor data."""
        self.chosen.append(-1)
        self.payloads.append(want if want in (POINT, FORWARD) else RANGE)
        self.counts.append(0)
        self.wiped.append(0)
        self.horizons.append(MIN_TIMESTAMP)
        self.floors.append(b"")

    def message(self, incarnations: list[int], horizon_hash: int) -> Checked:
        return Checked(
            pack_i64(self.chosen),
            self.opens,
            bytes(self.payloads),
            pack_u32(self.counts),
            bytes(self.kinds),
            self.keys,
            self.values,
            pack_i64(self.versions),
            pack_i64(self.written),
            pack_i64(self.wiped),
            pack_i64(self.horizons),
            self.floors,
            self.links,
            incarnations,
            horizon_hash,
            self.erased,
        )


RANGE_BYTES = 4 << 20  # limit of a range, which a slow node must be able to send before the reader times out
MAX_HIDDEN_ROWS = 2_000  # deleted and superseded rows that a range skips before it ends early


def add_newest(
    core: Core,
    answer: CheckAnswer,
    timeline: Timeline,
    is_linked: Callable[[bytes, bytes], bool],
    span: tuple[bytes, bytes],
    limit: int,
) -> bytes:
    """Append visible rows, tombstones included, newest first, until there are `limit` live ones.

    In most timelines each row is a live item of its own; these are taken in one short loop. From the first row of
    another kind on, the scan also handles open entries, replaced items and deletions, at three times the work for a
    row.

    Return the lowest key that was scanned if the range ends early, b"" if it is whole. `span`: the range begins below
    the first key, and ends at the second one (b"" = no bound). `is_linked`: whether blocks may hold items between two
    keys.
    """
    start = len(answer.keys)
    floor = _plain_rows(core, answer, timeline, span, limit)
    return _other_rows(core, answer, start, timeline, is_linked, span, limit) if floor is None else floor


def _names_of(prefix: bytes, span: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
    """Return the range of the names of a timeline's rows in a span as in `add_newest`."""
    before, stop = span
    return end_of_rows(prefix, stop) if stop else prefix, end_of_rows(prefix, before)


def _plain_rows(
    core: Core, answer: CheckAnswer, timeline: Timeline, span: tuple[bytes, bytes], limit: int
) -> bytes | None:
    """Do the same as `add_newest` for as long as each row is a live item of its own; return None at any other."""
    prefix = rows_prefix(timeline.key)
    low, high = _names_of(prefix, span)
    if low >= high:
        return b""
    is_long = limit >= LONG_SCAN_ROWS and not core.upcoming.is_slow  # threads read only what a scan downwards needs
    rows = long_scan_down(core.engine, prefix, low, high) if is_long else core.engine.scan(low, high, reverse=True)
    columns, start = (answer.keys, answer.values, answer.versions, answer.written), len(answer.keys)
    room = RANGE_BYTES - answer.size
    floor, size = loops.plain_rows(rows, len(prefix), timeline.cleared, timeline.chosen, limit, room, *columns)
    answer.kinds += bytes((PUT,)) * (len(answer.keys) - start)
    answer.size += size
    return floor


def _other_rows(
    core: Core,
    answer: CheckAnswer,
    start: int,
    timeline: Timeline,
    is_linked: Callable[[bytes, bytes], bool],
    span: tuple[bytes, bytes],
    limit: int,
) -> bytes:
    """Do the rest of `add_newest`, whatever the rows are. The answer has its live items from index `start` on."""
    before, stop = span
    live = len(answer.keys) - start
    last = answer.keys[-1] if live else b""
    floor = b""
    most = limit + MAX_HIDDEN_ROWS
    walk = DescendingScan(core.engine, core.sink_bounds.hidden, timeline, last or before, is_linked, stop)
    for seen, (key, version, row) in enumerate(walk.rows(), live):
        most -= len(row) // LARGE_ROW_BYTES
        if not loops.is_newest(key, version, timeline.chosen, last):
            continue  # not chosen yet, or superseded: a key's versions come newest first
        if live >= limit or (live and answer.size >= RANGE_BYTES) or (last and seen >= most):
            floor = last
            if live < limit and timeline.hides(key, version):
                note_deleted(core.engine, core.sink_bounds.hidden, timeline, key)
            break
        last = key
        if timeline.hides(key, version):
            continue
        written, kind, value = decode_row(row)
        answer.add_row(key, version, written, kind, value)
        if kind != DELETE:
            live += 1
            walk.sees(key)
    walk.end(is_whole=not floor)
    return floor


MAX_ANSWER_BYTES = 16 << 20  # for one timeline; twice as much for a whole message
ROWS_AT_ONCE = 128
_FIRST_ROWS = 16
RECORDS_BY_KEY = 4
MAX_CHANGED_PAGES, MAX_CHANGED_ENTRIES = 64, 8  # in the answer to a revalidation, and for each of these
MAX_DELTA_ITEMS = 2_000
CHOSEN_PER_ANSWER = 500  # a millisecond, which clients wait for


class Reads:
    """Answers of one replica to readers, and to peers that compare their contents."""

    def __init__(self, core: Core, acceptor: Acceptor, links: LinkIndex) -> None:
        self.core = core
        self.acceptor = acceptor
        self.links = links
        self._doubted: set[int] = set()  # buckets whose horizon was reported to a reader as unknown

    # ---- versions

    def same(self, message: AskSame) -> tuple[Same, int]:
        """Answer from memory alone, with what is durable: so there is no engine batch to wait for."""
        core = self.core
        others = core.versions.others(message.digests, message.versions)
        core.counters.totals["same_questions"] += len(message.versions) // 8
        core.counters.totals["same_others"] += len(others)
        changes: list[ChangesSince] = []
        if others and message.with_changes and core.versions.served is None:
            first = others[:MAX_CHANGED_PAGES]
            others[:MAX_CHANGED_PAGES] = [at for at in first if not self._confirms_recent(message, at, changes)]
        return Same(pack_u32(others) if others else b"", core.summaries.horizon_hash, core.incarnations(), changes), 0

    def _confirms_recent(self, message: AskSame, index: int, changes: list[ChangesSince]) -> bool:
        """Return whether this replica has accepted nothing after the reader's version; if it has, add to `changes`.

        Only for a timeline that was written lately. The reader knows that its version was chosen, so it may still be
        the open entry here.
        """
        core, recent = self.core, self.core.versions.recent
        digest = message.digests[DIGEST_BYTES * index : DIGEST_BYTES * (index + 1)]
        (asked,) = unpack_i64(message.versions[8 * index : 8 * (index + 1)])
        known = recent.get((digest, asked + 1)) or recent.get((digest, asked))
        timeline = None if known is None else core.timelines.peek(known.timeline)
        if timeline is None or timeline.last_write_batch > core.durable or timeline.repairing or timeline.learned:
            return False
        if bucket_of(timeline.key) not in core.owned or core.quarantine.covers(timeline.key):
            return False
        ballot = None if timeline.accepted == NO_BALLOT else timeline.accepted
        if ballot is not None and open_jump(timeline):
            return False
        last = timeline.chosen + (ballot is not None)
        if not max(timeline.floor, last - MAX_CHANGED_ENTRIES) <= asked < last:
            return asked == last
        keys, kinds, values, versions, written = list[bytes](), b"", list[bytes](), list[int](), list[int]()
        for number in range(asked + 1, last + 1):
            if (entry := recent.get((digest, number))) is None:
                return False
            keys += entry.keys
            kinds += entry.kinds
            values += entry.values
            versions += [number] * len(entry.keys)
            written += [entry.written] * len(entry.keys)
        rows = keys, kinds, values, versions, written
        changes.append(ChangesSince(timeline.key, digest, asked, timeline.chosen, ballot, rows))
        return False

    def versions(self, message: AskVersions, foreign: Set[int] = frozenset()) -> tuple[Versions, int]:
        """Return the answer, and the engine batch that must be durable before it is sent.

        `foreign`: indices of timelines that another group serves; this replica has no vote about them.
        """
        absent = [key for key in message.timelines if not self.core.timelines.holds(key)]
        cached = dict(zip(absent, self.core.versions.look_up(absent), strict=True)) if absent else {}
        self.core.timelines.load([key for key, version in cached.items() if version == DIRTY])
        chosen: list[int] = []
        opens: list[Open] = []
        after = 0
        horizons, unsure = self._horizons(message.timelines, message.table)
        for index, key in enumerate(message.timelines):
            version = cached.get(key, DIRTY)
            if index in foreign:
                chosen.append(-1)
                continue
            if version != DIRTY:
                chosen.append(version)
                continue
            self.core.isolation.subject = key
            timeline = self.core.timelines.of(key)
            self.core.versions.missed(timeline)
            chosen.append(timeline.chosen)
            if timeline.accepted != NO_BALLOT:
                opens.append(_open(index, timeline))
            after = max(after, timeline.last_write_batch)
        self.core.isolation.subject = b""
        self.core.counters.add("version_questions", len(chosen))
        rest = pack_i64(horizons) if horizons else b"", pack_u32(unsure), self.core.summaries.horizon_hash
        return Versions(pack_i64(chosen), opens, self.core.incarnations(), *rest), after

    def _horizons(self, timelines: list[bytes], of_table: bytes) -> tuple[list[int], list[int]]:
        """Return the timelines' horizons, empty if no table has any, and the indices of those in doubt."""
        summaries = self.core.summaries
        if not summaries.has_horizons and not summaries.stale:
            return [], []
        horizons: list[int] = []
        unsure: list[int] = []
        for index, key in enumerate(timelines):
            bucket = bucket_of(key)
            if bucket in summaries.stale:
                table = of_table or table_in(key)
                if self._is_in_doubt(bucket, table):
                    unsure.append(index)
                horizons.append(self.links.summary(bucket, table).horizon)
            else:
                place = table_prefix(bucket_prefix(bucket), of_table) if of_table else table_prefix_of(key)
                horizons.append(summaries.known.get(place, NO_SUMMARY).horizon)
        return horizons if max(horizons, default=MIN_TIMESTAMP) > MIN_TIMESTAMP else [], unsure

    def _is_in_doubt(self, bucket: int, table: bytes) -> bool:
        """Return whether this replica cannot determine the horizon; if so, note the bucket for `doubts`."""
        if not self.core.summaries.in_doubt(bucket, table):
            return False
        self.core.counters.add("horizons_in_doubt")
        self._doubted.add(bucket)
        return True

    def doubts(self, now: float) -> list[Timeline]:
        """Return system timelines to settle: those whose horizon has been reported as in doubt for a while."""
        doubted, self._doubted = self._doubted, set()
        late = [bucket for bucket in sorted(doubted) if self.core.summaries.doubted(bucket, now)]
        return [self.core.timelines.of(system_timeline(bucket)) for bucket in late]

    def chosen_list(self, message: AskChosen, owned: Set[int]) -> ChosenList:
        """Return how far this replica has applied the timelines of `owned` buckets, from (bucket, cursor) on."""
        self.core.meta_rows.save_all()
        names: list[bytes] = []
        chosen: list[int] = []
        start = META + (message.cursor or bucket_prefix(max(message.bucket, 0)))
        for seen, (name, row) in enumerate(self.core.engine.scan(start, end_of(META))):
            if seen >= CHOSEN_PER_ANSWER:
                return ChosenList(names, pack_i64(chosen), bucket_of(name[1:]), name[1:])
            if bucket_of(name[1:]) in owned:
                names.append(name[1:])
                chosen.append(chosen_in(row))
        return ChosenList(names, pack_i64(chosen), -1, b"")

    # ---- data

    def check(self, message: Check, now: float, foreign: Set[int] = frozenset()) -> tuple[Checked, int]:
        """Return the answer, and the engine batch that must be durable before it is sent. `foreign`: as above."""
        answer = CheckAnswer()
        have = unpack_i64(message.have)
        limits = unpack_u32(message.limits)
        if not len(message.timelines) == len(have) == len(limits) == len(message.wants) == len(message.bounds):
            raise InvalidRequest("malformed Check: its columns differ in length")
        stops = message.stops or [b""] * len(have)
        if len(stops) != len(have) or any(0 < len(stop) < TIMESTAMP_BYTES for stop in stops):
            raise InvalidRequest("malformed Check: a stop that is not an item key, or too few of them")
        for want, bound in zip(message.wants, message.bounds, strict=True):
            if len(bound) < TIMESTAMP_BYTES and (bound or want == POINT):
                raise InvalidRequest(f"malformed Check: bound {bound!r} is not an item key")
        proofs = {known.index: known for known in message.known}
        self.core.timelines.load(message.timelines)  # in bulk: one by one, as below, is slower
        asked: list[Timeline] = []
        for index, key in enumerate(message.timelines):
            if index in foreign:
                answer.add_nothing(message.wants[index])
                continue
            if not asked or key != asked[-1].key or index in proofs:  # the rows of one timeline follow each other
                self.core.isolation.subject = key
                asked.append(timeline := self.core.timelines.of(key))
                if index in proofs:
                    self.acceptor.try_choose(timeline, proofs[index].entry, proofs[index].ballot)
                if timeline.last_write_batch > answer.after:
                    answer.after = timeline.last_write_batch
                links = self.links_of(timeline, now)
                blocks = None if links is None else TimelineBlocks(links, timeline)
            if blocks is None:
                answer.add_nothing(message.wants[index])
                continue
            answer.chosen.append(timeline.chosen)
            if timeline.accepted != NO_BALLOT:
                answer.opens.append(_open(index, timeline))
            answer.wiped.append(timeline.wiped)
            before = len(answer.keys)
            span = message.bounds[index], stops[index]
            self._answer_one(answer, index, timeline, blocks, have[index], message.wants[index], span, limits[index])
            answer.counts.append(len(answer.keys) - before)
            if timeline.deleted_spans and answer.payloads[-1] not in (SAME, DELTA):
                answer.erased.append(Erased(index, timeline.deleted_spans))
            if answer.size > 2 * MAX_ANSWER_BYTES and len(have) > 1:
                # Checked before the rest is read: that many large values would fill memory, and then not fit into a
                # frame.
                raise TooLarge(
                    f"the answer to {len(have)} checks exceeds {2 * MAX_ANSWER_BYTES} bytes: request fewer timelines "
                    "or items at once",
                    limit=2 * MAX_ANSWER_BYTES,
                )
        self.core.isolation.subject = b""
        for timeline in asked:  # only now: each read of the engine would update the version cache for one of them
            self.core.versions.missed(timeline)
        self.core.counters.add("checks", len(have))
        return answer.message(self.core.incarnations(), self.core.summaries.horizon_hash), answer.after

    def links_of(self, timeline: Timeline, now: float) -> OwnerLinks | None:
        """Return the links that concern a timeline; None if this replica can't answer for it."""
        key, summaries = timeline.key, self.core.summaries
        if table_prefix_of(key) not in summaries.known and not (summaries.stale and bucket_of(key) in summaries.stale):
            return NO_LINKS  # without loading the system timeline
        bucket, table, _ = split_timeline(key)
        links = self.links.of_owner(key)
        if self._is_behind_its_links(timeline, links, now) or self._is_in_doubt(bucket, table):
            return None
        return links

    def _is_behind_its_links(self, timeline: Timeline, links: OwnerLinks, now: float) -> bool:
        """Return whether a block holds newer rows of the timeline than this replica has applied.

        If so, it also fetches from its peers. An answer would be inconsistent: old hot rows beside a block from which
        deleted items have already been removed.
        """
        version = self.core.timelines.of(system_timeline(bucket_of(timeline.key))).chosen
        if timeline.linked_at != version:
            timeline.linked, timeline.linked_at = links.needed_version(timeline.key), version
        if timeline.linked <= timeline.chosen:
            return False
        for peer in self.core.peers:
            self.acceptor.fetch(timeline, peer, now)
        return True

    def _answer_one(
        self,
        answer: CheckAnswer,
        index: int,
        timeline: Timeline,
        blocks: TimelineBlocks,
        have: int,
        want: int,
        span: tuple[bytes, bytes],
        limit: int,
    ) -> None:
        start = len(answer.versions)
        answer.horizons.append(blocks.horizon)
        if want == POINT:
            answer.payloads.append(POINT)
            answer.floors.append(b"")
            self._point(answer, index, timeline, blocks, span[0])
        elif want == FORWARD:
            answer.payloads.append(FORWARD)
            self._forward(answer, index, timeline, blocks, span, max(limit, 1))
        elif want == DELTA and have == timeline.chosen:
            answer.payloads.append(SAME)
            answer.floors.append(b"")
        elif want == DELTA and timeline.floor <= have < timeline.chosen and self._delta(answer, timeline, have):
            answer.payloads.append(DELTA)
            answer.floors.append(b"")
        else:
            answer.payloads.append(RANGE)
            span = (b"", b"") if want == DELTA else span
            self._range(answer, index, timeline, blocks, span, max(limit, 1))
        if versions := answer.versions[start:]:
            assert max(versions) <= timeline.chosen, "A reader sees an item's newest chosen row"

    def _delta(self, answer: CheckAnswer, timeline: Timeline, have: int) -> bool:
        """Append the items of entries have+1 .. chosen in log order. Return False if a range is the better answer."""
        key = timeline.key
        entries = []
        items = 0
        first = have + 1
        for number, encoded in enumerate(self._records(key, first, timeline.chosen), first):
            record = decode_record(encoded)
            items += len(record.keys)
            if items > MAX_DELTA_ITEMS:
                return False
            entries.append((number, record))
        prefix = rows_prefix(key)
        names = [
            prefix + item + number.to_bytes(8, "big")
            for number, record in entries
            for item in keys_with_rows(record.kinds, record.keys)
        ]
        found = self._rows_within(names, MAX_ANSWER_BYTES - answer.size)
        if found is None:
            return False
        rows = iter(found)
        for number, record in entries:
            for kind, item in zip(record.kinds, record.keys, strict=True):
                if kind in (WIPE, ERASE):
                    answer.add_row(item, number, record.written, kind, b"")
                    continue
                row = next(rows)
                assert row is not None, f"an item of log entry {number} is missing (floor: {timeline.floor})"
                written, _, value = decode_row(row)
                answer.add_row(item, number, written, kind, value)
        return True

    def _records(self, timeline: bytes, first: int, last: int) -> Iterator[bytes]:
        """Yield log records. A few are read by key, which costs less than opening a scan."""
        if last - first >= RECORDS_BY_KEY:
            yield from (row for _, row in self.core.engine.scan(log_key(timeline, first), log_key(timeline, last + 1)))
            return
        for row in self.core.engine.get_many([log_key(timeline, entry) for entry in range(first, last + 1)]):
            assert row is not None, f"a record of the log entries {first} to {last} is missing"
            yield row

    def _rows_within(self, names: list[bytes], limit_bytes: int) -> list[bytes | None] | None:
        """Return the rows with these names, None if their total size exceeds `limit_bytes`."""
        rows: list[bytes | None] = []
        while len(rows) < len(names):
            count = min(max(len(rows), _FIRST_ROWS), ROWS_AT_ONCE)  # few at first, since they may be large
            part = self.core.engine.get_many(names[len(rows) : len(rows) + count])
            limit_bytes -= sum(len(row) for row in part if row is not None)
            if limit_bytes < 0:
                return None
            rows += part
        return rows

    def _range(
        self,
        answer: CheckAnswer,
        index: int,
        timeline: Timeline,
        blocks: TimelineBlocks,
        span: tuple[bytes, bytes],
        limit: int,
    ) -> None:
        """Append visible rows newest first, until there are `limit` live ones, then the links that overlap them.

        `span`: the range begins below the first key, and ends at the second one at the latest (b"" = no bound).

        If there are links, tombstones are included, since blocks may hold the items that they delete. Where many items
        were deleted, the range ends early and the reader continues with another request: other requests wait during
        this one.
        """
        before, stop = span
        start = len(answer.keys)
        if before and blocks.may_reach(before) and self._has_no_rows(timeline, span):
            floor = b""
        else:
            floor = add_newest(self.core, answer, timeline, blocks.may_hold, span, limit)
        refs, floor = blocks.newest(max(floor, stop), before, limit + answer.kinds.count(DELETE, start))
        answer.floors.append(floor)
        if refs:
            answer.links.append(Links(index, refs))
        elif answer.kinds.find(DELETE, start) >= 0:
            answer.drop_tombstones(start)
        while len(answer.keys) > start and answer.keys[-1] < floor:
            for column in (answer.kinds, answer.keys, answer.values, answer.versions, answer.written):
                column.pop()

    def _has_no_rows(self, timeline: Timeline, span: tuple[bytes, bytes]) -> bool:
        """Return whether a span as in `_range` is found to be empty, as most are that begin among sunk items.

        A scan upwards shows that at a fraction of the cost: downwards it goes on through the evicted rows of others.
        """
        if self.core.upcoming.is_slow:
            return False  # threads have read only what the scan downwards needs
        low, high = _names_of(rows_prefix(timeline.key), span)
        return low >= high or next(self.core.engine.scan(low, high), None) is None

    def _forward(
        self,
        answer: CheckAnswer,
        index: int,
        timeline: Timeline,
        blocks: TimelineBlocks,
        span: tuple[bytes, bytes],
        limit: int,
    ) -> None:
        """Append the oldest visible rows of a span, until there are `limit` live ones, and the links that overlap them.

        `span`: least item key, and exclusive end (b"" = no bound). The range ends with the first block of the cold tier
        that may have visible items, and early where many items were deleted: the reader continues from there.
        """
        low, high = span
        if blocks.horizon > MIN_TIMESTAMP:
            low = max(low, timestamp_floor(blocks.horizon))  # older items have expired
        if not high or low < high:
            high = blocks.first_end(low, high)
        scan = AscendingScan(self.core.engine, self.core.sink_bounds.hidden, timeline, low, high)
        if scan.skipped and blocks.may_hold(low, scan.skipped):
            scan.skipped = b""  # blocks may hold items that were deleted there
        found: list[tuple[bytes, int, bytes]] = []
        live = size = 0
        last = b""
        for key, version, row in scan.items():
            if live >= limit or (live and size >= RANGE_BYTES) or (last and scan.seen >= limit + MAX_HIDDEN_ROWS):
                high = last + b"\x00"
                if live < limit and timeline.hides(key, version):
                    note_deleted(self.core.engine, self.core.sink_bounds.hidden, timeline, key)
                break
            last = key
            if not timeline.hides(key, version):
                found.append((key, version, row))
                size += len(row)
                if kind_of(row) != DELETE:
                    live += 1
                    scan.sees(key)
        scan.end(last)
        refs = blocks.within(low, high)
        for key, version, row in reversed(found):
            written, kind, value = decode_row(row)
            if refs or kind != DELETE:
                answer.add_row(key, version, written, kind, value)
        answer.floors.append(high)
        if refs:
            answer.links.append(Links(index, refs))

    def _newest_row(self, timeline: Timeline, key: bytes) -> tuple[int, bytes] | None:
        """Return the version and the content of an item's newest chosen row, if it has one."""
        engine = self.core.engine
        if timeline.chosen <= MAX_PROBED_VERSIONS:
            for version in range(timeline.chosen, 0, -1):
                if (row := engine.get(row_key(timeline.key, key, version))) is not None:
                    return version, row
            return None
        prefix = rows_prefix(timeline.key) + key
        end = prefix + b"\xff" * VERSION_BYTES
        # Most items have one row or none. Scanning upwards is quicker: it never meets the evicted rows of other items.
        oldest = list(islice(engine.scan(prefix, end), 2))
        for name, row in oldest if len(oldest) < 2 else engine.scan(prefix, end, reverse=True):
            version = version_of(name)
            if len(name) == len(prefix) + VERSION_BYTES and loops.is_newest(key, version, timeline.chosen, b""):
                return version, row
        return None

    def _point(self, answer: CheckAnswer, index: int, timeline: Timeline, blocks: TimelineBlocks, key: bytes) -> None:
        """Append the newest chosen row of one item; if there is none, list the blocks that may hold it."""
        if found := self._newest_row(timeline, key):
            version, row = found
            if not timeline.hides(key, version):
                answer.add_row(key, version, *decode_row(row))
                return
        refs = blocks.within(key, key + b"\x00")
        if refs:
            answer.links.append(Links(index, refs))


def _open(index: int, timeline: Timeline) -> Open:
    """Return the open entry of a timeline: a vote of this replica, or one without a round, which proves nothing."""
    is_vote = not (timeline.learned or open_jump(timeline))
    return Open(index, timeline.accepted if is_vote else (-1, boot_id_of(timeline.accepted)))
