"""Migration: converts all values in chunks that a cluster has stored (`chunks/layout.py`). *Pure*.

It reads only the timelines that notes name (`chunks/notes.py`, `search.py`). That is done when a cluster or
a local store starts, and after a restore. Each run of the sink does it too, since erasure relies on it.
"""

from __future__ import annotations

from contextlib import suppress

from ....access.chunks.conversion import ABANDONED_S, Conversion, delete_unchanged
from ....access.chunks.notes import ANNOUNCED, flag_timeline, notes_timeline
from ....access.requests.records import Scan
from ....access.requests.single_calls import read_stored, write_one
from ....access.requests.spans import TimelineSpan, read_span
from ....access.requests.write_requests import wipe_of
from ....errors import TimeTierError, Unavailable, VersionConflict
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....model.keys import bucket_of, item_key
from ....model.timelines.packed_items import Item
from ..report import SinkReport
from ..run import ObjectStores, SinkRun
from ..settings import SinkSettings
from ..storage_calls import current_versions
from .search import BucketsMoving, UnfencedRecord, search_chunks

_MAX_FAILURES = 20  # timelines in a row, until the rest is left to the next run


def convert_stored_chunks(view: View) -> Script[None]:
    """Find and convert chunks outside of the sink, whose runs it does not disturb. Raises TimeTierError."""
    settings, now_us = SinkSettings(), int(view.wall_s() * 1e6)
    record, report = UnfencedRecord(view, settings, "chunks", now_us), SinkReport("chunks")
    run = SinkRun(view, settings, report.run, [], now_us, view.now(), record, report, ObjectStores(late_s=0.0))
    yield from record.take()
    yield from search_chunks(run, purge=False, has_no_blocks=False)
    yield from _migrate_noted(run, purge=False)
    if report.errors:
        raise Unavailable(report.errors[0])


def migrate_chunks(run: SinkRun, *, purge: bool) -> Script[None]:
    """Migrate the chunks of all tables, as erasure relies on that. A failure goes to the report. Raises Fenced."""
    try:
        yield from _migrate_noted(run, purge)
    except TimeTierError as error:
        _report(run, error)


def find_chunks(run: SinkRun, *, purge: bool, has_no_blocks: bool) -> Script[None]:
    """Search for chunks, if that is due. A failure goes to the report. Raises Fenced."""
    try:
        yield from search_chunks(run, purge=purge, has_no_blocks=has_no_blocks)
    except TimeTierError as error:
        _report(run, error, is_error=purge or not isinstance(error, BucketsMoving))


def _report(run: SinkRun, error: TimeTierError, *, is_error: bool = True) -> None:
    what = "chunks of large values from an earlier release may be left"
    run.uncollected = f"{what}: {error.message}"
    run.awaited.update(run.absent)
    if is_error:
        run.add_error(what, error)


def _migrate_noted(run: SinkRun, purge: bool) -> Script[None]:
    view, timeout_s, notes = run.view, run.settings.write_timeout_s, notes_timeline(run.view)
    if run.is_absent(notes):
        flag = flag_timeline(view)
        if run.epoch.record.without_chunks and not (yield from current_versions(view, [flag], run.settings))[flag]:
            return
        raise Unavailable(run.absent[view.routing.storage_group_of(bucket_of(notes))])
    if not (yield from current_versions(view, [notes], run.settings))[notes]:
        run.has_no_chunks = True  # any note that comes after this look is flagged
        return
    whole = TimelineSpan(notes, b"", b"", oldest=True)
    scan, failures, has_deleted = Scan(view, whole, timeout_s=timeout_s), 0, False
    while page := (yield from scan.next_page()):
        for note in page.items:
            try:
                has_deleted |= yield from _follow_note(run, note, purge)
                failures = 0
            except TimeTierError as error:
                failures += isinstance(error, Unavailable)  # damage stays, and must not keep the others waiting
                if failures == _MAX_FAILURES:
                    raise
                _report(run, error)
    if has_deleted:  # internal timelines don't sink, so only a wipe removes their tombstones
        left = yield from read_span(view, whole, 1, timeout_s)
        if not left.items and left.next is None:
            with suppress(VersionConflict):
                yield from write_one(view, wipe_of(notes, left.version), timeout_s)


def _follow_note(run: SinkRun, note: Item, purge: bool) -> Script[bool]:
    """Migrate the timeline that a note names. Return whether the note was deleted."""
    view, timeout_s, began_us = run.view, run.settings.write_timeout_s, run.time_us()
    notes, place = notes_timeline(view), (note.timestamp, note.id)
    run.collected_before(began_us)
    conversion = Conversion(view, note.value, timeout_s, run.time_us, purge=purge)
    try:
        is_clean = yield from conversion.of_all()
    finally:
        run.report.converted_values += conversion.converted
        run.report.removed_chunked_values += conversion.removed
        run.collected_before(min(conversion.spared_us, default=began_us))
    may_be_on_their_way = note.timestamp == ANNOUNCED and note.written_us > began_us - ABANDONED_S * 1_000_000
    if not is_clean or may_be_on_their_way:
        return False
    found = yield from read_stored(view, [notes], [item_key(*place)], timeout_s)
    return found.items == [note] and (yield from delete_unchanged(view, notes, [place], found.versions[0], timeout_s))
