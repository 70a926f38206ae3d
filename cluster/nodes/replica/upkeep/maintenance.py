"""Maintenance: background work on a replica's rows after entries are chosen, a slice at a time.

* trim: deletes log records beyond the kept tail, and with them the rows that newer versions have superseded (short
  logs go by age: `old_entries.py`);
* clear: deletes rows that a WIPE or an ERASE hides;
* evict: deletes exactly the rows that a committed cold link holds, by the rule in `Link` (most: `plain_evictions.py`);
* look-ups: brings the directory of a bucket's links up to date (`directory_writer.py`);
* expire: deletes rows below a retention horizon; see `state/expiry.py`, which has its own records on disk.

Evictions and clearings are *tasks*, recorded on disk when their entry is accepted (`C` rows), so a crash does not lose
them. All are idempotent. Each deletes rows and raises the timeline's `floor` in the same write, so the log is never
asked for a value that is gone. Consumer groups get it from `state/kept_changes.py`.

A task that fails puts its timeline or bucket into quarantine, and its record stays on disk for the next start. So does
the record of a link's task that had to skip a timeline.
"""

from __future__ import annotations

import itertools
import logging
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Set

from ....errors import ProtocolError
from ....model.blocks.link import EvictionRule, Link
from ....model.keys import (
    MIN_ITEM_KEY_BYTES,
    bucket_of,
    bucket_prefix,
    is_parts_table,
    is_system,
    owner_in,
    split_item_key,
    system_timeline,
    table_in,
    timeline_hash,
    timestamp_floor,
)
from ....model.messages import DELETE, NO_BALLOT, WatchedEntry
from ....model.timelines.id_kinds import last_stamp
from ..paxos.acceptor import Acceptor
from ..state.core import Core
from ..state.engine import NAME, Engine, Row
from ..state.kept_changes import entry_of
from ..state.link_index import NO_ENTRY, LinkIndex
from ..state.loops import is_newest
from ..state.needs import ScanNeeds
from ..state.oldest_rows import oldest_rows
from ..state.past_deletions import with_records
from ..state.row_kinds import EXPIRY, ITEM, TASK, end_of
from ..state.rows import (
    ROW_HEAD_BYTES,
    VERSION_BYTES,
    Record,
    decode_record,
    end_of_rows,
    keys_with_rows,
    last_write,
    log_entry,
    log_key,
    meta_key,
    prefix_end,
    rows_prefix,
    task_key,
    version_of,
    without_keys,
    written_of,
)
from ..state.sink_bounds import table_prefix
from ..state.slice_budget import SliceBudget
from ..state.timeline import Timeline
from .directory_writer import update_directories
from .plain_evictions import PlainEvictions

logger = logging.getLogger(__name__)

RETRY_S = 0.5
MAX_IN_MEMORY = 10_000  # number of tasks; the others stay on disk until there is room
TRIM_ITEMS = 1_000  # items in the entries that one call trims: about 6 ms
TRIM_SLICES = 4  # one call reads this many times `slice_bytes`, or the bytes of the last entry
_FEW_LINKS = 2
_LEAST_ITEM_BYTES = MIN_ITEM_KEY_BYTES + 3  # in a log record


class Maintenance:
    """Background work on the rows of one replica; `run` does a bounded slice of it."""

    def __init__(
        self, core: Core, acceptor: Acceptor, links: LinkIndex, settle: Callable[[Timeline, float], None]
    ) -> None:
        self.core = core
        self.acceptor = acceptor
        self.links = links
        self.settle = settle
        self._ready: deque[bytes] = deque()  # task keys
        self._later: deque[tuple[float, bytes]] = deque()
        self._retried: set[bytes] = set()
        self._unread: bytes | None = None  # start of the tasks that are on disk but not in memory
        self._missed = False  # some tasks before `_unread` are not in memory either
        self._running: Iterator[bool] | None = None
        self._current = b""
        self._half_trimmed: dict[bytes, int] = {}  # name of a log record -> how many of its items are done
        self._sweeps = b""  # the table prefix that is being swept for expired rows
        self._evicted: set[bytes] = set()  # tasks whose eviction was already done by the task of an earlier entry

    def recover(self) -> None:
        """Load the tasks that an earlier boot left unfinished, or that have arrived with buckets."""
        self._unread = TASK
        self._read_more()

    def _read_more(self) -> None:
        """Load tasks from disk, as many as memory may hold; each stays recorded there until it is done."""
        if self._unread is None and self._missed:
            self._unread, self._missed = TASK, False
        if self._unread is None:
            return
        names = [name for name, _ in itertools.islice(self.core.engine.scan(self._unread, end_of(TASK)), MAX_IN_MEMORY)]
        self._unread = names[-1] + b"\x00" if len(names) == MAX_IN_MEMORY else None
        queued = {*self._ready, *(name for _, name in self._later)}
        self._ready.extend(name for name in names if name not in queued and self._is_served(name))

    def _is_served(self, name: bytes) -> bool:
        """Return whether this replica serves the bucket of a task, or of a table prefix. Other tasks stay on disk."""
        return bucket_of(name[1:]) in self.core.owned

    def _subject(self) -> bytes:
        """Return the timeline that the present task is for; for a sweep, the system timeline of its bucket."""
        return self._current[1:-8] if self._current else system_timeline(bucket_of(self._sweeps))

    def _abandon_task(self) -> None:
        """End the present task for this boot, and leave its record on disk."""
        self._running = None
        self._retried.discard(self._current)
        if not self._current:
            self.core.expiry.put_off(self._sweeps)

    def leave(self, prefixes: Set[bytes]) -> None:
        """Postpone the tasks of buckets that this replica no longer serves; `recover` finds them again."""
        if self._running is not None and not self._is_served(self._current or EXPIRY + self._sweeps):
            self._running = None
            if not self._current:
                self.core.expiry.put_off(self._sweeps)
        self._evicted.clear()
        self._ready = deque([name for name in self._ready if name[1:5] not in prefixes])
        self._later = deque([(due, name) for due, name in self._later if name[1:5] not in prefixes])

    @property
    def pending(self) -> int:
        """Number of unfinished tasks in memory, plus one if there are others that are only on disk."""
        on_disk = self._unread is not None or self._missed
        known = len(self.core.tasks_due) + len(self._ready) + len(self._later) + self.core.expiry.pending
        return known + (self._running is not None) + on_disk + self.core.staging.pending

    def run(self, now: float) -> bool:
        """Run one slice. True if there is more to do at once."""
        self.core.held_versions.expire(now)
        # While tasks wait on disk, new ones queue up there too: under steady writes they would overtake them for good.
        has_backlog = (self._missed or self._unread is not None) and len(self._later) < MAX_IN_MEMORY
        room = 0 if has_backlog else max(0, MAX_IN_MEMORY - len(self._ready))
        due = [task_key(key, entry) for key, entry in self.core.tasks_due[:room]]
        self._ready.extend(name for name in due if self._is_served(name))
        self._missed |= len(self.core.tasks_due) > room
        self.core.tasks_due.clear()
        while self._later and self._later[0][0] <= now:
            _, name = self._later.popleft()
            self._ready.append(name)
        if self._running is None:
            if not self._ready and len(self._later) < MAX_IN_MEMORY:
                self._read_more()
            may_sweep = not self._ready or self.core.expiry.is_hurried  # a purge can't wait for a pause in the tasks
            if may_sweep and (place := self.core.expiry.next(now)) is not None:
                self._current, self._sweeps = b"", place
                self._running = self.core.expiry.sweep(place, now, self._delete, self.settle)
            elif self._ready:
                self._current = self._ready.popleft()
                self._running = self._task(self._current, now)
            else:
                return False
        try:
            self.core.quarantine.require_free(self._subject())
            done = next(self._running, None)
        except ProtocolError as error:
            # A link of a later format: the task waits until this program can read it, and delays no other task.
            logger.warning("background work %r is postponed: %s", self._current, error)
            done = False
        except Exception as error:
            self.core.isolation.isolate(self._subject(), error)
            self._abandon_task()
            return bool(self._ready)
        if done is None:
            self._running = None
            self._retried.discard(self._current)
            if self._current and not self._has_left_out():
                self.core.engine.delete(self._current)
        elif not done:
            self._running = None
            if len(self._later) < MAX_IN_MEMORY:
                self._later.append((now + RETRY_S, self._current))
            else:
                self._missed = True
        return self._running is not None or bool(self._ready)

    def _has_left_out(self) -> bool:
        """Return whether the task that has ended may have left something undone because of the quarantine."""
        key, quarantine = self._subject(), self.core.quarantine
        return quarantine.covers(key) or (is_system(key) and quarantine.covers_any_in(bucket_of(key)))

    def _task(self, name: bytes, now: float) -> Iterator[bool]:
        """Run a task. Yields True after each slice; False when it must be tried again later."""
        key, entry = name[1:-8], log_entry(name)
        timeline = self.core.timelines.of(key)
        if timeline.chosen < entry:
            if timeline.record is not None:
                # Accepted, but not known to be chosen. After a restart, possibly no replica knows: then settle it.
                if name in self._retried:
                    self.settle(timeline, now)
                self._retried.add(name)
                yield False
            return
        if is_system(key):
            # The engine's log preserves order: if an eviction survives a crash, so does the meta row saying that the
            # link is chosen.
            self.core.meta_rows.save(timeline)
            bucket = bucket_of(key)
            if entry != NO_ENTRY:
                yield from self._evict_bucket(bucket, entry, now)
                yield from self._check_wipes(bucket)
                self.links.refresh(bucket)
                self.core.summaries.settled(bucket)
            if entry in (NO_ENTRY, self.core.timelines.of(key).chosen):
                yield from update_directories(self.core, self.links, bucket)
        elif key in self.core.held_versions:
            yield False
        else:
            yield from self._clear(key, entry)
            self._note_wipe(key)

    def _check_wipes(self, bucket: int) -> Iterator[bool]:
        """Check which wiped timelines have rows in blocks, after the links of the bucket have changed."""
        prefix = bucket_prefix(bucket)
        tables = {*self.links.of_bucket(bucket).tables, *self.core.wipes.tables_of(prefix)}
        for table in sorted(tables):
            links = self.links.of_table(bucket, table).links
            yield from self.core.wipes.check_all(table_prefix(prefix, table), links)

    def _note_wipe(self, key: bytes) -> None:
        """Record a timeline's wipe and deleted spans for as long as links hold rows of it; see `wipes.py`."""
        timeline = self.core.timelines.of(key)
        if timeline.cleared:
            self.core.wipes.note(key, timeline.wiped, timeline.deleted_spans, self.links.all_of_owner(key))
        else:
            self.core.wipes.clear(key)  # of a state that was replaced

    # ---- clear

    def _clear(self, key: bytes, entry: int) -> Iterator[bool]:
        """Delete the rows that an entry has hidden. What a later one covers is left to the task of that one."""
        prefix = rows_prefix(key)
        timeline = self.core.timelines.of(key)
        if timeline.wiped >= entry - 1:
            yield from self._clear_all(timeline)
        for span in timeline.deleted_spans:
            if span.version == entry - 1:
                yield from self._clear_span(key, prefix + span.low, end_of_rows(prefix, span.high))

    def clear_since(self, key: bytes, entry: int) -> Iterator[bool]:
        """Delete the rows that an entry and all later ones have hidden so far, ahead of their tasks."""
        prefix, timeline = rows_prefix(key), self.core.timelines.of(key)
        if timeline.wiped >= entry - 1:
            yield from self._clear_all(timeline)
            self._note_wipe(key)
            return
        for span in timeline.deleted_spans:
            if span.version >= entry - 1:
                yield from self._clear_span(key, prefix + span.low, end_of_rows(prefix, span.high))

    def _clear_all(self, timeline: Timeline) -> Iterator[bool]:
        # Earlier meta rows have the ids that bound deleted spans.
        self.core.replace_row(meta_key(timeline.key), timeline.meta().encode())
        prefix = rows_prefix(timeline.key)
        yield from self._clear_span(timeline.key, prefix, prefix_end(prefix))

    def _clear_span(self, key: bytes, low: bytes, high: bytes) -> Iterator[bool]:
        """Delete the hidden rows with low <= name < high.

        Each slice has a scan of its own. One that paused on a full disk would keep the files that compactions replace.
        """
        while low := self._clear_slice(key, low, high):
            yield True

    def _clear_slice(self, key: bytes, low: bytes, high: bytes) -> bytes:
        """Delete the first hidden rows of a span. Return where the rest begins, b"" if there is none."""
        doomed: list[bytes] = []
        start, budget, rest = len(rows_prefix(key)), SliceBudget(self.core.settings), b""
        for name, row in self.core.engine.scan(low, high):
            if self.core.timelines.of(key).hides(name[start:-VERSION_BYTES], version_of(name)):
                doomed.append(name)
            if budget.ends_with(row):
                rest = name + b"\0"
                break
        self._delete(self.core.timelines.of(key), doomed)
        return rest

    def _delete(self, timeline: Timeline, names: list[bytes]) -> None:
        if not names:
            return
        floor = max(timeline.floor, *map(version_of, names))
        self.core.kept.keep(timeline, floor)
        timeline.floor = floor
        self.core.meta_rows.save(timeline)  # first: a floor that is too high does no harm
        self.core.trim_queue.note(timeline.key)
        self.core.is_half_written = True  # an older row of an item must not outlast a newer one
        for name in names:
            self.core.engine.delete(name)
        self.core.is_half_written = False

    # ---- evict

    def _evict_bucket(self, bucket: int, entry: int, now: float) -> Iterator[bool]:
        """Evict by the links of an entry, and of later ones: each pass scans all timelines of the bucket."""
        system = system_timeline(bucket)
        if task_key(system, entry) in self._evicted:
            self._evicted.remove(task_key(system, entry))
            return
        tables = list(self.links.of_bucket(bucket).tables.values())
        if not any(entry in table.entries for table in tables):
            return
        complete = True
        for table in tables:
            links = [link for link, at in zip(table.links, table.entries, strict=True) if at >= entry]
            if links:
                complete &= yield from self._evict_table(links, now)
        if not complete:
            yield False
        elif later := {at for table in tables for at in table.entries if at > entry}:
            self._evicted = {task_key(system, at) for at in later}

    def _evict_table(self, links: list[Link], now: float) -> Generator[bool, None, bool]:
        """Delete the rows that the blocks of a table's links hold. False if this replica lacks entries for that."""
        core, bucket, table = self.core, links[0].bucket, links[0].table
        place, stop = table_prefix(bucket_prefix(bucket), table), timestamp_floor(max(map(_evicts_before, links)))
        plain = PlainEvictions(core, links, self.links.of_table(bucket, table).needed)
        ahead = ScanNeeds(core.upcoming, core.engine, place, stop)
        at, is_stuck, complete = ITEM + place, False, True
        others: list[tuple[bytes, Row, Iterable[Row]]]
        while at:
            for _ in ahead.before(at[1:]):
                yield True
            if is_stuck:
                scan = core.engine.scan(at, prefix_end(ITEM + place))
                if (first := next(scan, None)) is None:
                    break
                key = first[NAME][1 : len(place) + 2 + first[NAME][len(place) + 1]]
                others, at, is_stuck = [(key, first, scan)], prefix_end(rows_prefix(key)), False
            else:  # each of these fits into the slice: after a pause the rows of the next ones would be outdated
                found, _, at, is_stuck, _ = oldest_rows(core, place, at, stop, ahead.until, load=False)
                others = [(old.timeline.key, old.rows[0], old.rows[1:]) for old in plain.evict(found)]
            core.timelines.load([key for key, _, _ in others])
            for key, first, rows in others:
                try:
                    complete &= yield from self._evict_timeline(key, links, first, rows, now)
                except Exception as error:
                    core.isolation.isolate(key, error)
            yield True
        return complete

    def _evict_timeline(
        self, key: bytes, links: list[Link], first: Row, rows: Iterable[Row], now: float
    ) -> Generator[bool, None, bool]:
        """Do the same as `_evict_table` for one timeline, given its first row and those that follow."""
        owner_hash = timeline_hash(links[0].table, owner_in(key))
        if len(links) > _FEW_LINKS:  # most of them are older than all its rows, and can be skipped
            needed = self.links.of_table(links[0].bucket, links[0].table).needed.of(owner_hash)
            oldest = split_item_key(first[NAME][len(rows_prefix(key)) : -VERSION_BYTES])[0]
            if self.core.timelines.of(key).chosen >= needed:
                links = [link for link in links if link.window_end > oldest]
        held = [_EvictableRows(rows_prefix(key), link, rule) for link in links for rule in link.rules_of(owner_hash)]
        later = [link.needed_version(owner_hash) for link in links if link.later]
        if held and self._is_behind(
            self.core.timelines.of(key), max([evictable.version for evictable in held] + later), now
        ):
            return False
        if held:
            covered = max(evictable.version for evictable in held)
            low, high = min(evictable.low for evictable in held), max(evictable.high for evictable in held)
            rows = itertools.chain([first], rows) if first[NAME] >= low else self.core.engine.scan(low, high)
            for part, is_last in _whole_items(rows, high, SliceBudget(self.core.settings)):
                doomed = list({name: None for evictable in held for name in evictable.names(part)})
                assert max(map(version_of, doomed), default=0) <= covered, "Only rows that a link covers are evicted"
                self._evict(key, doomed)
                if not is_last:
                    yield True
        return True

    def _is_behind(self, timeline: Timeline, version: int, now: float) -> bool:
        """Return whether this replica lacks a version by which rows are to be deleted. If so, fetch it."""
        if timeline.chosen >= version:
            return False
        # Behind, or all replicas have restarted and none knows that its last entry was chosen.
        for peer in self.core.peers:
            timeline.asked_until = 0.0
            self.acceptor.fetch(timeline, peer, now)
        if timeline.accepted != NO_BALLOT:
            self.settle(timeline, now)
        return True

    def _evict(self, key: bytes, doomed: list[bytes]) -> None:
        if doomed:
            self._delete(self.core.timelines.of(key), doomed)
            self.core.counters.add("rows_evicted", len(doomed))

    # ---- trim

    def tail_is_long(self, timeline: Timeline) -> bool:
        """Return whether `trim` has something to do."""
        settings = self.core.settings
        return timeline.has_long_tail(settings.log_keep_entries, settings.log_keep_bytes)

    def trim(self, timeline: Timeline) -> None:
        """Keep the log tail bounded, by number and by bytes: called after each chosen entry when the tail is long.

        By number: when there are twice `log_keep_entries` entries, the tail is cut to `log_keep_entries`. By bytes: the
        tail has an older and a younger part. When the younger one, which begins at `log_split`, has `log_keep_bytes` of
        keys and values, the older one is emptied and a new part begins. So at least `log_keep_bytes` stay, and at most
        about twice as much, at the cost of two numbers per timeline. Emptied entries keep their request ids until they
        are removed by number. Young records go to the archive, for retries (`state/log_archive.py`).

        A tail may have half a million items, each of which costs a seek. So one call takes only some entries, but at
        least twice as many items as the last entry has added, and later calls continue. The same holds for bytes.

        The tail of a timeline of parts is bounded by number alone. Its rows stay anyway, until the collector comes; and
        a replica that has missed a moment of an upload would have to copy all large values of the owner again.
        """
        settings = self.core.settings
        self.core.quarantine.require_free(timeline.key)
        if is_parts_table(table_in(timeline.key)):
            timeline.log_bytes = 0
        if timeline.log_bytes >= settings.log_keep_bytes:
            if self._empty(timeline, timeline.log_split, keep_ids=True) == timeline.log_split:
                timeline.log_split, timeline.log_bytes = timeline.chosen + 1, 0
            self.core.meta_rows.save(timeline)
            self.core.is_half_written = False
        if timeline.chosen - timeline.log_low >= 2 * settings.log_keep_entries:
            first_kept = timeline.chosen - settings.log_keep_entries + 1
            timeline.log_low = self._empty(timeline, first_kept, keep_ids=False)
            self.core.meta_rows.save(timeline)
            self.core.is_half_written = False

    def _empty(self, timeline: Timeline, first_kept: int, *, keep_ids: bool) -> int:
        """Reduce the entries before `first_kept` to their ids, or delete them; delete the rows superseded by then.

        Return the first entry that was left as it is. The caller saves the meta row in the same write.
        """
        engine, key = self.core.engine, timeline.key
        # All reads come first: each one would commit what is pending, and a crash between two commits would leave a log
        # with a gap, which looks like a shorter log.
        superseded, entries = _SupersededRows(engine, key), list[WatchedEntry]()
        records, first_kept = self._next_to_trim(timeline, first_kept, superseded, entries)
        floor = max(timeline.floor, first_kept - 1, superseded.floor)
        self.core.kept.keep(timeline, floor, entries)
        self.core.is_half_written = True
        self.core.archive.add(timeline, list(records.values()), first_kept - 1)
        timeline.deletions = with_records(
            self.core, timeline, zip(map(log_entry, records), records.values(), strict=True)
        )
        for name, record in records.items():
            leaves_tombstone = DELETE in record.kinds and is_system(key)  # for `old_entries.py`, as no sink takes it
            if record.keys and log_entry(name) == timeline.checked + 1 and not leaves_tombstone:
                timeline.checked += 1
            timeline.written = last_write(timeline.written, record, self.core.wall_us())
            if not keep_ids:
                timeline.forgotten = max(timeline.forgotten, last_stamp(record.request_ids))
                engine.delete(name)
                self.core.counters.add("entries_trimmed")
            elif record.keys:
                self.core.replace_row(name, without_keys(record))
                self.core.counters.add("entries_emptied")
        for name in superseded.names:
            engine.delete(name)
        timeline.floor = floor
        return first_kept

    def _next_to_trim(
        self, timeline: Timeline, first_kept: int, superseded: _SupersededRows, entries: list[WatchedEntry]
    ) -> tuple[dict[bytes, Record], int]:
        """Return the records that one call takes, and the entry after them. Find the rows that they supersede.

        Add to `entries` what consumer groups need of them: reading that again would make their writes much dearer.
        """
        key, settings, is_consumed = timeline.key, self.core.settings, self.core.kept.covers(timeline.key)
        brought = min(timeline.open_bytes // _LEAST_ITEM_BYTES, settings.entry_items)
        room, most_bytes = max(TRIM_ITEMS, 2 * brought), TRIM_SLICES * max(settings.slice_bytes, timeline.open_bytes)
        records: dict[bytes, Record] = {}
        for name, encoded in self.core.engine.scan(log_key(key, timeline.log_low), log_key(key, first_kept)):
            entry, record = log_entry(name), decode_record(encoded)
            if room <= 0:
                return records, entry
            items, rows = keys_with_rows(record.kinds, record.keys), []
            for at in range(self._half_trimmed.pop(name, 0), len(items)):
                if superseded.read_bytes >= most_bytes:  # one small entry may delete a thousand large rows
                    self._half_trimmed[name] = at
                    if len(self._half_trimmed) > MAX_IN_MEMORY:
                        del self._half_trimmed[next(iter(self._half_trimmed))]
                    return records, entry
                rows.append(superseded.add(items[at], entry))
            is_whole = is_consumed and entry > timeline.floor and record.keys and len(rows) == len(items)
            if is_whole and (whole := entry_of(entry, record, rows)):
                entries.append(whole)
            records[name] = record
            room -= len(record.keys)
        return records, first_kept


class _SupersededRows:
    """The `names` of the rows of a timeline that other rows hide at every version from `floor` on.

    So the rows are complete as of each version from the floor on, which a state transfer in several installments relies
    on.
    """

    def __init__(self, engine: Engine, key: bytes) -> None:
        self.names: list[bytes] = []
        self.floor = self.read_bytes = 0
        self._engine = engine
        self._prefix = rows_prefix(key)
        self._newest: dict[bytes, bytes] = {}  # by item

    def add(self, item: bytes, entry: int) -> bytes | None:
        """Add the rows that an item of an entry supersedes, and return its own. Entries come in order."""
        prefix, self.floor = self._prefix + item, entry
        low = self._newest[item] + b"\x00" if item in self._newest else prefix
        name = row = b""
        for name, row in self._engine.scan(low, prefix + (entry + 1).to_bytes(VERSION_BYTES, "big")):
            self.read_bytes += len(row)
            if len(name) == len(prefix) + VERSION_BYTES:
                if item in self._newest:
                    self.names.append(self._newest[item])
                self._newest[item] = name
        return row if name == prefix + entry.to_bytes(VERSION_BYTES, "big") else None


class _EvictableRows:
    """The rows of a timeline that one rule of a link allows to delete: `evict_up_to` for many items at once.

    `low`, `high`: the range of names of the rows that the rule covers.
    """

    def __init__(self, prefix: bytes, link: Link, rule: EvictionRule) -> None:
        self.version = rule.version
        self.low = prefix + timestamp_floor(link.window_start)
        self.high = prefix + timestamp_floor(min(link.window_end, rule.event_before))
        self._rule = rule

    def names(self, rows: list[Row]) -> list[bytes]:
        """Return the names of rows to delete, given rows of whole items in order.

        For each item, its newest row up to the rule's version decides.
        """
        found: list[bytes] = []
        item, goes = b"", False
        for at in range(bisect_left(rows, (self.high,)) - 1, bisect_left(rows, (self.low,)) - 1, -1):
            name, row = rows[at]
            version = int.from_bytes(name[-VERSION_BYTES:])
            if is_newest(name[:-VERSION_BYTES], version, self.version, item):
                item, goes = name[:-VERSION_BYTES], self._rule.covers(version, written_of(row))
            if goes and name.startswith(item):
                found.append(name)
        return found


def _evicts_before(link: Link) -> int:
    """Return a timestamp from which on no rule of a link evicts a row."""
    return min(link.window_end, max([link.event_before, *(part.event_before for part in link.carried)]))


def _whole_items(rows: Iterable[Row], high: bytes, budget: SliceBudget) -> Iterator[tuple[list[Row], bool]]:
    """Split the rows with a name below `high` into slices that never end within an item. Values are left out.

    Yield each with whether it is the last.
    """
    part: list[Row] = []
    is_full = False
    for name, row in rows:
        if name >= high:
            break
        if is_full and name[:-VERSION_BYTES] != part[-1][NAME][:-VERSION_BYTES]:
            yield part, False
            part, is_full = [], False
        part.append((name, row[:ROW_HEAD_BYTES]))
        is_full = is_full or budget.ends_with(row)
    if part:
        yield part, True
