"""Which buckets a scheduled run takes. *Pure* (scripts, see `effects.py`).

Sinking a bucket costs the same for each timeline, and writes the whole window anew, however few rows are new. So the
buckets are divided into seven ranges, the *cohorts*, and each is taken once in a *period*: `max_wait`, or the table's
`cold_after` if that is less. The ranges never change, so the blocks of a file are replaced together.

The record of the runs has the time at which each cohort was last completed. A run takes the cohorts that can't wait for
the next run. If these are fewer than its share, it adds those that have waited longest, which spreads them evenly again
after an outage. A cohort of which anything was left is not recorded, and stays due.

Cohorts only decide when rows move. Deletions and expiry reach the other buckets too (`Sinker._scan`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query
from ...model.messages import AskSpace, SpaceUsed
from .plan import CutOffs, wait_limit_of
from .run import SinkRun, TableSink

COHORTS = 7
MAX_PERIODS = 256  # in the record; tables with further, shorter ones sink in every run
_LATE_S = 600.0  # each run starts a little late, which must not bring all cohorts forward by a whole run
_ALL = frozenset(range(COHORTS))


class Cadence(NamedTuple):
    """The schedule of a run. `next_in_s`: the time from its start to that of the next. `max_wait_s`: the setting."""

    next_in_s: float
    max_wait_s: float


def due_cohorts(waited_s: Sequence[float], period_s: float, next_in_s: float) -> frozenset[int]:
    """Return the cohorts that a run takes, given the time since each was completed."""
    if period_s <= next_in_s or min(waited_s) < 0:  # or a clock was ahead
        return _ALL
    step_s, late_s = period_s / COHORTS, min(_LATE_S, next_in_s / 10)
    urgent = sum(one + next_in_s > period_s + late_s for one in waited_s)
    share = int((min(waited_s) + min(next_in_s, step_s) / 4) / step_s)
    return frozenset(sorted(range(COHORTS), key=lambda cohort: -waited_s[cohort])[: max(urgent, share)])


class Cohorts:
    """The cohorts of one run. Until `choose` is called, it takes all buckets."""

    def __init__(self, run: SinkRun) -> None:
        self._run = run
        self._buckets = run.view.routing.topology.buckets
        self._periods: dict[bytes, int] = {}  # milliseconds, by table
        self._wait_limits: dict[bytes, CutOffs] = {}  # likewise
        self._due: dict[int, frozenset[int]] = {}  # by period
        self._left: set[tuple[int, int]] = set()  # period and cohort
        self._filling: set[int] = set()  # storage groups

    def choose(self, cadence: Cadence) -> Script[None]:
        """Choose the cohorts of a scheduled run, which has taken its epoch."""
        run = self._run
        for task in run.tables:
            period_s = min(cadence.max_wait_s, task.policy.cold_after / task.policy.per_second)
            period = self._periods[task.table] = round(period_s * 1_000)
            waited_s = [(run.now_us - at_us) / 1e6 for at_us in self._completed_us(period)]
            self._due[period] = due_cohorts(waited_s, period_s, cadence.next_in_s)
            # A small window that is passed over now is not looked at before its next turn.
            spare_s = max(0.0, cadence.max_wait_s - max(period_s, cadence.next_in_s))
            self._wait_limits[task.table] = wait_limit_of(task.policy, run.now_us, spare_s)
        self._filling = yield from _filling_groups(run)

    def takes(self, task: TableSink, group: int, bucket: int) -> bool:
        """Return whether the rows of a bucket sink in this run."""
        return self._cohort_of(bucket) in self._taken(task, group)

    def end_of_range(self, task: TableSink, group: int, bucket: int) -> int | None:
        """Return the next bucket for which `takes` differs, None if there is none."""
        taken, cohort = self._taken(task, group), self._cohort_of(bucket)
        other = next((one for one in range(cohort, COHORTS) if (one in taken) != (cohort in taken)), COHORTS)
        end = -(-other * self._buckets // COHORTS)
        return end if end < self._buckets else None

    def wait_limit(self, task: TableSink, group: int) -> CutOffs | None:
        """Return what replaces `TableSink.wait_limit`."""
        return None if group in self._filling else self._wait_limits.get(task.table, task.wait_limit)

    def leave(self, task: TableSink, buckets: Iterable[int]) -> None:
        """Record that rows of these buckets may have been left, so that the next run repeats their cohorts."""
        if (period := self._periods.get(task.table)) is not None:
            self._left.update((period, self._cohort_of(bucket)) for bucket in buckets)

    def changes(self) -> dict[str, object]:
        """Return the new values of the record's fields, at the end of the run."""
        cohorts = {period: list(self._completed_us(period)) for period in sorted(self._due)[-MAX_PERIODS:]}
        for period, times_us in cohorts.items():
            for cohort in self._due[period]:
                times_us[cohort] = 0 if (period, cohort) in self._left else self._run.now_us
        return {"turns": cohorts} if cohorts else {}

    def _completed_us(self, period: int) -> Sequence[int]:
        return (self._run.epoch.record.turns or {}).get(period, [0] * COHORTS)

    def _taken(self, task: TableSink, group: int) -> frozenset[int]:
        period = self._periods.get(task.table)
        return _ALL if period is None or group in self._filling else self._due[period]

    def _cohort_of(self, bucket: int) -> int:
        return bucket * COHORTS // self._buckets


def _filling_groups(run: SinkRun) -> Script[set[int]]:
    """Return the storage groups of which a replica reports that it is short of disk space."""
    routing = run.view.routing
    groups = {node: group for group in run.storage_groups for node in routing.storage_nodes(group)}
    answers, _ = yield from Query(AskSpace(), SpaceUsed, run.settings.timeouts).ask_all(groups)
    return {groups[node] for node, answer in answers.items() if answer.is_scarce}
