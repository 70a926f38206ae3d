"""The cold links of a bucket, as one replica has applied them: a cache of parsed links, bounded in bytes.

A large bucket has hundreds of megabytes of links, so after a change only the links that the log names are parsed.
Work on a whole bucket fills the cache. Work on one timeline uses what is there, and else `link_directory.py`;
if the cache has room for the bucket, maintenance then reads it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple, Protocol

from ....errors import ProtocolError
from ....model.blocks.link import (
    HOLD_PREFIX,
    HORIZON_PREFIX,
    RECORDS_AT,
    Link,
    decode_horizon,
    decode_link,
    encode_link,
)
from ....model.blocks.needed_versions import NeededVersions
from ....model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, bucket_of, bucket_prefix, split_item_key, system_timeline
from ....model.messages import DELETE
from .bucket_summaries import NO_SUMMARY, TableSummary
from .core import Core
from .link_directory import DirectoryLinks, Head, decode_head, head_key, owner_hash_of
from .loops import is_newest
from .rows import (
    VERSION_BYTES,
    decode_record,
    decode_row,
    log_entry,
    log_key,
    prefix_end,
    row_key,
    rows_prefix,
    version_of,
)
from .sink_bounds import table_prefix, table_prefix_of
from .timeline import Timeline

HORIZON_BYTES = 8
ANSWER_LINK_BYTES = 4 << 20  # all links of a large bucket would not fit into a frame
NO_ENTRY = 0  # of a task for a system timeline that only reads its links, and writes their directories
_MOST_DUE = 256  # tasks, beyond which none of these is added: maintenance may be stopped
_BUCKET_BYTES = 1_000  # in memory, without its links

_window_end = attrgetter("window_end")


class _Row(NamedTuple):
    """A version of an item of a system timeline, and what is `stored` for it."""

    key: bytes
    version: int
    stored: bytes


def is_record(bucket: int, key: bytes, value: bytes) -> bool:
    """Return whether an item may be written to a bucket's system timeline: an unreadable one would stop the bucket."""
    timestamp, name = split_item_key(key)
    if timestamp == RECORDS_AT:
        return not name.startswith((HORIZON_PREFIX, HOLD_PREFIX)) or len(value) == HORIZON_BYTES
    try:
        link = decode_link(value)
    except ProtocolError:
        return False
    return link.bucket == bucket and link.key == key and link.window_start < link.window_end


class OwnerLinks(Protocol):
    """The links of a table in a bucket as far as they concern one timeline: other owners may be missing."""

    horizon: int

    def needed_version(self, timeline: bytes) -> int:
        """Return the greatest `Link.needed_version` of the timeline, 0 for none."""

    def overlapping(self, low_timestamp: int, high_timestamp: int, *, oldest_first: bool = False) -> Iterable[Link]:
        """Return the links whose window overlaps [low, high], newest window first."""

    def may_reach(self, timestamp: int) -> bool:
        """Return False if it is known without a look-up that no block has an item of this time or later."""

    def last_start(self, owner_hash: int) -> int | None:
        """See `NeededVersions.last_start`."""


@dataclass(slots=True)
class TableLinks:
    """Links of one table in one bucket, oldest window first, with the entry that wrote each. It is an `OwnerLinks`."""

    starts: list[int] = field(default_factory=list)
    links: list[Link] = field(default_factory=list)
    entries: list[int] = field(default_factory=list)
    horizon: int = MIN_TIMESTAMP
    needed: NeededVersions = field(default_factory=NeededVersions, compare=False)

    def encoded(self, first: int = 0) -> list[bytes]:
        """Return links from index `first` on, as many as one answer may have, and at least one."""
        found: list[bytes] = []
        size = 0
        for link in self.links[first:]:
            size += link.nbytes
            if found and size > ANSWER_LINK_BYTES:
                break
            found.append(encode_link(link))
        return found

    def needed_version(self, timeline: bytes) -> int:
        return self.needed.of(owner_hash_of(timeline)) if self.links else 0

    def overlapping(self, low_timestamp: int, high_timestamp: int, *, oldest_first: bool = False) -> list[Link]:
        end = bisect_right(self.starts, high_timestamp)
        first = bisect_right(self.links, low_timestamp, hi=end, key=_window_end)
        return self.links[first:end] if oldest_first else self.links[first:end][::-1]

    def may_reach(self, timestamp: int) -> bool:
        return bool(self.links) and timestamp < self.links[-1].window_end

    def last_start(self, owner_hash: int) -> int | None:
        return self.needed.last_start(owner_hash)

    def newest_sunk(self) -> int:
        """Return a timestamp that no item in a block exceeds."""
        blocks = next((link.blocks for link in reversed(self.links) if link.blocks), [])
        return max([split_item_key(block.high)[0] for block in blocks], default=MIN_TIMESTAMP - 1)

    def sunk_before(self) -> int:
        """Return a timestamp from which on no link allows a row to be evicted."""
        if not self.links:
            return MIN_TIMESTAMP
        newest = self.links[-1]
        return max(newest.window_start, newest.event_before, *(part.event_before for part in newest.carried))


@dataclass(slots=True)
class BucketLinks:
    """Links of all tables as of a version of the system timeline. Never changed: long answers hold on to them."""

    version: int
    tables: dict[bytes, TableLinks] = field(default_factory=dict)
    nbytes: int = _BUCKET_BYTES
    holds: dict[bytes, int] = field(default_factory=dict)


NO_LINKS = TableLinks()


class LinkIndex:
    """Parsed links by bucket. `nbytes`: their memory, at most `link_cache_bytes` or that of one bucket."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.nbytes = 0
        self._buckets: OrderedDict[int, BucketLinks] = OrderedDict()

    def of_bucket(self, bucket: int) -> BucketLinks:
        """Return all links of a bucket, as of what this replica has applied."""
        system = self.core.timelines.of(system_timeline(bucket))
        if bucket not in self.core.owned:
            return self._read(system, None)  # its rows may be partly deleted, and return later with the same version
        if bucket in self.core.summaries.replaced:
            self.core.summaries.replaced.remove(bucket)
            self._forget(bucket)
        known = self._buckets.get(bucket)
        if known is None or known.version != system.chosen:
            known = self._read(system, known)
            self._keep(bucket, known)
        self._buckets.move_to_end(bucket)
        return known

    def holds(self, bucket: int) -> bool:
        """Return whether the links of a bucket are in memory, of whichever version."""
        return bucket in self._buckets

    def _keep(self, bucket: int, links: BucketLinks) -> None:
        self._forget(bucket)
        self.nbytes += links.nbytes
        while self._buckets and self.nbytes > self.core.settings.link_cache_bytes:
            self._forget(next(iter(self._buckets)))
        self._buckets[bucket] = links
        self.core.counters.set("link_cache_bytes", self.nbytes)

    def _forget(self, bucket: int) -> None:
        if bucket in self._buckets:
            self.nbytes -= self._buckets.pop(bucket).nbytes

    def of_table(self, bucket: int, table: bytes) -> TableLinks:
        """Return the links of one table in a bucket."""
        return self.of_bucket(bucket).tables.get(table, NO_LINKS)

    def of_owner(self, timeline: bytes) -> OwnerLinks:
        """Return the links that concern one timeline. Use them within this step."""
        place, bucket, summaries = table_prefix_of(timeline), bucket_of(timeline), self.core.summaries
        if place not in summaries.known and bucket not in summaries.stale:
            return NO_LINKS
        head = self._head(bucket, place)
        return self.of_table(bucket, place[5:]) if head is None else DirectoryLinks(self.core, timeline, head)

    def all_of_owner(self, timeline: bytes) -> list[Link]:
        """Return the links of all windows that concern one timeline, and perhaps of others."""
        return list(self.of_owner(timeline).overlapping(MIN_TIMESTAMP, MAX_TIMESTAMP))

    def _head(self, bucket: int, place: bytes) -> Head | None:
        """Return the head of a table's directory; None if the caller is to use the bucket's links instead."""
        if bucket in self._buckets or bucket not in self.core.owned:
            return None
        system = self.core.timelines.of(system_timeline(bucket))
        head = decode_head(self.core.engine.get(head_key(place)))
        head = head if head is not None and head.version == system.chosen else None
        if head is None or self.nbytes + head.bucket_bytes <= self.core.settings.link_cache_bytes:
            self._ask_for_task(bucket)
        return head

    def _ask_for_task(self, bucket: int) -> None:
        """Have maintenance read the links of a bucket into memory, and write the directories that are missing."""
        task, due = (system_timeline(bucket), NO_ENTRY), self.core.tasks_due
        if bucket not in self.core.summaries.stale and len(due) < _MOST_DUE and task not in due:  # a stale one has one
            due.append(task)

    def summary(self, bucket: int, table: bytes) -> TableSummary:
        """Return horizon and oldest window of one table in a bucket; read its links only if they may have changed."""
        if bucket in self.core.summaries.stale:
            self.refresh(bucket)
        return self.core.summaries.known.get(table_prefix(bucket_prefix(bucket), table), NO_SUMMARY)

    def newest_sunk(self, bucket: int, table: bytes) -> int:
        """Return a timestamp that no item of a table in the blocks of a bucket exceeds."""
        if self.summary(bucket, table).first == MAX_TIMESTAMP:
            return MIN_TIMESTAMP - 1
        known = self.core.summaries.newest_sunk.setdefault(bucket, {})
        if table not in known:
            head = self._head(bucket, table_prefix(bucket_prefix(bucket), table))
            known[table] = self.of_table(bucket, table).newest_sunk() if head is None else head.newest_sunk
        return known[table]

    def refresh(self, bucket: int) -> None:
        """Update the bucket's summary to what this replica has applied."""
        version = self.core.timelines.of(system_timeline(bucket)).chosen
        if self.core.summaries.stale.get(bucket, -1) != version:
            found = self.of_bucket(bucket)
            tables = [(name, its.horizon, min(its.starts, default=MAX_TIMESTAMP)) for name, its in found.tables.items()]
            with self._blaming(system_timeline(bucket)):
                self.core.summaries.put(bucket, version, sorted(tables), found.holds)

    def _read(self, system: Timeline, known: BucketLinks | None) -> BucketLinks:
        with self._blaming(system.key):
            return self._parse(system, known)

    @contextmanager
    def _blaming(self, system: bytes) -> Iterator[None]:
        """Put the bucket into quarantine after an error, not the timeline being read, and raise Unavailable."""
        try:
            yield
        except ProtocolError:
            raise  # a link of a later format
        except Exception as error:
            self.core.isolation.isolate(system, error)
            self.core.quarantine.require_free(system)

    def _parse(self, system: Timeline, known: BucketLinks | None) -> BucketLinks:
        """Return the links as of the chosen version, given those of an earlier one, if any."""
        if not system.chosen:
            return BucketLinks(0)
        rows: Iterable[_Row] | None = None if known is None else self._rows_since(system, known.version)
        if known is None or rows is None:
            known, rows = BucketLinks(0), self._all_rows(system)
        horizons: dict[bytes, int] = {}
        holds = dict(known.holds)
        changed: dict[bytes, dict[int, tuple[int, Link] | None]] = {}  # by table and window; None: deleted
        for key, entry, row in rows:
            _, kind, value = decode_row(row)
            timestamp, name = split_item_key(key)
            if timestamp != RECORDS_AT:
                changed.setdefault(name, {})[timestamp] = None if kind == DELETE else (entry, decode_link(value))
                self.core.counters.add("links_parsed")
            elif name.startswith(HORIZON_PREFIX):
                horizon = MIN_TIMESTAMP if kind == DELETE else decode_horizon(value)
                horizons[name[len(HORIZON_PREFIX) :]] = horizon
            elif name.startswith(HOLD_PREFIX) and kind == DELETE:
                holds.pop(name[len(HOLD_PREFIX) :], None)
            elif name.startswith(HOLD_PREFIX):
                holds[name[len(HOLD_PREFIX) :]] = decode_horizon(value)
        found = BucketLinks(system.chosen, holds=holds)
        for name in sorted({*known.tables, *changed, *horizons}):
            before = known.tables.get(name, NO_LINKS)
            table = _changed(before, changed.get(name, {}), horizons.get(name, before.horizon))
            if table.links or table.horizon != MIN_TIMESTAMP:
                found.tables[name] = table
                sizes = [link.nbytes for link in table.links]
                found.nbytes += sum(sizes) + max(sizes, default=_BUCKET_BYTES) * 5 // 4  # the last is for `needed`
        return found

    def _all_rows(self, system: Timeline) -> Iterator[_Row]:
        """Yield the newest chosen row of each item."""
        prefix = rows_prefix(system.key)
        newest: _Row | None = None
        for name, row in self.core.engine.scan(prefix, prefix_end(prefix)):
            key, entry = name[len(prefix) : -VERSION_BYTES], version_of(name)
            if is_newest(key, entry, system.chosen, b""):  # so far: rows come oldest version first
                if newest is not None and newest.key != key:
                    yield newest
                newest = _Row(key, entry, row)
        if newest is not None:
            yield newest

    def _rows_since(self, system: Timeline, version: int) -> list[_Row] | None:
        """Return the newest row of each item that was written after a version; None if the log lacks them."""
        engine = self.core.engine
        if not system.floor <= version < system.chosen:
            return None
        log = engine.scan(log_key(system.key, version + 1), log_key(system.key, system.chosen + 1))
        records = [(log_entry(name), decode_record(record).keys) for name, record in log]
        if len(records) != system.chosen - version or not all(keys for _, keys in records):
            return None
        newest = {key: entry for entry, keys in records for key in keys}
        rows = engine.get_many([row_key(system.key, key, entry) for key, entry in newest.items()])
        found = [
            _Row(key, entry, row) for (key, entry), row in zip(newest.items(), rows, strict=True) if row is not None
        ]
        return found if len(found) == len(newest) else None


def _changed(table: TableLinks, changes: dict[int, tuple[int, Link] | None], horizon: int) -> TableLinks:
    """Return the links of a table after changes. `changes`: entry and link by the window's start, None if deleted."""
    if not changes:
        return TableLinks(table.starts, table.links, table.entries, horizon, table.needed)
    windows = dict(zip(table.starts, zip(table.entries, table.links, strict=True), strict=True)) | changes
    left = [window for _, window in sorted(windows.items()) if window is not None]
    links = [link for _, link in left]
    fresh = [link for _, link in filter(None, changes.values())]
    # After a deletion it is rebuilt, or it would keep every owner that ever existed.
    needed = table.needed.followed_by(links, fresh) if len(fresh) == len(changes) else NeededVersions(links)
    return TableLinks([link.window_start for link in links], links, [entry for entry, _ in left], horizon, needed)
