"""The Router's rules for sink runs: when a run may start, when it counts as ended, and what is recorded about it.

`scheduler.py` starts and polls the runs. Each run has a `SinkRun` in the Router's state, which is written to disk
whenever the run's state changes. After a restart the Router follows the runs that have not ended.

Running one at a time saves work, but safety does not depend on it: concurrent runs fence each other
(docs/internals/design.md, "Sink").
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Awaitable, Callable

from ...base.status.job_states import ENDED, FAILED, INTERRUPTED, PENDING, RUNNING, SUCCEEDED
from ...base.status.sink_runs import RunState, SinkRun, SinkStatus, StartedRun
from ...base.support.counters import Counters
from ...base.support.error_reasons import root_cause
from ...base.support.iso_times import iso_ns
from ...errors import InvalidRequest, TimeTierError, Unavailable
from ...model.config.model import SinkConfig
from ...model.config.schedule import Schedule
from ...model.keys import check_timestamp, is_parts_table
from .scheduler import JOB, POLL_S, JobHandle, JobScheduler, RunOutcome, RunPoll
from .sink_alarms import alarm_of, awaited_store, erasure_alarm, overdue_alarm
from .sink_options import SinkOptions
from .state.router_state import RouterState

SILENT_S = 900.0  # a run counts as ended after this long without a report, if Ray can't give its state
ORPHAN_SILENT_S = 30.0  # the same for a task of an earlier Router: Ray ends a task with its owner
_OVERDUE_POLLS = 10, 600  # bounds of the interval between checks for overdue items, in polls
_LONGEST_SLEEP_POLLS = 30  # limits a sleep, because the clock may be changed
_LOG_CHARS = 2_000
_SUNK = {"sunk_items": "rows", "sunk_bytes": "cold_bytes", "sunk_raw_bytes": "raw_bytes"}
"""For each counter, the figure of a run's report that is added to it."""

logger = logging.getLogger(__name__)


class SinkRuns:
    """The runs of one cluster's sink, and their `JobPolicy`. All methods run on one event loop.

    `start` starts a run, and `find` finds it again after a restart. `find_overdue`: see `overdue_tables`.
    `wall_s`, `poll_s`: see `JobScheduler`.
    """

    def __init__(
        self,
        namespace: str,
        state: RouterState,
        counters: Counters,
        *,
        start: Callable[[str, SinkOptions, str], JobHandle],
        find: Callable[[str], JobHandle | None] = lambda _run: None,
        find_overdue: Callable[[float], Awaitable[list[str]]] | None = None,
        wall_s: Callable[[], float] = time.time,
        poll_s: float = POLL_S,
    ) -> None:
        self._namespace = namespace
        self._state = state
        self._counters = counters
        self._start = start
        self._find = find
        self._find_overdue = find_overdue
        self._overdue: list[str] = []  # tables
        self._wall_s = wall_s
        self._poll_s = poll_s
        self._scheduler = JobScheduler("sink", self, wall_s, poll_s)
        self.tasks = self._scheduler.tasks
        self._began = wall_s()
        self._planned: Schedule | None = None  # the schedule that the scheduler follows
        self._last_start = self._began  # the time from which that schedule counts
        self._next_at: float | None = None
        self._held_until = 0.0  # monotonic

    @property
    def schedule(self) -> Schedule | None:
        """Schedule on which runs start automatically; None without one."""
        config: SinkConfig = self._state.config.sink
        return config.schedule()

    def begin(self) -> None:
        """Follow the runs that were active before a restart of the Router, and start others on schedule."""
        self.export_metrics()
        for entry in self._state.sink.runs:
            if entry["state"] not in ENDED:
                self._scheduler.follow(entry["run"], self._find(entry["run"]) if entry.get("kind") == JOB else None)
        self._plan()

    def follow_schedule(self) -> None:
        """Switch to the configured schedule, if it has changed since `begin`."""
        if str(self.schedule) != str(self._planned):
            self._plan()

    def hold(self, hold_s: float) -> str:
        """Postpone scheduled runs for this long, while nodes restart. Return the name of the active run, or ""."""
        self._held_until = time.monotonic() + hold_s
        active = self.under_way()
        return "" if active is None else active["run"]

    async def interrupt(self) -> None:
        """End the active runs, and start no others. This is not a failure: the next run does the remaining work."""
        await self._scheduler.interrupt()

    def stop(self) -> None:
        """Stop following and starting runs; active runs continue."""
        self._scheduler.stop()

    def under_way(self) -> SinkRun | None:
        """Return the run that has not ended, or None."""
        return next((entry for entry in reversed(self._state.sink.runs) if entry["state"] not in ENDED), None)

    def status(self) -> SinkStatus:
        """Return the schedule and the alarm, for the Router's status."""
        schedule = self.schedule
        return {
            "schedule": "" if schedule is None else str(schedule),
            "next_at": self._next_at,
            "alarm": self._alarm(),
            "waits_for_store": awaited_store(self._state.sink.runs),
            "erasure_alarm": self._erasure_alarm(),
        }

    # ------------------------------------------------------------ starting

    async def start(self, options: SinkOptions, by: str) -> StartedRun:
        """Start a run, and return its `kind` and `id`.

        Raises InvalidRequest for an unknown table or an invalid cut-off; Unavailable while another run is active, while
        the cluster is being restored, or when Ray does not accept the run.
        """
        self._check(options)
        async with self._scheduler.starting:
            if self._scheduler.is_stopping:
                raise Unavailable("the cluster is being stopped")
            if self._state.topology().restoring is not None:
                raise Unavailable("the cluster is being restored: start the sink again after the restore")
            if not options.take_over:
                self._refuse_if_active()
            run = run_name(self._wall_s())
            pending: SinkRun = {"run": run, "state": PENDING, "by": by, "started_at": self._wall_s()}
            self._record({**pending, **options.non_default()})
            try:
                kind = await self._scheduler.launch(run, lambda: self._start(self._namespace, options, run))
            except Exception as error:  # a run that stayed pending would block all later runs
                self._end(run, FAILED, root_cause(error))
                raise
            self._record({"run": run, "state": PENDING, "kind": kind})
            return {"kind": kind, "id": run}

    async def admit(self, run: str, *, take_over: bool = False) -> str:
        """Decide whether a run may proceed. Return "" if so, else the name of the active run that blocks it.

        Every run asks when its process starts, including a job that was submitted directly to Ray.
        """
        async with self._scheduler.starting:
            entry = self._entry(run)
            if entry is not None and entry["state"] not in ENDED:
                return ""
            other = self.under_way()
            if other is None or take_over:
                by = JOB if entry is None else entry.get("by", JOB)
                began: SinkRun = {"run": run, "state": RUNNING, "kind": JOB, "by": by, "started_at": self._wall_s()}
                # Ray may start a run late, after it was recorded as failed.
                self._record({**began, "ended_at": None, "errors": []})
                self._scheduler.follow(run, self._find(run))
                return ""
            return other["run"]

    def _check(self, options: SinkOptions) -> None:
        """Check the options before a run starts: a typo must not count as a failed run, which raises an alarm."""
        topology = self._state.topology()
        if options.table is not None and (is_parts_table(options.table) or topology.policy(options.table) is None):
            known = ", ".join(sorted(topology.tables)) or "none"
            raise InvalidRequest(f"table={options.table!r} is not configured; known tables: {known}")
        if isinstance(options.before, str):
            if iso_ns(options.before, "before") is None:
                raise InvalidRequest(f"before={options.before!r}: pass a timestamp or an ISO date")
        elif options.before is not None:
            check_timestamp(options.before)

    def _refuse_if_active(self) -> None:
        other = self.under_way()
        if other is not None:
            since_s = max(0.0, self._wall_s() - other.get("started_at", self._wall_s()))
            raise Unavailable(
                f"the sink run {other['run']} has been active for {since_s:.0f} s: wait until it has ended, follow it "
                "with `timetier sink --follow`, or replace it with `timetier sink --take-over`"
            )

    # ------------------------------------------------------------ the schedule

    def _plan(self) -> None:
        self._planned, self._next_at, self._overdue = self.schedule, None, []
        if self._planned is not None:
            self._count_from_last_run(self._planned)
            self._scheduler.plan(self._scheduler.start_if_due)
        else:
            self._scheduler.plan(self._check_overdue, after_s=self._overdue_pause_s())

    def _count_from_last_run(self, schedule: Schedule) -> None:
        last_start = self._state.sink.scheduled_at
        if last_start is None:
            # Saved, because a cluster that restarts more often than the sink is due would otherwise never run it.
            last_start = self._began
            self._set_schedule_origin(last_start)
        runs = self._state.sink.runs
        if runs and runs[-1]["state"] == INTERRUPTED and runs[-1].get("by") == "schedule":
            last_start -= schedule.every_s or 0.0  # an interrupted run counts as missed
        self._last_start = last_start

    def due_at(self, now: float) -> float | None:
        """See `JobPolicy`. The result is kept for `status`."""
        self._next_at = None if self._planned is None else self._planned.next_after(now, self._last_start)
        return self._next_at

    def polls_between_checks(self) -> int:
        """See `JobPolicy`."""
        return _LONGEST_SLEEP_POLLS

    def may_start(self, due_at: float) -> bool:
        """See `JobPolicy`. A run that has to wait stays due, because skipping a whole interval could fill the SSDs."""
        return self.under_way() is None and time.monotonic() >= self._held_until

    async def start_scheduled(self, now: float) -> None:
        """See `JobPolicy`. After an error, the next attempt is at the next scheduled time."""
        self._last_start = now
        await self.start(self._scheduled_options(), "schedule")
        self._set_schedule_origin(now)

    def _scheduled_options(self) -> SinkOptions:
        return SinkOptions()

    def _set_schedule_origin(self, at: float) -> None:
        try:
            self._state.sink.count_schedule_from(at)
        except Unavailable as error:
            logger.warning("%s; after a restart the sink may run early or late", error.message)

    # ------------------------------------------------------------ alarms

    async def _check_overdue(self) -> float | None:
        """Look for items that should have sunk. Without a schedule, nothing else warns that SSDs fill up."""
        if self._find_overdue is None:
            return None
        self.export_metrics()
        if self.under_way() is None:
            max_wait_s, runs = self._state.config.sink.max_wait, self._state.sink.runs
            # A run may leave small windows unsunk for up to `max_wait`.
            has_run = any(is_regular(run) and run["started_at"] > self._wall_s() - max_wait_s for run in runs)
            found = await self._find_overdue(max_wait_s if has_run else 0.0)
            if self._state.sink.runs == runs and self.schedule is None:  # otherwise the result is out of date
                self._overdue = found
                self.export_metrics()
        return self._overdue_pause_s()

    def _overdue_pause_s(self) -> float:
        topology = self._state.topology()
        policies = [one for one in (*topology.tables.values(), topology.default_table) if one is not None]
        shortest_s = min([one.cold_after / one.per_second for one in policies], default=_OVERDUE_POLLS[1])
        return self._poll_s * min(max(shortest_s, _OVERDUE_POLLS[0]), _OVERDUE_POLLS[1])

    def _erasure_alarm(self) -> str:
        return erasure_alarm(self._state.sink.runs, self._state.config.erase_within, self._wall_s())

    def _alarm(self) -> str:
        since = max(self._state.sink.scheduled_at or 0.0, self._began)
        runs, now = self._state.sink.runs, self._wall_s()
        return alarm_of(runs, self.schedule, since, now) or self._erasure_alarm() or overdue_alarm(self._overdue)

    def export_metrics(self) -> None:
        """Export the alarm and the last run as metrics."""
        self._counters.set("sink_alarm", 1 if self._alarm() else 0)
        for run in self._state.sink.runs:
            if run["state"] not in ENDED:
                continue
            items, errors = run.get("rows"), run.get("errors")
            self._counters.set("sink_last_items", items if isinstance(items, int) else 0)
            self._counters.set("sink_last_errors", len(errors) if isinstance(errors, list) else 0)
            if run["state"] == SUCCEEDED and isinstance(ended_at := run.get("ended_at"), float):
                self._counters.set("sink_succeeded_at", ended_at)

    # ------------------------------------------------------------ following

    def report(self, report: SinkRun) -> None:
        """Record a report of a run: `run`, `state` and figures. Raises InvalidRequest, Unavailable."""
        ended = {entry["run"] for entry in self._state.sink.runs if entry["state"] in ENDED}
        if self._scheduler.is_stopping and report.get("run") in ended:
            return  # the run only reports errors because the cluster is stopping
        if report.get("run") in ended and report.get("state") not in ENDED:
            return  # it was recorded as failed meanwhile, or its final report has overtaken this one
        is_final = report.get("state") in ENDED and report.get("run") not in ended
        if is_final and report["state"] == SUCCEEDED:
            self._overdue = []  # until the next check
        self._record({**report, "ended_at": self._wall_s()} if is_final else report)
        if is_final:
            level = logging.ERROR if report["state"] == FAILED else logging.INFO
            why = f": {report['errors'][0]}" if report.get("errors") else ""
            logger.log(level, "the sink run %s has ended: %s%s", report["run"], report["state"], why)
        if is_final and report["state"] != INTERRUPTED:
            self._counters.add("sink_runs_failed" if report["state"] == FAILED else "sink_runs_succeeded")
            for total, figure in _SUNK.items():
                if isinstance(amount := report.get(figure), int):
                    self._counters.add(total, amount)

    async def state(self, run: str) -> RunState:
        """Return the `state` and `reason` of a run. Raises Unavailable for a run that is unknown or was dropped."""
        entry = self._entry(run)
        if entry is None:
            raise Unavailable(f"the Router has no record of the sink run {run}")
        if entry["state"] in ENDED and self._scheduler.is_following(run):
            return {"state": RUNNING, "reason": ""}  # it has sent its final report, but its process has not ended
        return {"state": entry["state"], "reason": "; ".join(entry.get("errors", []))}

    def outcome(self, run: str, poll: RunPoll) -> RunOutcome | None:
        """See `JobPolicy`. If Ray does not give the state, the time since the run's last report decides."""
        if poll.state:  # a job that is slow to start needs no time-out here, because Ray has one
            return RunOutcome(poll.state, poll.output) if poll.state in ENDED else None
        entry = self._entry(run)
        if entry is None:
            return RunOutcome("")  # newer runs have pushed it out of the history
        heard_at = max(entry.get("reported_at", 0.0), entry.get("started_at", 0.0))
        if poll.is_orphan:
            if entry["state"] in ENDED:
                return RunOutcome(entry["state"])
            # The run's process may have outlived its Ray task, and then goes on reporting.
            return RunOutcome(INTERRUPTED) if self._wall_s() - max(heard_at, self._began) > ORPHAN_SILENT_S else None
        if self._wall_s() - heard_at > SILENT_S:
            why = f" ({poll.output})" if poll.output else ""
            return RunOutcome(FAILED, f"it has sent no report for {SILENT_S:.0f} s{why}")
        return None

    def record_end(self, run: str, outcome: RunOutcome) -> None:
        """See `JobPolicy`. The run's own final report stands, unless its process has failed afterwards."""
        entry = self._entry(run)
        if entry is not None and entry["state"] not in ENDED:
            self._end(run, *outcome)
        elif entry is not None and outcome.state == FAILED and entry["state"] != FAILED:
            self._record(_report_from_output(run, FAILED, outcome.reason))

    def record_interruption(self) -> None:
        """See `JobPolicy`."""
        for entry in self._state.sink.runs:
            if entry["state"] not in ENDED:
                self._end(entry["run"], INTERRUPTED, "")

    def _end(self, run: str, state: str, reason: str) -> None:
        try:
            self.report(_report_from_output(run, state, reason))
        except TimeTierError as error:
            logger.error("can't record the end of the sink run %s: %s", run, error)

    def _entry(self, run: str) -> SinkRun | None:
        return next((entry for entry in self._state.sink.runs if entry["run"] == run), None)

    def _record(self, report: SinkRun) -> None:
        self._state.sink.report_run(report)
        self.export_metrics()


def run_name(now: float) -> str:
    """Return a unique name for a new run that contains its start time in UTC."""
    return time.strftime("sink-%Y%m%d-%H%M%S-", time.gmtime(now)) + secrets.token_hex(2)


def is_regular(run: SinkRun) -> bool:
    """Return whether a run has succeeded, for all tables and by their policies."""
    return run["state"] == SUCCEEDED and "started_at" in run and not run.keys() & {"table", "before"}


def _report_from_output(run: str, state: str, printed: str) -> SinkRun:
    """Make a final report for a run that sent none. The last line of its output is the error."""
    lines = printed[-_LOG_CHARS:].strip().splitlines()
    report: SinkRun = {"run": run, "state": state, "errors": lines[-1:]}
    if len(lines) > 1:
        report["log"] = "\n".join(lines)
    return report
