"""Deletes what a table's policy does not keep, in each run of the sink and before its rows sink. *Pure* (scripts).

**`idle_after`** deletes timelines that nobody has written to for that long. Storage nodes list each timeline with its
version and the time of its last write as of that version. The deletion is conditional on that version, so a concurrent
write keeps the timeline. No block is read for this, and an empty timeline is left alone.

**`keep_last`** deletes all but the newest items of each timeline. Storage nodes list the timelines with their item
counts. Only those that have too many, or may have more in blocks than was counted, are trimmed. The proposer
spares the items that appends pass over, as for any call.
"""

from __future__ import annotations

from ...access.catalog.timeline_listing import find_idle, list_timelines
from ...access.requests.reads_and_writes import write
from ...access.requests.write_requests import erase_request, wipe_of
from ...errors import TimeTierError, VersionConflict
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import bucket_prefix
from ...model.placement.bucket_set import BucketSet
from .run import SinkRun, TableSink
from .storage_calls import current_versions

_WIPES_AT_ONCE = 250

_TIMELINES_PER_PAGE = 1_000
_TRIMS_AT_ONCE = 32


def delete_idle(run: SinkRun, task: TableSink) -> Script[None]:
    """Delete the idle timelines of a table, if its policy says so. A failure goes to the report."""
    idle_us = task.policy.idle_after * 1_000_000 // task.policy.per_second
    cursor = bucket_prefix(0) if task.policy.idle_after else b""
    now_us, only = run.confirmed(run.now_us), run.reachable() if cursor else None
    try:
        while cursor:
            idle, unsettled, cursor = yield from find_idle(run.view, task.table, cursor, idle_us, now_us, only)
            for start in range(0, len(idle), _WIPES_AT_ONCE):
                requests = [wipe_of(one.timeline, one.version) for one in idle[start : start + _WIPES_AT_ONCE]]
                outcomes = yield from write(run.view, requests, run.settings.write_timeout_s)
                run.report.idle_timelines += sum([isinstance(outcome, int) for outcome in outcomes])
                for outcome in outcomes:
                    if isinstance(outcome, TimeTierError) and not isinstance(outcome, VersionConflict):
                        raise outcome
            if unsettled:  # this settles them for the next run; nobody else may ever ask
                yield from current_versions(run.view, unsettled, run.settings)
    except TimeTierError as error:
        run.report.add_error(f"table {task.table.decode()} may still have idle timelines: {error.message}")


def keep_newest(view: View, table: bytes, count: int, timeout_s: float, only: BucketSet | None = None) -> Script[int]:
    """Delete all but the newest `count` items of each timeline of a table. Return how many timelines had more.

    `only`: the buckets to look at, None for all. Raises the first error; what was done until then stays.
    """
    shortened = 0
    cursor = bucket_prefix(0)
    while cursor:
        listing = yield from list_timelines(view, table, b"", cursor, _TIMELINES_PER_PAGE, only=only)
        cursor = listing.next
        long = [one.timeline for one in listing.found if one.items > count or one.has_more or not one.is_sure]
        for start in range(0, len(long), _TRIMS_AT_ONCE):
            requests = [
                erase_request(timeline, b"", b"", -1, count) for timeline in long[start : start + _TRIMS_AT_ONCE]
            ]
            for outcome in (yield from write(view, requests, timeout_s)):
                if isinstance(outcome, TimeTierError):
                    raise outcome
            shortened += sum([not request.is_unchanged for request in requests])
    return shortened
