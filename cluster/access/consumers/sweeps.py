"""Hands out the deletions that have left the log. *Pure* (scripts, see `effects.py`).

Their keys are gone, but a replica knows in which spans of time they were (`messages/deletion_summary.py`). A *sweep*
hands out as "clear_range" the gaps that the existing items leave in these spans, after a "clear" if the whole timeline
was deleted. So no item comes again for it. It takes as many batches as it needs, and leaves the position where it is.

1. A sweep covers the deletions up to a version, `through`. It ends before any item after the position is handed out.
2. Up to `through`, these items come from strong reads, not from a log, which could bring back what the sweep removed.
   What such a read finds can only be deleted later, and so belongs to the next sweep.
3. Until the position has reached `through`, the owner's pending entry has the sweep. If it is lost, another begins.

Expired items leave gaps too. So a gap ends at the horizon, unless a deletion has covered all of its span. Before
a horizon is lowered, the times below it leave the summary. So a span that reaches there stems from later deletions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple

import msgspec

from ...errors import InvalidRequest, TimeTierError
from ...infra.scripting.bucket_ownership import shared_timeout_s
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.blocks.link import decode_horizon, horizon_key
from ...model.keys import (
    MAX_ID_BYTES,
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    decode_token,
    item_key,
    system_timeline,
    table_in,
    timestamp_floor,
)
from ...model.messages import KEPT_CHANGES
from ...model.messages.deletion_summary import DeletedTimes, DeletionSummary, all_times
from ...model.timelines.deleted_spans import bound_position
from ...model.timelines.packed_items import Item
from ..requests.changes import Change
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import read_items
from ..requests.spans import TimelineSpan, read_span
from .group_calls import OwnerChanges, Wanted, unreadable
from .positions import Place

BATCH_GAPS = 1_000  # a batch ends with the page that reaches so many
_END = timestamp_floor(MAX_TIMESTAMP + 1)

_Range = tuple[bytes, bytes]  # of item keys: low <= key < high


class Sweep(msgspec.Struct, array_like=True, omit_defaults=True, frozen=True):
    """The deletions up to the version `through` are handed out, except for those in `spans` from the key `after` on.

    `cleared`: the last version among them that is known to have deleted the whole timeline, or 0. `is_lost`: see
    `TimelineChanges`. `missing`: only in a worker's report of a version that has no item, see `losses.py`.
    """

    through: int
    cleared: int = 0
    spans: tuple[DeletedTimes, ...] = ()
    after: bytes = b""
    is_lost: Annotated[bool, KEPT_CHANGES] = False
    missing: Annotated[int, KEPT_CHANGES] = 0

    @property
    def is_unfinished(self) -> bool:
        return bool(self.spans) and self.after != _END

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @staticmethod
    def decode(encoded: bytes) -> Sweep:
        """Invert `encode`. b"" stands for no sweep. Raises InvalidRequest."""
        try:
            return _decoder.decode(encoded) if encoded else _NO_SWEEP
        except msgspec.MsgspecError:
            raise InvalidRequest("the sweep is malformed: pass that of the owner's last portion or note") from None


_decoder = msgspec.msgpack.Decoder(Sweep)
_NO_SWEEP = Sweep(0)


class OwnerToSweep(NamedTuple):
    """An owner's `place` and unfinished `sweep`. `items`: all of its timeline, oldest first, if they were read."""

    place: Place
    sweep: Sweep
    items: Sequence[Item] | None = None


def new_sweep(summary: DeletionSummary, position: int, *, was_tried: bool) -> Sweep | None:
    """Return the sweep that a position needs, None if nothing was deleted since. `was_tried`: see `Wanted`.

    A "clear" does not stand for the deletions after it: a worker may have applied it, and the puts that followed, under
    their keys. It would skip the "clear", or with a new key for that, skip the puts.
    """
    spans = tuple(span for span in summary.spans if span.version > position)
    if summary.unknown > position and (position or was_tried):  # a new group needs no gaps between all old items
        spans += (all_times(summary.unknown),)
    cleared = summary.cleared if summary.cleared > position else 0
    return Sweep(summary.through, cleared, spans) if cleared or spans or summary.unknown > position else None


def clearing(place: Place, sweep: Sweep, *, has_items: bool) -> OwnerChanges:
    """Return the batch with the "clear" of a sweep."""
    is_last = not (has_items or sweep.is_unfinished)
    change = Change(place.owner, sweep.cleared, "clear", 0, b"", b"", 0, is_last)
    version = sweep.through if is_last else place.position
    return OwnerChanges(place.owner, place.position, version, [change], True, False, "", place.done_us, sweep.encode())


def progress_to(batch: OwnerChanges, count: int) -> bytes:
    """Return the sweep of a batch of gaps, of which the first `count` are done: some, but not all."""
    rest, end = Sweep.decode(batch.sweep), batch.changes[count - 1].end
    assert end is not None, "only the last gap is without an end"
    return msgspec.structs.replace(rest, after=item_key(*end)).encode()


def last_missing(batch: OwnerChanges) -> int:
    """Return the last version of a batch that has no item, or 0."""
    versions = {change.version for change in batch.changes if change.kind == "put"}
    return next((at for at in range(batch.version, batch.position, -1) if at not in versions), 0)


def report_of_loss(batch: OwnerChanges) -> Wanted | None:
    """Return what a worker has to read once more, if a batch that it has made of a long timeline shows a loss."""
    sweep = Sweep.decode(batch.sweep)
    if sweep.is_lost and (missing := last_missing(batch)):
        return Wanted(batch.owner, batch.version, msgspec.structs.replace(sweep, missing=missing).encode())
    return None


def next_gaps(view: View, owners: Sequence[OwnerToSweep]) -> Script[list[OwnerChanges]]:
    """Return the next batch of each sweep."""
    batches, found = [], []
    for place, sweep, items in owners:
        ranges = _ranges([(span.first, span.last) for span in sweep.spans], sweep.after)
        try:
            gaps, after = (yield from _read_gaps(view, place, ranges)) if items is None else _all_gaps(ranges, items)
        except TimeTierError as error:
            batches.append(unreadable(place.owner, place.position, error.message))
            continue
        has_later = items is None or any(item.version > place.position for item in items)
        found.append((place, msgspec.structs.replace(sweep, after=after), gaps, has_later))
    horizons = yield from _read_horizons(view, [place for place, *_ in found])  # last, since they rise
    for (place, sweep, gaps, has_later), horizon in zip(found, horizons, strict=True):
        if isinstance(horizon, TimeTierError):
            batches.append(unreadable(place.owner, place.position, horizon.message))
            continue
        unexpired = [(span.first if span.is_whole else max(span.first, horizon), span.last) for span in sweep.spans]
        changes = _as_changes(place, _common(gaps, _ranges(unexpired)))
        if changes and not has_later:
            changes[-1] = changes[-1]._replace(is_last=True)
        version = place.position if has_later else sweep.through
        batch = OwnerChanges(place.owner, place.position, version, changes, bool(changes))
        batches.append(batch._replace(done_us=place.done_us, sweep=sweep.encode()))
    return batches


def _read_gaps(view: View, place: Place, ranges: list[_Range]) -> Script[tuple[list[_Range], bytes]]:
    """Return the first gaps in some ranges, and the key up to which that is all of them."""
    gaps: list[_Range] = []
    for low, high in ranges:
        if len(gaps) >= BATCH_GAPS:
            return gaps, low
        span = TimelineSpan(place.timeline, low, b"" if high == _END else high, oldest=True)
        page = yield from read_span(view, span, BATCH_GAPS, view.settings.timeout_s)
        keys = [item_key(item.timestamp, item.id) for item in page.items]
        if page.next is not None:
            reached = decode_token(page.next) + (b"\x00" if keys else b"")
            return gaps + list(_gaps(low, reached, keys)), reached
        gaps += _gaps(low, high, keys)
    return gaps, _END


def _all_gaps(ranges: list[_Range], items: Sequence[Item]) -> tuple[list[_Range], bytes]:
    return list(_common(_gaps(b"", _END, [item_key(item.timestamp, item.id) for item in items]), ranges)), _END


def _gaps(low: bytes, high: bytes, keys: Iterable[bytes]) -> Iterator[_Range]:
    """Yield what some ascending keys leave of a range."""
    for key in keys:
        yield low, key
        low = key + b"\x00"
    if low < high:
        yield low, high


def _common(gaps: Iterable[_Range], ranges: list[_Range]) -> Iterator[_Range]:
    for low, high in gaps:
        yield from ((max(low, start), min(high, end)) for start, end in ranges if start < high and low < end)


def _ranges(spans: Iterable[tuple[int, int]], after: bytes = b"") -> list[_Range]:
    """Return the keys from `after` on within some first and last times, as disjoint and ascending ranges."""
    ranges = ((max(after, timestamp_floor(first)), timestamp_floor(last + 1)) for first, last in joined_times(spans))
    return [(low, high) for low, high in ranges if low < high]


def joined_times(spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return spans of first and last times that neither overlap nor touch, ascending."""
    joined: list[tuple[int, int]] = []
    for first, last in sorted(spans):
        if joined and first <= joined[-1][1] + 1:
            first, earlier_last = joined.pop()
            last = max(last, earlier_last)
        if first <= last:
            joined.append((first, last))
    return joined


def _as_changes(place: Place, gaps: Iterable[_Range]) -> list[Change]:
    changes = []
    for low, high in gaps:
        start, end = _first_item_from(low), None if high == _END else bound_position(high)
        if start is not None and (end is None or start < end):
            changes.append(Change(place.owner, place.position + 1, "clear_range", *start, b"", 0, False, end))
    return changes


def _first_item_from(low: bytes) -> tuple[int, bytes] | None:
    """Return the least timestamp and id that an item at or above a bound can have, so that calls take it as `since`."""
    timestamp, item_id = bound_position(low) or (MIN_TIMESTAMP, b"")
    if len(item_id) <= MAX_ID_BYTES:
        return timestamp, item_id
    if stem := item_id[:MAX_ID_BYTES].rstrip(b"\xff"):
        return timestamp, stem[:-1] + bytes((stem[-1] + 1,))
    return (timestamp + 1, b"") if timestamp < MAX_TIMESTAMP else None


def _read_horizons(view: View, places: Sequence[Place]) -> Script[list[int | TimeTierError]]:
    """Return for each place its horizon, or why that can't be read."""
    if not places:
        return []
    timelines = [system_timeline(bucket_of(place.timeline)) for place in places]
    queries = ReadQueries(timelines, [horizon_key(table_in(places[0].timeline))] * len(places))
    read = yield from read_items(view, queries, shared_timeout_s(view), own=True)
    horizons = [decode_horizon(item.value) if item else MIN_TIMESTAMP for item in read.items]
    return [read.errors.get(at, horizon) for at, horizon in enumerate(horizons)]
