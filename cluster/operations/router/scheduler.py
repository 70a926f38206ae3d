"""The scheduler of the Router's jobs, which the sink and the backups both use.

`JobScheduler` starts runs when they are due, polls Ray until each run has ended, and stops the runs when the cluster
stops. It stores nothing. A `JobPolicy` keeps the records and makes the decisions that differ between the kinds of job:
for example, a failed backup is retried after a few minutes, but a failed sink run waits for the next scheduled time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from ...base.node_names import ROUTER
from ...base.support.backoff import Backoff
from ...base.support.error_reasons import root_cause
from ...base.support.task_runner import Attempt, TaskRunner
from ...errors import Unavailable

JOB, TASK = "job", "task"
POLL_S = 1.0
_PLAN_WITHIN_S = 3_600.0  # the search for overdue items asks a busy cluster about all its buckets

logger = logging.getLogger(__name__)


class JobHandle(Protocol):
    """A run that was started. `kind`: `job`, `task`, or `local` in a local store."""

    kind: str

    def state(self) -> tuple[str, str]:
        """Return the state of the run, and the reason if it has failed. Raises Unavailable when it can't be queried."""

    def stop(self) -> None:
        """Ask the run to end, without waiting for that. Raises Unavailable."""


class RunPoll(NamedTuple):
    """What Ray says about a run."""

    state: str = ""  # "" if it is unknown
    output: str = ""  # of a run that has failed, or the error of a query that has failed
    is_orphan: bool = False  # an earlier Router started the run as a Ray task, so Ray can't be asked about it


class RunOutcome(NamedTuple):
    """How a run has ended."""

    state: str
    reason: str = ""


class JobPolicy(Protocol):
    """What the scheduler needs from one kind of job. Times are seconds since 1970."""

    def export_metrics(self) -> None:
        """Update the metrics. This is called before each check of the schedule."""

    def due_at(self, now: float) -> float | None:
        """Return when the next run is due; None if there is no schedule."""

    def polls_between_checks(self) -> int:
        """Return the longest pause between two checks of the schedule, as a number of poll intervals."""

    def may_start(self, due_at: float) -> bool:
        """Return whether the run that is due may start now. If not, the scheduler asks again after a poll interval."""

    async def start_scheduled(self, now: float) -> None:
        """Record the run that is due, and start it with `JobScheduler.launch`."""

    def outcome(self, run: str, poll: RunPoll) -> RunOutcome | None:
        """Return how a run has ended; None if it may still be active."""

    def record_end(self, run: str, outcome: RunOutcome) -> None:
        """Record the result of `outcome`. The run is not polled again."""

    def record_interruption(self) -> None:
        """Record all active runs as interrupted."""


class JobScheduler:
    """Starts, follows and stops the runs of one kind of job. All methods run on one event loop.

    `name`: the kind of job, for the log and the names of `tasks`. `wall_s` returns seconds since 1970. `poll_s`: the
    poll interval.
    """

    def __init__(self, name: str, policy: JobPolicy, wall_s: Callable[[], float], poll_s: float) -> None:
        self.starting = asyncio.Lock()  # held while a run is recorded and launched, so that `interrupt` can't miss it
        self.is_stopping = False
        self.tasks = TaskRunner(ROUTER)
        self._name = name
        self._policy = policy
        self._wall_s = wall_s
        self._poll_s = poll_s
        self._followed: dict[str, JobHandle | None] = {}

    # ------------------------------------------------------------ starting

    def plan(self, attempt: Attempt, after_s: float = 0.0) -> None:
        """Replace the task that watches the schedule, whose `attempt` is usually `start_if_due`.

        The former task is not cancelled, because it may be starting a run. It ends after that.
        """
        backoff = Backoff(self._poll_s, max(self._poll_s, after_s))
        self.tasks.repeat(f"{self._name}-schedule", attempt, after_s=after_s, backoff=backoff, within_s=_PLAN_WITHIN_S)

    async def start_if_due(self) -> float:
        """Start a run if one is due. Return the pause until the next check."""
        policy = self._policy
        policy.export_metrics()
        now = self._wall_s()
        due_at = policy.due_at(now)
        if due_at is None or due_at > now:
            longest_s = policy.polls_between_checks() * self._poll_s
            return longest_s if due_at is None else min(due_at - now, longest_s)
        if not policy.may_start(due_at):
            return self._poll_s
        try:
            await policy.start_scheduled(now)
        except Exception as error:
            logger.warning("the scheduled %s did not start: %s", self._name, error)
            raise
        return 0.0

    async def launch(self, run: str, start: Callable[[], JobHandle]) -> str:
        """Call `start` in a thread, follow the run, and return its kind. The caller holds the lock `starting`."""
        handle = await asyncio.to_thread(start)
        self.follow(run, handle)
        return handle.kind

    # ------------------------------------------------------------ following

    def follow(self, run: str, handle: JobHandle | None) -> None:
        """Poll a run until it has ended. `handle`: None for an orphan; see `RunPoll`."""
        if run not in self._followed:
            self._followed[run] = handle
            self.tasks.repeat(
                f"run-{run}", partial(self._check, run, handle), backoff=Backoff(self._poll_s, self._poll_s)
            )

    def is_following(self, run: str) -> bool:
        """Return whether a run is still being polled."""
        return run in self._followed

    async def _check(self, run: str, handle: JobHandle | None) -> float | None:
        outcome = self._policy.outcome(run, await _poll(handle))
        if outcome is None:
            return self._poll_s
        self._followed.pop(run, None)
        self._policy.record_end(run, outcome)
        return None

    # ------------------------------------------------------------ stopping

    def stop(self) -> None:
        """Stop following and starting runs. Active runs continue."""
        self.tasks.cancel()
        self._followed.clear()

    async def interrupt(self) -> None:
        """Like `stop`, but also record the active runs as interrupted, and then ask Ray to end them."""
        self.is_stopping = True
        async with self.starting:
            active = dict(self._followed)
            self.stop()
            self._policy.record_interruption()
        for run, handle in active.items():
            try:
                if handle is not None:
                    await asyncio.to_thread(handle.stop)
            except Unavailable as error:  # `stop_sink_jobs` tries again
                logger.warning("can't stop the %s run %s: %s", self._name, run, error.message)


async def _poll(handle: JobHandle | None) -> RunPoll:
    if handle is None:
        return RunPoll(is_orphan=True)
    try:
        return RunPoll(*await asyncio.to_thread(handle.state))
    except Exception as error:  # a failed query does not mean that the run has failed
        return RunPoll(output=root_cause(error))
