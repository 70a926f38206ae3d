"""One chaos run: clients work, faults come and go, jobs run and buckets move; then everything is checked."""

from __future__ import annotations

import itertools
import json
import math
import os
import random
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import timetier

from ..simulation.histories.history import Operation, load_history
from ..simulation.histories.linearizability import check_history
from .calls import public_calls
from .client import Summary, Task
from .clients import Clients, read_all
from .faults import Faults, Window
from .jobs import Jobs
from .notices import Notices
from .outcomes import excusing_lost_files
from .pace import SLOWEST, Pace, load_now
from .plan import Fault, each_once, plan
from .report import figures, load_timings, missing_writes
from .scenarios.runner import scenario_names
from .system import System, alarms_of
from .workload import Timing, has_gaps
from .zoned import ZonedSystem

PASSED, FAILED, TOO_SLOW = "passed", "failed", "too slow to judge"
HEALTHY_SHARE = 0.08  # of a run, before the first fault: what the faults are compared with
_TELL_S = 5.0
_WATCHER_S = 10.0
_TURN_S = 1.0
_LOADS_A_SECOND = 10
_FINISH_S = 600.0  # after the last fault, for whatever has not succeeded once
_MB_PER_S = 50.0
_EFFORT = 4_000_000  # of the checker: after a stall one entry may have a dozen writes, in any order
_SHOWN = 20  # violations in the report
_WAIT = threading.Event()  # never set: its `wait` lets time pass


@dataclass(frozen=True, slots=True)
class Options:
    """What a run is to do. `only`: kinds of faults, none = all. `folder`: keep everything there; None = nothing.

    `clients`: processes; every second one goes through the gateways, if there are any. `per_second`: operations of all
    of them together; with `is_paced`, at most. `warm_up_s`, `healthy_s`: rest before the run, and before each fault.
    `groups`: numbers of storage groups that the cluster is to have in turn.
    `is_each_once`: each kind of fault happens once, however many seconds that takes.
    `between_moves_s`: a purge can succeed only then. `turns_back`: the chance, each second, that a move does.
    `ballast`: timelines that fill the caches. `shared_only`: no scenarios, and no jobs but the sink of `kill-cold`.
    `objects`: the cold tier is in an object store.
    """

    seconds: float
    seed: int
    only: Sequence[str] = ()
    per_second: float = 75.0
    healthy_s: float = 5.0
    warm_up_s: float = 3.0
    folder: Path | None = None
    shared_only: bool = False
    clients: int = 4
    groups: Sequence[int] = ()
    is_each_once: bool = False
    between_moves_s: float = 90.0
    turns_back: float = 0.05
    ballast: int = 80
    is_paced: bool = False
    objects: bool = False


def tell(text: str) -> None:
    """Print a line of progress."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def run(options: Options) -> dict[str, Any]:
    """The report of a run, ready for JSON; `ok` says whether all is well. Raises ValueError for wrong options."""
    plan(options.seed, options.seconds, only=options.only, objects=options.objects)  # refuses bad names early
    tell(f"seed {options.seed}: starting Ray and the cluster")
    system = ZonedSystem(options.folder, objects=options.objects)
    if max(options.groups, default=1) <= 2:
        system.buckets //= 2
    with system:
        if system.no_network:
            tell(f"zones are not cut off: {system.no_network}")
        observed = observe(system, options)
    return judge(options, observed)


@dataclass(slots=True)
class Observed:
    """What is left when a run is over. `wrong`: the violations that were noticed without the history.

    `late`: the deadlines that were missed. They are violations too, unless the machine `was_too_slow`.
    """

    history: list[Operation]
    final: list[Operation]
    timings: list[Timing]
    windows: list[Window]
    wrong: list[str]
    facts: dict[str, Any]
    late: list[str]
    was_too_slow: bool


def observe(system: System, options: Options) -> Observed:
    """Let clients work and faults happen on a cluster that has been started."""
    faults = plan(options.seed, options.seconds, only=options.only, cuts=not system.no_network, objects=options.objects)
    chosen = each_once(faults) if options.is_each_once else _bounded(faults, options.seconds)
    with timetier.connect(namespace=system.namespace) as store, excusing_lost_files(Notices(system.folder)):
        return _Run(options, system, Jobs(system, store, tell)).carry_out(chosen)


def judge(options: Options, observed: Observed) -> dict[str, Any]:
    """The report of a run."""
    history, final = observed.history, observed.final
    tell(f"checking {len(history) + len(final)} operations")
    began = time.monotonic()
    checked = check_history([*history, *final], effort=_EFFORT, has_gaps=has_gaps)
    for violation in checked.violations:
        tell(f"VIOLATION in {violation.timeline}:\n{violation.witness}")
    missing = missing_writes(history, final)
    for line in missing[:_SHOWN]:
        tell(f"MISSING {line}")
    tell(f"checked in {time.monotonic() - began:.1f} s")
    violations = [f"{violation.timeline}: not linearizable" for violation in checked.violations]
    undecided = [f"{timeline}: undecided" for timeline in checked.undecided]
    too_slow = observed.late if observed.was_too_slow else []
    violations += observed.wrong if too_slow else [*observed.late, *observed.wrong]
    has_failed = bool(violations or undecided or missing)
    return {
        "seed": options.seed,
        "ok": not (has_failed or too_slow),
        "verdict": FAILED if has_failed else TOO_SLOW if too_slow else PASSED,
        "too_slow": too_slow,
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
    def __init__(self, options: Options, system: System, jobs: Jobs) -> None:
        self._options = options
        self._system = system
        self._windows: list[Window] = []
        self._jobs = jobs
        self._events: list[threading.Thread] = []
        self._faults_ended = threading.Event()
        self._moves: list[str] = []
        self._now = "warming up"
        self._ended = threading.Event()
        self._given_up = threading.Event()
        self._loads = [_load()]
        self._pace = Pace()
        self._is_loaded_on_purpose = False
        self._evictions: Counter[str] = Counter()  # the greatest count that each cache node has shown
        self._disk_hits: Counter[str] = Counter()

    def carry_out(self, faults: list[Fault]) -> Observed:
        options, system = self._options, self._system
        started_at = time.monotonic()
        tasks = [self._task(f"c{number}", started_at) for number in range(options.clients)]
        over_http = tasks[1::2] if system.gateways else []
        for task in over_http:
            task.gateways, task.token = list(system.gateways.values()), system.token
        with_scenarios = [] if options.shared_only else [tasks[0], *over_http[:1]]
        for task in with_scenarios:
            task.scenarios, task.ballast = scenario_names(bool(task.gateways)), options.ballast
        clients = Clients(tasks, system.environment)
        watchers = [
            threading.Thread(target=self._tell_progress, args=(clients,), daemon=True),
            threading.Thread(target=self._sample_figures, daemon=True),
            threading.Thread(target=self._set_pace, daemon=True),
        ]
        for watcher in watchers:
            watcher.start()
        try:
            clients.wait_until_working()
            trouble = self._work(faults) or self._finish(clients)
            self._ended.set()
            tell("clients end")
            clients.stop()
        finally:
            self._faults_ended.set()
            self._ended.set()
            clients.kill()
            for watcher in watchers:
                watcher.join(_WATCHER_S)
        seconds = time.monotonic() - started_at
        late = [trouble] if trouble else []
        for event in self._events:
            event.join(_FINISH_S)
            if event.is_alive():
                late.append(f"{event.name} has not ended {_FINISH_S:.0f} s after the run")
        self._given_up.set()
        summaries = {task.client: msgspec.json.decode(task.summary.read_bytes(), type=Summary) for task in tasks}
        history = load_history([task.history for task in tasks])
        owners = sorted({operation.timeline for operation in history})
        history += self._jobs.check_backups(history)
        wrong = [*self._jobs.wrong, *(line for summary in summaries.values() for line in summary.wrong)]
        ways = {"http" if task.gateways else "ray": summaries[task.client] for task in with_scenarios}
        for way, summary in ways.items():
            if missing := sorted(public_calls() - set(summary.calls)):
                (late if trouble else wrong).append(f"never called over {way}: {', '.join(missing)}")
        final = self._read_back(owners, started_at)
        facts = {
            "seconds": round(seconds, 1),
            "not_begun": clients.not_begun,
            "calls": {way: summary.calls for way, summary in ways.items()},
            "scenarios": {way: summary.scenarios for way, summary in ways.items()},
            "jobs": self._jobs.outcomes,
            "moves": self._moves,
            "evicted_pages": self._evictions.total(),
            "disk_hits": self._disk_hits.total(),
            "left_out": {} if not system.no_network else {"cut-zone, flap-cut": system.no_network},
            "verify": system.verify(),
            "alarms": {name: its for name, state in system.replicas().items() if (its := alarms_of(state))},
            "load_1min": [min(self._loads), max(self._loads)],
            "pace": round(statistics.fmean(self._pace.shares or [1.0]), 2),
            "cpus": os.cpu_count(),
        }
        if over_http:  # apart, since their balancers add waits of their own
            requests = sum((Counter(summaries[task.client].requests) for task in over_http), Counter[str]())
            found = figures(load_timings([task.timings for task in over_http]), self._windows)
            facts["over_http"] = {"requests": dict(requests), **found}
        timings = load_timings([task.timings for task in tasks if not task.gateways])
        return Observed(history, final, timings, self._windows, wrong, facts, late, self._pace.is_too_slow)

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

    def _work(self, plans: list[Fault]) -> str:
        """Fault after fault. Returns why the system did not heal, "" if it did."""
        options = self._options
        ends = time.monotonic() + options.warm_up_s + options.seconds
        faults = Faults(self._system, lambda: self._start("a sink", lambda: self._jobs.run("sink")), tell)
        self._rest(options.warm_up_s, "warming up")
        self._rest(max(options.healthy_s, HEALTHY_SHARE * options.seconds), "healthy")
        if not options.shared_only:
            self._start("a job", lambda: self._jobs.repeat(self._ended, max(options.healthy_s, 2.0)))
        if options.groups:
            # While buckets move, a replica rejoins by rows. So one is also wiped before that.
            wipes = [fault for fault in plans if fault.kind.name == "wipe-storage"]
            if trouble := self._inflict(faults, wipes[:1], ends):
                return trouble
            self._start("a move of buckets", self._grow_and_shrink)
        if trouble := self._inflict(faults, plans, ends):
            return trouble
        self._now = "healing from flip-bit"
        try:
            faults.heal_damage()
        except (TimeoutError, LookupError) as error:
            return f"flip-bit: {error}"
        return ""

    def _inflict(self, faults: Faults, plans: list[Fault], ends: float) -> str:
        options = self._options
        for fault in plans:
            if time.monotonic() + fault.hold_s >= ends and not options.is_each_once:
                continue  # a shorter one may fit
            self._now = fault.describe()
            tell(f"fault: {self._now}")
            if fault.kind.tier == "cluster":
                self._jobs.may_begin.clear()
            try:
                self._is_loaded_on_purpose = fault.kind.name == "busy"
                window = faults.inflict(fault)
                self._is_loaded_on_purpose = False
                self._now = f"healing from {window.kind}"
                faults.heal(window)
            except (TimeoutError, LookupError) as error:
                return f"{fault.describe()}: {error}"
            except AssertionError as error:
                self._jobs.wrong.append(f"{fault.describe()}: {error}")
                return ""
            finally:
                self._jobs.may_begin.set()
            self._windows.append(window)
            tell(f"healed {window.healed - window.began:.1f} s after its begin; {window.note}".rstrip("; "))
            self._rest(min(options.healthy_s, max(1.0, ends - time.monotonic())), "healthy")
        return ""

    def _finish(self, clients: Clients) -> str:
        """Go on without faults until everything has succeeded once. Returns what has not, or ""."""
        self._faults_ended.set()
        self._jobs.is_finishing = True
        deadline = time.monotonic() + _FINISH_S
        while unfinished := [*clients.unfinished(), *([] if self._options.shared_only else self._jobs.unfinished)]:
            if time.monotonic() > deadline:
                return f"not completed {_FINISH_S:.0f} s after the last fault: {', '.join(unfinished)}"
            self._rest(0.2, f"waiting for {', '.join(unfinished)}")
        return ""

    def _rest(self, seconds: float, now: str) -> None:
        self._now = now
        _WAIT.wait(seconds)

    def _start(self, name: str, event: Callable[[], None]) -> None:
        self._events.append(threading.Thread(target=event, name=name, daemon=True))
        self._events[-1].start()

    def _grow_and_shrink(self) -> None:
        """Change the number of storage groups until the last fault is over, and let the last change end."""
        from timetier.actors.control.scale import order_bucket_mover, scale_storage
        from timetier.actors.monitoring.status import rebalancing_status
        from timetier.cluster.errors import TimeTierError

        chance = random.Random(self._options.seed)
        goals = itertools.cycle(self._options.groups)
        notices = Notices(self._system.folder)
        moved_at = -math.inf
        while not self._given_up.wait(_TURN_S):
            has_ended = self._faults_ended.is_set()
            try:
                found = rebalancing_status(self._system.namespace)
                at_rest = found["state"] in ("none", "done")
                if at_rest and notices.read("move_ended") == math.inf:
                    notices.post("move_ended", time.monotonic())
                    tell("growth: no buckets move any more")
                if not at_rest:
                    moved_at = time.monotonic()
                elif at_rest and has_ended:
                    return
                elif at_rest and time.monotonic() < moved_at + self._options.between_moves_s:
                    continue
                if not self._jobs.may_begin.is_set():
                    continue
                if at_rest:
                    goal = next(goal for goal in goals if goal != found["storage_groups"])
                    notices.post("move_ended", math.inf)
                    found = scale_storage(self._system.namespace, groups=goal, mb_per_s=_MB_PER_S)
                elif not has_ended and found.get("buckets_moved") and chance.random() < self._options.turns_back:
                    found = order_bucket_mover(self._system.namespace, "roll back")
                else:
                    continue
                told = f"to {found['storage_groups']} groups, {found.get('buckets_moved')} buckets are there"
            except TimeTierError as error:  # nodes are away, or the last bucket has just arrived
                told = f"{type(error).__name__}: {error}"
            self._moves.append(told)
            tell(f"growth: {told}")

    def _set_pace(self) -> None:
        """Let the clients work as hard as the machine allows. After the last fault, the jobs get the machine."""
        notices, loads = Notices(self._system.folder), []
        while self._options.is_paced and not self._ended.wait(1 / _LOADS_A_SECOND):
            loads.append(load_now())
            if len(loads) == _LOADS_A_SECOND:
                if not self._is_loaded_on_purpose:
                    self._pace.step(statistics.fmean(loads))
                notices.post("pace", SLOWEST if self._faults_ended.is_set() else self._pace.share)
                loads.clear()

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
                f"{told.errors} errors, {told.under_way} under way, load {self._loads[-1]:.1f}, "
                f"pace {self._pace.share:.2f}"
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
                for name, its in nodes.items():
                    if isinstance(its, dict):
                        self._evictions[name] = max(self._evictions[name], its.get("evictions", 0))
                        self._disk_hits[name] = max(self._disk_hits[name], its.get("disk_hits", 0))
                file.write(json.dumps({"at": time.monotonic(), "nodes": nodes}) + "\n")

    # ------------------------------------------------------------ afterwards

    def _read_back(self, owners: list[str], started_at: float) -> list[Operation]:
        tell(f"reading {len(owners)} timelines back")
        task = self._task("final", started_at, owners)
        read_all(task, self._system.environment)
        return load_history([task.history])


def _load() -> float:
    return os.getloadavg()[0]
