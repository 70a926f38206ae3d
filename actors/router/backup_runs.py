"""The Router's management of backups: it starts them on schedule, one at a time, and raises an alarm for their age.

A backup is a Ray job (`jobs/backup.py`), so the Router never touches the destination. Every backup, also one by hand,
reports here. What the Router knows is in a small file beside its state. Nothing depends on it but the time of the next
run: without it a backup is taken at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import sys
import time
from collections.abc import Callable
from typing import Any

import msgspec

from ...cluster.backup.redacted_uri import RedactedUri
from ...cluster.config.schedule import LATE_S, Schedule
from ...cluster.errors import Unavailable
from ...cluster.support import formatting
from ...cluster.support.counters import Counters
from ...cluster.support.durable_file import write_durably
from .sink_jobs import ENDED, FAILED, INTERRUPTED, JOB, RUNNING, SUCCEEDED, RunningSink, find_job, start_program
from .state import RouterState

EMPTY = "empty"  # reported instead of a backup of a cluster that has never held anything
SILENT_S = 300.0  # after this long without a report a backup counts as ended, unless Ray knows better
RETRIES_S = (300.0, 1_800.0, 7_200.0)  # pauses after failures in a row; after more it waits for its schedule
_STARTING_S = 120.0  # longest wait for the nodes after a start
_IDLE_POLLS = 5
_REASON_CHARS = 300

logger = logging.getLogger(__name__)


class _Record(msgspec.Struct):
    """What is known of the backups in `place`. Times are seconds since 1970."""

    place: str = ""
    since: float = 0.0  # when there was last nothing to back up, or the place was configured
    scheduled_at: float = 0.0  # start of the last scheduled run
    extra_at: float | None = None  # when a run is due beside the schedule
    last_at: float | None = None  # start of the last complete backup
    run: str = ""  # the one that has not ended
    kind: str = ""
    has_reported: bool = False  # its outcome
    failures: int = 0
    problem: str = ""


def start_backup(namespace: str, run: str) -> RunningSink:
    """Start the program of a scheduled backup. It reads the URI from the configuration, which keeps it out of logs."""
    arguments = [sys.executable, "-P", "-m", "timetier.jobs.backup", "--namespace", namespace, "--run", run]
    return start_program(arguments, namespace, run)


class BackupRuns:
    """Starts, follows and records the backups of one cluster. All methods run on one event loop."""

    def __init__(
        self,
        namespace: str,
        state: RouterState,
        counters: Counters,
        *,
        start: Callable[[str, str], RunningSink] = start_backup,
        find: Callable[[str], RunningSink] = find_job,
        wall_s: Callable[[], float] = time.time,
        poll_s: float = 1.0,
    ) -> None:
        """The named arguments: see `SinkRuns`."""
        self._namespace = namespace
        self._state = state
        self._counters = counters
        self._start = start
        self._find = find
        self._wall_s = wall_s
        self._poll_s = poll_s
        self._path = state.config.data_dir / "router" / "backups.json"
        try:
            self._record = msgspec.json.decode(self._path.read_bytes(), type=_Record)
        except (OSError, msgspec.MsgspecError):
            self._record = _Record()
        self._began = self._heard_at = wall_s()
        self._other, self._other_heard_at = "", 0.0  # a backup that this Router has not started
        self._found: RunningSink | None = None
        self._starting = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Follow the run that was active before a restart of the Router, and start others on schedule."""
        if self._record.run and self._record.kind in (JOB, ""):  # "": the Router ended while it was starting it
            self._found = self._find(self._record.run)
        self._task = asyncio.get_running_loop().create_task(self._work())

    def stop(self) -> None:
        """Stop following and starting runs; an active one continues."""
        if self._task is not None:
            self._task.cancel()

    async def interrupt(self) -> None:
        """End the active run, and start no other. It is repeated when the cluster is up again."""
        async with self._starting:
            self.stop()
            found = self._found
            if self._record.run:
                self._end(INTERRUPTED)
        if found is not None:
            with contextlib.suppress(Unavailable):  # `stop_sink_jobs` tries again
                await asyncio.to_thread(found.stop)

    def report(self, report: dict[str, Any]) -> bool:
        """Record a report of a backup. Return False if it is a scheduled one that has been given up, and must end.

        `report`: `name`, `place`, `state`, `error`, `began_at` once it is complete, and `run` if it was scheduled.
        """
        record, now = self._current(), self._wall_s()
        run, state = report.get("run", ""), report["state"]
        is_current = bool(run) and run == record.run
        if is_current:
            self._heard_at = now
        elif run and record.run:
            return False
        elif report["place"] == record.place:
            self._other, self._other_heard_at = (report["name"] if state == RUNNING else ""), now
        if state == RUNNING:
            return True
        record.has_reported |= is_current and state != INTERRUPTED
        if report["place"] == record.place:
            self._note_outcome(report, is_scheduled=is_current)
            self._save()
        return True

    def _note_outcome(self, report: dict[str, Any], *, is_scheduled: bool) -> None:
        record, state, reason = self._record, report["state"], _reason(report.get("error", ""))
        if state == SUCCEEDED:
            record.last_at = max(record.last_at or 0.0, report["began_at"])
            logger.info("backup %s is complete", report["name"])
        if state == EMPTY:
            record.since = self._wall_s()
        if state in (SUCCEEDED, EMPTY):
            record.failures, record.extra_at = 0, None
            record.problem = reason and f"backup {report['name']} is complete, but {reason}"
        elif state == FAILED and is_scheduled:  # of one by hand its user knows
            self._fail(reason)

    def status(self) -> dict[str, Any]:
        """Return `schedule` ("" = none), `place`, `next_at`, `last_at`, `running` (a name), and `alarm` ("" = none)."""
        record, schedule = self._current(), self._schedule()
        return {
            "schedule": "" if schedule is None else str(schedule),
            "place": record.place,
            "next_at": self._next_at(),
            "last_at": record.last_at,
            "running": record.run.removeprefix("backup-") or self._other_running(),
            "alarm": self._alarm(),
        }

    # ------------------------------------------------------------ running

    async def _work(self) -> None:
        while True:
            record = self._current()
            if record.place or self._counters.read().get("backup_alarm"):
                self._counters.set("backup_alarm", 1 if self._alarm() else 0)
            if record.last_at is not None:
                self._counters.set("backup_succeeded_at", record.last_at)
            if record.run:
                await self._poll()
            elif self._is_due():
                await self._start_run()
            await asyncio.sleep(self._poll_s * (1 if record.place else _IDLE_POLLS))

    def _is_due(self) -> bool:
        next_at, now = self._next_at(), self._wall_s()
        if next_at is None or next_at > now:
            return False
        topology = self._state.topology()
        is_starting = len(topology.addresses) < len(topology.node_names()) and now < self._began + _STARTING_S
        if is_starting or topology.restoring is not None or self._other_running():
            self._record.extra_at = next_at  # it stays due, also beyond the hour of a cron expression
            return False
        return True

    async def _start_run(self) -> None:
        async with self._starting:
            record, now = self._record, self._wall_s()
            record.run = time.strftime("backup-%Y%m%dT%H%M%SZ-", time.gmtime(now)) + secrets.token_hex(2)
            record.kind, record.has_reported, record.scheduled_at, record.extra_at = "", False, now, None
            self._heard_at = now
            self._save()
            logger.info("starting the scheduled %s", record.run)
            try:
                self._found = await asyncio.to_thread(self._start, self._namespace, record.run)
            except Exception as error:  # after any error: try again later
                logger.warning("the scheduled backup did not start: %s", error)
                self._end(FAILED, "Ray did not start it; `timetier logs router` has the reason")
                return
            self._record.kind = self._found.kind
            self._save()

    async def _poll(self) -> None:
        record, state = self._record, ""
        if self._found is not None:
            with contextlib.suppress(Exception):  # the query has failed, which does not mean that the run has
                state, output = await asyncio.to_thread(self._found.state)
        if state == FAILED and not record.has_reported:
            logger.warning("%s ended without a report: %s", record.run, self._name().clear(output))
        if state in ENDED:
            self._end(state, "its process ended early; `timetier logs router` has its last output")
        elif not state and (record.has_reported or self._wall_s() - self._heard_at > SILENT_S):
            self._end(INTERRUPTED)

    def _end(self, state: str, reason: str = "") -> None:
        record = self._record
        if state == INTERRUPTED and not record.has_reported:
            record.extra_at = self._wall_s()
        elif state == FAILED and not record.has_reported:
            self._fail(reason)
        record.run, self._found = "", None
        self._save()

    def _fail(self, reason: str) -> None:
        record = self._record
        record.extra_at = self._wall_s() + RETRIES_S[record.failures] if record.failures < len(RETRIES_S) else None
        record.failures += 1
        times = f" (the last {record.failures} have)" if record.failures > 1 else ""
        record.problem = f"backup {record.run.removeprefix('backup-')} failed{times}: {reason}"
        logger.warning("%s", record.problem)

    # ------------------------------------------------------------ what is known

    def _name(self) -> RedactedUri:
        return RedactedUri(self._state.config.backup.uri or "")

    def _schedule(self) -> Schedule | None:
        config = self._state.config.backup
        return None if config.uri is None else config.schedule()

    def _current(self) -> _Record:
        """Return the record of the configured place. A new place gets a backup at once, which shows that it works."""
        place, old = self._name().shown, self._record
        if place != old.place:
            now = self._wall_s()
            self._record = _Record(place, now, now, now, run=old.run, kind=old.kind, has_reported=bool(old.run))
            self._save()
        return self._record

    def _next_at(self) -> float | None:
        schedule, record = self._schedule(), self._record
        if schedule is None:
            return None
        planned = schedule.next_after(self._wall_s(), record.scheduled_at)
        return planned if record.extra_at is None else min(planned, record.extra_at)

    def _other_running(self) -> str:
        return self._other if self._wall_s() - self._other_heard_at < SILENT_S else ""

    def _alarm(self) -> str:
        record, schedule, max_age_s = self._record, self._schedule(), self._state.config.backup.max_age
        now, since = self._wall_s(), record.since if record.last_at is None else record.last_at
        if max_age_s is not None:
            is_old = now > since + max_age_s
        elif schedule is not None:
            first = schedule.next_after(since, since)
            is_old = now > schedule.next_after(first, first) + LATE_S
        else:
            is_old = False
        if not is_old:
            return record.problem
        age = formatting.duration(now - since)
        what = f"there is no backup yet, after {age}" if record.last_at is None else f"the last backup is {age} old"
        if record.problem:
            return f"{what}; {record.problem}"
        return f"{what}: " + ("the next one is running" if record.run else "take one with `timetier backup`")

    def _save(self) -> None:
        try:
            write_durably(self._path, msgspec.json.encode(self._record))
        except OSError as error:
            logger.warning("can't save %s (%s): after a restart a backup may run early", self._path, error.strerror)


def _reason(error: str) -> str:
    """Shorten an error for an alarm. An object store may have added its response, as JSON."""
    return formatting.one_line(error.partition("{")[0].strip())[:_REASON_CHARS]
