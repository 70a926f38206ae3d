"""Answers a consumer group from the kept entries (`state/kept_changes.py`), where the log does not (*pure*)."""

from __future__ import annotations

from ....model.messages import CLOCK_TOLERANCE_US, OK, STALE, TimelineChanges, WatchedEntry
from ....model.messages.deletion_summary import DeletionSummary
from ..state.core import Core
from ..state.kept_changes import bytes_of, follows, without_expired
from ..state.past_deletions import summary_to
from ..state.rows import decode_record, log_key
from ..state.timeline import Timeline
from .watchers import LogStep, horizon_of

_GAP_ENTRIES = 10  # looking for the end of a gap costs as much as reading so many


def waiting_changes(core: Core, step: LogStep, key: bytes, version: int, since_us: int) -> TimelineChanges:
    """Return the next entries for a group that has existed since a time; else STALE, with where they resume."""
    timeline = core.timelines.of(key)
    if since_us > core.wall_us() + CLOCK_TOLERANCE_US:
        since_us = 0  # the clocks were wrong then
    earliest_us = max(since_us, core.kept.oldest_us())
    entries: list[WatchedEntry] = []
    for entry in core.kept.after(timeline, version):
        if not (
            follows(entry, entries[-1].version) if entries else follows(entry, version) and entry.written >= earliest_us
        ):
            break
        entries.append(entry)
        step.entries, step.size = step.entries + 1, step.size + bytes_of(entry)
        if not step.has_time:
            break
    if not entries:
        return _gap(core, step, timeline, version, since_us)
    for expiry in core.kept.expiries(key):
        entries = [without_expired(one, expiry.keys[0]) if one.version < expiry.version else one for one in entries]
    return TimelineChanges(key, OK, timeline.chosen, entries, horizon_of(core, key))


def _gap(core: Core, step: LogStep, timeline: Timeline, version: int, since_us: int) -> TimelineChanges:
    last, step.entries = timeline.chosen, step.entries + _GAP_ENTRIES
    if entry := core.kept.first_since(timeline, version + 1, since_us):
        last = entry.version if entry.jumped_from else entry.version - 1
    gap = TimelineChanges(timeline.key, STALE, last, [], resumes=last < timeline.chosen)
    gap.is_lost = _written_by(core, timeline, last) >= since_us
    return gap


def _written_by(core: Core, timeline: Timeline, version: int) -> int:
    """Return when a version was written, or a later time."""
    if (entry := next(core.kept.after(timeline, version - 1), None)) and entry.version == version:
        return entry.written
    row = core.engine.get(log_key(timeline.key, version))
    return timeline.written if row is None else decode_record(row).written


def summary_before(core: Core, timeline: Timeline, last: int, after: int) -> bytes:
    """Return the summary of the deletions up to a version that may be below the floor. It claims too much then."""
    summary = DeletionSummary.decode(summary_to(core, timeline, last, after=after))
    if summary.cleared > last:  # which has made it forget the earlier ones
        return DeletionSummary(last, unknown=last).encode()
    summary.through, summary.unknown = last, min(summary.unknown, last)
    return summary.encode()
