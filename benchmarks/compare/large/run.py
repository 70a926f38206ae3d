"""Runs the workloads on many owners, in a cluster and a Redis of their own.

Unlike the other workloads they run in groups, each with all its rounds: first those that need timelines which nothing
has used, then those that empty the cache, then the warm ones, and last those that harm a replica.
"""

from __future__ import annotations

import dataclasses
import random
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from timetier.jobs.bench.report import spread
from timetier.jobs.bench.workloads import Timing, Workload

from ...harness.command import progress
from ...harness.processes import StartError, WorkerError, ignoring_signals
from ...systems.running import RunningSystem
from ...systems.servers import Redis, System, TimeTier
from ..rounds import Timings, figures_of, within_rounds
from . import template
from .faults import STEP_S
from .shape import EMPTY, FAULTS, IN_MEMORY, LARGE, ON_DISK, UNCACHED, WARM, LongTail

_WORKER = "benchmarks.compare.large.worker"
_PAUSE_S = 0.1  # between two slices, for a system's work after its responses
_CALL_S = 900.0  # includes the restart of a node on a slow machine


@dataclass(frozen=True)
class Plan:
    """What to run. `seconds`: of a slice of a mix, and after a fault; `short_s`: of the other slices."""

    systems: Collection[str]
    workloads: Collection[str]
    owners: int
    seconds: float
    short_s: float
    repeats: int
    redis_unix: bool
    seed: int


class LargeComparison:
    """One run. Use it in a `with` statement, which stops everything that was started."""

    def __init__(self, plan: Plan, folder: Path, kept: Path, fail: Callable[[WorkerError], None]) -> None:
        """`kept`: the folder of the template. `fail`: records a failure, after which the run continues."""
        self._plan, self._folder, self._kept, self._fail = plan, folder, kept, fail
        self._data = LongTail.of(plan.owners)
        self._systems: list[System] = []
        self._running: dict[str, RunningSystem] = {}
        self._timings: Timings = {}
        self._counts: dict[str, list[dict[str, float]]] = {}
        self._order = random.Random(plan.seed)
        self._report: dict[str, Any] = {"missing": {}, "faults": {}, "step_s": STEP_S}

    def __enter__(self) -> LargeComparison:
        return self

    def __exit__(self, *_: object) -> None:
        with ignoring_signals():
            for running in self._running.values():
                running.worker.close()
            for system in self._systems:
                system.stop()

    def run(self) -> dict[str, Any]:
        """Run everything and return the report, ready for JSON. Raises StartError or WorkerError."""
        data, chosen = self._data, self._plan.workloads
        self._start()
        self._rounds(UNCACHED)
        if IN_MEMORY.name in chosen:
            self._call("timetier", "load_timelines")
        self._rounds((ON_DISK, IN_MEMORY))
        self._rounds(EMPTY)
        if any(workload.name in chosen for workload in WARM):
            progress("filling the cache")
            self._call("timetier", "fill_cache", cache_mb=data.cache_mb())
        self._rounds(WARM)
        for number, name in enumerate(name for name in FAULTS if name in chosen):
            progress(f"reads after {LARGE[name].title} of a storage node")
            # A cache that has been through a fault may already do without that node.
            found = self._call("timetier", "fault", workload=name, seconds=self._plan.seconds, from_empty=number > 0)
            if found is not None:
                self._report["faults"][name] = found
        shape = {"owners": data.owners, "full_owners": data.full, "items": len(data)}
        return {**shape, "pages_mb": data.pages_mb(), "cache_mb": data.cache_mb(), **self._report, **self._figures()}

    def _start(self) -> None:
        plan, data = self._plan, self._data
        self._folder.mkdir()
        if "timetier" in plan.systems:
            self._systems.append(TimeTier(engine=template.engine(self._kept, data), cache_mb=data.cache_mb()))
        if any(LARGE[name].kind == "mix" for name in plan.workloads):
            if "etcd" in plan.systems:
                self._report["missing"]["etcd"] = "it can't be filled from files, and loading it takes minutes"
            if "redis" in plan.systems and (missing := Redis().why_missing()):
                self._report["missing"]["redis"] = missing
            elif "redis" in plan.systems:
                self._systems.append(Redis(unix=plan.redis_unix, dump=template.redis_dump(self._kept, data)))
        if not self._systems:
            raise StartError("there is nothing to measure")
        given = {"large": dataclasses.asdict(data)}
        for system in reversed(self._systems):
            progress(f"starting {system.title} with {data.owners:,} owners")
            running = self._running[system.name] = RunningSystem(system, given, plan.seed, self._folder, module=_WORKER)
            if system.name == "redis":
                running.worker.send("load_dump")  # while the cluster starts
        if "redis" in self._running:
            self._running["redis"].worker.receive("load_dump", timeout_s=_CALL_S)
        for running in self._running.values():
            if wrong := running.worker.call("check", timeout_s=_CALL_S):
                raise StartError(f"{running.system.title} returned {wrong} items or pages that had not been written")
        self._report["face"] = self._call("redis", "choose_api")

    def _call(self, system: str, command: str, **arguments: Any) -> Any:
        """Return the response to a command; None if it fails, or the system does not run."""
        if system not in self._running:
            return None
        try:
            return self._running[system].worker.call(command, timeout_s=_CALL_S + 10 * self._plan.seconds, **arguments)
        except WorkerError as error:
            self._fail(error)
            return None

    def _rounds(self, workloads: Sequence[Workload]) -> None:
        plan = self._plan
        for repeat in range(plan.repeats):
            for workload in (one for one in workloads if one.name in plan.workloads):
                progress(f"repeat {repeat + 1} of {plan.repeats}: {workload.title}")
                is_mix = workload.kind == "mix"
                for name in self._order.sample(("timetier", "redis"), 2) if is_mix else ("timetier",):
                    time.sleep(_PAUSE_S)
                    seconds = plan.seconds if is_mix else plan.short_s
                    found = self._call(
                        name, "slice", workload=workload.name, seconds=seconds, left=plan.repeats - repeat
                    )
                    if found is None:
                        continue
                    self._timings.setdefault(workload.name, {}).setdefault(name, {})[repeat] = Timing(**found["timing"])
                    if "counts" in found:
                        self._counts.setdefault(workload.name, []).append(found["counts"])

    def _figures(self) -> dict[str, Any]:
        measured = figures_of(self._timings)
        samples = measured["samples"]
        ratios = {name: within_rounds(samples, (name, "timetier"), (name, "redis")) for name in self._timings}
        ratios[ON_DISK.name] = within_rounds(samples, (ON_DISK.name, "timetier"), (IN_MEMORY.name, "timetier"))
        return {
            **measured,
            "ratios": {name: found for name, found in ratios.items() if found},
            "counts": {
                workload: {name: spread((one[name] for one in found), 3) for name in found[0]}
                for workload, found in self._counts.items()
            },
        }
