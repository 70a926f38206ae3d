"""Removes what log entries leave behind, once they are older than `log_keep_s` (*pure*).

Each timeline that has changed is *visited* when the change is old (`trim_queue.py`). A visit

1. deletes the rows that old entries have replaced or deleted, and raises `floor` to those entries. `checked` is the
   last entry for which that is done;
2. drops old tombstones and deleted spans below all live items, unless blocks hold items of the timeline. `wiped` takes
   their place: it also hides the rows of a block that was read before the deletions, and is linked later;
3. deletes the old log records up to `floor`. `forgotten` keeps the greatest stamp of their request ids
   (`timelines/id_kinds.py`), and `deletions` where they have deleted (`past_deletions.py`). In a purge, the young
   records of a deleted timeline lose their item keys;
4. settles an old entry that is still open.

So an entry stays available to watchers as long as all its items, and those of later entries, exist. A timeline without
rows keeps only its meta row. Clocks decide only when all this happens: each step is safe at any time, and writes the
meta row together with its deletions.

A timeline is read anew in each slice, and is not kept in memory for a visit. Short visits share a slice, and its reads
(`read_ahead.py`). Most would find only new items: these timelines are just marked as checked, many at a time.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby, islice

from ....errors import ProtocolError
from ....model.keys import bucket_of, is_system, split_timeline, timeline_hash
from ....model.messages import DELETE, PUT
from ....model.messages.deletion_summary import later_summary
from ....model.timelines.id_kinds import last_stamp
from ..state.core import Core
from ..state.engine import NAME, VALUE, Row
from ..state.link_index import LinkIndex
from ..state.log_archive import is_old
from ..state.needs import TIMELINES_AT_ONCE, Need, Part
from ..state.past_deletions import condensed, with_records
from ..state.request_ids import FEW_ENTRIES
from ..state.rows import (
    VERSION_BYTES,
    Record,
    decode_record,
    decode_records,
    keys_with_rows,
    kind_of,
    last_write,
    log_entry,
    log_key,
    meta_key,
    prefix_end,
    row_head_of,
    rows_prefix,
    version_of,
    without_keys,
)
from ..state.timeline import Timeline
from ..state.trim_queue import MAX_NOTED
from .read_ahead import ReadAhead

logger = logging.getLogger(__name__)

_ROWS_PER_ITEM = 4  # rows that a shared scan may pass per item; a separate scan costs as much
SHORT_LOG = 16  # checked entries whose records are cheaper to read again than the rows of a new one
_VISIT_ROWS = 32  # share of a slice that is set aside for a visit, in rows
_AT_ONCE = 2 * TIMELINES_AT_ONCE
_ROW_BYTES = 256  # of a log with its values, whose records cost as much as a row
_KEYS_A_ROW = 8  # item keys in log records that cost as much as a row
_LIVE_ROWS = 1_000  # live rows that a search for tombstones may pass, plus a few per tombstone found


@dataclass(slots=True)
class _Old:
    """Log records up to entry `last` that may go. `deletes`: one of them may have deleted something."""

    last: int
    forgotten: int
    written: int
    deletes: bool = False
    summary: bytes = b""  # of deletions, with these records


class OldEntries:
    """Visits the timelines of one replica. `opens`: the open entries that visits have met since `hurry`."""

    def __init__(self, core: Core, links: LinkIndex, settle: Callable[[Timeline, float], None]) -> None:
        self.opens: dict[bytes, int] = {}
        self._core = core
        self._queue = core.trim_queue
        self._links = links
        self._settle = settle
        self._running: Iterator[None] | None = None
        self._now = 0.0
        self._visited: set[bytes] = set()  # since `hurry`
        self._again: list[bytes] = []  # see `visit_again`
        self._ahead = ReadAhead(core)
        self._rows_read = self._bytes_read = 0  # in the present slice

    def hurry(self) -> None:
        """Start deleting all rows that are hidden by now, whatever their age. Done when `is_hurried` ends."""
        self._queue.hurry()
        self._running, self.opens = None, {}  # visits in progress have skipped young entries
        self._visited.clear()

    def visit_again(self, keys: list[bytes]) -> None:
        """Do the same as `hurry`, for only these timelines."""
        self._running, self._again = None, keys

    @property
    def is_hurried(self) -> bool:
        """Whether something is left of what `hurry` or `visit_again` has asked for."""
        return self._queue.is_hurried or bool(self._again)

    def run(self, now: float) -> bool:
        """Run one slice. True if there may be more to do at once."""
        self._now = now
        self._ahead.forget()
        self._rows_read = self._bytes_read = 0
        if self._running is None:
            self._running = self._visit_due()
        if next(self._running, False) is False:
            self._running = None
        return self._running is not None

    def _visit_due(self) -> Iterator[None]:
        while self._again:
            if not (yield from self._try_visit(self._again[-1])):
                self._queue.note(self._again[-1])
            self._again.pop()
            yield
        while (due := self._queue.take()) is not None:
            for at in range(0, len(due.timelines), _AT_ONCE):
                yield from self._announce(keys := due.timelines[at : at + _AT_ONCE])
                if not self.is_hurried and (checked := self._check_new(keys)):
                    keys = [key for key in keys if key not in checked]
                    yield
                together = -(-self._core.settings.slice_rows // _VISIT_ROWS)
                for first in range(0, len(keys), together):
                    yield from self._visit_together(keys[first : first + together])
            self._queue.done(due)
        self._queue.visiting = b""
        self._visited.clear()

    def _check_new(self, keys: list[bytes]) -> set[bytes]:
        """Mark the timelines as checked whose log is short, whole and old, and only puts new items. Return them."""
        core = self._core
        short = self._with_short_logs([key for key in keys if not (is_system(key) or key in core.held_versions)])
        names = [log_key(timeline.key, entry + 1) for timeline in short for entry in range(timeline.chosen)]
        try:
            records = decode_records([row or b"" for row in core.engine.get_many(names)]) if names else []
        except Exception as error:
            if not core.isolation.can_isolate(error):
                raise
            return set()  # a visit finds the timeline that fails
        old = {written for written in {record.written for record in records} if is_old(core, written)}
        logs, checked = iter(records), set()
        for timeline in short:
            log = list(islice(logs, timeline.chosen))
            only_puts = all(one.keys and not any(one.kinds) and one.written in old for one in log)
            if only_puts and _names_no_item_twice(log, timeline.chosen):
                timeline.checked = timeline.chosen
                checked.add(timeline.key)
                if core.timelines.holds(timeline.key):
                    core.meta_rows.unsaved[timeline.key] = timeline
                else:
                    core.meta_rows.save(timeline)
        return checked

    def _with_short_logs(self, keys: list[bytes]) -> list[Timeline]:
        """Return idle timelines with unchecked entries that have lost no row or record, as many as fit a slice."""
        core, found = self._core, []
        room = 4 * core.settings.slice_rows  # they cost far less than in a visit
        in_memory = filter(None, core.timelines.peek_all(list(dict.fromkeys(keys))))
        for timeline in [*in_memory, *core.timelines.read_absent(keys)]:
            if (
                timeline.checked < timeline.chosen <= SHORT_LOG
                and timeline.log_low == timeline.log_split == 1
                and not (timeline.floor or timeline.cleared)
                and timeline.record is None
                and core.tails.oldest_version(timeline) == timeline.chosen
                and (cost := timeline.chosen + timeline.log_bytes // _ROW_BYTES) <= room
            ):
                found.append(timeline)
                room -= cost
        return found

    def _visit_together(self, keys: list[bytes]) -> Iterator[None]:
        """Visit a few timelines, in one slice if they have little to read."""
        settings = self._core.settings
        self._ahead.read([key for key in keys if key not in self._visited])
        for key in keys:
            # A busy timeline is listed many times. In a hurry, its first visit has done all that is urgent.
            if key in self._visited or not (yield from self._try_visit(key)):
                self._queue.note(key)
            if self._queue.is_hurried and len(self._visited) < MAX_NOTED:
                self._visited.add(key)
            if key == keys[-1] or self._rows_read >= settings.slice_rows or self._bytes_read >= settings.slice_bytes:
                yield

    def _count(self, rows: int, size: int) -> None:
        self._rows_read += rows
        self._bytes_read += size

    def _announce(self, keys: list[bytes]) -> Iterator[None]:
        found = ((key, self._core.timelines.peek(key)) for key in keys if key not in self._visited)
        needs = (Need(key, Part.VISIT, meta=None if timeline is None else timeline.meta()) for key, timeline in found)
        return self._core.upcoming.announce(needs)

    def _try_visit(self, key: bytes) -> Generator[None, None, bool]:
        """Visit a timeline as long as that is possible. Return False if it needs another visit."""
        core = self._core
        if bucket_of(key) not in core.owned:  # but it may be later, as long as its rows are here
            return bucket_of(key) not in core.coming and core.engine.get(meta_key(key)) is None
        self._queue.visiting = key
        steps = self._visit(key)
        while self._queue.visiting == key and bucket_of(key) in core.owned and not core.quarantine.covers(key):
            if key in core.held_versions and not self.is_hurried:
                return False
            try:
                next(steps)
            except StopIteration as stop:
                return bool(stop.value)
            except ProtocolError as error:
                # A link of a later format.
                logger.warning("trimming a timeline of bucket %d is postponed: %s", bucket_of(key), error)
                return False
            except Exception as error:
                core.isolation.isolate(key, error)
                return False
            yield
        return False

    def _visit(self, key: bytes) -> Generator[None, None, bool]:
        core = self._core
        timeline = self._ahead.timeline(key)
        if timeline.record is not None and self._queue.is_hurried:
            self.opens[key] = timeline.chosen + 1  # this visit leaves it out, even if it is chosen meanwhile
        timeline = yield from self._delete_hidden(timeline)
        if timeline.log_low <= timeline.floor or timeline.log_low > timeline.chosen > 0:
            old = yield from self._old_records(timeline)
            timeline = self._ahead.timeline(key)
            if old.deletes or (not is_system(key) and (timeline.deleted_spans or old.last == timeline.chosen)):
                yield from self._drop_deletions(timeline, old.last, old.written)
                timeline = self._ahead.timeline(key)
            self._delete_records(timeline, old)
            self._condense_summary(timeline)
        if self.is_hurried:
            timeline = yield from self._empty_wiped(timeline)
        record = timeline.record
        if record is not None and not self.is_hurried and is_old(self._core, record.written):
            self._ahead.forget()
            self._settle(core.timelines.of(key), self._now)  # its writer is gone, and maybe nobody will read it
        return record is None and timeline.checked == timeline.chosen and timeline.log_low > timeline.floor

    def _records(self, key: bytes, first: int, last: int, *, any_age: bool = False) -> list[tuple[int, Record]]:
        """Return a slice of the log records from `first` to `last`, up to the first that is young."""
        engine, settings = self._core.engine, self._core.settings
        rows: Iterable[tuple[bytes, bytes | None]] = ()
        if last - first >= FEW_ENTRIES:
            rows = engine.scan(log_key(key, first), log_key(key, last + 1))
        elif names := [log_key(key, entry) for entry in range(first, last + 1)]:
            rows = zip(names, self._ahead.records(names), strict=True)
        found: list[tuple[int, Record]] = []
        room = settings.slice_rows
        for name, row in rows:
            if row is None:
                continue
            record = decode_record(row)
            self._count(1 + len(record.keys) // _KEYS_A_ROW, len(row))
            if room <= 0 or not (any_age or is_old(self._core, record.written)):
                break
            found.append((log_entry(name), record))
            room -= len(record.keys) or 1
        return found

    def _rows(self, key: bytes) -> Iterator[list[Row]]:
        """Yield all rows of a timeline in slices, each of which is read when it is due, and ends with an item."""
        low = rows_prefix(key)
        high = prefix_end(low)
        while low:
            part: list[Row] = []
            scan, low, size = self._core.engine.scan(low, high), b"", 0
            for row in scan:
                is_full = len(part) >= self._core.settings.slice_rows or size >= self._core.settings.slice_bytes
                if is_full and _item_of(row) != _item_of(part[-1]):
                    low = row[NAME][:-VERSION_BYTES]
                    break
                part.append(row)
                size += len(row[VALUE])
            self._count(len(part), size)
            yield part

    def _write(self, timeline: Timeline, doomed: list[bytes]) -> None:
        """Save a timeline's meta row and delete rows, in one write."""
        core = self._core
        core.is_half_written = True
        core.meta_rows.save(timeline)
        for name in doomed:
            core.engine.delete(name)
        core.is_half_written = False

    # ---- hidden rows

    def _delete_hidden(self, timeline: Timeline) -> Generator[None, None, Timeline]:
        """Check the old entries after `checked`. Return the timeline as of the present slice."""
        core, key, is_hurried = self._core, timeline.key, self.is_hurried
        end = timeline.chosen if is_hurried else core.tails.oldest_version(timeline)
        while timeline.checked < end:
            records = self._records(key, timeline.checked + 1, end, any_age=is_hurried)
            if timeline.checked + 1 < timeline.log_low or not all(record.keys for _, record in records):
                last = gone = timeline.floor  # the log no longer has the keys of these entries
                for rows in self._rows(key):
                    self._delete_among(timeline, rows, last)
                    if is_system(key):  # no record will tell of its tombstones
                        self._drop_tombstones(key, rows, last)
                    yield
                    timeline = self._ahead.timeline(key)
            elif records:
                last = records[-1][0]
                gone = max(
                    [entry for entry, record in records if record.kinds.count(PUT) < len(record.kinds)], default=0
                )
                gone = last if is_system(key) else gone  # nobody watches links
                items = [] if last == 1 or self._has_only_new_items(timeline, records) else _items_of(records)
                step = 1 if is_system(key) else core.settings.slice_rows  # links are large
                at = 0
                while at < len(items):
                    if at:
                        yield
                        timeline = self._ahead.timeline(key)
                    found, count = self._rows_of(key, items[at : at + step])
                    self._count(len(found), sum([len(row) for _, row in found]))
                    self._delete_among(timeline, found, last)
                    at += count
            else:
                break
            timeline.checked = max(timeline.checked, last)
            if gone <= timeline.floor and core.timelines.holds(key):
                core.meta_rows.unsaved[key] = timeline  # saved later, in bulk; after a crash they are checked again
            else:
                core.kept.keep(timeline, gone)
                timeline.floor = max(timeline.floor, gone)
                core.meta_rows.save(timeline)
            if timeline.checked < end:
                yield
                timeline = self._ahead.timeline(key)
        return timeline

    def _has_only_new_items(self, timeline: Timeline, records: list[tuple[int, Record]]) -> bool:
        """Return whether a short log shows by itself that no entry up to the last of `records` hides a row.

        Among many timelines the rows are in no cache, and reading them costs several times as much as writing them did.
        """
        if timeline.floor or timeline.cleared or timeline.checked > SHORT_LOG:
            return False
        log = self._records(timeline.key, 1, timeline.checked, any_age=True) + records
        return _names_no_item_twice([record for _, record in log], records[-1][0])

    def _rows_of(self, key: bytes, items: list[bytes]) -> tuple[list[Row], int]:
        """Return all rows of the first few `items` (ascending), maybe with others, and how many items that covers."""
        scan, prefix, most = self._core.engine.scan, rows_prefix(key), _ROWS_PER_ITEM * len(items)
        rows: list[Row] = []
        size = 0
        for row in scan(prefix + items[0], prefix + items[-1] + b"\xff"):  # they are usually adjacent
            if size >= self._core.settings.slice_bytes and _item_of(row) != _item_of(rows[-1]):
                return rows, max(1, bisect_left(items, _item_of(row)[len(prefix) :]))
            if len(rows) >= most:
                break
            rows.append(row)
            size += len(row[VALUE])
        else:
            return rows, len(items)
        rows, size = [], 0
        for count, item in enumerate(items):
            if size >= self._core.settings.slice_bytes:
                return rows, count
            for row in scan(prefix + item, prefix + item + b"\xff"):
                rows.append(row)
                size += len(row[VALUE])
        return rows, len(items)

    def _delete_among(self, timeline: Timeline, rows: list[Row], last: int) -> None:
        """Delete those of `rows` that are hidden at every version from `last` on."""
        if not timeline.cleared and len({name[:-VERSION_BYTES] for name, _ in rows}) == len(rows):
            return  # nearly always
        start, floor = len(rows_prefix(timeline.key)), timeline.floor
        doomed: list[bytes] = []
        for item, versions in groupby(rows, _item_of):
            names = [name for name, _ in versions if version_of(name) <= last]
            if names and (len(names) > 1 or timeline.hides(item[start:], version_of(names[0]))):
                newest = version_of(names[-1])
                doomed += names if timeline.hides(item[start:], newest) else names[:-1]
                floor = max(floor, newest)
        if doomed:
            self._core.kept.keep(timeline, floor)
            timeline.floor = floor
            self._write(timeline, doomed)
            self._core.counters.add("hidden_rows_deleted", len(doomed))

    # ---- tombstones and deleted spans

    def _drop_deletions(self, timeline: Timeline, last: int, written: int) -> Iterator[None]:
        """Drop the tombstones and deleted spans of entries up to `last`, where `wiped` can take their place."""
        core, key = self._core, timeline.key
        if not is_system(key):  # no block holds links
            last = yield from self._last_below_live(timeline, last)
            timeline = self._ahead.timeline(key)
            if not last or self._is_in_blocks(timeline):
                return
            links = self._links.all_of_owner(key)
            timeline.wiped = max(timeline.wiped, last - 1)
            timeline.written = max(timeline.written, written)
            timeline.deleted_spans = tuple(span for span in timeline.deleted_spans if span.version > timeline.wiped)
            core.meta_rows.save(timeline)
            core.wipes.note(key, timeline.wiped, timeline.deleted_spans, links)
        for rows in self._rows(key):
            self._drop_tombstones(key, rows, last)
            yield

    def _drop_tombstones(self, key: bytes, rows: list[Row], last: int) -> None:
        """Delete the tombstones up to entry `last` among rows of whole items, whose hidden rows are gone."""
        if doomed := [name for name, row in rows if version_of(name) <= last and kind_of(row) == DELETE]:
            self._core.links_dropped += is_system(key)
            self._write(self._ahead.timeline(key), doomed)
            self._core.counters.add("tombstones_dropped", len(doomed))

    def _last_below_live(self, timeline: Timeline, last: int) -> Generator[None, None, int]:
        """Return the last entry up to `last` that has left a deletion, and before which no row is needed; else 0."""
        start, wiped, room = len(rows_prefix(timeline.key)), timeline.wiped, _LIVE_ROWS
        deleting = {span.version + 1 for span in timeline.deleted_spans}
        for number, rows in enumerate(self._rows(timeline.key)):
            for name, row in rows:
                (written, kind), version = row_head_of(row), version_of(name)
                if kind == DELETE and version <= last and is_old(self._core, written):
                    deleting.add(version)
                    room += _ROWS_PER_ITEM
                elif not timeline.hides(name[start:-VERSION_BYTES], version):
                    if kind == DELETE and version <= last:  # younger than its record, by another replica's clock
                        self._queue.note(timeline.key)
                    last, room = min(last, version - (kind == DELETE)), room - 1
                    if last <= max(wiped, 1) or room < 0:  # at `wiped` + 1 an interrupted visit may have left some
                        return 0
            if number or len(rows) >= self._core.settings.slice_rows:
                yield
        return max([entry for entry in deleting if entry <= last], default=0)

    def _is_in_blocks(self, timeline: Timeline) -> bool:
        """Return whether blocks may hold items of a timeline, or lack some that this replica considers live."""
        _, table, owner = split_timeline(timeline.key)
        owner_hash = timeline_hash(table, owner)
        return any(
            link.blocks_of(owner) or link.needed_version(owner_hash) > timeline.chosen
            for link in self._links.all_of_owner(timeline.key)
        )

    # ---- log records

    def _old_records(self, timeline: Timeline) -> Generator[None, None, _Old]:
        """Return up to which entry the records can be deleted, and what the meta row must keep of them."""
        key, end = timeline.key, min(timeline.floor, timeline.checked)
        old = _Old(timeline.log_low - 1, 0, timeline.written)
        while records := self._records(key, old.last + 1, end):
            old.last, old.summary = records[-1][0], with_records(self._core, timeline, records, old.summary)
            for _, record in records:
                old.forgotten = max(old.forgotten, last_stamp(record.request_ids))
                old.written = last_write(old.written, record, self._core.wall_us())
                old.deletes |= DELETE in record.kinds or not record.keys
            if old.last < end:
                yield
        old.last = min(old.last, end)
        return old

    def _empty_wiped(self, timeline: Timeline) -> Generator[None, None, Timeline]:
        """Remove the item keys from the young records of a deleted timeline. Return it as of the present slice."""
        key, last, end = timeline.key, 0, min(timeline.wiped, timeline.floor, timeline.checked)
        while records := self._records(key, max(last + 1, timeline.log_low), end, any_age=True):
            last = records[-1][0]
            if with_keys := [(entry, record) for entry, record in records if record.keys]:
                for _, record in with_keys:
                    timeline.written = last_write(timeline.written, record, self._core.wall_us())
                timeline.deletions = with_records(self._core, timeline, records)
                self._core.meta_rows.save(timeline)
                for entry, record in with_keys:
                    self._core.replace_row(log_key(key, entry), without_keys(record))
            if last < end:
                yield
                timeline = self._ahead.timeline(key)
        return timeline

    def _condense_summary(self, timeline: Timeline) -> None:
        if timeline.log_low > timeline.chosen and (summary := condensed(timeline)) != timeline.deletions:
            prefix = rows_prefix(timeline.key)
            if next(iter(self._core.engine.scan(prefix, prefix_end(prefix))), None) is None:
                timeline.deletions = summary
                self._core.meta_rows.save(timeline)

    def _delete_records(self, timeline: Timeline, old: _Old) -> None:
        doomed = [log_key(timeline.key, entry) for entry in range(timeline.log_low, old.last + 1)]
        if not doomed:
            return
        timeline.deletions = later_summary(timeline.deletions, old.summary)
        forget_records(self._core, timeline, old.last, old.forgotten, old.written)
        self._write(timeline, doomed)
        self._core.counters.add("old_entries_deleted", len(doomed))


def forget_records(core: Core, timeline: Timeline, last: int, stamp: int, written: int) -> None:
    """Update a timeline whose records up to entry `last` are being deleted, given their greatest stamp and time."""
    timeline.log_low = last + 1
    timeline.forgotten = max(timeline.forgotten, stamp)
    timeline.written = max(timeline.written, written)
    if timeline.log_low > timeline.chosen:
        timeline.log_bytes = 0
    timeline.log_split = max(timeline.log_split, timeline.log_low)
    core.ids.forget(timeline)


def _names_no_item_twice(log: list[Record], last: int) -> bool:
    """Return whether these are all records up to an entry, and no two of their items are the same."""
    items = [item for record in log for item in record.keys]
    return len(log) == last and len(set(items)) == len(items)


def _items_of(records: list[tuple[int, Record]]) -> list[bytes]:
    """Return the keys of the items that have rows of these entries, ascending."""
    return sorted({item for _, record in records for item in keys_with_rows(record.kinds, record.keys)})


def _item_of(row: Row) -> bytes:
    """Return the name of a row without its version."""
    return row[NAME][:-VERSION_BYTES]
