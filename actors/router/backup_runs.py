"""The Router's rules for backups: when one is due, how a failure is retried, and when the last backup is too old.

`scheduler.py` starts and polls the runs. A scheduled backup is a Ray job (`jobs/backup.py`), so the Router never
touches the destination. Scheduled and manual backups both report here.

The record is a small file beside the Router's state, and is not copied to other machines. If the file is lost, the
next backup starts at once.
"""

from __future__ import annotations

import logging
import secrets
import sys
import time
from collections import deque
from collections.abc import Callable

import msgspec

from ...cluster.base.status.backups import EMPTY, KEPT_BACKUPS, BackupStatus, BackupUpdate
from ...cluster.base.status.job_states import ENDED, FAILED, INTERRUPTED, RUNNING, SUCCEEDED
from ...cluster.base.support import formatting
from ...cluster.base.support.counters import Counters
from ...cluster.base.support.durable_file import write_durably
from ...cluster.model.config.schedule import LATE_S, Schedule
from ...cluster.operations.backup.archive.redacted_uri import RedactedUri
from ...cluster.operations.router.scheduler import JOB, POLL_S, JobHandle, JobScheduler, RunOutcome, RunPoll
from ...cluster.operations.router.state.router_state import RouterState
from .sink_jobs import find_job, start_program

SILENT_S = 300.0  # a backup counts as ended after this long without a report, if Ray can't give its state
RETRIES_S = (300.0, 1_800.0, 7_200.0)  # pauses after consecutive failures; after the last, only the schedule applies
_STARTING_S = 120.0  # how long a backup that is due waits for the nodes of a starting cluster
_IDLE_POLLS = 5  # between checks of the schedule, while no destination is configured
_REASON_CHARS = 300

logger = logging.getLogger(__name__)


class _Record(msgspec.Struct):
    """What the Router knows about the backups in the destination `place`. Times are seconds since 1970."""

    place: str = ""
    since: float = 0.0  # when the place was configured, or the cluster was last found empty
    scheduled_at: float = 0.0  # start of the last scheduled run
    extra_at: float | None = None  # when an additional run is due, such as a retry
    last_at: float | None = None  # start of the last complete backup
    run: str = ""  # the active scheduled run
    kind: str = ""
    has_reported: bool = False  # that run has sent its final report
    failures: int = 0
    problem: str = ""


def start_backup(namespace: str, run: str) -> JobHandle:
    """Start the program of a scheduled backup. It reads the URI from the configuration, which keeps it out of logs."""
    arguments = [sys.executable, "-P", "-m", "timetier.jobs.backup", "--namespace", namespace, "--run", run]
    return start_program(arguments, namespace, run)


class BackupRuns:
    """The backups of one cluster, and their `JobPolicy`. All methods run on one event loop."""

    def __init__(
        self,
        namespace: str,
        state: RouterState,
        counters: Counters,
        *,
        start: Callable[[str, str], JobHandle] = start_backup,
        find: Callable[[str], JobHandle] = find_job,
        wall_s: Callable[[], float] = time.time,
        poll_s: float = POLL_S,
    ) -> None:
        """The keyword arguments are those of `SinkRuns`."""
        self._namespace = namespace
        self._state = state
        self._counters = counters
        self._start = start
        self._find = find
        self._wall_s = wall_s
        self._path = state.config.data_dir / "router" / "backups.json"
        try:
            self._record = msgspec.json.decode(self._path.read_bytes(), type=_Record)
        except (OSError, msgspec.MsgspecError):
            self._record = _Record()
        self._began = self._heard_at = wall_s()
        self._other, self._other_heard_at = "", 0.0  # a backup that this Router has not started
        self._ended = deque[BackupUpdate](maxlen=KEPT_BACKUPS)  # for the dashboard, which saves them
        self._scheduler = JobScheduler("backup", self, wall_s, poll_s)
        self.tasks = self._scheduler.tasks

    def begin(self) -> None:
        """Start runs on schedule, and follow the run that was active before a restart of the Router."""
        self._scheduler.plan(self._scheduler.start_if_due)
        if run := self._record.run:
            # Without a kind, the former Router ended while it was starting the run, which may exist as a job.
            self._scheduler.follow(run, self._find(run) if self._record.kind in (JOB, "") else None)

    def stop(self) -> None:
        """Stop following and starting runs; an active run continues."""
        self._scheduler.stop()

    async def interrupt(self) -> None:
        """End the active run, and start no other. The run is repeated when the cluster is up again."""
        await self._scheduler.interrupt()

    def report(self, report: BackupUpdate) -> bool:
        """Record a report of a backup. Return False if another scheduled run has replaced it, so that it must end."""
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
        if state != EMPTY:
            self._ended.append({"took_s": now - report["began_at"], **report})
        record.has_reported |= is_current and state != INTERRUPTED
        if report["place"] == record.place:
            self._note_outcome(report, is_scheduled=is_current)
            self._save()
        return True

    def _note_outcome(self, report: BackupUpdate, *, is_scheduled: bool) -> None:
        record, state, reason = self._record, report["state"], _reason(report.get("error", ""))
        if state == SUCCEEDED:
            record.last_at = max(record.last_at or 0.0, report["began_at"])
            logger.info("backup %s is complete", report["name"])
        if state == EMPTY:
            record.since = self._wall_s()
        if state in (SUCCEEDED, EMPTY):
            record.failures, record.extra_at = 0, None
            record.problem = reason and f"backup {report['name']} is complete, but {reason}"
        elif state == FAILED and is_scheduled:  # a manual backup reports its failure to its user
            self._fail(reason)

    def status(self) -> BackupStatus:
        """Return the schedule, the last backup and the alarm, for the Router's status."""
        record, schedule = self._current(), self._schedule()
        return {
            "schedule": "" if schedule is None else str(schedule),
            "place": record.place,
            "next_at": self.due_at(self._wall_s()),
            "last_at": record.last_at,
            "running": record.run.removeprefix("backup-") or self._other_running(),
            "alarm": self._alarm(),
            "ended": list(self._ended),
        }

    # ------------------------------------------------------------ the schedule

    def export_metrics(self) -> None:
        """Export the alarm and the time of the last backup as metrics."""
        record = self._current()
        if record.place or self._counters.read().get("backup_alarm"):
            self._counters.set("backup_alarm", 1 if self._alarm() else 0)
        if record.last_at is not None:
            self._counters.set("backup_succeeded_at", record.last_at)

    def due_at(self, now: float) -> float | None:
        """See `JobPolicy`."""
        schedule, record = self._schedule(), self._current()
        if schedule is None:
            return None
        planned = schedule.next_after(now, record.scheduled_at)
        return planned if record.extra_at is None else min(planned, record.extra_at)

    def polls_between_checks(self) -> int:
        """See `JobPolicy`."""
        return 1 if self._record.place else _IDLE_POLLS

    def may_start(self, due_at: float) -> bool:
        """See `JobPolicy`. A backup waits for another backup, for a restore, and for nodes that are starting."""
        if self._record.run:
            return False
        topology, now = self._state.topology(), self._wall_s()
        is_starting = len(topology.addresses) < len(topology.node_names()) and now < self._began + _STARTING_S
        if is_starting or topology.restoring is not None or self._other_running():
            self._record.extra_at = due_at  # keeps the run due, even when a cron schedule would skip it as too late
            return False
        return True

    async def start_scheduled(self, now: float) -> None:
        """See `JobPolicy`."""
        async with self._scheduler.starting:
            record = self._record
            run = record.run = time.strftime("backup-%Y%m%dT%H%M%SZ-", time.gmtime(now)) + secrets.token_hex(2)
            record.kind, record.has_reported, record.scheduled_at, record.extra_at = "", False, now, None
            self._heard_at = now
            self._save()
            logger.info("starting the scheduled %s", run)
            try:
                kind = await self._scheduler.launch(run, lambda: self._start(self._namespace, run))
            except Exception:
                self.record_end(run, RunOutcome(FAILED, "Ray did not start it; `timetier logs router` has the reason"))
                raise
            self._record.kind = kind
            self._save()

    # ------------------------------------------------------------ following

    def outcome(self, run: str, poll: RunPoll) -> RunOutcome | None:
        """See `JobPolicy`. If Ray does not give the state, a run ends with its final report or after a long silence."""
        has_reported = self._record.has_reported
        if poll.state == FAILED and not has_reported:
            logger.warning("%s ended without a report: %s", run, self._uri().clear(poll.output))
        if poll.state in ENDED:
            return RunOutcome(poll.state, "its process ended early; `timetier logs router` has its last output")
        if not poll.state and (has_reported or self._wall_s() - self._heard_at > SILENT_S):
            return RunOutcome(INTERRUPTED)
        return None

    def record_end(self, run: str, outcome: RunOutcome) -> None:
        """See `JobPolicy`. `outcome` matters only if the run has sent no final report."""
        record = self._record
        if outcome.state != SUCCEEDED and not record.has_reported:
            self._ended.append(
                BackupUpdate(
                    name=run.removeprefix("backup-"),
                    place=record.place,
                    state=outcome.state,
                    error=outcome.reason or "it was stopped before it was complete",
                    run=run,
                    began_at=record.scheduled_at,
                    took_s=self._wall_s() - record.scheduled_at,
                )
            )
        if outcome.state == INTERRUPTED and not record.has_reported:
            record.extra_at = self._wall_s()
        elif outcome.state == FAILED and not record.has_reported:
            self._fail(outcome.reason)
        record.run = ""
        self._save()

    def record_interruption(self) -> None:
        """See `JobPolicy`."""
        if self._record.run:
            self.record_end(self._record.run, RunOutcome(INTERRUPTED))

    def _fail(self, reason: str) -> None:
        record = self._record
        record.extra_at = self._wall_s() + RETRIES_S[record.failures] if record.failures < len(RETRIES_S) else None
        record.failures += 1
        times = f" (the last {record.failures} have)" if record.failures > 1 else ""
        record.problem = f"backup {record.run.removeprefix('backup-')} failed{times}: {reason}"
        logger.warning("%s", record.problem)

    # ------------------------------------------------------------ the record and the alarm

    def _uri(self) -> RedactedUri:
        return RedactedUri(self._state.config.backup.uri or "")

    def _schedule(self) -> Schedule | None:
        config = self._state.config.backup
        return None if config.uri is None else config.schedule()

    def _current(self) -> _Record:
        """Return the record of the configured place. A new place gets a backup at once, which shows that it works."""
        place, old = self._uri().shown, self._record
        if place != old.place:
            now = self._wall_s()
            self._record = _Record(place, now, now, now, run=old.run, kind=old.kind, has_reported=bool(old.run))
            self._save()
        return self._record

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
            with self._state.store.folder.entered() as anchor:
                write_durably(anchor / self._path.name, msgspec.json.encode(self._record))
        except OSError as error:
            logger.warning("can't save %s (%s): after a restart a backup may run early", self._path, error.strerror)


def _reason(error: str) -> str:
    """Shorten an error for an alarm. An object store may have added its response, as JSON."""
    return formatting.one_line(error.partition("{")[0].strip())[:_REASON_CHARS]
