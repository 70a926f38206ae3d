"""Retries whose first attempt is older than the log: they are checked against its archive (*pure*).

A request names up to three versions from which on it has to be checked: `seen`, a condition on an item, and a guard.
Each is moved past the archived entries that don't concern the request, by the rules that `entry_values.py` applies to
the log. One that meets a gap stays where it is, and the request is refused there.
"""

from __future__ import annotations

from itertools import islice

from ....model.timelines.fences import is_fence
from ..state.log_archive import LogArchive, Segment
from ..state.timeline import Timeline, Waiter, may_be_in_gap
from .item_counts import CountedPart

SEGMENTS_AT_ONCE = 8


def is_unchecked(timeline: Timeline, waiter: Waiter) -> bool:
    """Return whether the archive may have entries that a retry has yet to be checked against."""
    return _checked_to(timeline, waiter) < timeline.floor


def check_archive(archive: LogArchive, timeline: Timeline, retries: list[Waiter]) -> dict[bytes, int]:
    """Check retries against the next few segments. Return, by id, the entries that have applied some of them."""
    applied: dict[bytes, int] = {}
    start = min([_checked_to(timeline, waiter) for waiter in retries])
    segments = list(islice(archive.after(timeline.key, start), SEGMENTS_AT_ONCE))
    for segment in segments:
        entries = {
            request_id: at
            for at, record in enumerate(segment.records, segment.first)
            for request_id in record.request_ids
        }
        for waiter in retries:
            if waiter.request_id in entries:
                applied[waiter.request_id] = entries[waiter.request_id]
            elif waiter.request_id not in applied:
                _move_past(segment, waiter)
    end = segments[-1].last if len(segments) == SEGMENTS_AT_ONCE else timeline.floor
    for waiter in retries:
        if waiter.request_id not in applied:
            waiter.checked_to = max(waiter.checked_to, end)
    return applied


def _checked_to(timeline: Timeline, waiter: Waiter) -> int:
    versions = [timeline.floor, waiter.guard, waiter.if_version if waiter.by_item else -1]
    if timeline.may_have_forgotten(waiter.request_id, waiter.seen):
        versions.append(waiter.seen)
    return max(waiter.checked_to, min([version for version in versions if version >= 0]))


def _move_past(segment: Segment, waiter: Waiter) -> None:
    if not may_be_in_gap(waiter.request_id, waiter.seen, segment.first, segment.forgotten):
        waiter.seen = max(waiter.seen, segment.last)
    if (records := segment.after(waiter.guard)) and not any(
        is_fence(request_id) for r in records for request_id in r.request_ids
    ):
        waiter.guard = segment.last
    if waiter.by_item and (records := segment.after(waiter.if_version)) and all(record.keys for record in records):
        if any(map(CountedPart.of_item(waiter.keys[0]).is_touched_by, records)):
            waiter.by_item = False  # what is left is a condition on a past version
        else:
            waiter.if_version = segment.last
