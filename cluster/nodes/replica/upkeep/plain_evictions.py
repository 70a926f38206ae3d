"""Evicts, many at a time, the timelines whose old rows all go by the own rules of links (*pure*).

That is nearly every timeline of a scheduled run. `Maintenance._evict_timeline` takes the others, and is the
specification. Where a later visit (`old_entries.py`) would do nothing but delete the log records of these rows, they go
in the same write: that visit would cost more than the eviction.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import islice

from ....model.blocks.link import EvictionRule, Link
from ....model.blocks.needed_versions import NeededVersions
from ....model.keys import split_timeline, timeline_hash, timestamp_floor
from ....model.messages import PUT
from ....model.timelines.id_kinds import last_stamp
from ..state.core import Core
from ..state.engine import Seek
from ..state.log_archive import is_old
from ..state.oldest_rows import OldRows
from ..state.past_deletions import condensed, with_records
from ..state.row_kinds import LOG
from ..state.rows import Record, decode_record, log_key, prefix_end, rows_prefix, version_of, written_of
from .old_entries import forget_records

_RECORD_BYTES = 4_096  # larger records are left to a visit, which reads them in slices
_RECORDS_A_ROW = 2  # and so are more records than this


class PlainEvictions:
    """The eviction by some `links` of a table in a bucket. `needed`: by all links of that table there."""

    def __init__(self, core: Core, links: Sequence[Link], needed: NeededVersions) -> None:
        self._core = core
        self._needed = needed
        self._links = sorted(links, key=lambda link: link.window_start)
        self._lows = [timestamp_floor(link.window_start) for link in self._links]
        self._highs = [timestamp_floor(min(link.window_end, link.event_before)) for link in self._links]

    def evict(self, found: Sequence[OldRows]) -> list[OldRows]:
        """Evict those of a slice's timelines that are plain, in one engine batch. Return the others."""
        if not found:
            return []
        core, others = self._core, []
        seek = core.engine.seeker(prefix_end(LOG + found[-1].timeline.key))
        plans: list[tuple[OldRows, int, dict[bytes, Record] | None]] = []
        for old in found:  # all reads come first, since a read may commit
            try:
                if newest := self._covered_version(old):
                    floor = max(old.timeline.floor, newest)
                    core.kept.keep(old.timeline, floor)
                    plans.append((old, floor, self._records(old, floor, seek)))
                else:
                    others.append(old)
            except Exception as error:
                core.isolation.isolate(old.timeline.key, error)
        for old, floor, records in plans:
            try:
                core.quarantine.require_free(old.timeline.key)
                self._delete(old, floor, records)
            except Exception as error:
                core.isolation.isolate(old.timeline.key, error)
        return others

    def _covered_version(self, old: OldRows) -> int:
        """Return the greatest version of a timeline's old rows if all of them may go, else 0."""
        timeline, (names, stored) = old.timeline, zip(*old.rows, strict=True)
        prefix, owner_hash = rows_prefix(timeline.key), timeline_hash(*split_timeline(timeline.key)[1:])
        if timeline.chosen < self._needed.of(owner_hash):
            return 0
        newest, written, done = max(map(version_of, names)), max(map(written_of, stored)), 0
        while done < len(names):
            at = bisect_right(self._lows, names[done][len(prefix) :]) - 1
            link, high = self._links[at], prefix + self._highs[at]
            rule = EvictionRule(link.version_of(owner_hash), link.event_before, link.written_before)
            if at < 0 or names[done] >= high or rule.version > timeline.chosen or not rule.covers(newest, written):
                return 0
            done = bisect_left(names, high, done)
        return newest

    def _records(self, old: OldRows, floor: int, seek: Seek) -> dict[bytes, Record] | None:
        """Return the log records up to `floor` by name, if a visit would only delete them; else None."""
        core, timeline, key = self._core, old.timeline, old.timeline.key
        count = max(0, floor + 1 - timeline.log_low)
        may_have_deletions = (
            timeline.deleted_spans
            or (old.has_more and floor == timeline.chosen)
            or condensed(timeline) != timeline.deletions
        )
        is_in_use = key in core.held_versions or key == core.trim_queue.visiting
        if timeline.checked < floor or may_have_deletions or is_in_use or count > _RECORDS_A_ROW * len(old.rows):
            return None
        records, last = {}, log_key(key, floor)
        for name, row in islice(seek(log_key(key, timeline.log_low)), count):
            if name > last or len(row) > _RECORD_BYTES:
                return None
            record = records[name] = decode_record(row)
            only_puts = 0 < len(record.kinds) == record.kinds.count(PUT)
            if not (only_puts and record.written and is_old(core, record.written)):
                return None
        return records if len(records) == count else None

    def _delete(self, old: OldRows, floor: int, records: dict[bytes, Record] | None) -> None:
        core, timeline = self._core, old.timeline
        timeline.floor = floor
        if records is None:
            core.trim_queue.note(timeline.key)
        elif records:
            stamp = last_stamp([request_id for record in records.values() for request_id in record.request_ids])
            timeline.deletions = with_records(core, timeline, enumerate(records.values(), timeline.log_low))
            forget_records(core, timeline, floor, stamp, max([record.written for record in records.values()]))
            core.counters.add("old_entries_deleted", len(records))
        core.meta_rows.save(timeline)
        core.is_half_written, delete = True, core.engine.delete
        for name, _ in old.rows:
            delete(name)
        for name in records or ():
            delete(name)
        core.is_half_written = False
        core.counters.add("rows_evicted", len(old.rows))
