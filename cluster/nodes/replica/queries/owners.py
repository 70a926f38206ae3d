"""A replica's lists of the timelines of one table: their versions, newest items, and how many items they have (*pure*).

Every timeline with any state has a meta row (`M`), written together with its first entry. So the meta rows of any
majority of replicas name each timeline with an acknowledged write. Meta rows are ordered by bucket, table, length of
the owner, and owner: owners with a common prefix are contiguous for each length, and everything between is skipped by
seeking.

The answer is read in bulk (`bulk_reads.py`), and bounded by the rows scanned; each timeline is of one instant.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from functools import lru_cache
from itertools import compress, groupby, repeat
from operator import itemgetter
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ....errors import InvalidRequest, Unavailable
from ....model.blocks.link import Link
from ....model.blocks.visible import visible_blocks
from ....model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    buckets_of,
    is_parts_table,
    main_table,
    owner_in,
    split_item_key,
    split_timeline,
    table_in,
    timestamp_floor,
)
from ....model.messages import (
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
from ....model.placement.bucket_set import BucketSet, Mask
from ..state.core import Core
from ..state.engine import Engine
from ..state.link_index import LinkIndex, TableLinks
from ..state.row_kinds import ITEM, META
from ..state.rows import (
    ROW_HEAD_BYTES,
    TIMESTAMP_BYTES,
    VERSION_BYTES,
    chosen_in,
    decode_record,
    log_key,
    log_keys,
    prefix_end,
    rows_prefix,
    version_of,
)
from ..state.sink_bounds import table_prefix
from ..state.timeline import Timeline
from .bulk_reads import (
    ABOVE_ALL,
    SEEK_ROWS,
    BulkAnswer,
    MetaRows,
    ShortTimelines,
    State,
    VisibleColumns,
    announce,
    announce_rows,
    as_timeline,
    first_names,
    last_batch,
    meta_rows_of_table,
    states_of,
    versions_of,
)
from .slices import Slices
from .timeline_blocks import TimelineBlocks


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
_SEEK_ROWS = 8  # cost of a seek, in rows scanned
_BULK_ROWS = 4  # that cost as much as one of these, if they are read in bulk
_KIND_AT = ROW_HEAD_BYTES - 1  # of a row

_Info = tuple[bytes, int, int, int, int, int, int]  # a timeline, and what the columns of `OwnersList` say of it


class _Place(NamedTuple):
    """What holds for all timelines of a table in a bucket. `links`: None without any."""

    flags: int
    horizon: int
    links: TableLinks | None


class OwnerLists(BulkAnswer):
    """One answer to `AskOwners`."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        super().__init__(core)
        self._links = links
        self._found: list[_Info] = []
        self._after = self._size = 0
        self._cost = 0  # in rows scanned

    @property
    def is_full(self) -> bool:
        return self._cost >= COST_PER_ANSWER or self._size >= BYTES_PER_ANSWER

    def slices(self, message: AskOwners) -> Slices[tuple[OwnersList, int]]:
        """Return the answer, and the engine batch that must be durable first. Raises InvalidRequest, Unavailable."""
        core, named, head = self.core, message.timelines, table_prefix(b"", message.table)
        buckets, limit = self._buckets(message), len(named) or min(message.limit, MAX_TIMELINES)
        at_once = core.settings.slice_rows // 4 + 1 if message.is_brief else 2 * core.settings.slice_rows
        cursor = b"" if named else message.cursor
        while True:
            most = min(at_once, limit - len(self._found), COST_PER_ANSWER - self._cost)
            if named:
                part, named = (yield from self._named(named[:most])), named[most:]
            else:
                part = yield from meta_rows_of_table(core, head, buckets, cursor, most, message.prefix)
            self.done = len(part.keys)
            if message.only_versions:
                self._add_versions(part)
            elif message.is_brief:
                yield from self._add_briefly(part)
            else:
                yield from self.read(part.keys)
            core.isolation.subject = b""
            cursor = part.keys[self.done] if self.done < len(part.keys) else part.next
            self._cost += SEEK_ROWS * part.seeks + self.done
            if not (cursor or named) or len(self._found) >= limit or self.is_full:
                return self._answer(message, cursor), self._after
            yield

    def _buckets(self, message: AskOwners) -> list[int]:
        """Return the buckets to list. Raises InvalidRequest, Unavailable."""
        if message.timelines:
            self._require(buckets_of(message.timelines))
            return []
        if len(message.cursor) < 4 or message.limit < 1 or len(message.buckets) > self.core.buckets // 8 + 1:
            raise InvalidRequest(
                f"malformed AskOwners: cursor={message.cursor!r}, limit={message.limit}, {len(message.buckets)} "
                "bytes of buckets; pass a cursor of at least 4 bytes, a limit of at least 1, and one bit a bucket"
            )
        bits = np.unpackbits(np.frombuffer(message.buckets, dtype=np.uint8), bitorder="little")
        buckets = np.flatnonzero(bits) + bucket_of(message.cursor)
        self._require(buckets)
        return list(buckets.tolist())

    def _require(self, buckets: npt.NDArray[np.integer]) -> None:
        """Raise Unavailable unless this replica serves all of these buckets."""
        owned = self.core.owned
        mask = owned.mask if isinstance(owned, BucketSet) else _mask_of(owned, self.core.buckets)
        if len(buckets) and (int(buckets.max()) >= len(mask) or not mask[buckets].all()):
            raise Unavailable("some of the buckets belong to another group: the caller's topology is stale")

    def _named(self, keys: list[bytes]) -> Slices[MetaRows]:
        """Return the meta rows of timelines given by key."""
        yield from announce(self.core, keys)
        rows = self.core.engine.get_many([META + key for key in keys])
        return MetaRows(list(compress(keys, rows)), list(filter(None, rows)), b"", 1)

    def _answer(self, message: AskOwners, cursor: bytes) -> OwnersList:
        core = self.core
        core.counters.add("owners_listed", len(self._found))
        names, versions, flags, *figures = zip(*self._found, strict=True) if self._found else [()] * 7
        horizons, items, newest, written = map(pack_i64, figures)
        columns = list(names), pack_i64(versions), bytes(flags), horizons, items, newest
        answer = OwnersList(*columns, cursor, core.incarnations(), only_versions=message.only_versions)
        if message.is_brief:
            answer.written, answer.now_us = written, core.deletion_time_us()
            table = table_in(names[0]) if names else b""
            if is_parts_table(table) and core.kept.is_consumed(main_table(table)):
                answer.waiting_us = max(1, core.kept.oldest_us())
        return answer

    def _add(self, found: Iterable[_Info], states: Sequence[State]) -> None:
        """Add timelines, but not those that have never had an entry."""
        self._found += [facts for facts in found if facts[1] or facts[2] & IS_OPEN]
        self._after = max(self._after, last_batch(states))

    def _by_place(self, keys: Sequence[bytes], *, with_links: bool = True) -> Iterator[tuple[_Place, list[bytes]]]:
        longest = max(map(itemgetter(4), keys), default=0)  # name of a table: those given by key may be of several
        for _, alike in groupby(keys, itemgetter(slice(5 + longest))):
            its = list(alike)
            self.core.isolation.set_subject(its[0])
            bucket, table, _ = split_timeline(its[0])
            summary = self._links.summary(bucket, table)
            links = self._links.of_table(bucket, table) if with_links and summary.first != MAX_TIMESTAMP else None
            yield _Place(IS_UNSURE * self.core.summaries.in_doubt(bucket, table), summary.horizon, links), its

    # ---- versions alone

    def _add_versions(self, part: MetaRows) -> None:
        versions, timelines = versions_of(self.core, part.keys, part.rows)
        flags: list[int] = []
        horizons: list[int] = []
        for place, its in self._by_place(part.keys, with_links=False):
            flags += [place.flags] * len(its)
            horizons += [place.horizon] * len(its)
        for at, timeline in timelines.items():
            flags[at] |= _open_flag(timeline)
        self._add(zip(part.keys, versions, flags, horizons, repeat(0), repeat(0), repeat(0)), [*timelines.values()])

    # ---- whether they have rows, and since when

    def _add_briefly(self, part: MetaRows) -> Slices[None]:
        core, keys = self.core, part.keys
        yield from announce(core, keys, (ITEM,), high=b"\0")
        yield from announce_rows(core, names=log_keys(keys, list(map(chosen_in, part.rows))))
        states = states_of(core, keys)
        firsts = first_names(core, dict.fromkeys(keys, (b"", ABOVE_ALL)))
        records = core.engine.get_many(log_keys(keys, [state.chosen for state in states]))
        timelines = zip(map(as_timeline, keys, states), records, strict=True)
        places = ((place, key) for place, its in self._by_place(keys) for key in its)
        self._add([self._brief_facts(place, *next(timelines), firsts.get(key)) for place, key in places], states)
        self._cost += 2 * _SEEK_ROWS * len(keys)

    def _brief_facts(self, place: _Place, timeline: Timeline, last_record: bytes | None, first: bytes | None) -> _Info:
        """`first`: the name of its first row in the storage tier."""
        core, key = self.core, timeline.key
        core.isolation.subject = key
        if key in core.meta_rows.unsaved:
            core.meta_rows.save(timeline)  # what the caller writes next must not outlast this version in a crash
        if first is not None:
            flags = HOLDS_ROWS if version_of(first) > timeline.wiped else IS_PURGING
        else:
            flags = HOLDS_ROWS * is_in_blocks(place.links.links if place.links else (), owner_in(key), timeline.wiped)
        is_logged = timeline.log_low <= timeline.chosen
        written = last_write_us(core.engine, timeline, last_record if is_logged else None) if flags == HOLDS_ROWS else 0
        return key, timeline.chosen, flags | _open_flag(timeline), place.horizon, 0, 0, written

    # ---- their items

    def add_short(self, keys: Sequence[bytes]) -> bool:
        short, places = ShortTimelines(self.core, keys), list[_Place]()
        for place, its in self._by_place(keys):
            has_room = short.take(its, timestamp_floor(place.horizon))
            places += [place] * (len(short.keys) - len(places))
            if not has_room:
                break
        states = states_of(self.core, short.keys)
        items, newest = _live_items(short.visible(states))
        self._add(list(map(_counted_facts, places, short.keys, states, items, newest, repeat(False))), states)
        self._cost += len(short.stored) // _BULK_ROWS + _SEEK_ROWS * sum([one.links is not None for one in places])
        self._size += short.size
        self.done += len(states)
        return short.is_stuck

    def add_one(self, key: bytes) -> Slices[bool]:
        ((place, _),) = self._by_place([key])
        timeline = self.core.timelines.read_only(key)
        count = self._count(timeline, place.horizon)
        newest = split_item_key(count.newest)[0] if count.items else 0
        self._add([_counted_facts(place, key, timeline, count.items, newest, count.has_more)], [timeline])
        self._cost += _SEEK_ROWS + count.rows
        self._size += count.size
        yield from ()
        return count.rows >= self.core.settings.slice_rows

    def _count(self, timeline: Timeline, horizon: int) -> _Count:
        """Count the visible items in the storage tier, newest first, up to a limit."""
        prefix = rows_prefix(timeline.key)
        start, floor = len(prefix), timestamp_floor(horizon)
        chosen = timeline.chosen.to_bytes(VERSION_BYTES, "big")
        items = rows = size = 0
        last = newest = b""
        for name, row in self.core.engine.scan(prefix, prefix_end(prefix), reverse=True):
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


def _open_flag(state: State) -> int:
    return IS_OPEN if isinstance(state, Timeline) and state.accepted != NO_BALLOT else 0


def _counted_facts(place: _Place, key: bytes, state: State, items: int, newest: int, has_more: bool) -> _Info:
    """Return the facts about a timeline, given its items in the storage tier."""
    flags = place.flags | _open_flag(state)
    if has_more or items > ITEMS_COUNTED:
        flags, items = flags | HAS_MORE | IS_UNSURE * (not items), min(items, ITEMS_COUNTED)
    if place.links and (sunk := TimelineBlocks(place.links, as_timeline(key, state)).newest_timestamp()) is not None:
        flags |= HAS_MORE if items and sunk <= newest else HAS_MORE | IS_UNSURE
    return key, state.chosen, flags, place.horizon, items, newest, 0


def _live_items(visible: VisibleColumns) -> tuple[list[int], list[int]]:
    """Return of each timeline how many rows are no tombstones, and the greatest timestamp of these, 0 without any."""
    row_keys, rows, starts = visible
    kinds, ends = bytes(map(itemgetter(_KIND_AT), rows)), starts[1:]
    lasts = map(kinds.rfind, repeat(PUT), starts, ends)
    keys = map([*row_keys, timestamp_floor(0)].__getitem__, lasts)  # -1 stands for none
    times = np.frombuffer(b"".join(map(itemgetter(slice(TIMESTAMP_BYTES)), keys)), ">i8")
    newest = (times ^ MIN_TIMESTAMP).tolist()
    return list(map(kinds.count, repeat(PUT), starts, ends)), newest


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
