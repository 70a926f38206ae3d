"""Many runs on several processor cores: distributes seeds and collects outcomes."""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Callable, Iterator
from itertools import islice

from .biased_plans import OBJECT_PLANS, PLANS, TABLE_PLANS, Planner
from .plan import Plan, make_plan
from .runner import Outcome, Violation, run_plan

Patch = Callable[[], None]
Run = tuple[str, int]  # kind of plan ("" for the campaign's own), and seed

HANG_S = 300  # of processor time, per run; a healthy one takes about a second

SPECIAL_EVERY = 5  # seeds

_CHUNK = 4


def with_special_plans(seeds: Iterator[int]) -> Iterator[Run]:
    """Yield a general run for each seed, and for some also one with what general plans lack, each kind in turn."""
    for seed in seeds:
        yield "", seed
        turn, place = divmod(seed, SPECIAL_EVERY)
        if place == SPECIAL_EVERY - 2:
            yield list(TABLE_PLANS)[turn % len(TABLE_PLANS)], seed
        if place == SPECIAL_EVERY - 1:
            yield list(OBJECT_PLANS)[turn % len(OBJECT_PLANS)], seed


def run_seeds(
    seeds: Iterator[Run], planner: Planner, *, jobs: int, seconds: float | None, patch: Patch | None = None
) -> Iterator[Outcome]:
    """Yield the outcomes of the seeds as they finish; no further seed is started after `seconds`.

    `patch`: applied in each process, before its first run.
    """
    ends = None if seconds is None else time.monotonic() + seconds
    in_time = _until(seeds, ends)
    if jobs == 1:
        if patch is not None:
            patch()
        for run in in_time:
            yield _outcome_of(run, planner)
        return
    context = multiprocessing.get_context("fork")
    with context.Pool(jobs, _begin, (patch, planner, ends)) as pool:
        while chunk := list(islice(in_time, jobs * _CHUNK)):
            for outcome in pool.imap_unordered(_run, chunk):
                if outcome is not None:
                    yield outcome


def _until(seeds: Iterator[Run], ends: float | None) -> Iterator[Run]:
    for seed in seeds:
        if ends is not None and time.monotonic() >= ends:
            return
        yield seed


_planner: Planner = make_plan
_ends: float | None = None


def _begin(patch: Patch | None, planner: Planner, ends: float | None) -> None:
    global _planner, _ends
    _planner, _ends = planner, ends
    if patch is not None:
        patch()


def _run(run: Run) -> Outcome | None:
    if _ends is not None and time.monotonic() >= _ends:
        return None
    return _outcome_of(run, _planner)


def _outcome_of(run: Run, planner: Planner) -> Outcome:
    plans, seed = run
    outcome = _one((PLANS[plans] if plans else planner)(seed))
    outcome.plans = plans
    return outcome


class Hangs(BaseException):
    """A run does not end: one of the processes is in an infinite loop."""


def _one(plan: Plan) -> Outcome:
    """Execute one run, and interrupt a step that does not end.

    The limit counts processor time, because on a busy machine a healthy run can take any wall time.
    """
    hangs: list[Violation] = []

    def stop(*_: object) -> None:
        hangs.append(Violation("everything completes", f"a run takes more than {HANG_S} s of processor time", 0.0))
        raise Hangs(hangs[0].how)

    before = signal.signal(signal.SIGPROF, stop)
    signal.setitimer(signal.ITIMER_PROF, HANG_S)
    try:
        outcome = run_plan(plan)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    outcome.violations[:0] = hangs  # the interrupted task may have died in silence, and caused the other violations
    return outcome
