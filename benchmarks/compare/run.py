"""Compares TimeTier with MongoDB, Redis, etcd and, for feeds, PostgreSQL, in one run on one machine.

Starts each system on loopback, loads the same items into all of them, and checks them by reading them back. Then it
runs each workload for a short time (a slice) on one system after the other, in several rounds. At the end a new
cluster and a new Redis run the workloads on a million owners. benchmarks/README.md explains the workloads and how the
systems differ.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click
from timetier.jobs.bench.data import PER_OWNER
from timetier.jobs.bench.report import spread
from timetier.jobs.bench.run import COUNTED
from timetier.jobs.bench.workloads import Timing

from ..harness.command import Output, Report, chosen_options, output_options, progress, temporary_folder
from ..harness.machine import describe_machine
from ..harness.processes import Spinners, StartError, WorkerError, ignoring_signals
from ..systems.feeds import AUTHORS, COMPARED, FEEDS, measured_on
from ..systems.running import RunningSystem
from ..systems.servers import Etcd, Mongo, Postgres, Redis, System, TimeTier, versions
from .large.run import LargeComparison, Plan
from .large.shape import FEWEST_OWNERS, LARGE
from .report import draw, text
from .rounds import Timings, figures_of, within_rounds

SYSTEMS = ("timetier", "redis", "etcd", "postgres", "mongodb", "mongodb-default")
_WRITERS = 1_000  # a call of 1,000 writes has as many owners
_STEP_US = 1_000_000
_POST_US = 1_000  # between two posts of different authors
_IDLE_S = 2.0
_PAUSE_S = 0.1  # between two slices, for a system's work after its responses
_LOAD_S = 3_600.0  # a million items on a slow machine


@dataclass(frozen=True)
class Options:
    """Options of a run. `memory_items`, `cold_blocks`, `owners`: 0 skips that part."""

    systems: tuple[str, ...] = SYSTEMS
    workloads: tuple[str, ...] = (*COMPARED, *LARGE)
    items: int = 200_000
    seconds: float = 1.0
    repeats: int = 5
    memory_items: int = 1_000_000
    cold_blocks: int = 60
    cold_rows: int = 4_096
    owners: int = 1_000_000
    mix_seconds: float = 5.0
    keep_awake: bool = True
    cache_nodes: int = 1
    redis_unix: bool = False
    seed: int = 1

    def data(self) -> dict[str, dict[str, Any]]:
        """Return the arguments of the data sets by name: for reads, writes, the mix, memory, and feeds.

        The timelines that are written begin with one item: most writes of a store go to existing timelines.
        """
        now = int(time.time()) * 1_000_000
        owners = self.items // PER_OWNER
        authors = max(AUTHORS, owners)
        counts = {
            "reads": owners,
            "writes": max(_WRITERS, owners),
            "mix": max(1, owners // 4),
            "memory": max(1, self.memory_items // PER_OWNER),
            "feeds": authors,
        }
        steps = dict.fromkeys(counts, _STEP_US) | {"feeds": authors * _POST_US}
        return {
            name: {
                "prefix": f"{name}-",
                "owners": count,
                "base": now - PER_OWNER * steps[name],
                "step": steps[name],
                "per_owner": 1 if name == "writes" else PER_OWNER,
            }
            for name, count in counts.items()
        }

    def workloads_of(self, system: str) -> list[str]:
        """Return the chosen workloads that a system runs, without those on many owners."""
        return [workload for workload in self.small() if measured_on(system, workload)]

    def small(self) -> list[str]:
        return [workload for workload in self.workloads if workload in COMPARED]

    def large(self) -> Plan | None:
        """Return what is run on many owners, if anything."""
        workloads = [workload for workload in self.workloads if workload in LARGE]
        has_mix = any(LARGE[workload].kind == "mix" for workload in workloads)
        if not (self.owners and workloads and ("timetier" in self.systems or ("redis" in self.systems and has_mix))):
            return None
        times = self.mix_seconds, self.seconds, self.repeats
        return Plan(self.systems, workloads, self.owners, *times, self.redis_unix, self.seed)

    def more_than_feeds(self, system: str) -> bool:
        """Return whether a system does anything but feeds, which have data of their own."""
        return any(workload not in FEEDS for workload in self.workloads_of(system))


class Comparison:
    """One run. Use it in a `with` statement, which stops everything that was started."""

    def __init__(self, options: Options, folder: Path, template: Path | None = None) -> None:
        """`template`: the folder that keeps the data of many owners for later runs."""
        self._options, self._folder, self._template = options, folder, template or folder / "template"
        self._systems: list[System] = []
        self._running: dict[str, RunningSystem] = {}
        self._timings: Timings = {}
        self._errors: list[str] = []
        self._spinners = Spinners()
        self._report: dict[str, Any] = {"missing": {}, "idle_cores": {}, "merging": {}}

    def __enter__(self) -> Comparison:
        return self

    def __exit__(self, *_: object) -> None:
        with ignoring_signals():
            self._spinners.stop()
            self._stop_systems()

    def _stop_systems(self) -> None:
        while self._running:
            self._running.popitem()[1].worker.close()
        while self._systems:
            self._systems[-1].stop()
            self._systems.pop()

    def run(self) -> dict[str, Any]:
        """Run everything and return the report, ready for JSON.

        Raises StartError or TimeTierError if nothing can be measured.
        """
        if self._options.keep_awake:
            self._spinners.start()
        self._report |= {"machine": describe_machine(self._folder), "versions": versions()}
        plan = self._options.large()
        if self._options.small() or plan is None:
            self._small()
        if plan is not None:
            self._stop_systems()
            try:
                with LargeComparison(plan, self._folder / "large", self._template, self._fail) as large:
                    self._report["large"] = large.run()
            except (StartError, WorkerError) as error:
                if not self._timings:
                    raise
                self._fail(error)
        self._report["cores_kept_awake"] = self._spinners.running()
        return self._report | {"options": asdict(self._options), "errors": self._errors, **self._figures()}

    def _small(self) -> None:
        """Measure everything but the workloads on many owners."""
        self._start()
        self._load()
        self._idle()
        self._try_apis()
        self._slices()
        more_than_feeds = [name for name in self._running if self._options.more_than_feeds(name)]
        if "timetier" in more_than_feeds and self._options.cold_blocks:
            try:
                self._cold()
            except WorkerError as error:
                self._fail(error)
        if more_than_feeds and self._options.memory_items:
            self._memory(more_than_feeds)

    # ------------------------------------------------------------ before the slices

    def _start(self) -> None:
        made: dict[str, Callable[[], System]] = {
            "timetier": lambda: TimeTier(cache_nodes=self._options.cache_nodes),
            "redis": lambda: Redis(unix=self._options.redis_unix),
            "etcd": Etcd,
            "postgres": Postgres,
            "mongodb": Mongo,
            "mongodb-default": lambda: Mongo("mongodb-default"),
        }
        for name in self._options.systems:
            system = made[name]()
            if not self._options.workloads_of(name):
                progress(f"{system.title} is left out: it does none of the chosen workloads")
                continue
            missing = system.why_missing()
            if missing is not None:
                self._miss(system, f"not measured: {missing}")
                continue
            progress(f"starting {system.title}")
            self._systems.append(system)
            try:
                self._running[name] = RunningSystem(system, self._options.data(), self._options.seed, self._folder)
            except (StartError, WorkerError) as error:
                if name == "timetier":
                    raise StartError(str(error)) from None
                self._miss(system, f"not measured, it did not start: {error}")
        if not self._running:
            raise StartError("there is nothing to measure")

    def _fail(self, error: Exception) -> None:
        """Record a failure; the run continues."""
        self._errors.append(str(error))
        progress(f"failed: {error}")

    def _miss(self, system: System, why: str) -> None:
        self._report["missing"][system.name] = why
        progress(f"{system.title}: {why}")

    def _load(self) -> None:
        self._report |= {"loads_per_s": {}, "loads_repeated": {}}
        items = self._options.items
        for name, running in self._running.items():
            progress(f"loading items into {running.system.title}")
            kinds = {COMPARED[one].kind for one in self._options.workloads_of(name) if one not in FEEDS}
            reads = bool(kinds & {"get", "page"})
            if reads:
                self._report["loads_per_s"][name] = round(items / self._fill(running, "reads"))
            for kind, other in (("mix", "mix"), ("put", "writes")):
                if kind in kinds:
                    self._fill(running, other)
            if any(workload in FEEDS for workload in self._options.workloads_of(name)):
                self._fill(running, "feeds")
            running.worker.call("prepare_pages", timeout_s=_LOAD_S)
            if reads:
                running.worker.call("warm_up", timeout_s=_LOAD_S)
            wrong = running.worker.call("check", timeout_s=_LOAD_S)
            if wrong:
                raise StartError(f"{running.system.title} returned {wrong} items or pages that had not been written")

    def _fill(self, running: RunningSystem, data: str) -> float:
        """Load one data set and return the seconds that took. Calls that fail are retried and counted."""
        found = running.worker.call("load", name=data, timeout_s=_LOAD_S)
        if found["repeated"]:
            progress(f"{running.system.title}: {found['repeated']} calls had to be retried: {found['error']}")
        repeated = self._report["loads_repeated"]
        repeated[running.system.name] = repeated.get(running.system.name, 0) + found["repeated"]
        took: float = found["seconds"]
        return took

    def _idle(self) -> None:
        """Measure the CPU that each system uses without any requests, in cores."""
        before = {name: running.cpu() for name, running in self._running.items()}
        began = time.monotonic()
        time.sleep(_IDLE_S)
        took = time.monotonic() - began
        self._report["idle_cores"] = {
            name: round((running.cpu() - before[name]) / took, 4) for name, running in self._running.items()
        }

    def _try_apis(self) -> None:
        """Choose the faster client for each workload with several callers.

        Redis, etcd and MongoDB have one for threads and one for asyncio; MongoDB's also run in several processes.
        """
        self._report["faces"] = {}
        for name, running in self._running.items():
            if name == "timetier":
                continue
            chosen = [one for one in self._options.workloads_of(name) if COMPARED[one].callers > 1]
            progress(f"finding the faster client of {running.system.title} for each workload with several callers")
            self._report["faces"][name] = {}
            for one in chosen:
                try:
                    self._report["faces"][name][one] = running.worker.call("choose_api", workload=one)
                except WorkerError as error:  # then the first client is used
                    self._fail(error)

    # ------------------------------------------------------------ the slices

    def _slices(self) -> None:
        names = list(self._running)
        merged: dict[str, list[dict[str, float]]] = {}
        order = random.Random(self._options.seed)
        for repeat in range(self._options.repeats):
            for workload in self._options.small():
                progress(f"repeat {repeat + 1} of {self._options.repeats}: {COMPARED[workload].title}")
                order.shuffle(names)
                for name in names:
                    if not measured_on(name, workload):
                        continue
                    counted = name == "timetier" and COMPARED[workload].kind in COUNTED
                    found = self._slice(name, workload, repeat, counted=counted)
                    if found is not None and counted:
                        merged.setdefault(workload, []).append(found["merging"])
        self._report["merging"] = {
            workload: {figure: spread((one[figure] for one in found), 3) for figure in found[0]}
            for workload, found in merged.items()
        }

    def _slice(self, name: str, workload: str, repeat: int, *, counted: bool) -> dict[str, Any] | None:
        time.sleep(_PAUSE_S)
        seconds = self._options.seconds
        try:
            found: dict[str, Any] = self._running[name].worker.call(
                "slice", workload=workload, seconds=seconds, counted=counted, timeout_s=120.0 + 10 * seconds
            )
        except WorkerError as error:
            self._fail(error)
            return None
        self._timings.setdefault(workload, {}).setdefault(name, {})[repeat] = Timing(**found["timing"])
        return found

    def _figures(self) -> dict[str, Any]:
        """Return `figures` and `ratios` by workload and system, and the `samples`."""
        found = figures_of(self._timings)
        found["ratios"] = {
            workload: {
                name: ratio
                for name in by_system.keys() - {"timetier"}
                if (ratio := within_rounds(found["samples"], (workload, "timetier"), (workload, name)))
            }
            for workload, by_system in self._timings.items()
        }
        return found

    # ------------------------------------------------------------ other measurements

    def _cold(self) -> None:
        blocks, rows, repeats = self._options.cold_blocks, self._options.cold_rows, self._options.repeats
        progress(f"loading and sinking {blocks} blocks of {rows:,} items")
        worker = self._running["timetier"].worker
        about = worker.call("cold_prepare", blocks=blocks, rows=rows, timeout_s=_LOAD_S)
        times: dict[str, list[float]] = {}
        for part in range(repeats):
            for name, found in worker.call("cold", part=part, parts=repeats).items():
                times.setdefault(name, []).extend(found)
        self._report["cold"] = {**about, "us": {name: spread(found) for name, found in times.items()}, "samples": times}

    def _memory(self, names: list[str]) -> None:
        items = self._options.memory_items // PER_OWNER * PER_OWNER
        found = {}
        for name in names:
            running = self._running[name]
            progress(f"adding {items:,} items to {running.system.title}")
            before = running.memory()
            try:
                self._fill(running, "memory")
            except WorkerError as error:
                self._fail(error)
                continue
            found[name] = {"before": round(before), "after": round(running.memory())}
            found[name]["bytes_an_item"] = round((found[name]["after"] - before) / items)
        self._report["memory"] = {"items": items, **found}


QUICK = {"items": 10_000, "seconds": 0.1, "repeats": 1, "memory_items": 10_000, "cold_blocks": 4, "cold_rows": 512}
QUICK |= {"owners": FEWEST_OWNERS, "mix_seconds": 0.25}


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test: little data, short slices; the figures mean nothing.")
@click.option("--system", "systems", multiple=True, type=click.Choice(SYSTEMS), help="Only this one; repeatable.")
@click.option(
    "--workload", "workloads", multiple=True, type=click.Choice([*COMPARED, *LARGE]), help="Only this one; repeatable."
)
@click.option("--items", type=click.IntRange(PER_OWNER, 100_000_000), help="Items to read from.  [default: 200,000]")
@click.option("--seconds", type=click.FloatRange(0.01, 3_600), help="Length of a slice.  [default: 1]")
@click.option("--repeats", type=click.IntRange(1, 1_000), help="Slices of each workload and system.  [default: 5]")
@click.option(
    "--memory-items", type=click.IntRange(0), help="Items added to measure memory.  [default: 1,000,000; 0: none]"
)
@click.option("--cold-blocks", type=click.IntRange(0, 1_024), help="Blocks that sink.  [default: 60; 0: none]")
@click.option(
    "--owners", type=click.IntRange(0, 99_999_999), help="Owners of the large data.  [default: 1,000,000; 0: none]"
)
@click.option(
    "--mix-seconds",
    type=click.FloatRange(0.01, 3_600),
    help="Length of a slice of the mixes on the large data, and of reads after a fault.  [default: 5]",
)
@click.option(
    "--template",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Keep the large data in this folder, so that later runs need not write it.",
)
@click.option(
    "--keep-awake/--no-keep-awake", default=True, help="Keep cores from sleeping.  [default: keep them awake]"
)
@click.option("--cache-nodes", type=click.IntRange(1, 8), help="Of TimeTier, except for the large data.  [default: 1]")
@click.option("--redis-unix", is_flag=True, help="Connect to Redis by a Unix socket, not by loopback.")
@click.option(
    "--seed", default=1, show_default=True, help="Seed for choosing what is read and written, and in which order."
)
@click.option("--folder", type=click.Path(file_okay=False, path_type=Path), help="Folder for data during the run.")
@output_options(plot=True)
def main(output: Output, quick: bool, folder: Path | None, template: Path | None, **given: Any) -> None:
    options = Options(**chosen_options(QUICK if quick else {}, given))
    if 0 < options.owners < FEWEST_OWNERS:
        raise click.UsageError(f"--owners must be 0, or at least {FEWEST_OWNERS:,}")

    def measure() -> Report:
        with temporary_folder("compare", folder) as home, Comparison(options, home.absolute(), template) as comparison:
            return comparison.run()

    report = output.run("compare", measure, text, draw)
    sys.exit(1 if report["errors"] else 0)
