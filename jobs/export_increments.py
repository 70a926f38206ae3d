"""`timetier export --written-since`: the write times that an export takes, and where the next one begins. *Pure*.

A write gets its time when a replica proposes it, and is visible only once it is chosen. So one that an export has
missed may be older than that export: by the time that it was under way, and by as much as the clocks were set back.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial

from ..cluster.access.datasets.whole_table import Selection
from ..cluster.access.requests.table_unit import is_compact_date
from ..cluster.base.support import formatting
from ..cluster.base.support.iso_times import EXAMPLES, iso_ns
from ..cluster.errors import InvalidRequest
from ..cluster.infra.scripting.bucket_ownership import ask_group, groups_in_use
from ..cluster.infra.scripting.clocks import MAX_STEP_US, cluster_time
from ..cluster.infra.scripting.effects import Script
from ..cluster.infra.scripting.view import View
from ..cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, timeline_key
from ..cluster.model.messages import ClockReading
from ..cluster.model.timelines.times import MICROSECONDS

OVERLAP_US = 2 * MAX_STEP_US  # a step back that the clocks follow, and as much again for a write that is under way


def read_group_clocks(view: View, table: str, selection: Selection) -> Script[list[ClockReading]]:
    """Return the time of each storage group that may have selected items. Raises Unavailable."""
    routing = view.routing
    groups = set(range(groups_in_use(view)))
    if selection.owners is not None:
        timelines = [timeline_key(table.encode(), owner, routing.topology.buckets) for owner in selection.owners]
        groups = set(routing.storage_groups(timelines))
    readings = []
    for group in sorted(groups):
        if reading := (yield from ask_group(view, group, partial(cluster_time, view, group))):
            readings.append(reading)
    return readings or [(yield from cluster_time(view))]  # their groups were removed meanwhile


def written_span(since: int | str | None, clocks: Sequence[ClockReading]) -> tuple[int, int] | None:
    """Return `Selection.written`, given microseconds or a valid ISO time. Raises InvalidRequest."""
    if since is None:
        return None
    if isinstance(since, int) and is_compact_date(since, MICROSECONDS):
        raise InvalidRequest(f"--written-since {since} reads as a date: pass an ISO date such as {EXAMPLES}")
    since_us = since if isinstance(since, int) else -(-(iso_ns(since, "--written-since") or 0) // 1_000)
    now_us = max(clock.now_us for clock in clocks)
    if since_us > now_us:
        raise InvalidRequest(
            f"--written-since {since} lies in the future: the store's time is {_text(now_us)}. "
            "If its clock was set back, export everything once"
        )
    return max(since_us, MIN_TIMESTAMP), MAX_TIMESTAMP


def next_written_since(clocks: Sequence[ClockReading]) -> str:
    """Return a time before which no later write will seem to be made. A jump of the clocks may yet be taken back."""
    return _text(min(min(clock.now_us, clock.deletion_time_us) for clock in clocks) - OVERLAP_US)


def why_early(clocks: Sequence[ClockReading]) -> str:
    """Return why `next_written_since` lies further back than usual, "" if it does not."""
    if (jump_us := max(clock.jump_us for clock in clocks)) <= 0:
        return ""
    return (
        f"the clock is {formatting.duration(jump_us / 1e6)} later than expected, so the next --written-since goes by "
        "the earlier time: if the clock is right, run `timetier clocks --confirm`, or for a local store "
        "store.confirm_clock()"
    )


def _text(time_us: int) -> str:
    return f"{datetime.fromtimestamp(time_us // 1_000_000, UTC):%Y-%m-%dT%H:%M:%SZ}"
