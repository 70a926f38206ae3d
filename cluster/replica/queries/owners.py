"""A replica's lists of the timelines of one table: their versions, newest items, and how many items they have (*pure*).

Every timeline with any state has a meta row (`M`), written together with its first entry. So the meta rows of any
majority of replicas name each timeline with an acknowledged write. Meta rows are ordered by bucket, table, length of
the owner, and owner: owners with a common prefix are contiguous for each length, and everything between is skipped by
seeking. A timeline that is not in memory is described by its meta row, and is not loaded: that would evict others which
are in use.

The answer is computed in slices (`slices.py`), and bounded by the rows scanned; each timeline is of one instant.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence, Set
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ...blocks.link import Link
from ...blocks.visible import visible_blocks
from ...errors import InvalidRequest, Unavailable
from ...keys import (
    MAX_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    buckets_of,
    is_parts_table,
    main_table,
    split_item_key,
    split_timeline,
    table_in,
    timestamp_floor,
)
from ...messages import (
    DELETE,
    HAS_MORE,
    HOLDS_ROWS,
    IS_OPEN,
    IS_PURGING,
    IS_UNSURE,
    NO_BALLOT,
    PUT,
    AskOwners,
    OwnersList,
    pack_i64,
)
from ...placement.bucket_set import BucketSet, Mask
from ..state.core import Core
from ..state.engine import NAME, Engine
from ..state.link_index import LinkIndex
from ..state.row_kinds import META, end_of
from ..state.rows import (
    ROW_HEAD_BYTES,
    VERSION_BYTES,
    TimelineMeta,
    decode_record,
    log_key,
    prefix_end,
    rows_prefix,
    version_of,
)
from ..state.sink_bounds import table_prefix
from ..state.timeline import Timeline
from .slices import Slices
from .timeline_blocks import TimelineBlocks
from .visible_rows import PASSED_ROWS, VisibleRows


def flags_of_rows(rows: VisibleRows, timeline: Timeline) -> int:
    """Return `HOLDS_ROWS`, `IS_PURGING` or 0, by a timeline's first row in the storage tier."""
    first = rows.first(timeline.key)
    if first is None:
        return 0
    return HOLDS_ROWS if version_of(first[NAME]) > timeline.wiped else IS_PURGING


def is_in_blocks(links: Sequence[Link], owner: bytes, wiped: int) -> bool:
    """Return whether blocks may have rows of an owner above version `wiped`, expired ones included."""
    return any(visible_blocks(link, owner, b"", b"", wiped=wiped, deleted_spans=()) for link in reversed(links))


def last_write_us(engine: Engine, timeline: Timeline, last_record: bytes | None) -> int:
    """Return a time after which no single item of a timeline was put or deleted; 0 if that is unknown for now.

    Deletions of spans don't count: else `keep_last` would keep a timeline alive. `last_record`: that of the last
    chosen entry, if the log has it.
    """
    for row in _records_backwards(engine, timeline, last_record):
        record = decode_record(row)
        if not record.written:  # only ids, from an earlier release: the meta row gets a time when it is removed
            return 0
        if PUT in record.kinds or DELETE in record.kinds:
            return max(record.written, timeline.written)
    return timeline.written


def _records_backwards(engine: Engine, timeline: Timeline, last_record: bytes | None) -> Iterator[bytes]:
    """Yield the records of the chosen entries, newest first. The first usually suffices, and then no scan is opened."""
    if last_record is not None:
        yield last_record
    if timeline.log_low < timeline.chosen:
        low, high = log_key(timeline.key, timeline.log_low), log_key(timeline.key, timeline.chosen)
        yield from (row for _, row in engine.scan(low, high, reverse=True))


MAX_TIMELINES = 10_000  # per answer
COST_PER_ANSWER = 20_000  # in rows scanned: about 50 ms of work, so that a slow node answers in time, too
BYTES_PER_ANSWER = 16 << 20  # of rows whose items are counted
ITEMS_COUNTED = 1_000  # per timeline
ROWS_COUNTED = 2_000  # per timeline, with deleted and superseded ones
BYTES_COUNTED = 1 << 20  # per timeline
_META_ROWS_AT_ONCE = 32
_SEEKS_AT_ONCE = 50
_SEEK_ROWS = 8  # cost of a seek, in rows scanned
_LONGEST = 255  # bytes of an owner
_KIND_AT = ROW_HEAD_BYTES - 1  # of a row

_KeyedMeta = tuple[bytes, TimelineMeta]


class _Part(NamedTuple):
    """Meta rows of timelines, and the `seeks` needed to find them. `next`: where to continue, b"" at the end."""

    meta_rows: list[_KeyedMeta]
    next: bytes
    seeks: int


class OwnerLists:
    """Answers of one replica to `AskOwners`."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self._core = core
        self._links = links
        self._rows = VisibleRows(core)
        self._last_records: dict[bytes, bytes | None] = {}  # of the timelines that are being described

    def slices(self, message: AskOwners) -> Slices[tuple[OwnersList, int]]:
        """Return the answer, and the engine batch that must be durable first. Raises InvalidRequest, Unavailable."""
        if message.timelines:
            self._require(buckets_of(message.timelines))
            parts, limit = self._named(message.timelines), len(message.timelines)
        else:
            if len(message.cursor) < 4 or message.limit < 1 or len(message.buckets) > self._core.buckets // 8 + 1:
                raise InvalidRequest(
                    f"malformed AskOwners: cursor={message.cursor!r}, limit={message.limit}, {len(message.buckets)} "
                    "bytes of buckets; pass a cursor of at least 4 bytes, a limit of at least 1, and one bit a bucket"
                )
            bits = np.unpackbits(np.frombuffer(message.buckets, dtype=np.uint8), bitorder="little")
            buckets = np.flatnonzero(bits) + bucket_of(message.cursor)
            self._require(buckets)
            parts, limit = self._meta_rows(message, buckets.tolist()), min(message.limit, MAX_TIMELINES)
        describing = self._describe(parts, limit, is_brief=message.is_brief, are_neighbours=not message.timelines)
        found = yield from self._rows.in_slices(describing)
        return found

    def _require(self, buckets: npt.NDArray[np.integer]) -> None:
        """Raise Unavailable unless this replica serves all of these buckets."""
        owned = self._core.owned
        mask = owned.mask if isinstance(owned, BucketSet) else _mask_of(owned, self._core.buckets)
        if len(buckets) and (int(buckets.max()) >= len(mask) or not mask[buckets].all()):
            raise Unavailable("some of the buckets belong to another group: the caller's topology is stale")

    # ---- which timelines

    def _named(self, timelines: list[bytes]) -> Iterator[_Part]:
        """Yield the meta rows of timelines given by key."""
        for start in range(0, len(timelines), _META_ROWS_AT_ONCE):
            keys = timelines[start : start + _META_ROWS_AT_ONCE]
            rows = self._core.engine.get_many([META + key for key in keys])
            meta_rows = [
                (key, TimelineMeta.decode(row)) for key, row in zip(keys, rows, strict=True) if row is not None
            ]
            yield _Part(meta_rows, b"", 1)

    def _meta_rows(self, message: AskOwners, buckets: list[int]) -> Iterator[_Part]:
        """Yield the meta rows of a table's timelines in these buckets, in order; a part may have none."""
        prefix, at, index, seeks = message.prefix, message.cursor, 0, 0
        tail = table_prefix(b"", message.table)
        scan = self._core.engine.scan
        while index < len(buckets):
            place = bucket_prefix(buckets[index]) + tail
            at = max(at, place + bytes((len(prefix),)) + prefix)
            meta_rows: list[_KeyedMeta] = []
            beyond = b""
            for name, row in scan(META + at, end_of(META)):
                key = name[1:]
                if not key.startswith(place) or not key.startswith(prefix, len(place) + 1):
                    beyond = key
                    break
                meta_rows.append((key, TimelineMeta.decode(row)))
                if len(meta_rows) == _META_ROWS_AT_ONCE:
                    break
            else:
                yield _Part(meta_rows, b"", seeks + 1)
                return
            length = 0
            if beyond.startswith(place):  # an owner with another prefix, which may be followed by longer ones
                length = beyond[len(place)] + (beyond[len(place) + 1 :] > prefix)
            if not beyond:
                at = meta_rows[-1][0] + b"\x00"
            elif 0 < length <= _LONGEST:
                at = place + bytes((length,)) + prefix
            else:
                index = bisect_left(buckets, bucket_of(beyond), index + 1)
                at = bucket_prefix(buckets[index]) if index < len(buckets) else b""
            seeks += 1
            if meta_rows or seeks == _SEEKS_AT_ONCE:
                yield _Part(meta_rows, at, seeks)
                seeks = 0
        if seeks:
            yield _Part([], b"", seeks)

    # ---- what is known of them

    def _describe(
        self, parts: Iterator[_Part], limit: int, *, is_brief: bool, are_neighbours: bool
    ) -> Slices[tuple[OwnersList, int]]:
        """Return the facts about timelines with these meta rows, as many as fit into an answer."""
        answer = _Answer(limit)
        sliced_at = 0
        for meta_rows, following, seeks in parts:
            taken = 0
            timelines = self._current(meta_rows)
            if is_brief:
                self._read_last_records(timelines)
                if are_neighbours:  # a scan gains nothing for a timeline that probably has many rows
                    self._rows.expect([timeline.key for timeline in timelines if timeline.chosen <= PASSED_ROWS])
            for timeline in timelines:
                if answer.is_full:
                    break
                self._core.set_subject(timeline.key)
                answer.add(timeline, self._brief_facts_of(timeline) if is_brief else self._facts_of(timeline))
                self._core.subject = b""
                taken += 1
            answer.next = meta_rows[taken][0] if taken < len(meta_rows) else following
            answer.cost += _SEEK_ROWS * seeks
            if answer.is_full:
                break
            if answer.cost - sliced_at >= 2 * self._core.settings.slice_rows:
                sliced_at = answer.cost
                yield
        self._core.counters.add("owners_listed", len(answer.names))
        message = answer.message(self._core.incarnations())
        if is_brief:
            message.written, message.now_us = answer.written(), self._core.deletion_time_us()
            table = table_in(answer.names[0]) if answer.names else b""
            if is_parts_table(table) and self._core.kept.is_consumed(main_table(table)):
                message.waiting_us = max(1, self._core.kept.oldest_us())
        return message, answer.after

    def _current(self, meta_rows: list[_KeyedMeta]) -> list[Timeline]:
        """Return the states of timelines, without loading them into memory.

        A meta row may lag. But then there is a log record of the entry after it, as for an open entry.
        """
        later = self._core.engine.get_many([log_key(key, meta.chosen + 1) for key, meta in meta_rows])
        return [
            Timeline(key, meta) if record is None and not self._core.holds(key) else self._core.read_only(key)
            for (key, meta), record in zip(meta_rows, later, strict=True)
        ]

    def _read_last_records(self, timelines: list[Timeline]) -> None:
        logged = [timeline for timeline in timelines if timeline.log_low <= timeline.chosen]
        records = self._core.engine.get_many([log_key(timeline.key, timeline.chosen) for timeline in logged])
        self._last_records = {timeline.key: record for timeline, record in zip(logged, records, strict=True)}

    def _facts_of(self, timeline: Timeline) -> _Facts:
        bucket, table, _ = split_timeline(timeline.key)
        summary = self._links.summary(bucket, table)
        flags = IS_OPEN if timeline.accepted != NO_BALLOT else 0
        if self._core.summaries.in_doubt(bucket, table):
            flags |= IS_UNSURE
        if not timeline.chosen:
            return _Facts(flags, summary.horizon)
        count = self._count(timeline, summary.horizon)
        flags |= HAS_MORE * count.has_more
        if summary.first != MAX_TIMESTAMP:
            sunk = TimelineBlocks(self._links.of_table(bucket, table), timeline).newest_timestamp()
            if sunk is not None:
                flags |= HAS_MORE if count.items and sunk <= split_item_key(count.newest)[0] else HAS_MORE | IS_UNSURE
        if count.has_more and not count.items:
            flags |= IS_UNSURE
        return _Facts(flags, summary.horizon, count)

    def _brief_facts_of(self, timeline: Timeline) -> _Facts:
        core = self._core
        if timeline.key in core.unsaved:
            core.save_meta(timeline)  # what the caller writes next must not outlast this version in a crash
        bucket, table, owner = split_timeline(timeline.key)
        summary = self._links.summary(bucket, table)
        flags = flags_of_rows(self._rows, timeline)
        if not flags and summary.first != MAX_TIMESTAMP:
            flags = HOLDS_ROWS * is_in_blocks(self._links.of_table(bucket, table).links, owner, timeline.wiped)
        written = (
            last_write_us(core.engine, timeline, self._last_records.get(timeline.key)) if flags == HOLDS_ROWS else 0
        )
        flags |= IS_OPEN * (timeline.accepted != NO_BALLOT)
        return _Facts(flags, summary.horizon, _Count(rows=_SEEK_ROWS if written else 1), written)

    def _count(self, timeline: Timeline, horizon: int) -> _Count:
        """Count the visible items in the storage tier, newest first, up to a limit."""
        prefix = rows_prefix(timeline.key)
        start, floor = len(prefix), timestamp_floor(horizon)
        chosen = timeline.chosen.to_bytes(VERSION_BYTES, "big")
        items = rows = size = 0
        last = newest = b""
        for name, row in self._core.engine.scan(prefix, prefix_end(prefix), reverse=True):
            rows += 1
            size += len(row)
            key, version = name[start:-VERSION_BYTES], name[-VERSION_BYTES:]
            if version > chosen or key == last:
                continue  # not chosen yet, or superseded: a key's versions come newest first
            if key < floor:
                break  # all others have expired, too
            if items >= ITEMS_COUNTED or rows > ROWS_COUNTED or size > BYTES_COUNTED:
                return _Count(items, newest, rows, size, has_more=True)
            last = key
            if row[_KIND_AT] == PUT and not timeline.hides(key, version_of(name)):
                items += 1
                newest = newest or key
        return _Count(items, newest, rows, size)


@lru_cache(maxsize=8)
def _mask_of(owned: Set[int], buckets: int) -> Mask:
    """Return a set of buckets as a bitmap. The sets are those of replicas, and few; a bitmap takes milliseconds."""
    return BucketSet.of(owned, buckets).mask


class _Count(NamedTuple):
    """Visible items of a timeline in the storage tier, and the `rows` that were read for that, of `size` bytes.

    `newest`: key of the newest item, b"" without any. `has_more`: the count ended at a limit.
    """

    items: int = 0
    newest: bytes = b""
    rows: int = 0
    size: int = 0
    has_more: bool = False


class _Facts(NamedTuple):
    """What an answer says of a timeline."""

    flags: int
    horizon: int
    counted: _Count = _Count()
    written: int = 0


class _Answer:
    """An `OwnersList` under construction. `cost`: in rows scanned."""

    def __init__(self, limit: int) -> None:
        self.names: list[bytes] = []
        self.next = b""
        self.cost = self.after = 0
        self._limit = limit
        self._size = 0
        self._versions: list[int] = []
        self._facts: list[_Facts] = []

    @property
    def is_full(self) -> bool:
        return len(self.names) >= self._limit or self.cost >= COST_PER_ANSWER or self._size >= BYTES_PER_ANSWER

    def add(self, timeline: Timeline, facts: _Facts) -> None:
        """Add a timeline, unless it has never had an entry."""
        self.cost += 1 + (_SEEK_ROWS + facts.counted.rows if facts.counted.rows else 0)
        self._size += facts.counted.size
        if timeline.chosen or facts.flags & IS_OPEN:
            self.after = max(self.after, timeline.last_write_batch)
            self.names.append(timeline.key)
            self._versions.append(timeline.chosen)
            self._facts.append(facts)

    def written(self) -> bytes:
        return pack_i64([facts.written for facts in self._facts])

    def message(self, incarnations: list[int]) -> OwnersList:
        newest_keys = [facts.counted.newest for facts in self._facts]
        return OwnersList(
            self.names,
            pack_i64(self._versions),
            bytes([facts.flags for facts in self._facts]),
            pack_i64([facts.horizon for facts in self._facts]),
            pack_i64([facts.counted.items for facts in self._facts]),
            pack_i64([split_item_key(newest)[0] if newest else 0 for newest in newest_keys]),
            self.next,
            incarnations,
        )
