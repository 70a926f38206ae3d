"""When the sink of a local store runs: by the schedule of a cluster, with rules for a store that is often closed.

- A run that was missed or interrupted stays due, also one of a cron expression.
- A run by hand counts as the scheduled one.
- Erasure takes several runs, and a storage node's sweep. If the next run would be too late for it, this one is a purge.
- Once a test has moved the clock, runs begin only when it does so again.

`unattended.py` has what becomes of a run that is due when the store is closed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ..cluster.base.status.job_states import ENDED, FAILED, INTERRUPTED
from ..cluster.base.status.sink_runs import SinkRun, SinkStatus
from ..cluster.base.support.counters import Counters
from ..cluster.errors import Unavailable
from ..cluster.infra.scripting.clocks import MAX_STEP_US
from ..cluster.model.config.schedule import Schedule
from ..cluster.operations.router.scheduler import JobHandle
from ..cluster.operations.router.sink_options import SinkOptions
from ..cluster.operations.router.sink_runs import SinkRuns, is_regular
from ..cluster.operations.router.state.router_state import RouterState
from .clock import Clock

POLL_S = 0.02  # of a run
_SETTLE_S = 2.0  # after a start: a short program has ended by then, and a longer one has confirmed the clock
_LATE_SHARE = 1.5  # of the schedule's interval: the next run may begin late
_WAIT_SHARE = 1 / 8  # of `erase_within`: by default a program that runs daily is past it
_NOTHING_SINKS = "0001-01-01"


class LocalSinkRuns(SinkRuns):
    """`swept_s`: returns the time before which the storage node has erased all that was deleted, or 0."""

    def __init__(
        self,
        state: RouterState,
        clock: Clock,
        start: Callable[[str, SinkOptions, str], JobHandle],
        swept_s: Callable[[], float],
        *,
        is_temporary: bool,
    ) -> None:
        super().__init__("", state, Counters(), start=start, wall_s=clock.wall_s, poll_s=POLL_S)
        self._clock = clock
        self._swept_s = swept_s
        self._is_temporary = is_temporary
        self.hold(_SETTLE_S)
        self.record_interruption()  # of a run that has ended with its process

    @property
    def schedule(self) -> Schedule | None:
        """In a temporary store a cron expression counts as its interval, so that no test depends on the hour."""
        configured = super().schedule
        if configured is None or configured.cron is None or not self._is_temporary:
            return configured
        return Schedule(every_s=_interval_s(configured, 0.0))

    def status(self) -> SinkStatus:
        return super().status() | ({"schedule": "", "alarm": ""} if self._planned is None else {})

    def is_behind(self, at: float) -> bool:
        """Return whether a run is due at this time, or a scheduled one is active."""
        due_at, active = self.due_at(at), self.under_way()
        return (due_at is not None and due_at <= at) or (active is not None and active.get("by") == "schedule")

    async def catch_up(self, at: float) -> bool:
        """Start the run that was due at this time, without delay. Return whether to call again: it has yet to end."""
        if self.is_behind(at) and self.under_way() is None:
            with contextlib.suppress(Unavailable):  # as during a restore
                await self.start_scheduled(self._wall_s())
        return self.is_behind(at)

    @property
    def last_ended_at(self) -> float:
        """When the last run ended that was not interrupted; 0 if there is none."""
        ended = [run for run in self._state.sink.runs if run["state"] in ENDED and run["state"] != INTERRUPTED]
        return max((run.get("ended_at") or 0.0 for run in ended), default=0.0)

    @property
    def max_wait_s(self) -> float:
        """For how long stops may put off a run that is due."""
        return self._state.config.erase_within * _WAIT_SHARE

    def due_at(self, now: float) -> float | None:
        if self._last_start > self._wall_s() + MAX_STEP_US / 1e6:  # the clock was ahead
            self._last_start = 0.0
        self._next_at = self._planned.next_after(self._last_start, self._last_start) if self._planned else None
        return self._next_at

    def may_start(self, due_at: float) -> bool:
        return not self._clock.ahead_s and super().may_start(due_at)

    def report(self, report: SinkRun) -> None:
        super().report(report)
        run = self._entry(report["run"])
        if run is not None and run.get("by") == "hand" and is_regular(run) and not self._is_erasure_late():
            self._last_start = run["started_at"]
            self._set_schedule_origin(self._last_start)
            self.due_at(self._wall_s())  # for the status, before the scheduler asks again

    def _count_from_last_run(self, schedule: Schedule) -> None:
        super()._count_from_last_run(schedule)
        scheduled = [run for run in self._state.sink.runs if run.get("by") == "schedule" or is_regular(run)]
        if scheduled and scheduled[-1]["state"] == INTERRUPTED:
            self._last_start = 0.0

    def _scheduled_options(self) -> SinkOptions:
        runs = self._state.sink.runs
        # A purge that is refused does no other work either.
        has_failed = bool(runs) and runs[-1]["state"] == FAILED and bool(runs[-1].get("purge"))
        # Which tier has an item is up to the test: it calls `sink()`, and may check that report.
        before = _NOTHING_SINKS if self._clock.ahead_s else None
        purge = self._is_erasure_late() and not has_failed
        return SinkOptions(before, purge=purge, keep_changes=purge)

    def _is_erasure_late(self) -> bool:
        """Return whether files may have deleted values that are older than `erase_within` by the next run."""
        if (schedule := self.schedule) is None:
            return False
        now, runs = self._wall_s(), self._state.sink.runs
        first = min([self._state.sink.scheduled_at or now, *(run.get("started_at", now) for run in runs)])
        in_cold_files = max((run.get("erased_before", 0.0) for run in runs), default=0.0)
        age_s = now - min(in_cold_files or first, self._swept_s() or first)
        return age_s + _LATE_SHARE * _interval_s(schedule, now) > self._state.config.erase_within


def _interval_s(schedule: Schedule, now: float) -> float:
    """Return the time between the next two runs."""
    first = schedule.next_after(now, now)
    return schedule.next_after(first, first) - first
