"""Tables with `idle_after`: each run of the sink deletes the timelines that nobody has written for so long. *Pure*.

Storage nodes list each timeline with its version and the time of its last write as of that version. The deletion is on
condition of that version, so a write that comes in between keeps the timeline. No block is read for this, and a
timeline that holds nothing is left alone.
"""

from __future__ import annotations

from ..client.idle_timelines import find_idle
from ..client.scripts import write
from ..client.write_requests import wipe_of
from ..effects import Script
from ..errors import TimeTierError, VersionConflict
from ..keys import bucket_prefix
from .calls import current_versions
from .run import SinkRun, TableSink

_AT_ONCE = 250


def delete_idle(run: SinkRun, task: TableSink) -> Script[None]:
    """Delete the idle timelines of a table, if its policy says so. A failure goes to the report."""
    idle_us = task.policy.idle_after * 1_000_000 // task.policy.per_second
    cursor = bucket_prefix(0) if task.policy.idle_after else b""
    try:
        while cursor:
            idle, unsettled, cursor = yield from find_idle(run.view, task.table, cursor, idle_us, run.now_us)
            for start in range(0, len(idle), _AT_ONCE):
                requests = [wipe_of(one.timeline, one.version) for one in idle[start : start + _AT_ONCE]]
                outcomes = yield from write(run.view, requests, run.settings.write_timeout_s)
                run.report.idle_timelines += sum([isinstance(outcome, int) for outcome in outcomes])
                for outcome in outcomes:
                    if isinstance(outcome, TimeTierError) and not isinstance(outcome, VersionConflict):
                        raise outcome
            if unsettled:  # this settles them for the next run; nobody else may ever ask
                yield from current_versions(run.view, unsettled, run.settings)
    except TimeTierError as error:
        run.report.add_error(f"table {task.table.decode()} may still have idle timelines: {error.message}")
