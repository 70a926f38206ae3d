"""Measures the mix on data that are ten times the caches, on the plain disk and on a cloud's.

    python -m benchmarks.disk --template FOLDER [--owners N] [--json] [--quick]

TimeTier and the other stores start on copies of prepared files, each on a disk whose speed can be set. Each is
timed from its cold start until it is warm. For each mix, the fastest way of calling each system on each disk is chosen.
In each round, every system then runs a slice on every disk, in random order, while a second client reads cached pages.
Last, TimeTier's cache node is restarted. README.md has the details.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from timetier.cluster.base.support.folder_size import folder_size
from timetier.cluster.model.config.model import Config

from ..harness.command import Output, Report, chosen_options, output_options, progress, temporary_folder
from ..harness.machine import describe_machine
from ..harness.posts import drop_from_page_cache
from ..harness.processes import Spinners, StartError, ignoring_signals, memory_bytes
from ..harness.slow_disk import SlowDisk
from ..systems.running import RunningSystem, WorkerProcess
from ..systems.servers import Mongo, Postgres, Redis, System, versions
from . import template
from .cluster import ClusterOnRay, PreparedCluster
from .report import SYSTEMS, WARM_SHARE, latencies_within, summary, text, warm_seconds
from .shape import DISKS, PROBED, WORKLOADS, Caches, History, config_for

_WORKER = "benchmarks.disk.worker"
_OURS = ("timetier", "earlier")
_DEFAULTS = {"owners": 20_000, "seconds": 2.0, "repeats": 7, "warm": 30}
_QUICK = {"owners": 200, "seconds": 0.2, "repeats": 1, "warm": 2}
_SETTLE_SHARE, _TRIAL_SHARE = 0.6, 0.4  # of a slice: unmeasured before it, since nodes adapt to a disk; to try an API
_PEER_CALLS, _PEER_STEPS = 600_000, 3  # are enough for the others: one call an owner fills PostgreSQL's buffers
_CALL_S = 3_600.0  # includes the warm-up on a slow machine
_REDIS_BYTES_A_BYTE = 1.2  # of its memory, for the keys and values of the items
_POSTGRES = {
    **template.POSTGRES_ALONE,
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
    "random_page_cost": "1.1",
    "max_wal_size": "16GB",  # no checkpoint but the timed ones
}


@dataclass(frozen=True)
class Plan:
    """What to run. `seconds`: of a slice."""

    systems: Sequence[str]
    workloads: Sequence[str]
    owners: int
    seconds: float
    repeats: int
    seed: int
    warm: int
    earlier: str | None = None
    prefilled: bool = False
    on_ray: bool = False


@dataclass(frozen=True)
class _Contender:
    """A running system with the client of its mix, its disk, and the client that reads cached pages."""

    running: RunningSystem
    disk: SlowDisk
    prober: WorkerProcess

    def call(self, command: str, **arguments: Any) -> Any:
        return self.running.worker.call(command, timeout_s=_CALL_S, **arguments)

    def slice(self, workload: str, api: str, seconds: float) -> Any:
        return self.call("slice", workload=workload, api=api, seconds=seconds, disk=str(self.disk.folder))

    def memory_mb(self) -> int:
        return sum(map(memory_bytes, itertools.chain(*self.running.parts.values()))) >> 20


class DiskRun:
    """One run. Use it in a `with` statement, which stops everything that was started."""

    def __init__(self, plan: Plan, folder: Path, kept: Path) -> None:
        """`folder`: for the files of this run. `kept`: for the prepared ones."""
        self._plan, self._folder, self._kept = plan, folder, kept
        self._data = History.of(plan.owners)
        self._caches = Caches.of(self._data)
        self._started = contextlib.ExitStack()
        self._systems: list[tuple[System, SlowDisk]] = []
        self._contenders: dict[str, _Contender] = {}
        self._order = random.Random(plan.seed)
        self._report: Report = {
            "plan": dataclasses.asdict(plan),
            "items": len(self._data),
            "data_mb": self._data.size_bytes >> 20,
            "caches": {**self._caches._asdict(), "total_mb": self._caches.total_mb},
            "disks": {name: delays._asdict() for name, delays in DISKS.items()},
            "missing": {},
        }

    def __enter__(self) -> DiskRun:
        return self

    def __exit__(self, *_: object) -> None:
        with ignoring_signals():
            self._started.close()

    def prepare(self) -> None:
        """Write the data that are not kept yet. Raises StartError, and the errors of the store."""
        for name in self._plan.systems:
            if reason := self._why_missing(name):
                self._report["missing"][name] = reason
            else:
                disk = SlowDisk.create(self._folder / f"disk-{name}")
                self._systems.append((self._prepared(name, disk), disk))
        if not self._systems:
            raise StartError(f"there is nothing to measure: {'; '.join(self._report['missing'].values())}")

    def run(self) -> Report:
        """Start the systems, run all slices, and return the report. Raises StartError or WorkerError."""
        for system, disk in self._systems:
            self._start(system, disk)
        os.sync()  # else the disk would write the copies during the slices
        warming = {name: self._warm(name) for name in self._contenders}
        slices = [found for workload in self._plan.workloads for found in self._rounds(workload)]
        memory = {name: contender.memory_mb() for name, contender in self._contenders.items()}
        files = {name: folder_size(self._folder / name, ()).nbytes >> 20 for name in self._contenders}
        caches = {name: contender.call("disk_cache_bytes") >> 20 for name, contender in self._contenders.items()}
        sizes = {"memory_mb": memory, "files_mb": files, "disk_cache_mb": caches}
        if "timetier" in warming:
            self._report["after_restart_s"] = self._restart_cache(warm_seconds(warming["timetier"]))
        return {**self._report, **sizes, "warming_s": warming, "slices": slices, **summary(slices)}

    def _warm(self, name: str) -> list[float]:
        """Run the first mix on the plain disk, in steps of one call an owner. Return the seconds of each."""
        progress(f"warming {name}")
        plan, call = self._plan, self._contenders[name].call
        drop_from_page_cache(self._folder / name)
        calls = 0 if name.startswith("mongodb") else _PEER_CALLS  # its cache is full as soon, and a step takes long
        steps = plan.warm if name in _OURS else min(plan.warm, max(_PEER_STEPS, calls // plan.owners))
        return [call("run_calls", workload=plan.workloads[0], calls=plan.owners) for _ in range(steps)]

    def _restart_cache(self, warm_s: float) -> list[float]:
        """The same after a restart of the cache node alone, until a step is nearly as quick as before."""
        plan, contender = self._plan, self._contenders["timetier"]
        if not isinstance(cluster := contender.running.system, PreparedCluster):
            return []
        progress("restarting the cache node")
        contender.disk.delay(DISKS["plain"])
        cluster.nodes.restart("cache-0-0")
        steps_s: list[float] = []
        while len(steps_s) < plan.warm and not (steps_s and WARM_SHARE * steps_s[-1] <= warm_s):
            steps_s.append(contender.call("run_calls", workload=plan.workloads[0], calls=plan.owners))
        return steps_s

    def _why_missing(self, name: str) -> str | None:
        if name in _OURS:
            return None if name == "timetier" or self._plan.earlier else "pass --earlier"
        if name == "postgres":
            return Postgres().why_missing()
        if name.startswith("mongodb"):
            return Mongo().why_missing()
        needed = self._data.size_bytes * _REDIS_BYTES_A_BYTE
        if needed > 0.7 * os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
            return f"it would need about {needed / 1e9:.0f} GB of memory"
        return Redis().why_missing()

    def _prepared(self, name: str, disk: SlowDisk) -> System:
        data = self._data
        if name in _OURS:
            kept = (template.prefilled_cluster if self._plan.prefilled else template.cluster)(self._kept, data)
            self._report["files_by_level"] = template.files_by_level(kept)
            if self._plan.on_ray and name == "timetier":
                return ClusterOnRay(kept, disk)
            earlier = Path(self._plan.earlier) if name == "earlier" and self._plan.earlier else None
            return PreparedCluster(kept, config_for(data), disk, earlier)
        if name == "redis":
            return Redis(unix=True, dump=template.redis_dump(self._kept, data), disk=disk)
        if name.startswith("mongodb"):  # only the primary answers reads, so each member gets all of the memory
            return Mongo(name, cache_mb=self._caches.total_mb, data=template.mongo(self._kept, data), disk=disk)
        settings = {**_POSTGRES, "shared_buffers": f"{self._caches.total_mb}MB"}
        files = template.postgres(self._kept, data, self._folder.parent)
        return Postgres(settings=settings, unix=True, data=files, disk=disk)

    def _start(self, system: System, disk: SlowDisk) -> None:
        progress(f"starting {system.title}")
        given, seed = {"history": dataclasses.asdict(self._data)}, self._plan.seed
        self._started.callback(system.stop)
        running = RunningSystem(system, given, seed, self._folder, module=_WORKER)
        self._started.callback(running.worker.close)
        where = {**system.client, "one_caller": True}
        prober = WorkerProcess(system.name, where, given, seed, self._folder, module=_WORKER)
        self._started.callback(prober.close)
        self._started.callback(disk.delay, DISKS["plain"])
        contender = self._contenders[system.name] = _Contender(running, disk, prober)
        if wrong := contender.call("check"):
            raise StartError(f"{system.title} returned {wrong} items or pages that had not been written")
        if system.name == "timetier" and not self._plan.prefilled and not contender.call("cold_reads"):
            raise StartError("the oldest items have not sunk: remove the prepared data")
        if system.name != "redis" and not disk.counts().reads:
            raise StartError(f"the reads of {system.title} bypass the slow disk")
        prober.open()

    def _rounds(self, workload: str) -> list[dict[str, Any]]:
        plan, title = self._plan, WORKLOADS[workload].title
        progress(f"{title}: warming up")
        for name, contender in self._contenders.items():
            contender.disk.delay(DISKS["plain"])
            if name != "redis":  # which has no cache
                contender.call("run_calls", workload=workload, calls=plan.owners)
        apis = {(name, disk): self._fastest_api(workload, name, disk) for name in self._contenders for disk in DISKS}
        slices = []
        for repeat in range(plan.repeats):
            progress(f"{title}: repeat {repeat + 1} of {plan.repeats}")
            for name, disk in self._order.sample(list(apis), len(apis)):
                about = {"workload": workload, "system": name, "disk": disk, "repeat": repeat, "api": apis[name, disk]}
                slices.append(about | self._slice(workload, name, disk, apis[name, disk]))
        return slices

    def _fastest_api(self, workload: str, name: str, disk: str) -> str:
        contender, seconds = self._contenders[name], self._plan.seconds * _TRIAL_SHARE
        apis: list[str] = contender.call("apis")
        contender.disk.delay(DISKS[disk])

        def rate(api: str) -> float:
            contender.slice(workload, api, 0.0)  # opens its connections, and prepares its statements
            timing = contender.slice(workload, api, seconds)["timing"]
            return float(timing["calls"] / timing["seconds"])

        return apis[0] if len(apis) == 1 else max(apis, key=rate)

    def _slice(self, workload: str, name: str, disk: str, api: str) -> dict[str, Any]:
        contender, seconds = self._contenders[name], self._plan.seconds
        contender.disk.delay(DISKS["plain"])
        contender.prober.call("start_probe")
        contender.disk.delay(DISKS[disk])
        contender.slice(workload, api, seconds * _SETTLE_SHARE)
        found: dict[str, Any] = contender.slice(workload, api, seconds)
        found["cached_ms"] = latencies_within(contender.prober.call("stop_probe"), *found.pop("span"))
        return found


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test: few owners, one short round.")
@click.option(
    "--owners",
    type=click.IntRange(5 * PROBED),
    help=f"Each has 100 items on average [default: {_DEFAULTS['owners']:,}].",
)
@click.option(
    "--template",
    "kept",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Keeps the prepared data for later runs; an interrupted run goes on from there.",
)
@click.option(
    "--folder",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="A short path on the disk to measure, best that of --template [default: the temporary folder].",
)
@click.option("--system", "systems", type=click.Choice(SYSTEMS), multiple=True, help="Only this one; repeat it.")
@click.option("--workload", "workloads", type=click.Choice(list(WORKLOADS)), multiple=True, help="Only this mix.")
@click.option("--seconds", type=click.FloatRange(0.1, 5), help=f"Of a slice [default: {_DEFAULTS['seconds']:g}].")
@click.option("--repeats", type=click.IntRange(1), help=f"Rounds [default: {_DEFAULTS['repeats']}].")
@click.option("--warm", type=click.IntRange(1), help=f"Calls an owner, first [default: {_DEFAULTS['warm']}].")
@click.option(
    "--earlier",
    type=click.Path(exists=True, file_okay=False, resolve_path=True),
    help="A checkout of an earlier release with its modules compiled, to run beside this one.",
)
@click.option("--prefilled", is_flag=True, help="Write TimeTier's files directly, which is quick. Nothing sinks.")
@click.option("--on-ray", is_flag=True, help="Run TimeTier on Ray with its default configuration. Implies --prefilled.")
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True, help="Of the calls, and their order.")
@output_options()
def main(output: Output, quick: bool, kept: Path | None, folder: Path | None, **given: Any) -> None:
    everything = {"systems": SYSTEMS, "workloads": tuple(WORKLOADS)}
    chosen = chosen_options({**(_QUICK if quick else _DEFAULTS), **everything}, given)
    for name, known in everything.items():
        chosen[name] = [one for one in known if one in chosen[name]]
    if given["on_ray"] and chosen["owners"] < (buckets := Config().buckets):  # their data would have fewer buckets
        if given["owners"]:
            raise click.UsageError(f"--on-ray needs at least {buckets} owners")
        chosen["owners"] = buckets
    plan = Plan(**{**chosen, "prefilled": given["prefilled"] or given["on_ray"]})

    def measure() -> Report:
        spinners = Spinners()
        with temporary_folder("disk", folder) as own, DiskRun(plan, own, kept or own / "template") as run:
            machine = describe_machine(own)
            run.prepare()
            try:
                if not quick:
                    spinners.start()
                return {"machine": machine, "versions": versions(), **run.run()}
            finally:
                spinners.stop()

    output.run("disk", measure, text)
