"""Compatibility code: turns values in chunks (`chunks.py`) into large values, and deletes other chunks. *Pure*.

It reads only the timelines that notes name (`client/chunk_notes.py`, `chunk_search.py`). For each upload in them:

1. If the item refers to the chunks, write its value anew, unless somebody has written to that item meanwhile.
2. Delete chunk 0. Readers don't need it, and without it the writer can't commit any more.
3. Delete the other chunks, if the item does not refer to them now.

Each condition is on a single item, so other writes to the timeline hold nothing up. After a crash at any step every
value still reads whole. The clock decides when a writer is given up, never whether that is safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ..client.chunk_notes import ANNOUNCED, flag_timeline, note_key, notes_timeline
from ..client.large.upload import Upload, large_in
from ..client.spans import TimelineSpan, read_span
from ..client.transport.batch import describe_timeline
from ..client.transport.reads_and_writes import write
from ..client.transport.single_calls import read_stored, write_one
from ..client.transport.write_requests import WriteRequest, wipe_of
from ..errors import TimeTierError, Unavailable, VersionConflict
from ..keys import bucket_of, decode_token, item_key
from ..messages import DELETE, PUT
from ..scripting.effects import Script
from ..scripting.view import View
from ..timelines.chunks import Chunks, Place, chunks_around, chunks_of, escaped, is_reserved
from ..timelines.packed_items import Item
from .chunk_search import BucketsMoving, search_chunks
from .run import SinkRun
from .storage_calls import current_versions

ABANDONED_S = 3_600  # a writer that has paused for so long is given up
PURGE_ABANDONED_S = 60  # the same in a purge
_PAGE_ITEMS = 1_000
_ROUNDS = 30  # for one upload in one run; three are needed, and one is lost to each write of the same item
_MAX_FAILURES = 20  # timelines in a row, until the rest is left to the next run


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
    span = whole = TimelineSpan(notes, b"", b"", oldest=True)
    failures, has_deleted = 0, False
    while True:
        page = yield from read_span(view, span, _PAGE_ITEMS, timeout_s)
        for note in page.items:
            try:
                has_deleted |= yield from _follow_note(run, note, purge)
                failures = 0
            except TimeTierError as error:
                failures += isinstance(error, Unavailable)  # damage stays, and must not keep the others waiting
                if failures == _MAX_FAILURES:
                    raise
                _report(run, error)
        if page.next is None:
            break
        span = span.beyond(decode_token(page.next) + b"\x00")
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
    is_clean = yield from _TimelineMigration(run, note.value, purge).execute()
    may_be_on_their_way = note.timestamp == ANNOUNCED and note.written_us > began_us - ABANDONED_S * 1_000_000
    if not is_clean or may_be_on_their_way:
        return False
    found = yield from read_stored(view, [notes], [item_key(*place)], timeout_s)
    return found.items == [note] and (yield from _delete_unchanged(view, notes, [place], found.versions[0], timeout_s))


class _TimelineMigration:
    """One pass over a timeline, in all tiers. Its methods return whether nothing is left, and raise TimeTierError."""

    def __init__(self, run: SinkRun, timeline: bytes, purge: bool) -> None:
        self._run = run
        self._view = run.view
        self._timeout_s = run.settings.write_timeout_s
        self._timeline = timeline
        self._purge = purge

    def execute(self) -> Script[bool]:
        span, is_clean = TimelineSpan(self._timeline, b"", b"", oldest=True), True
        while True:
            page = yield from read_span(self._view, span, _PAGE_ITEMS, self._timeout_s)
            uploads = sorted(set(filter(None, map(chunks_around, page.items))))
            for chunks in uploads:
                is_clean &= yield from self._migrate(chunks)
            for item in filter(is_reserved, page.items):
                is_clean &= yield from self._release(item)
            if page.next is None:
                return is_clean
            passed = [decode_token(page.next), *[item_key(*chunks.span[1]) for chunks in uploads]]
            span = span.beyond(max(passed) + b"\x00")

    def _migrate(self, chunks: Chunks) -> Script[bool]:
        first, *others = chunks.places
        was_committed = is_stopped = False
        for _ in range(_ROUNDS):
            item, version = yield from self._read((chunks.timestamp, chunks.id))
            if chunks_of(item) == chunks:
                if (value := (yield from self._value_in(others))) is None:
                    return False  # a load may still bring the rest
                was_committed, is_stopped = True, False  # a load may have brought chunk 0 back
                yield from self._convert(chunks, value)
            elif not is_stopped:
                if not was_committed and (yield from self._may_be_committed(chunks)):
                    return False
                is_stopped = yield from self._delete([first], version)
            elif (yield from self._delete(others, version)):
                self._run.report.removed_chunked_values += not was_committed
                return True
        raise Unavailable(f"{describe_timeline(self._timeline)} changes too fast; the next run continues")

    def _value_in(self, places: Sequence[Place]) -> Script[bytes | None]:
        pieces = []
        for place in places:
            chunk, _ = yield from self._read(place)
            if chunk is None:
                return None
            pieces.append(chunk.value)
        return b"".join(pieces)

    def _convert(self, chunks: Chunks, value: bytes) -> Script[None]:
        """Put the value in place of its reference, if the item still has that."""
        place, upload = (chunks.timestamp, chunks.id), None
        request = WriteRequest(self._timeline, bytes((PUT,)), [item_key(*place)], [escaped(value)], by_item=True)
        if large_in(request):
            upload = Upload(self._view, self._timeline, chunks.timestamp, self._timeout_s)
            yield from upload.add(request.values[0])
            request.values = [upload.end_value().encode()]
        item, request.if_version = yield from self._read(place)  # only now, as the log has to reach back to it
        if chunks_of(item) != chunks:
            if upload is not None:
                yield from upload.abandon()
            return
        with suppress(VersionConflict):
            if upload is None:
                yield from write_one(self._view, request, self._timeout_s, any_time=True)
            else:
                yield from upload.commit(request, any_time=True)
            self._run.report.converted_values += 1

    def _may_be_committed(self, chunks: Chunks) -> Script[bool]:
        """Return whether to wait for the writer of chunks that no item refers to."""
        low, high = chunks.span
        span = TimelineSpan(self._timeline, item_key(*low), item_key(*high))
        for last in (yield from read_span(self._view, span, 1, self._timeout_s)).items:
            may_have_been_a_value = (last.timestamp, last.id) == chunks.places[-1]
            if not (self._purge and may_have_been_a_value) and (yield from self._may_have_writer(last)):
                if may_have_been_a_value:
                    self._run.collected_before(last.written_us)
                return True
        return False

    def _release(self, reserved: Item) -> Script[bool]:
        """Delete a reserved place. That is safe: its writer, if it still commits, puts the item there all the same."""
        if (yield from self._may_have_writer(reserved)):
            return False
        place = reserved.timestamp, reserved.id
        item, version = yield from self._read(place)
        return item == reserved and (yield from self._delete([place], version))

    def _may_have_writer(self, item: Item) -> Script[bool]:
        """Return whether an item is recent, and its writer has not ended with an upgrade or a restore."""
        patience_s = PURGE_ABANDONED_S if self._purge else ABANDONED_S
        if item.written_us < self._run.time_us() - patience_s * 1_000_000:
            return False
        notes, key = notes_timeline(self._view), note_key(ANNOUNCED, self._timeline)
        return (yield from read_stored(self._view, [notes], [key], self._timeout_s)).items[0] is not None

    def _read(self, place: Place) -> Script[tuple[Item | None, int]]:
        found = yield from read_stored(self._view, [self._timeline], [item_key(*place)], self._timeout_s)
        return found.items[0], found.versions[0]

    def _delete(self, places: Sequence[Place], version: int) -> Script[bool]:
        return _delete_unchanged(self._view, self._timeline, places, version, self._timeout_s)


def _delete_unchanged(
    view: View, timeline: bytes, places: Sequence[Place], version: int, timeout_s: float
) -> Script[bool]:
    """Delete the items that were not written after a version, as by a repeated load. Return whether that was all."""
    requests = [
        WriteRequest(timeline, bytes((DELETE,)), [item_key(*at)], [b""], version, by_item=True) for at in places
    ]
    outcomes = yield from write(view, requests, timeout_s, any_time=True)
    for outcome in outcomes:
        if isinstance(outcome, TimeTierError) and not isinstance(outcome, VersionConflict):
            raise outcome
    return all(isinstance(outcome, int) for outcome in outcomes)
