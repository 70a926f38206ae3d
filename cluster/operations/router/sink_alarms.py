"""The alarms of the sink, from the records of its runs. *Pure*. Each function returns one line, or "" for no alarm."""

from __future__ import annotations

from itertools import takewhile

from ...base.status.job_states import ENDED, FAILED, SUCCEEDED
from ...base.status.sink_runs import SinkRun
from ...base.support import formatting
from ...model.config.schedule import Schedule


def alarm_of(runs: list[SinkRun], schedule: Schedule | None, since: float, now: float) -> str:
    """Return an alarm if the last run has failed, or if a scheduled run is overdue.

    `runs`: oldest first. `since`: the start of the last scheduled run, or of the Router if that is later. Times are
    seconds since 1970.
    """
    ended = [run for run in runs if run["state"] in (SUCCEEDED, FAILED)]
    if ended and ended[-1]["state"] == FAILED:
        last = ended[-1]
        errors = last.get("errors") or ["see its log"]
        failed = len(list(takewhile(lambda run: run["state"] == FAILED, reversed(ended))))
        times = "" if failed == 1 else f" (the last {failed} have)"
        reason = str(errors[0]).strip().splitlines()
        return f"run {last['run']} failed{times}: {reason[-1] if reason else 'see its log'}"
    if schedule is not None and schedule.is_overdue(now, since):
        active = next((run["run"] for run in runs if run["state"] not in ENDED), None)
        return f"a run is overdue: {schedule}" + (f", but {active} is still active" if active else "")
    return ""


def awaited_store(runs: list[SinkRun]) -> str:
    """Return the URL of the object store because of which the last run has failed."""
    last = next((run for run in reversed(runs) if run["state"] in (SUCCEEDED, FAILED)), None)
    return "" if last is None else last.get("waits_for_store", "")


def erasure_alarm(runs: list[SinkRun], within_s: float, now: float) -> str:
    """Return an alarm if erasure in cold files is later than `erase_within` allows, even if no run has noticed."""
    last = next((run for run in reversed(runs) if "erased_before" in run and run.get("epoch")), None)
    if last is None:
        return ""
    late_s = now - last["erased_before"] - within_s if last["erased_before"] else last["erasure_overdue_s"]
    if late_s <= 0:
        return ""
    why = (last["erasure_waits_for"] or ["the sink runs too seldom"])[0]
    return (
        f"erasure is {formatting.duration(late_s)} late, so cold files may keep deleted values beyond erase_within "
        f"({why}): `timetier sink --purge` erases them now"
    )


def overdue_alarm(tables: list[str]) -> str:
    """Return an alarm for tables whose items should have sunk long ago."""
    if not tables:
        return ""
    names = ", ".join(tables[:3]) + (f" and {len(tables) - 3} more" if len(tables) > 3 else "")
    return (
        f"items of {names} are long past cold_after, and the sink has no schedule: run `timetier sink`, or set "
        "sink.every or sink.cron"
    )
