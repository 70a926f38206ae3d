"""The Router's management of sink runs: it starts them, one at a time, and follows each until it has ended.

Each run has an entry in `RouterState.runs`, which is written to disk whenever its state changes: `run` (its name, which
is also the id of the Ray job), `kind` (`job` or `task`), `by` (`schedule`, `hand`, or `job` for one that was submitted
directly), `state`, `started_at`, `ended_at`, and the figures that the run itself reports. After a restart the Router
follows the runs that have not ended.

Running one at a time saves work, but safety does not depend on it: concurrent runs fence each other
(docs/internals/design.md, "Sink").
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any

from ...cluster.config.model import SinkConfig
from ...cluster.config.schedule import Schedule
from ...cluster.errors import InvalidRequest, TimeTierError, Unavailable
from ...cluster.keys import check_timestamp, is_parts_table
from ...cluster.support import formatting
from ...cluster.support.counters import Counters
from ...cluster.support.iso_times import iso_ns
from ..runtime.ray_errors import root_cause
from .sink_jobs import (
    ENDED,
    FAILED,
    INTERRUPTED,
    JOB,
    PENDING,
    RUNNING,
    SUCCEEDED,
    RunningSink,
    SinkOptions,
    find_job,
    start_sink,
)
from .state import RouterState

SILENT_S = 900.0  # a run counts as ended after this long without a report, if Ray can't give its state
ORPHAN_SILENT_S = 30.0  # the same for a task of an earlier Router: Ray ends a task with its owner
_OVERDUE_POLLS = 10, 600  # bounds of the interval between checks for overdue items, in polls
_POLL_S = 1.0
_LONGEST_SLEEP_POLLS = 30  # limits a sleep, because the clock may be changed
_LOG_CHARS = 2_000
_SUNK = {"sunk_items": "rows", "sunk_bytes": "cold_bytes", "sunk_raw_bytes": "raw_bytes"}
"""For each counter, the figure of a run's report that is added to it."""

logger = logging.getLogger(__name__)


class SinkRuns:
    """Starts, follows and records the runs of one cluster's sink. All methods run on one event loop."""

    def __init__(
        self,
        namespace: str,
        state: RouterState,
        counters: Counters,
        *,
        start: Callable[[str, SinkOptions, str], RunningSink] = start_sink,
        find: Callable[[str], RunningSink] = find_job,
        find_overdue: Callable[[float], Awaitable[list[str]]] | None = None,
        wall_s: Callable[[], float] = time.time,
        poll_s: float = _POLL_S,
    ) -> None:
        """`start`, `find`: start a run, and find it again after a restart. `wall_s`: returns seconds since 1970.
        `poll_s`: interval at which a run's state is polled. `find_overdue`: see `overdue_tables`."""
        self._namespace = namespace
        self._state = state
        self._counters = counters
        self._start = start
        self._find = find
        self._find_overdue = find_overdue
        self._overdue: list[str] = []  # tables
        self._is_stopping = False
        self._wall_s = wall_s
        self._poll_s = poll_s
        self._longest_sleep_s = _LONGEST_SLEEP_POLLS * poll_s
        self._starting = asyncio.Lock()
        self._running: dict[str, RunningSink | None] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._next_at: float | None = None
        self._began = wall_s()
        self._planned: str | None = None  # the schedule that `_planner` follows
        self._planner: asyncio.Task[None] | None = None
        self._held_until = 0.0  # monotonic

    @property
    def schedule(self) -> Schedule | None:
        """Schedule on which runs start automatically; None without one."""
        config: SinkConfig = self._state.config.sink
        return config.schedule()

    def begin(self) -> None:
        """Follow the runs that were active before a restart of the Router, and start others on schedule."""
        self._export_metrics()
        for entry in self._state.runs:
            if entry["state"] not in ENDED:
                self._follow(entry["run"], self._find(entry["run"]) if entry.get("kind") == JOB else None)
        self.follow_schedule()

    def follow_schedule(self) -> None:
        """Follow the configured schedule, if it is another one. The former task ends by itself: it may be mid-start."""
        schedule = self.schedule
        if str(schedule) == self._planned:
            return
        self._planned, self._planner, self._next_at, self._overdue = str(schedule), None, None, []
        if schedule is not None:
            self._planner = self._spawn(self._start_on_schedule(schedule))
        elif self._find_overdue is not None:
            self._planner = self._spawn(self._check_overdue(self._find_overdue))

    def hold(self, hold_s: float) -> str:
        """Start no scheduled run for this long, since nodes restart. Return the active run, "" if there is none."""
        self._held_until = time.monotonic() + hold_s
        return str((self.under_way() or {}).get("run", ""))

    async def interrupt(self) -> None:
        """End the active runs, and start no others. That is no failure: the next run does the remaining work."""
        self._is_stopping = True
        async with self._starting:
            active = dict(self._running)
            self.stop()
            for entry in self._state.runs:
                if entry["state"] not in ENDED:
                    self._end(entry["run"], INTERRUPTED, "")
        for run, found in active.items():
            try:
                if found is not None:
                    await asyncio.to_thread(found.stop)
            except Unavailable as error:
                logger.warning("can't stop the sink run %s: %s", run, error.message)

    def stop(self) -> None:
        """Stop following and starting runs; active runs continue."""
        for task in self._tasks:
            task.cancel()

    def under_way(self) -> dict[str, Any] | None:
        """Return the run that has not ended, or None."""
        return next((entry for entry in reversed(self._state.runs) if entry["state"] not in ENDED), None)

    def status(self) -> dict[str, Any]:
        """Return `schedule` as text ("" = manual only), `next_at` (seconds since 1970), and `alarm` ("" = none)."""
        schedule = self.schedule
        return {
            "schedule": "" if schedule is None else str(schedule),
            "next_at": self._next_at,
            "alarm": self._alarm(),
        }

    # ------------------------------------------------------------ starting

    async def start(self, options: SinkOptions, by: str) -> dict[str, Any]:
        """Start a run, and return its `kind` and `id`.

        Raises InvalidRequest for an unknown table or an invalid cut-off; Unavailable while another run is active, while
        the cluster is being restored, or when Ray does not accept the run.
        """
        self._check(options)
        async with self._starting:
            if self._is_stopping:
                raise Unavailable("the cluster is being stopped")
            if self._state.topology().restoring is not None:
                raise Unavailable("the cluster is being restored: start the sink again after the restore")
            if not options.take_over:
                self._refuse_if_active()
            run = run_name(self._wall_s())
            self._record(
                {"run": run, "state": PENDING, "by": by, "started_at": self._wall_s(), **options.non_default()}
            )
            try:
                started = await asyncio.to_thread(self._start, self._namespace, options, run)
            except Exception as error:  # after any error: an entry that is not followed would block all later runs
                self._end(run, FAILED, root_cause(error))
                raise
            self._follow(run, started)
            self._record({"run": run, "state": PENDING, "kind": started.kind})
            return {"kind": started.kind, "id": run}

    async def admit(self, run: str, *, take_over: bool = False) -> str:
        """Admit a run that has just started, in any way: return "", or the name of another run that is active."""
        async with self._starting:
            entry = self._entry(run)
            if entry is not None and entry["state"] not in ENDED:
                return ""
            other = self.under_way()
            if other is None or take_over:
                by = JOB if entry is None else entry.get("by", JOB)
                began = {"run": run, "state": RUNNING, "kind": JOB, "by": by, "started_at": self._wall_s()}
                # Ray may start a run late, after it was recorded as failed.
                self._record({**began, "ended_at": None, "errors": []})
                self._follow(run, self._find(run))
                return ""
            return str(other["run"])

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

    async def _start_on_schedule(self, schedule: Schedule) -> None:
        last_start = self._state.scheduled_at
        if last_start is None:
            # Saved, because a cluster that restarts more often than the sink is due would otherwise never run it.
            last_start = self._began
            self._set_schedule_origin(last_start)
        last = self._state.runs[-1] if self._state.runs else {}
        if last.get("state") == INTERRUPTED and last.get("by") == "schedule":
            last_start -= schedule.every_s or 0.0  # it counts as missed
        while self._planner is asyncio.current_task():
            self._export_metrics()
            now = self._wall_s()
            self._next_at = schedule.next_after(now, last_start)
            if self._next_at > now:
                await asyncio.sleep(min(self._next_at - now, self._longest_sleep_s))
                continue
            # It stays due: a whole further interval would fill the SSDs.
            if self.under_way() is not None or time.monotonic() < self._held_until:
                await asyncio.sleep(self._poll_s)
                continue
            last_start = now
            try:
                await self.start(SinkOptions(), "schedule")
                self._set_schedule_origin(now)
            except Exception as error:  # after any error: try again at the next scheduled time
                logger.warning("the scheduled sink did not start: %s", error)
                await asyncio.sleep(self._poll_s)  # errors may be immediate, and must not keep the event loop busy

    def _set_schedule_origin(self, at: float) -> None:
        try:
            self._state.count_schedule_from(at)
        except Unavailable as error:
            logger.warning("%s; after a restart the sink may run early or late", error.message)

    async def _check_overdue(self, find: Callable[[float], Awaitable[list[str]]]) -> None:
        """Without a schedule nothing else would show that the SSDs fill up."""
        while self._planner is asyncio.current_task():
            topology = self._state.topology()
            policies = [one for one in (*topology.tables.values(), topology.default_table) if one is not None]
            shortest_s = min([one.cold_after / one.per_second for one in policies], default=_OVERDUE_POLLS[1])
            await asyncio.sleep(self._poll_s * min(max(shortest_s, _OVERDUE_POLLS[0]), _OVERDUE_POLLS[1]))
            self._export_metrics()
            if self.under_way() is not None:
                continue
            max_wait_s, runs = self._state.config.sink.max_wait, self._state.runs
            # A run may leave small windows unsunk for up to `max_wait`.
            has_run = any(_is_regular(run) and run["started_at"] > self._wall_s() - max_wait_s for run in runs)
            try:
                found = await find(max_wait_s if has_run else 0.0)
            except Exception as error:  # nodes that do not respond have their own alarms
                logger.info("can't check for overdue items, will retry: %s", error)
                continue
            if self._state.runs == runs and self.schedule is None:  # else a run, or a schedule, has begun meanwhile
                self._overdue = found
                self._export_metrics()

    def _alarm(self) -> str:
        since = max(self._state.scheduled_at or 0.0, self._began)
        runs, now = self._state.runs, self._wall_s()
        return (
            alarm_of(runs, self.schedule, since, now)
            or _erasure_alarm(runs, self._state.config.erase_within, now)
            or _overdue_alarm(self._overdue)
        )

    def _export_metrics(self) -> None:
        """Export the alarm and the last run as metrics."""
        self._counters.set("sink_alarm", 1 if self._alarm() else 0)
        for run in self._state.runs:
            if run["state"] not in ENDED:
                continue
            items, errors = run.get("rows"), run.get("errors")
            self._counters.set("sink_last_items", items if isinstance(items, int) else 0)
            self._counters.set("sink_last_errors", len(errors) if isinstance(errors, list) else 0)
            if run["state"] == SUCCEEDED and isinstance(ended_at := run.get("ended_at"), float):
                self._counters.set("sink_succeeded_at", ended_at)

    # ------------------------------------------------------------ following

    def report(self, report: dict[str, Any]) -> None:
        """Record a report of a run: `run`, `state` and figures. Raises InvalidRequest, Unavailable."""
        ended = {entry["run"] for entry in self._state.runs if entry["state"] in ENDED}
        if self._is_stopping and report.get("run") in ended:
            return  # its errors come from the stop
        if report.get("run") in ended and report.get("state") not in ENDED:
            return  # it was recorded as failed meanwhile, or its final report has overtaken this one
        counts = report.get("state") in ENDED and report.get("run") not in ended
        if counts and report["state"] == SUCCEEDED:
            self._overdue = []  # until the next check
        self._record({**report, **({"ended_at": self._wall_s()} if counts else {})})
        if counts:
            level = logging.ERROR if report["state"] == FAILED else logging.INFO
            why = f": {report['errors'][0]}" if report.get("errors") else ""
            logger.log(level, "the sink run %s has ended: %s%s", report["run"], report["state"], why)
        if counts and report["state"] != INTERRUPTED:
            self._counters.add("sink_runs_failed" if report["state"] == FAILED else "sink_runs_succeeded")
            for total, figure in _SUNK.items():
                if isinstance(report.get(figure), int):
                    self._counters.add(total, report[figure])

    async def state(self, run: str) -> dict[str, str]:
        """Return the `state` and `reason` of a run. Raises Unavailable for a run that is unknown or was dropped."""
        entry = self._entry(run)
        if entry is None:
            raise Unavailable(f"the Router has no record of the sink run {run}")
        if entry["state"] in ENDED and run in self._running:
            return {"state": RUNNING, "reason": ""}  # it has sent its final report, but its process has not ended
        return {"state": entry["state"], "reason": "; ".join(entry.get("errors", []))}

    def _follow(self, run: str, found: RunningSink | None) -> None:
        if run not in self._running:
            self._running[run] = found
            self._spawn(self._until_ended(run, found))

    async def _until_ended(self, run: str, found: RunningSink | None) -> None:
        try:
            while True:
                known = await self._poll(run, found)
                if known is not None:
                    break
                await asyncio.sleep(self._poll_s)
        finally:
            del self._running[run]
        entry = self._entry(run)
        if entry is not None and entry["state"] not in ENDED:
            self._end(run, *known)
        elif entry is not None and known[0] == FAILED and entry["state"] != FAILED:
            self._record({"run": run, "state": FAILED, **_output_fields(known[1])})

    async def _poll(self, run: str, found: RunningSink | None) -> tuple[str, str] | None:
        """Return state and reason of a run that has ended; None if it has not, or if this can't be determined."""
        reason = ""
        if found is not None:
            try:
                state, reason = await asyncio.to_thread(found.state)
            except Exception as error:  # the query failed, which does not mean that the run has: keep following it
                reason = root_cause(error)
            else:  # also a job that takes long to start: Ray has a limit for that
                return (state, reason) if state in ENDED else None
        entry = self._entry(run)
        if entry is None or (found is None and entry["state"] in ENDED):
            return ("", "") if entry is None else (entry["state"], "")
        heard_at = max(entry.get("reported_at", 0.0), entry.get("started_at", 0.0))
        if found is None:  # its program may have outlived the task, and then goes on reporting
            return (INTERRUPTED, "") if self._wall_s() - max(heard_at, self._began) > ORPHAN_SILENT_S else None
        if self._wall_s() - heard_at > SILENT_S:
            return FAILED, f"it has sent no report for {SILENT_S:.0f} s" + (f" ({reason})" if reason else "")
        return None

    def _end(self, run: str, state: str, reason: str) -> None:
        try:
            self.report({"run": run, "state": state, **_output_fields(reason)})
        except TimeTierError as error:
            logger.error("can't record the end of the sink run %s: %s", run, error)

    def _entry(self, run: str) -> dict[str, Any] | None:
        return next((entry for entry in self._state.runs if entry["run"] == run), None)

    def _record(self, report: dict[str, Any]) -> None:
        self._state.report_run(report)
        self._export_metrics()

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def run_name(now: float) -> str:
    """Return a unique name for a new run that contains its start time in UTC."""
    return time.strftime("sink-%Y%m%d-%H%M%S-", time.gmtime(now)) + secrets.token_hex(2)


def _is_regular(run: dict[str, Any]) -> bool:
    """Return whether a run has succeeded, for all tables and by their policies."""
    return run["state"] == SUCCEEDED and "started_at" in run and not run.keys() & {"table", "before"}


def _erasure_alarm(runs: list[dict[str, Any]], within_s: float, now: float) -> str:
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


def _overdue_alarm(tables: list[str]) -> str:
    if not tables:
        return ""
    names = ", ".join(tables[:3]) + (f" and {len(tables) - 3} more" if len(tables) > 3 else "")
    return (
        f"items of {names} are long past cold_after, and the sink has no schedule: run `timetier sink`, or set "
        "sink.every or sink.cron"
    )


def _output_fields(printed: str) -> dict[str, Any]:
    """Return the output of a run that sent no final report: the last line as `errors`, and the end of it as `log`."""
    lines = printed[-_LOG_CHARS:].strip().splitlines()
    return {"errors": lines[-1:], **({"log": "\n".join(lines)} if len(lines) > 1 else {})}


def alarm_of(runs: list[dict[str, Any]], schedule: Schedule | None, since: float, now: float) -> str:
    """Return the current problem of the sink in one line; "" if there is none.

    `runs`: oldest first. `since`: when the last scheduled run started, or could have. Times are seconds since 1970.
    """
    ended = [run for run in runs if run["state"] in (SUCCEEDED, FAILED)]
    if ended and ended[-1]["state"] == FAILED:
        last = ended[-1]
        errors = last.get("errors") or ["see its log"]
        failed = 0
        for run in reversed(ended):
            if run["state"] != FAILED:
                break
            failed += 1
        times = "" if failed == 1 else f" (the last {failed} have)"
        reason = str(errors[0]).strip().splitlines()
        return f"run {last['run']} failed{times}: {reason[-1] if reason else 'see its log'}"
    if schedule is not None and schedule.is_overdue(now, since):
        active = next((run["run"] for run in runs if run["state"] not in ENDED), None)
        return f"a run is overdue: {schedule}" + (f", but {active} is still active" if active else "")
    return ""
