"""A replica's answers to clients that read cold blocks directly: which rows of the blocks are hidden (*pure*).

A block is immutable, so its rows may since have been replaced, deleted, wiped or have expired. In each such case the
storage tier has a newer row, the version of a wipe, or a horizon. The answer contains those, and no values: for each
timeline that the links hold blocks of, the items within the links' windows that have a row here.

An answer is a set of *facts* that never stop being true ("this item has a chosen row of this version"), so answers of
several replicas can be merged in any order. A replica knows no fact that it has not applied. If it has accepted an
entry and does not know whether that was chosen, it reports the entry as open, and the caller has it settled. So for any
acknowledged entry, at least one replica of any majority reports either the fact or the open entry.

The answer is computed in slices (`slices.py`). Most timelines with cold blocks have no row within the windows and no
open entry: they are read in bulk (`bulk_reads.py`).

A scan with a filter gets other facts in the same frame: see `busy_timelines.py`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from ....errors import InvalidRequest, Unavailable
from ....model.blocks.link import EvictionRule, Link, evict_up_to
from ....model.keys import bucket_prefix, split_item_key, system_timeline, timestamp_floor
from ....model.messages import (
    ERASE,
    NO_BALLOT,
    WIPE,
    AskOverlay,
    BucketOverlay,
    Erased,
    Overlay,
    pack_i64,
    pack_u32,
    unpack_u32,
)
from ....model.timelines.deleted_spans import DeletedSpans
from ..state.core import Core
from ..state.link_directory import owner_hash_of
from ..state.link_index import LinkIndex, TableLinks
from ..state.row_kinds import ITEM
from ..state.rows import (
    TIMESTAMP_BYTES,
    VERSION_BYTES,
    rows_prefix,
    version_of,
    written_of,
)
from ..state.sink_bounds import table_prefix
from ..state.timeline import Timeline
from .bulk_reads import announce, first_names, last_batch, meta_rows_of_table, states_of
from .busy_timelines import BusyTimelines, Step
from .slices import PinnedTimeline, Slices, read_pinned

MAX_ANSWER_BYTES = 8 << 20  # regardless of the requested limit; a timeline is never split
MAX_BUCKETS = 1_024  # per request
TIMELINES_PER_ANSWER = 10_000  # scanned, plus one per bucket; bounds the duration of an answer
_META_ROWS_AT_ONCE = 32  # minimum number of timelines per slice

_Row = tuple[int, int]  # version, written
_Deleted = tuple[int, DeletedSpans]  # version up to which a timeline is wiped, and its deleted spans


@dataclass(slots=True)
class _Part:
    """A `BucketOverlay` under construction."""

    bucket: int
    links: TableLinks
    system_version: int
    sent_links: list[bytes] = field(default_factory=list)
    timelines: list[bytes] = field(default_factory=list)
    wiped: list[int] = field(default_factory=list)
    counts: list[int] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)
    opens: list[bytes] = field(default_factory=list)
    open_entries: list[int] = field(default_factory=list)
    erased: list[Erased] = field(default_factory=list)
    busy: dict[bytes, int] = field(default_factory=dict)
    quiet: int = 0
    size: int = 0
    after: int = 0
    looked: int = 0  # timelines scanned

    def add(self, key: bytes, deleted: _Deleted, items: Sequence[tuple[bytes, int]]) -> None:
        """Add the facts about one timeline, if there are any."""
        wiped, deleted_spans = deleted
        if not (wiped or deleted_spans or items):
            return
        if deleted_spans:
            self.erased.append(Erased(len(self.timelines), deleted_spans))
            self.size += sum(len(span.low) + len(span.high) + 16 for span in deleted_spans)
        self.timelines.append(key)
        self.wiped.append(wiped)
        self.counts.append(len(items))
        self.keys += [item for item, _ in items]
        self.versions += [version for _, version in items]
        self.size += len(key) + 32 + sum(len(item) + 16 for item, _ in items)

    def add_open(self, key: bytes, entry: int) -> None:
        self.opens.append(key)
        self.open_entries.append(entry)
        self.size += len(key) + 16

    def message(self) -> BucketOverlay:
        return BucketOverlay(
            self.bucket,
            self.system_version,
            self.links.horizon,
            self.sent_links,
            self.timelines,
            pack_i64(self.wiped),
            pack_u32(self.counts),
            self.keys,
            pack_i64(self.versions),
            self.opens,
            pack_i64(self.open_entries),
            self.erased,
            self.busy,
            self.quiet,
        )


class Overlays:
    """Answers of one replica to `AskOverlay`."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self.core = core
        self.links = links

    def slices(self, message: AskOverlay) -> Slices[tuple[Overlay, int]]:
        """Return the answer, and the engine batch that must be durable first. Raises InvalidRequest, Unavailable."""
        buckets = unpack_u32(message.buckets)
        if not 1 <= len(buckets) <= MAX_BUCKETS or any(low >= high for low, high in pairwise(buckets)):
            raise InvalidRequest(
                f"malformed AskOverlay: {len(buckets)} buckets; pass 1 to {MAX_BUCKETS}, in ascending order"
            )
        foreign = [bucket for bucket in buckets if bucket not in self.core.owned]
        if foreign:
            raise Unavailable(f"bucket {foreign[0]} belongs to another group: the caller's topology is stale")
        limit_bytes = min(message.limit_bytes, MAX_ANSWER_BYTES)
        parts: list[BucketOverlay] = []
        size = after = looked = seen = 0
        cursor = message.cursor
        for bucket in buckets:
            room = limit_bytes - size, TIMELINES_PER_ANSWER - seen
            part, rest = yield from self._bucket(bucket, message, cursor, room)
            parts.append(part.message())
            cursor = b""
            size += part.size + sum(map(len, parts[-1].links)) + 64
            after = max(after, part.after)
            looked += part.looked + 1
            seen += part.looked + 1
            if rest or size >= limit_bytes or seen >= TIMELINES_PER_ANSWER:
                return Overlay(parts, rest, self.core.incarnations()), after
            if looked >= _META_ROWS_AT_ONCE:  # most buckets have only a few timelines
                looked = 0
                yield
        return Overlay(parts, b"", self.core.incarnations()), after

    def _begin(self, bucket: int, table: bytes) -> _Part:
        system = self.core.timelines.of(system_timeline(bucket))
        part = _Part(bucket, self.links.of_table(bucket, table), system.chosen, after=system.last_write_batch)
        if system.record is not None:
            part.add_open(system.key, system.chosen + 1)
        return part

    def _bucket(
        self, bucket: int, message: AskOverlay, cursor: bytes, room: tuple[int, int]
    ) -> Slices[tuple[_Part, bytes]]:
        """Return the bucket's part from `cursor` on, and where to continue, b"" at the end.

        A cursor is a timeline, or the system timeline and the index of a link. `room`: the part ends after this many
        bytes, or this many scanned timelines.
        """
        system = system_timeline(bucket)
        is_at_links = not cursor or cursor.startswith(system)
        while True:
            part = self._begin(bucket, message.table)
            search = None
            if message.wanted is not None:
                search = BusyTimelines(self.core, part.links, message.wanted)
                part.links = search.links
            if is_at_links:
                first = int.from_bytes(cursor[len(system) :], "big")
                part.sent_links = part.links.encoded(first)
                if (following := first + len(part.sent_links)) < len(part.links.links):
                    return part, system + following.to_bytes(4, "big")
            prefix, start = table_prefix(bucket_prefix(bucket), message.table), b"" if is_at_links else cursor
            if search is None:
                rest = yield from self._fill(part, prefix, start, room)
            else:
                rest = yield from self._name_busy(part, search.steps(prefix, start), room)
            if rest is not None:
                return part, rest

    def _name_busy(self, part: _Part, steps: Iterator[Step | None], room: tuple[int, int]) -> Slices[bytes | None]:
        """Do the same as `_fill` for a scan with a filter."""
        system, (most_bytes, most_timelines) = system_timeline(part.bucket), room
        for step in steps:
            if step is not None:
                for timeline in step.busy:
                    part.busy[timeline.key] = timeline.chosen + (timeline.accepted != NO_BALLOT)
                    part.size += len(timeline.key) + 16
                    part.after = max(part.after, timeline.last_write_batch)
                part.quiet += step.quiet
                part.looked += step.looked
                if not step.following or part.size >= most_bytes or part.looked >= most_timelines:
                    return step.following
            yield
            if self.core.timelines.of(system).chosen != part.system_version:
                return None
        raise AssertionError("the last step has no cursor")

    def _fill(self, part: _Part, prefix: bytes, cursor: bytes, room: tuple[int, int]) -> Slices[bytes | None]:
        """Fill the part. Return where to continue; None if a link was chosen since the part began."""
        if not part.links.links:
            return b""
        windows = _Windows(part.links.links)
        system = system_timeline(part.bucket)
        core, at = self.core, cursor or prefix
        while True:
            keys, _, at, _ = yield from meta_rows_of_table(core, prefix[4:], [part.bucket], at, _META_ROWS_AT_ONCE)
            yield from announce(core, named := list(filter(windows.holds, keys)), (ITEM,), high=b"\0")
            if core.timelines.of(system).chosen != part.system_version:
                return None
            for key in self._take_unchanged(named, windows, part):
                reading = _Timeline(self.core, key, windows)
                self.core.isolation.set_subject(key)
                pinned = yield from read_pinned(reading.read)
                self.core.isolation.subject = b""
                if pinned.system_version != part.system_version:
                    return None
                part.after = max(part.after, pinned.last_write_batch)
                part.add(key, windows.hidden_by(key, pinned.wiped, pinned.deleted_spans), reading.items)
                if reading.open_entry:
                    part.add_open(key, reading.open_entry)
            part.looked += len(keys)
            most_bytes, most_timelines = room
            if not at or part.size >= most_bytes or part.looked >= most_timelines:
                return at
            yield

    def _take_unchanged(self, keys: list[bytes], windows: _Windows, part: _Part) -> list[bytes]:
        """Add those of some timelines with blocks that their state fully describes. Return the others."""
        core, spans, busy = self.core, {}, []
        for key in keys:
            core.isolation.set_subject(key)
            low, high = windows.span(key)
            spans[key] = timestamp_floor(low), timestamp_floor(high)
        core.isolation.subject = b""
        states, with_rows = states_of(core, keys), first_names(core, spans)
        for key, state in zip(keys, states, strict=True):
            core.isolation.subject = key
            if key in with_rows or (isinstance(state, Timeline) and state.record is not None):
                busy.append(key)
            else:
                part.add(key, windows.hidden_by(key, state.wiped, state.deleted_spans), [])
        core.isolation.subject, part.after = b"", max(part.after, last_batch(states))
        return busy


class _Windows:
    """The links of a table in a bucket, by owner and by time.

    It has no index of all owners: building that of a large bucket would take seconds, for each answer.
    """

    def __init__(self, links: Sequence[Link]) -> None:
        self._links = links
        self._starts = [link.window_start for link in links]
        self._ends: dict[int, int] = {}  # by the start of a window, an instant after all rows of its blocks
        self._last_key = b""  # the timeline that was looked up last
        self._rules: dict[int, list[EvictionRule] | None] = {}  # its rules, by the index of the link

    def holds(self, key: bytes) -> bool:
        """Return whether blocks hold rows of a timeline."""
        return next(_naming(key, reversed(self._links)), None) is not None

    def span(self, key: bytes) -> tuple[int, int]:
        """Return (low, high): low <= timestamp < high for all rows of a timeline in blocks.

        The last window has usually sunk only in part, and its younger items hide nothing.
        """
        last = next(_naming(key, reversed(self._links)))
        if (start := last.window_start) not in self._ends:
            ends = [split_item_key(block.high[:TIMESTAMP_BYTES])[0] + 1 for block in last.blocks]
            self._ends[start] = min(last.window_end, max(ends, default=last.window_end))
        return next(_naming(key, self._links)).window_start, self._ends[start]

    def hidden_by(self, key: bytes, wiped: int, deleted_spans: DeletedSpans) -> _Deleted:
        """Return these deletions of a timeline, without the spans of which blocks hold no rows.

        `wiped` can't be filtered by the links: it may stand for tombstones that the sink's replica still had.
        """
        if not wiped and not deleted_spans:
            return 0, ()
        owner_hash = owner_hash_of(key)
        links = list(_naming(key, self._links)) if deleted_spans else []
        held = tuple(
            span for span in deleted_spans if any(link.holds_deleted(owner_hash, 0, (span,)) for link in links)
        )
        return wiped, held

    def rules_at(self, key: bytes, timestamp: int) -> list[EvictionRule] | None:
        """Return the eviction rules at an instant, None where no block holds rows of the timeline."""
        at = bisect_right(self._starts, timestamp) - 1
        if at < 0 or timestamp >= self._links[at].window_end:
            return None
        if self._last_key != key:
            self._last_key, self._rules = key, {}
        known = self._rules
        if at not in known:
            link, owner_hash = self._links[at], owner_hash_of(key)
            known[at] = link.rules_of(owner_hash) if link.version_of(owner_hash) >= 0 else None
        return known[at]


def _naming(key: bytes, links: Iterable[Link]) -> Iterator[Link]:
    """Yield the links that list a timeline."""
    owner_hash = owner_hash_of(key)
    return (link for link in links if link.version_of(owner_hash) >= 0)


class _Timeline:
    """The facts about one timeline. `items`: (item key, newest version); `open_entry`: 0 if no open entry matters."""

    def __init__(self, core: Core, key: bytes, windows: _Windows) -> None:
        self._core = core
        self._key = key
        self._windows = windows
        self.items: list[tuple[bytes, int]] = []
        self.open_entry = 0

    def read(self, whole: bool) -> Slices[PinnedTimeline | None]:
        """Read it as of the version that the result names; None if rows of that version may have been removed."""
        core = self._core
        timeline = core.timelines.of(self._key)
        system = core.timelines.of(system_timeline(int.from_bytes(self._key[:4], "big")))
        pinned = PinnedTimeline(core, timeline, system, timeline.chosen)
        record = timeline.record
        self.items = []
        is_open = record is not None and (WIPE in record.kinds or ERASE in record.kinds)
        self.open_entry = timeline.chosen + 1 if is_open else 0
        prefix = rows_prefix(self._key)
        low, high = self._windows.span(self._key)
        grouped = _Grouped(len(prefix))
        for part in pinned.rows(prefix + timestamp_floor(low), prefix + timestamp_floor(high), whole=whole):
            if part is None:
                return None
            for item, rows in grouped.of(part):
                self._take(item, rows, pinned)
            if not whole and pinned.has_more:
                yield
        for item, rows in grouped.last():
            self._take(item, rows, pinned)
        return pinned

    def _take(self, item: bytes, rows: list[_Row], pinned: PinnedTimeline) -> None:
        """Record one item, given its rows, newest first."""
        timestamp = split_item_key(item)[0]
        rules = self._windows.rules_at(self._key, timestamp)
        if rules is None:
            return
        latest, _ = rows[0]
        if latest > pinned.version:
            self.open_entry = pinned.version + 1
        known = [(version, at) for version, at in rows if version <= pinned.version and not pinned.hides(item, version)]
        if not known:
            return
        newest, _ = known[0]
        # A rule applies once this replica has applied the version that the rule was made at.
        holding = [rule for rule in rules if rule.version <= pinned.version]
        if newest > evict_up_to(holding, timestamp, known):
            self.items.append((item, newest))


class _Grouped:
    """Rows grouped by item, newest first, from engine rows that are ordered by item, then oldest version first."""

    def __init__(self, prefix_bytes: int) -> None:
        self._start = prefix_bytes
        self._item = b""
        self._rows: list[_Row] = []

    def of(self, rows: list[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, list[_Row]]]:
        for name, row in rows:
            item = name[self._start : -VERSION_BYTES]
            if item != self._item:
                yield from self.last()
                self._item = item
            self._rows.append((version_of(name), written_of(row)))

    def last(self) -> Iterator[tuple[bytes, list[_Row]]]:
        if self._rows:
            yield self._item, self._rows[::-1]
            self._rows = []
