"""Simulates a festival: reads rise fivefold within seconds, and few owners get most of them (Zipf).

    python -m benchmarks.festival [--json] [--quick] [--autoscale] [--plot FILE.svg]

A cluster of the embedded default configuration, in a Ray of its own in a temporary folder. Client processes read the
newest items of owners at a given rate, calm first, then five times as often; in the middle of that a cache node is
added as `timetier scale` does it. The curves over time show reads, messages that reach the storage tier, and
timelines in requests to it. Merging and de-duplication should keep the latter two below the first.

With `--autoscale` the cluster adds nodes itself, and removes them afterwards. The threshold for high load is derived
from the load of the calm phase, since on one machine with its clients no cache node reaches its limit.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
import time
from collections import Counter
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import click
from timetier.actors.client.connection import connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.connection.cluster_store import ClusterStore
from timetier.cluster.model.config.model import CacheRange, load_config
from timetier.cluster.operations.scaling.cache_load import ScalingRules
from timetier.jobs.bench.data import Dataset

from ..harness.command import Output, output_options
from ..harness.histogram import quantile_ms
from ..harness.processes import ROOT
from .client import SLOT_S, Points
from .report import draw, text

NAMESPACE = "timetier-festival"
TABLE = "bench"
_START_S = 300.0
_LOAD_ITEMS = 2_000
_ERRORS = 5  # maximum number of distinct errors reported; each slot of a client has at most one
_TAKES_LOAD = 0.2  # share of the reads from which an added second cache node counts as taking load
_QUERY_COUNTERS = ("same_questions", "version_questions", "checks")


@dataclass(frozen=True, slots=True)
class Plan:
    """Durations of the phases in seconds, and rates in reads per second over all clients.

    `rise_s`: from calm to peak.
    """

    calm_s: float = 12.0
    rise_s: float = 2.0
    peak_s: float = 14.0
    peak_after_s: float = 20.0
    after_s: float = 10.0
    rate: float = 1_000.0
    factor: float = 5.0
    clients: int = 2
    owners: int = 20_000
    per_owner: int = 10
    page_items: int = 5
    seed: int = 1

    @property
    def add_at_s(self) -> float:
        """When a cache node is added."""
        return self.calm_s + self.rise_s + self.peak_s

    @property
    def end_s(self) -> float:
        return self.add_at_s + self.peak_after_s + self.rise_s + self.after_s

    def points(self) -> Points:
        """Return the corners of the rate of one client."""
        low, high = self.rate / self.clients, self.rate * self.factor / self.clients
        fall_s = self.add_at_s + self.peak_after_s
        return [
            [0.0, low],
            [self.calm_s, low],
            [self.calm_s + self.rise_s, high],
            [fall_s, high],
            [fall_s + self.rise_s, low],
            [self.end_s, low],
        ]

    def autoscaled_phases(self) -> dict[str, tuple[float, float]]:
        """Return start and end of each reported phase, by name, if the cluster itself adds and removes nodes."""
        peak_s = self.calm_s + self.rise_s
        fall_s = self.add_at_s + self.peak_after_s
        return {
            "calm": (self.calm_s * 0.4, self.calm_s),
            "rise": (self.calm_s, peak_s + 1.0),
            "peak": (peak_s + 1.0, fall_s),
            "calm again": (fall_s, self.end_s),
        }

    def phases(self, published_s: float) -> dict[str, tuple[float, float]]:
        """Return start and end of each reported phase, by name; the added node has five seconds to take load."""
        peak_s = self.calm_s + self.rise_s
        fall_s = self.add_at_s + self.peak_after_s
        return {
            "calm": (self.calm_s * 0.4, self.calm_s),
            "rise": (self.calm_s, peak_s + 1.0),
            "peak": (peak_s + 1.0, self.add_at_s),
            "node added": (self.add_at_s, min(published_s + 5.0, fall_s)),
            "peak, one more": (min(published_s + 5.0, fall_s - SLOT_S), fall_s),
            "calm again": (fall_s + self.rise_s + 1.0, self.end_s),
        }


AUTOSCALED = Plan(calm_s=30.0, peak_after_s=26.0, after_s=60.0)
MOST_NODES = 3
QUICK = Plan(2.0, 1.0, 2.0, 7.0, 2.0, rate=100.0, clients=1, owners=200, per_owner=6)


@dataclass(slots=True)
class Sample:
    """Counters of the tiers at one time, totals since the start."""

    at_s: float
    messages: float
    queries: float
    moved: float
    reads: dict[str, float] = field(default_factory=dict)


class Clients:
    """The client processes, and their output."""

    def __init__(self, plan: Plan, folder: Path, data: dict[str, Any]) -> None:
        self.slots: dict[int, dict[str, Any]] = {}
        self.errors: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._processes: list[subprocess.Popen[str]] = []
        for number in range(plan.clients):
            spec = {
                "folder": str(folder),
                "namespace": NAMESPACE,
                "table": TABLE,
                "data": data,
                "points": plan.points(),
                "page_items": plan.page_items,
                "seed": plan.seed + number,
            }
            with (folder / f"client-{number}.log").open("wb") as log:
                process = subprocess.Popen(
                    [sys.executable, "-m", "benchmarks.festival.client", json.dumps(spec)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    text=True,
                    start_new_session=True,
                    cwd=ROOT,
                )
            self._processes.append(process)

    def wait_until_ready(self) -> None:
        for number, process in enumerate(self._processes):
            assert process.stdout is not None
            for line in process.stdout:
                if line.strip() == "ready":
                    break
            else:
                raise click.ClickException(f"client {number} did not start: see its log")

    def begin(self, start_s: float) -> None:
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write(f"{start_s}\n")
            process.stdin.flush()

    async def gather(self) -> None:
        """Read all output of the clients until they end, in parallel: a full pipe would block a client."""
        await asyncio.gather(*(asyncio.to_thread(self._gather, process) for process in self._processes))

    def _gather(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            if line.startswith("{"):
                with self._lock:
                    self._add_slot(json.loads(line))

    def _add_slot(self, line: dict[str, Any]) -> None:
        slot = self.slots.setdefault(line.pop("slot"), {"latencies": Counter()})
        latencies = {int(number): count for number, count in line.pop("latencies", {}).items()}
        slot["latencies"].update(latencies)
        error = line.pop("error", "")
        if error and (error in self.errors or len(self.errors) < _ERRORS):
            self.errors[error] += 1
        for name, count in line.items():
            slot[name] = slot.get(name, 0) + count

    def close(self) -> None:
        for process in self._processes:
            if process.stdin is not None:
                process.stdin.close()
            try:
                process.wait(20.0)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


async def take_sample(store: ClusterStore, start_s: float) -> Sample:
    """Ask all nodes for their counters."""
    nodes = (await store.status())["nodes"]
    sample = Sample(time.monotonic() - start_s, 0.0, 0.0, 0.0)
    for name, node in nodes.items():
        figures: dict[str, float] = node.get("figures", {})
        if name.startswith("storage"):
            sample.messages += figures.get("server_calls", 0) + figures.get("server_one_way_frames", 0)
            sample.queries += sum(figures.get(counter, 0) for counter in _QUERY_COUNTERS)
            sample.moved += figures.get("items_written", 0) + figures.get("catch_up_bytes", 0)
        elif name.startswith("cache"):
            sample.reads[name] = figures.get("items", 0)
    return sample


class Festival:
    """One run against a running cluster that has its data."""

    def __init__(self, plan: Plan, store: ClusterStore, clients: Clients, *, autoscale: bool = False) -> None:
        self._plan = plan
        self._autoscale = autoscale
        self._node_counts: list[tuple[float, int]] = []  # (since when, number of cache nodes)
        self._store = store
        self._clients = clients
        self._samples: list[Sample] = []
        self._scaled: dict[str, float] = {}

    async def run(self) -> dict[str, Any]:
        start_s = time.monotonic() + 1.0
        self._clients.begin(start_s)
        gathering = asyncio.create_task(self._clients.gather())
        scaling = asyncio.create_task(self._follow_load(start_s) if self._autoscale else self._scale(start_s))
        while (at_s := time.monotonic() - start_s) < self._plan.end_s:
            if at_s >= 0:
                self._samples.append(await take_sample(self._store, start_s))
                nodes = self._store.view.routing.topology.cache_nodes
                if not self._node_counts or self._node_counts[-1][1] != nodes:
                    self._node_counts.append((round(time.monotonic() - start_s, 2), nodes))
            await asyncio.sleep(SLOT_S / 2)
        await scaling
        await gathering
        return self._report()

    async def _scale(self, start_s: float) -> None:
        from timetier.actors.control.scale import scale_cluster

        await asyncio.sleep(max(0.0, start_s + self._plan.add_at_s - time.monotonic()))
        self._scaled["asked_s"] = round(time.monotonic() - start_s, 2)
        await asyncio.to_thread(scale_cluster, NAMESPACE, cache_nodes=2)
        self._scaled["done_s"] = round(time.monotonic() - start_s, 2)

    async def _follow_load(self, start_s: float) -> None:
        """Measure the calm load, and then have the cluster add nodes at about twice as much."""
        await asyncio.sleep(max(0.0, start_s + self._plan.calm_s / 2 - time.monotonic()))
        await asyncio.to_thread(_derive_rules)

    def _report(self) -> dict[str, Any]:
        if self._autoscale:
            phases = {name: self._phase(*span) for name, span in self._plan.autoscaled_phases().items()}
            return {"plan": asdict(self._plan), **self._common(phases)}
        if len(self._node_counts) > 1:
            self._scaled["published_s"] = self._node_counts[1][0]
        published_s = self._scaled.get("published_s", self._scaled["done_s"])
        took_load_s = next((at for at, share in self._shares() if share >= _TAKES_LOAD), None)
        phases = {name: self._phase(*span) for name, span in self._plan.phases(published_s).items()}
        return {
            "plan": asdict(self._plan),
            "scaled": {**self._scaled, "took_load_s": took_load_s},
            "took_load_after_s": {
                "asked": None if took_load_s is None else round(took_load_s - self._scaled["asked_s"], 2),
                "published": None if took_load_s is None else round(max(0.0, took_load_s - published_s), 2),
            },
            "moved": self._samples[-1].moved - self._samples[0].moved,
            **self._common(phases),
        }

    def _common(self, phases: dict[str, dict[str, Any]]) -> dict[str, Any]:
        """Return the part of the report that does not depend on who adds nodes."""
        calm, peak = phases["calm"], phases["peak"]
        return {
            "growth": {
                name: round(peak[name] / calm[name], 2) if calm[name] else None
                for name in ("reads_per_s", "messages_per_s", "questions_per_s")
            },
            "phases": phases,
            "cache_nodes": self._node_counts,
            "errors": dict(self._clients.errors),
            "curves": self._curves(),
        }

    def _shares(self) -> list[tuple[float, float]]:
        """Return (time, the added node's share of the latest reads) for each sample."""
        found = []
        for before, after in zip(self._samples, self._samples[1:], strict=False):
            new = {name: reads - before.reads.get(name, 0.0) for name, reads in after.reads.items()}
            total = sum(new.values())
            found.append((after.at_s, new.get("cache-0-1", 0.0) / total if total else 0.0))
        return found

    def _phase(self, from_s: float, to_s: float) -> dict[str, Any]:
        slots = [slot for number, slot in self._clients.slots.items() if from_s <= number * SLOT_S < to_s]
        latencies: Counter[int] = Counter()
        for slot in slots:
            latencies.update(slot["latencies"])
        seconds = len(slots) * SLOT_S or 1.0
        first, last = self._sample_at(from_s), self._sample_at(to_s)
        span_s = last.at_s - first.at_s or 1.0
        return {
            "from_s": round(from_s, 1),
            "to_s": round(to_s, 1),
            "due_per_s": round(sum(slot.get("due", 0) for slot in slots) / seconds),
            "reads_per_s": round(sum(slot.get("done", 0) for slot in slots) / seconds),
            "failed": sum(slot.get("failed", 0) + slot.get("refused", 0) for slot in slots),
            "p50_ms": round(quantile_ms(latencies, 0.5), 2),
            "p99_ms": round(quantile_ms(latencies, 0.99), 2),
            "messages_per_s": round((last.messages - first.messages) / span_s),
            "questions_per_s": round((last.queries - first.queries) / span_s),
        }

    def _sample_at(self, at_s: float) -> Sample:
        return min(self._samples, key=lambda sample: abs(sample.at_s - at_s))

    def _curves(self) -> dict[str, list[list[float]]]:
        """Return the points (second, value) to be drawn."""
        slots = [(n, slot) for n, slot in sorted(self._clients.slots.items()) if (n + 1) * SLOT_S <= self._plan.end_s]
        pairs = [(a, b) for a, b in zip(self._samples, self._samples[2:], strict=False) if b.at_s > a.at_s]
        return {
            "reads_per_s": [[n * SLOT_S, slot.get("done", 0) / SLOT_S] for n, slot in slots],
            "messages_per_s": [[b.at_s, (b.messages - a.messages) / (b.at_s - a.at_s)] for a, b in pairs],
            "questions_per_s": [[b.at_s, (b.queries - a.queries) / (b.at_s - a.at_s)] for a, b in pairs],
            "p99_ms": [[n * SLOT_S, quantile_ms(slot["latencies"], 0.99)] for n, slot in slots if slot["latencies"]],
        }


def _derive_rules() -> None:
    from timetier.actors.monitoring.status import cluster_status
    from timetier.actors.scaling.autoscaler import start_autoscaler, stop_autoscaler

    autoscaler = cluster_status(NAMESPACE)["autoscaler"]
    assert autoscaler is not None, "the number of cache nodes follows the load"
    calm = autoscaler["load"] or 0.05
    high = min(2.0 * calm, (1.0 + calm) / 2)  # on a machine that is busy with other programs twice may be impossible
    rules = ScalingRules(grow_at=high, aim=0.75 * high, shrink_at=0.8 * high, grow_after_s=3.0, shrink_after_s=10.0)
    stop_autoscaler(NAMESPACE)
    start_autoscaler(NAMESPACE, rules)


async def _measure(plan: Plan, folder: Path, *, autoscale: bool) -> dict[str, Any]:
    data = {"prefix": "fan", "owners": plan.owners, "base": 1_700_000_000_000_000, "step": 1_000_000}
    data |= {"per_owner": plan.per_owner}
    async with await connect_async(namespace=NAMESPACE) as store:
        table = store.table(TABLE)
        for batch in Dataset(**data).loads(_LOAD_ITEMS):  # type: ignore[arg-type]
            await table.put_many(batch)
        clients = Clients(plan, folder, data)
        try:
            await asyncio.to_thread(clients.wait_until_ready)
            return await Festival(plan, store, clients, autoscale=autoscale).run()
        finally:
            clients.close()


def measure(plan: Plan, *, autoscale: bool = False) -> dict[str, Any]:
    """Run one festival in a temporary folder; see the module."""
    config = load_config(None)
    if autoscale:
        cache = config.cache.model_copy(update={"nodes": CacheRange(min=1, max=MOST_NODES)})
        config = config.model_copy(update={"cache": cache})
    with running_cluster(config, namespace=NAMESPACE, num_cpus=2, timeout_s=_START_S) as folder:
        return asyncio.run(_measure(plan, folder, autoscale=autoscale))


@click.command()
@click.option("--quick", is_flag=True, help="A smoke test: a few seconds at a low rate.")
@click.option("--autoscale", is_flag=True, help="Let the cluster add and remove cache nodes by load.")
@click.option(
    "--rate",
    type=float,
    default=1_000.0,
    show_default=True,
    help="Reads per second in the calm phase, over all clients.",
)
@click.option("--clients", type=int, default=2, show_default=True, help="Client processes.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for choosing the owners that are read.")
@output_options(plot=True)
def main(output: Output, quick: bool, autoscale: bool, rate: float, clients: int, seed: int) -> None:
    """Raise the reads fivefold and add a cache node in the middle."""
    if quick and autoscale:
        raise click.UsageError("--autoscale takes minutes, so it has no --quick")
    plan = QUICK if quick else replace(AUTOSCALED if autoscale else Plan(), rate=rate, clients=clients, seed=seed)
    output.run("festival", lambda: measure(plan, autoscale=autoscale), text, draw)
