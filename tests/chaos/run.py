"""One chaos run: clients work, faults come and go, a sink runs now and then; then everything is checked."""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import os
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..simulation.histories.history import Operation, load_history
from ..simulation.histories.linearizability import check_history
from .client import Task
from .clients import Clients, read_all
from .faults import HEAL_S, Faults, Window
from .plan import Fault, plan
from .report import figures, load_timings, missing_writes
from .system import System
from .workload import SINK_BEFORE, TABLE, Timing
from .zoned import ZonedSystem

HEALTHY_SHARE = 0.08  # of a run, before the first fault: what the faults are compared with
_TELL_S = 5.0
_WATCHER_S = 10.0
_TURN_S = 1.0
_SETTLES_S = 15.0  # between two changes: each starts or ends up to eight actors
_TURNS_BACK = 0.1  # chance that a change of the number of groups turns back, each second
_MB_PER_S = 50.0
_SHOWN = 20  # violations in the report
_WAIT = threading.Event()  # never set: its `wait` lets time pass


@dataclass(frozen=True, slots=True)
class Options:
    """What a run is to do. `only`: kinds of faults, none = all. `folder`: keep everything there; None = nothing.

    `clients`: processes; every second one goes through the gateways, if there are any. `per_second`: operations of all
    of them together. `warm_up_s`, `healthy_s`: rest before the run, and before each fault. `groups`: numbers of storage
    groups that the cluster is to have in turn. `least_faults`: so many happen even if the seconds are over.
    """

    seconds: float
    seed: int
    only: Sequence[str] = ()
    per_second: float = 75.0
    healthy_s: float = 5.0
    warm_up_s: float = 3.0
    folder: Path | None = None
    sinks: bool = True
    clients: int = 4
    groups: Sequence[int] = ()
    least_faults: int = 0


def tell(text: str) -> None:
    """Print a line of progress."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def run(options: Options) -> dict[str, Any]:
    """The report of a run, ready for JSON; `ok` says whether all is well. Raises ValueError for wrong options."""
    plan(options.seed, options.seconds, only=options.only)  # bad names are refused before anything starts
    tell(f"seed {options.seed}: starting Ray and the cluster")
    with ZonedSystem(options.folder) as system:
        if system.no_network:
            tell(f"zones are not cut off: {system.no_network}")
        observed = observe(system, options)
    return judge(options, observed)


@dataclass(slots=True)
class Observed:
    """What is left when a run is over. `trouble`: why the cluster did not heal, "" if it did."""

    history: list[Operation]
    final: list[Operation]
    timings: list[Timing]
    windows: list[Window]
    trouble: str
    facts: dict[str, Any]


def observe(system: System, options: Options) -> Observed:
    """Let clients work and faults happen on a cluster that has been started."""
    faults = plan(options.seed, options.seconds, only=options.only, cuts=not system.no_network)
    return _Run(options, system).carry_out(_bounded(faults, options.seconds))


def judge(options: Options, observed: Observed) -> dict[str, Any]:
    """The report of a run."""
    history, final = observed.history, observed.final
    tell(f"checking {len(history) + len(final)} operations")
    began = time.monotonic()
    checked = check_history([*history, *final])
    for violation in checked.violations:
        tell(f"VIOLATION in {violation.timeline}:\n{violation.witness}")
    missing = missing_writes(history, final)
    for line in missing[:_SHOWN]:
        tell(f"MISSING {line}")
    tell(f"checked in {time.monotonic() - began:.1f} s")
    violations = [f"{violation.timeline}: not linearizable" for violation in checked.violations]
    undecided = [f"{timeline}: undecided" for timeline in checked.undecided]
    if observed.trouble:
        violations.append(observed.trouble)
    return {
        "seed": options.seed,
        "ok": not (violations or undecided or missing),
        "violations": len(violations),
        "undecided": len(undecided),
        "acknowledged_missing": len(missing),
        **observed.facts,
        **figures(observed.timings, observed.windows),
        "told": [*violations, *undecided, *missing][:_SHOWN],
    }


def _bounded(faults: Iterator[Fault], seconds: float) -> list[Fault]:
    """More faults than fit into a run."""
    return [next(faults) for _ in range(int(seconds) + 1)]


class _Run:
    def __init__(self, options: Options, system: System) -> None:
        self._options = options
        self._system = system
        self._windows: list[Window] = []
        self._sinks: list[threading.Thread] = []
        self._sunk: list[str] = []
        self._moves: list[str] = []
        self._now = "warming up"
        self._ended = threading.Event()
        self._loads = [_load()]

    def carry_out(self, faults: list[Fault]) -> Observed:
        options, system = self._options, self._system
        started_at = time.monotonic()
        tasks = [self._task(f"c{number}", started_at) for number in range(options.clients)]
        over_http = tasks[1::2] if system.gateways else []
        for task in over_http:
            task.gateways, task.token = list(system.gateways.values()), system.token
        clients = Clients(tasks, system.environment)
        watchers = [
            threading.Thread(target=self._tell_progress, args=(clients,), daemon=True),
            threading.Thread(target=self._sample_figures, daemon=True),
        ]
        for watcher in watchers:
            watcher.start()
        mover = threading.Thread(target=self._grow_and_shrink, daemon=True)
        if options.groups:
            mover.start()
        try:
            trouble = self._work(faults, started_at)
            self._ended.set()
            tell("clients end")
            clients.stop()
        finally:
            self._ended.set()
            clients.kill()
            for watcher in watchers:
                watcher.join(_WATCHER_S)
        seconds = time.monotonic() - started_at
        for sink in self._sinks:
            sink.join(HEAL_S)
        if options.groups:
            mover.join(HEAL_S)
            if mover.is_alive():
                trouble = trouble or f"buckets still move {HEAL_S:.0f} s after the run"
        history = load_history([task.history for task in tasks])
        final = self._read_back(sorted({operation.timeline for operation in history}), started_at)
        facts = {
            "seconds": round(seconds, 1),
            "not_begun": clients.not_begun,
            "sinks": self._sunk,
            "moves": self._moves,
            "left_out": {} if not system.no_network else {"cut-zone, flap-cut": system.no_network},
            "verify": system.verify(),
            "load_1min": [min(self._loads), max(self._loads)],
            "cpus": os.cpu_count(),
        }
        if over_http:  # apart, since their balancers add waits of their own
            requests = sum((Counter(json.loads(task.requests.read_bytes())) for task in over_http), Counter[str]())
            found = figures(load_timings([task.timings for task in over_http]), self._windows)
            facts["over_http"] = {"requests": dict(requests), **found}
        timings = load_timings([task.timings for task in tasks if not task.gateways])
        return Observed(history, final, timings, self._windows, trouble, facts)

    def _task(self, client: str, started_at: float, owners: list[str] | None = None) -> Task:
        return Task(
            folder=str(self._system.folder),
            client=client,
            seed=self._options.seed,
            namespace=self._system.namespace,
            started_at=started_at,
            per_second=self._options.per_second / self._options.clients,
            owners=owners,
        )

    # ------------------------------------------------------------ while clients work

    def _work(self, plans: list[Fault], started_at: float) -> str:
        """Fault after fault. Returns why the system did not heal, "" if it did."""
        options = self._options
        ends = started_at + options.warm_up_s + options.seconds
        faults = Faults(self._system, self._start_sink, tell)
        self._rest(options.warm_up_s, "warming up")
        self._rest(max(options.healthy_s, HEALTHY_SHARE * options.seconds), "healthy")
        for fault in plans:
            if time.monotonic() + fault.hold_s >= ends and len(self._windows) >= options.least_faults:
                continue  # a shorter one may fit
            if options.sinks and len(self._windows) % 4 == 1:
                self._start_sink()
            self._now = fault.describe()
            tell(f"fault: {self._now}")
            try:
                window = faults.inflict(fault)
                self._now = f"healing from {window.kind}"
                faults.heal(window)
            except (TimeoutError, LookupError) as error:
                return f"{fault.describe()}: {error}"
            self._windows.append(window)
            tell(f"healed {window.healed - window.began:.1f} s after its begin; {window.note}".rstrip("; "))
            self._rest(min(options.healthy_s, max(1.0, ends - time.monotonic())), "healthy")
        return ""

    def _rest(self, seconds: float, now: str) -> None:
        self._now = now
        _WAIT.wait(seconds)

    def _start_sink(self) -> threading.Thread:
        thread = threading.Thread(target=self._sink_once, daemon=True)
        self._sinks.append(thread)
        thread.start()
        return thread

    def _sink_once(self) -> None:
        """One run of the sink. That it fails while nodes are away is right; what it does then is what is checked."""
        from timetier.actors.router.sink_jobs import SinkOptions
        from timetier.cluster.errors import TimeTierError
        from timetier.jobs.commands.sink import follow_sink

        began = time.monotonic()
        try:
            options = SinkOptions(before=SINK_BEFORE, by_event_time=True, table=TABLE, take_over=True)
            found = asyncio.run(follow_sink(self._system.namespace, options, lambda done, total: None))
            outcome = f"{found['state']}, {found.get('rows', 0)} rows"
        except TimeTierError as error:
            outcome = f"{type(error).__name__}: {error}"
        self._sunk.append(f"{outcome}, {time.monotonic() - began:.1f} s")
        tell(f"sink: {self._sunk[-1]}")

    def _grow_and_shrink(self) -> None:
        """Change the number of storage groups until the end of the run, and let the last change end."""
        from timetier.actors.control.scale import order_bucket_mover, scale_storage
        from timetier.actors.control.status import rebalancing_status
        from timetier.cluster.errors import TimeTierError

        chance = random.Random(self._options.seed)
        goals = itertools.cycle(self._options.groups)
        ends = math.inf
        moved_at = -math.inf
        while time.monotonic() < ends:
            _WAIT.wait(_TURN_S)
            has_ended = self._ended.is_set()
            if has_ended:
                ends = min(ends, time.monotonic() + HEAL_S)
            try:
                found = rebalancing_status(self._system.namespace)
                at_rest = found["state"] in ("none", "done")
                if not at_rest and self._moves:  # the first change begins at once
                    moved_at = time.monotonic()
                elif at_rest and has_ended:
                    return
                elif at_rest and time.monotonic() < moved_at + _SETTLES_S:
                    continue
                if at_rest:
                    goal = next(goal for goal in goals if goal != found["storage_groups"])
                    found = scale_storage(self._system.namespace, groups=goal, mb_per_s=_MB_PER_S)
                elif not has_ended and chance.random() < _TURNS_BACK:
                    found = order_bucket_mover(self._system.namespace, "roll back")
                else:
                    continue
                told = f"to {found['storage_groups']} groups, {found.get('buckets_moved')} buckets are there"
            except TimeTierError as error:  # nodes are away, or the last bucket has just arrived
                told = f"{type(error).__name__}: {error}"
            self._moves.append(told)
            tell(f"growth: {told}")

    def _tell_progress(self, clients: Clients) -> None:
        while not self._ended.wait(_TELL_S):
            try:
                told = clients.take()
            except RuntimeError as error:
                tell(str(error))
                return
            self._loads.append(_load())
            tell(
                f"{self._now}: {told.reads / _TELL_S:.0f} reads/s, {told.writes / _TELL_S:.0f} writes/s, "
                f"{told.errors} errors, {told.under_way} under way, load {self._loads[-1]}"
            )

    def _sample_figures(self) -> None:
        """Keep what the nodes count beside the histories, to explain afterwards how a run went."""
        with (self._system.folder / "figures.jsonl").open("w") as file:
            while not self._ended.wait(_TELL_S):
                try:
                    states = self._system.status()
                    nodes = {name: state.get("figures") or state.get("reason") for name, state in states.items()}
                except Exception as error:  # of Ray, in the middle of a fault; the next sample may do better
                    nodes = {"": repr(error)}
                file.write(json.dumps({"at": time.monotonic(), "nodes": nodes}) + "\n")

    # ------------------------------------------------------------ afterwards

    def _read_back(self, owners: list[str], started_at: float) -> list[Operation]:
        tell(f"reading {len(owners)} timelines back")
        task = self._task("final", started_at, owners)
        read_all(task, self._system.environment)
        return load_history([task.history])


def _load() -> float:
    return os.getloadavg()[0]
