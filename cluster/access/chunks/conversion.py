"""Migration: turns values in chunks (`chunks/layout.py`) into large values, and deletes other chunks. *Pure*.

For each upload:

1. If the item refers to the chunks, write its value anew, unless somebody has written to that item meanwhile.
2. Delete chunk 0. The value does not need it, and without it the writer can't commit any more.
3. Delete the other chunks, if the item does not refer to them now.

Each condition is on a single item, so other writes to the timeline hold nothing up, and any number of conversions may
run at once. No crash loses a value. The clock decides when a writer is given up, never whether that is safe.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...errors import Corrupt, Expired, TimeTierError, Unavailable, VersionConflict
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import item_key
from ...model.messages import DELETE, PUT
from ...model.timelines.heads import is_in_chunks, is_reserved
from ...model.timelines.packed_items import Item
from ..large.upload import Upload, large_in
from ..requests.batch import describe_timeline
from ..requests.reads_and_writes import write
from ..requests.records import Scan, update
from ..requests.single_calls import read_item, read_stored, write_one
from ..requests.spans import TimelineSpan, read_span
from ..requests.write_requests import WriteRequest
from .layout import Chunks, Place, chunks_at, chunks_of
from .notes import ANNOUNCED, note_key, notes_timeline

ABANDONED_S = 3_600  # a writer that has paused for so long is given up
PURGE_ABANDONED_S = 60  # the same in a purge


class Conversion:
    """Converts one timeline, in all tiers. Its methods raise TimeTierError; a bool says whether nothing is left.

    `converted`, `removed`: numbers of values. `spared_us`: when the chunks were written that may be those of a deleted
    value, but were left to their writer.
    """

    def __init__(
        self, view: View, timeline: bytes, timeout_s: float, time_us: Callable[[], int], *, purge: bool = False
    ) -> None:
        self.converted = self.removed = 0
        self.spared_us: list[int] = []
        self._view = view
        self._timeline = timeline
        self._timeout_s = timeout_s
        self._time_us = time_us
        self._purge = purge

    def of_all(self) -> Script[bool]:
        """Read the whole timeline, and convert what it has."""
        whole, is_clean = TimelineSpan(self._timeline, b"", b"", oldest=True), True
        scan = Scan(self._view, whole, timeout_s=self._timeout_s)
        while page := (yield from scan.next_page()):
            uploads = sorted({chunks for item in page.items if (chunks := chunks_at(item.timestamp, item.id))})
            for chunks in uploads:
                is_clean &= yield from self._migrate(chunks)
            for item in page.items:
                if is_reserved(item.id, item.value):
                    is_clean &= yield from self._release(item)
            passed = [item_key(*chunks.span[1]) + b"\x00" for chunks in uploads]
            scan.rest = scan.rest.beyond(max([scan.rest.after, *passed]))
        return is_clean

    def of_item(self, place: Place) -> Script[None]:
        """Convert the upload that a reader has met at a place, unless it is gone. Raises Corrupt if it lacks chunks."""
        item, _ = yield from self._read(place)
        if item is None or not is_in_chunks(item.id, item.value):
            return
        chunks = chunks_at(*place) or _referred_by(item)
        yield from self._release(item) if chunks is None else self._migrate(chunks)
        if (yield from self._read(place))[0] != item:
            return
        timestamp, item_id = place if chunks is None else (chunks.timestamp, chunks.id)
        which = f"{describe_timeline(self._timeline)}: the large value with timestamp={timestamp} and id={item_id!r}"
        if (yield from self._may_have_writer(item)):
            raise Unavailable(f"{which} is still being written in chunks by an earlier release")
        raise Corrupt(f"{which} lacks chunks: write it again, or delete it")

    def _migrate(self, chunks: Chunks) -> Script[bool]:
        place, (first, *others) = (chunks.timestamp, chunks.id), chunks.places
        was_committed = is_stopped = False

        def attempt() -> Script[bool]:
            nonlocal was_committed, is_stopped
            item, version = yield from self._read(place)
            if _referred_by(item) == chunks:
                if (value := (yield from self._value_in(others))) is None:
                    return False  # a load may still bring the rest
                was_committed, is_stopped = True, False  # a load may have brought chunk 0 back
                yield from self._convert(chunks, value)
                item, version = yield from self._read(place)
            if _referred_by(item) != chunks and not is_stopped:
                if not was_committed and (yield from self._may_be_committed(chunks)):
                    return False
                is_stopped = yield from self._delete([first], version)
                item, version = yield from self._read(place)
            if _referred_by(item) == chunks or not is_stopped or not (yield from self._delete(others, version)):
                raise VersionConflict(f"{describe_timeline(self._timeline)} changes too fast to be converted")
            self.removed += not was_committed
            return True

        return update(self._view, attempt)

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
        request = WriteRequest(self._timeline, bytes((PUT,)), [item_key(*place)], [value], by_item=True)
        if large_in(request):
            upload = Upload(self._view, self._timeline, chunks.timestamp, self._timeout_s)
            yield from upload.add(request.values[0])
            request.values = [upload.end_value().encode()]
        item, request.if_version = yield from self._read(place)  # only now, as the log has to reach back to it
        if _referred_by(item) != chunks:
            if upload is not None:
                yield from upload.abandon()
            return
        try:
            if upload is None:
                yield from write_one(self._view, request, self._timeout_s, any_time=True)
            else:
                yield from upload.commit(request, any_time=True)
            self.converted += 1
        except VersionConflict:
            pass
        except Expired:  # since it was read
            self.removed += 1

    def _may_be_committed(self, chunks: Chunks) -> Script[bool]:
        """Return whether to wait for the writer of chunks that no item refers to."""
        low, high = chunks.span
        span = TimelineSpan(self._timeline, item_key(*low), item_key(*high))
        for last in (yield from read_span(self._view, span, 1, self._timeout_s)).items:
            may_have_been_a_value = (last.timestamp, last.id) == chunks.places[-1]
            if not (self._purge and may_have_been_a_value) and (yield from self._may_have_writer(last)):
                if may_have_been_a_value:
                    self.spared_us.append(last.written_us)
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
        max_wait_s = PURGE_ABANDONED_S if self._purge else ABANDONED_S
        if item.written_us < self._time_us() - max_wait_s * 1_000_000:
            return False
        notes, key = notes_timeline(self._view), note_key(ANNOUNCED, self._timeline)
        return (yield from read_stored(self._view, [notes], [key], self._timeout_s)).items[0] is not None

    def _read(self, place: Place) -> Script[tuple[Item | None, int]]:
        return read_item(self._view, self._timeline, item_key(*place), self._timeout_s)

    def _delete(self, places: Sequence[Place], version: int) -> Script[bool]:
        return delete_unchanged(self._view, self._timeline, places, version, self._timeout_s)


def _referred_by(item: Item | None) -> Chunks | None:
    return None if item is None else chunks_of(item.timestamp, item.id, item.value)


def delete_unchanged(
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
