"""Measures what it costs to add storage groups to a cluster that serves: from one to two, then to four.

    python -m benchmarks.growth [--json] [--quick] [--items N] [--rate MB/S]

A cluster in a Ray of its own in a temporary folder is filled, and grows as `timetier scale` does it. All the time
some callers read the newest items of hot timelines, and others write to any timeline; each pauses between two calls, so
the load is constant. The phases of a step: the new nodes start, the buckets move, the old nodes delete what has moved,
all are at rest.

`moved / least`: buckets that have changed groups, compared with the fewest that give each group its share. MB are the
keys and values of the items in those buckets. `read p99 / at rest`: p99 of reads while buckets move, compared with that
of the reads at rest before and after the step.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import click
import numpy as np
import numpy.typing as npt
from timetier.actors.client.connection import ClusterStore, connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.config.model import Config, load_config
from timetier.cluster.keys import buckets_of, timeline_key
from timetier.cluster.placement.routing import Routing
from timetier.jobs.bench.data import Dataset

from .harness.command import Output, output_options
from .harness.histogram import latency_class, quantile_ms

NAMESPACE = "timetier-growth"
TABLE = "bench"
BASE, STEP = 1_700_000_000_000_000, 1_000_000
KEY_BYTES = 16  # of an item, without the name of its owner
_START_S = 600.0
_MOVE_S = 3_600.0
_LOAD_ITEMS = 5_000
_HOT = 1_000  # timelines
_PAGE = 20
_ERRORS = 5
_POLL_S = 0.05
_DELETED_S = 5.0  # deletion has ended if no row was deleted for this long; polling more often would delay reads
_DELETE_S = 600.0


@dataclass(frozen=True, slots=True)
class Plan:
    """What a run does.

    `pause_s`: of a caller between two calls. `rest_s`: length of the phases in which no bucket moves. `mb_per_s`:
    limit of copying, 0 for none.
    """

    items: int = 200_000
    steps: tuple[int, ...] = (2, 4)
    buckets: int = 131_072
    readers: int = 4
    writers: int = 2
    pause_s: float = 0.05
    rest_s: float = 30.0
    mb_per_s: float = 0.0


@dataclass(slots=True)
class Phase:
    """The calls that began in one phase."""

    name: str
    reads: Counter[int] = field(default_factory=Counter)
    writes: Counter[int] = field(default_factory=Counter)
    failed: int = 0
    longest_s: float = 0.0

    def report(self) -> dict[str, Any]:
        return {
            "phase": self.name,
            "reads": self.reads.total(),
            "read_p50_ms": round(quantile_ms(self.reads, 0.5), 2),
            "read_p99_ms": round(quantile_ms(self.reads, 0.99), 2),
            "writes": self.writes.total(),
            "write_p50_ms": round(quantile_ms(self.writes, 0.5), 2),
            "write_p99_ms": round(quantile_ms(self.writes, 0.99), 2),
            "longest_ms": round(1e3 * self.longest_s, 1),
            "failed": self.failed,
        }


def least_moves(before: npt.NDArray[np.uint16], after: npt.NDArray[np.uint16]) -> int:
    """Return how many buckets have to change groups at least, so that each group gets as many as it has after."""
    groups = int(max(before.max(), after.max())) + 1
    gained = np.bincount(after, minlength=groups) - np.bincount(before, minlength=groups)
    return int(gained[gained > 0].sum())


def owners_in(routing: Routing) -> npt.NDArray[np.uint16]:
    """Return the storage group of every bucket."""
    owners = np.zeros(routing.topology.buckets, dtype=np.uint16)
    for group in range(routing.topology.storage_groups):
        owners[routing.buckets_of_storage_group(group)] = group
    return owners


class GrowthRun:
    """One run: the load, and the steps."""

    def __init__(self, plan: Plan, store: ClusterStore, data: Dataset) -> None:
        self._plan = plan
        self._store = store
        self._table = store.table(TABLE)
        self._data = data
        self._errors: Counter[str] = Counter()
        self._phases: list[Phase] = []
        self._ended = False

    async def run(self) -> dict[str, Any]:
        """Return the report."""
        await self._warm_up()
        before = self._enter("1 group")
        callers = [self._keep_calling(self._read, writes=False, seed=n) for n in range(self._plan.readers)]
        callers += [self._keep_calling(self._write, writes=True, seed=100 + n) for n in range(self._plan.writers)]
        load = asyncio.gather(*callers)
        await asyncio.sleep(self._plan.rest_s)
        steps = []
        present = 1
        for groups in self._plan.steps:
            steps.append(await self._step(present, groups))
            present = groups
            moving = self._phases[-1]
            self._enter(f"{groups} delete")
            await self._until_deleted()
            after = self._enter(f"{groups} groups")
            await asyncio.sleep(self._plan.rest_s)
            quiet_ms = quantile_ms(before.reads + after.reads, 0.99)
            steps[-1]["read_p99_to_rest"] = round(quantile_ms(moving.reads, 0.99) / quiet_ms, 2) if quiet_ms else 0.0
            before = after
        self._ended = True
        await load
        return {
            "items": len(self._data),
            "steps": steps,
            "phases": [phase.report() for phase in self._phases],
            "failed": sum(phase.failed for phase in self._phases),
            "longest_ms": round(1e3 * max(phase.longest_s for phase in self._phases), 1),
            "errors": dict(self._errors.most_common(_ERRORS)),
        }

    async def _warm_up(self) -> None:
        """Fill the cache, and let the nodes finish the work that loading left: it would slow the phase at rest."""
        await self._table.timelines(self._data.names[:_HOT], limit=_PAGE)
        await asyncio.sleep(self._plan.rest_s / 3)

    def _enter(self, phase: str) -> Phase:
        self._phases.append(Phase(phase))
        return self._phases[-1]

    async def _step(self, present: int, groups: int) -> dict[str, Any]:
        from timetier.actors.control.scale import scale_storage

        loop = asyncio.get_running_loop()
        served: list[float] = []

        def on_progress(ready: int, total: int, what: str) -> None:
            if ready == total:
                served.append(time.monotonic())
                loop.call_soon_threadsafe(self._enter, f"{present} -> {groups}")

        before = owners_in(self._store.view.routing)
        self._enter(f"{groups} start")
        began_s = time.monotonic()
        rate = self._plan.mb_per_s
        await asyncio.to_thread(
            scale_storage, NAMESPACE, groups=groups, mb_per_s=rate, timeout_s=_START_S, progress=on_progress
        )
        deadline = time.monotonic() + _MOVE_S
        while not self._is_done(groups):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the buckets did not move within {_MOVE_S:.0f} s")
            await asyncio.sleep(_POLL_S)
        seconds = time.monotonic() - served[0]
        after = owners_in(self._store.view.routing)
        moved = before != after
        megabytes = self._bytes_in(moved) / 1e6
        return {
            "from_groups": present,
            "storage_groups": groups,
            "nodes_started_in_s": round(served[0] - began_s, 1),
            "seconds": round(seconds, 1),
            "buckets": int(moved.sum()),
            "buckets_per_s": round(int(moved.sum()) / seconds),
            "mb": round(megabytes, 1),
            "mb_per_s": round(megabytes / seconds, 2),
            "moved_to_least": round(int(moved.sum()) / least_moves(before, after), 4),
        }

    async def _until_deleted(self) -> None:
        """Wait until no node deletes rows of buckets that have moved."""
        deadline = time.monotonic() + _DELETE_S
        before = -1
        while time.monotonic() < deadline:
            nodes = (await self._store.status())["nodes"].values()
            deleted = sum(node.get("figures", {}).get("remains_deleted", 0) for node in nodes)
            if deleted == before:
                return
            before = deleted
            await asyncio.sleep(_DELETED_S)

    def _is_done(self, groups: int) -> bool:
        growth = self._store.view.routing.topology.growth
        return growth is not None and growth.done and growth.high == groups

    def _bytes_in(self, buckets: npt.NDArray[np.bool_]) -> int:
        """Return the size of the loaded items in some buckets."""
        names = self._data.names
        keys = [timeline_key(TABLE.encode(), name.encode(), len(buckets)) for name in names]
        per_owner = self._data.per_owner * (self._data.value_bytes + KEY_BYTES + len(names[0]))
        return int(buckets[buckets_of(keys)].sum()) * per_owner

    # ------------------------------------------------------------ load

    async def _keep_calling(
        self, call: Callable[[random.Random], Awaitable[object]], *, writes: bool, seed: int
    ) -> None:
        """Make calls of one kind until the end."""
        rng = random.Random(seed)
        while not self._ended:
            phase, began_s = self._phases[-1], time.monotonic()
            try:
                await call(rng)
            except Exception as error:  # of any kind: it is counted, and the load goes on
                phase.failed += 1
                self._errors[f"{type(error).__name__}: {error}"] += 1
            took_s = time.monotonic() - began_s
            (phase.writes if writes else phase.reads)[latency_class(took_s)] += 1
            phase.longest_s = max(phase.longest_s, took_s)
            await asyncio.sleep(self._plan.pause_s)

    async def _read(self, rng: random.Random) -> None:
        name = self._data.names[rng.randrange(min(_HOT, self._data.owners))]
        page = await self._table.timeline(name, limit=_PAGE)
        if len(page.items) < min(_PAGE, self._data.per_owner):
            raise LookupError("items are missing")

    async def _write(self, rng: random.Random) -> None:
        name = rng.choice(self._data.names)
        at = BASE + STEP * self._data.per_owner + rng.randrange(STEP * 1_000)
        await self._table.put(name, at, self._data.value(name, at))


async def _measure(plan: Plan) -> dict[str, Any]:
    per_owner = 25
    data = Dataset("own", max(1, plan.items // per_owner), BASE, STEP, per_owner)
    async with await connect_async(namespace=NAMESPACE) as store:
        table = store.table(TABLE)
        for batch in data.loads(_LOAD_ITEMS):
            await table.put_many(batch)
        return await GrowthRun(plan, store, data).run()


def _config(plan: Plan) -> Config:
    """Return the embedded default with one cold node, since the cold tier takes no part."""
    config = load_config(None)
    cold = config.cold.model_copy(update={"replicas": 1})
    return config.model_copy(update={"buckets": plan.buckets, "cold": cold})


def measure(plan: Plan) -> dict[str, Any]:
    """Run one cluster in a temporary folder; see the module."""
    with running_cluster(_config(plan), namespace=NAMESPACE, num_cpus=2, timeout_s=_START_S):
        return asyncio.run(_measure(plan))


def text(report: dict[str, Any]) -> str:
    """Format the report as two tables."""
    steps = ["seconds", "mb", "mb_per_s", "buckets", "moved_to_least", "read_p99_to_rest", "nodes_started_in_s"]
    headings = ["seconds", "MB", "MB/s", "buckets", "moved / least", "read p99 / at rest", "start of nodes, s"]
    lines = [" ".join([f"{'groups':<10}", *(f"{name:>18}" for name in headings)])]
    for step in report["steps"]:
        name = f"{step['from_groups']} -> {step['storage_groups']}"
        lines.append(" ".join([f"{name:<10}", *(f"{step[column]:>18,}" for column in steps)]))
    columns = [name for name in report["phases"][0] if name != "phase"]
    lines += ["", " ".join([f"{'phase':<10}", *(f"{name.replace('_', ' '):>12}" for name in columns)])]
    for phase in report["phases"]:
        lines.append(" ".join([f"{phase['phase']:<10}", *(f"{phase[column]:>12,}" for column in columns)]))
    lines += ["", f"{report['failed']} failed calls; the longest call took {report['longest_ms']:,} ms"]
    return "\n".join([*lines, *(f"{count}x {error}" for error, count in report["errors"].items())])


@click.command()
@click.option("--quick", is_flag=True, help="A smoke test: few items and buckets, one step.")
@click.option("--items", type=click.IntRange(25), default=Plan().items, show_default=True, help="Items to load.")
@click.option("--rate", default=0.0, metavar="MB/S", help="Limit of copying, as `timetier scale --rate`.")
@output_options()
def main(output: Output, quick: bool, items: int, rate: float) -> None:
    """Grow a cluster from one to two and to four storage groups while it serves."""
    plan = Plan(5_000, (2,), 1_024, rest_s=1.0) if quick else Plan(items, mb_per_s=rate)
    output.run("growth", lambda: measure(plan), text)


if __name__ == "__main__":
    main()
