"""Measures whether background work keeps up, and what it costs readers.

    python -m benchmarks.background [--json] [--quick] [--owners N] [--items N]

A cluster with the default configuration, but 1,024 buckets, runs in a Ray of its own. Tables are written as
applications write them, one item an entry, in calls of 1,000 items, four at a time. One after the other:

1. a table with half of the owners is written;
2. on the idle cluster a wiped replica rejoins, and buckets move from one storage group to two;
3. beside the mix of `harness/hot_mix.py` they move back;
4. beside the hot mix the table sinks, until the storage nodes have deleted its rows;
5. a table with all owners is written, which gives the rate of writes, and sinks on the idle cluster.

Rates are in items a second. They count neither the start of a process nor the copies of an item. p99 beside some work
is compared with that of a quiet phase before it, in which the same nodes run.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from timetier.actors.client.connection import connect_async
from timetier.actors.runtime.ray_session import connect_ray
from timetier.actors.temporary import running_cluster
from timetier.cluster.config.model import Config, load_config
from timetier.cluster.connection.cluster_store import ClusterStore

from .harness import hot_mix
from .harness.command import Output, Report, output_options, progress
from .harness.hot_mix import FIRST_US, STEP_US, WINDOW_US, HotMix, Latencies, sink_before
from .harness.processes import ROOT
from .harness.rejoins import POLL_S, WAIT_S, node_statuses, rejoin, until

NAMESPACE = "timetier-background"
VALUE_BYTES = 100
_CALL_ITEMS, _CALLS_AT_ONCE = 1_000, 4
_PART_S = 0.5  # of the hot mix, which goes on until some work has ended
_SINK_NICENESS = 10  # that of the real sink job


class BackgroundRun:
    """One run. `owners`, `items`: timelines of the larger table, and items of each. `quiet_s`: of a quiet phase."""

    def __init__(self, store: ClusterStore, folder: Path, owners: int, items: int, quiet_s: float) -> None:
        self._store = store
        self._folder = folder
        self._owners = [f"owner-{number}" for number in range(owners)]
        self._items = items
        self._quiet_s = quiet_s
        self._size = replace(hot_mix.FULL, per_hot=20)
        self._mix = HotMix(store.table("hot"), self._size, 2)

    async def report(self) -> dict[str, Any]:
        """Do everything, and return the figures."""
        half = self._owners[: len(self._owners) // 2]
        rows = len(half) * self._items
        await self._write("first", half)
        await hot_mix.load_hot(self._store, self._size, random.Random(1))
        stored = rows + self._size.hot * self._size.per_hot
        progress("a wiped replica rejoins")
        rates = {"rejoin": stored / await rejoin(self._store, self._folder), "move": stored / 2 / await self._move(2)}
        await self._until_constant("remains_deleted")
        quiet = await self._quiet()
        moving, seconds = await self._beside(self._move(1))
        rates["move_beside_reads"] = stored / 2 / seconds
        reads = {"move": _compared(moving, quiet)}
        sink = await self._start_sink_process("first", rows)
        quiet = await self._quiet()

        async def sink_and_evict() -> float:
            seconds = await sink()
            await self._until_constant("rows_evicted")
            return seconds

        sinking, seconds = await self._beside(sink_and_evict())
        rates["sink_beside_reads"] = rows / seconds
        reads["sink"] = _compared(sinking, quiet)
        rows = len(self._owners) * self._items
        rates["writes"] = rows / await self._write("second", self._owners)
        rates["sink"] = rows / await (await self._start_sink_process("second", rows))()
        return {
            "items": rows,
            "items_per_s": {name: round(rate) for name, rate in rates.items()},
            "reads": reads,
            "sink_to_writes": _ratio(rates["sink"], rates["writes"]),
            "move_to_rejoin": _ratio(rates["move"], rates["rejoin"]),
            "p99_to_quiet": max(figures["p99_to_quiet"] for figures in reads.values()),
        }

    # ------------------------------------------------------------ the work; each returns its seconds

    async def _write(self, table: str, owners: list[str]) -> float:
        progress(f"table {table} is written")
        rng = random.Random(1)
        words = [rng.randbytes(3).hex().encode() for _ in range(2_000)]
        values = [b" ".join(rng.choices(words, k=15))[:VALUE_BYTES] for _ in range(10_007)]
        calls = (
            (FIRST_US + at * STEP_US, owners[first : first + _CALL_ITEMS])
            for at in range(self._items)
            for first in range(0, len(owners), _CALL_ITEMS)
        )

        async def caller() -> None:
            for timestamp, some in calls:
                items = zip(some, rng.choices(values, k=len(some)), strict=True)
                await self._store.table(table).put_many([(owner, timestamp, value) for owner, value in items])

        began_s = time.monotonic()
        await asyncio.gather(*(caller() for _ in range(_CALLS_AT_ONCE)))
        return time.monotonic() - began_s

    async def _move(self, groups: int) -> float:
        from timetier.actors.control.scale import scale_storage

        progress(f"buckets move to {groups} storage group(s)")
        await asyncio.to_thread(scale_storage, NAMESPACE, groups=groups, timeout_s=WAIT_S)
        began_s = time.monotonic()

        async def is_done() -> bool:
            growth = self._store.view.routing.topology.growth
            return growth is not None and growth.done and growth.goal == groups

        await until(is_done)
        return time.monotonic() - began_s

    async def _start_sink_process(self, table: str, rows: int) -> Callable[[], Awaitable[float]]:
        """Start a process that can sink a table, and return a function that runs the sink."""
        command = [sys.executable, "-m", "benchmarks.background", "--sink", table, "--folder", str(self._folder)]
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, cwd=ROOT)
        assert process.stdout is not None
        await process.stdout.readline()

        async def sink() -> float:
            progress(f"table {table} sinks")
            output, _ = await process.communicate(b"\n")
            if process.returncode:
                raise RuntimeError(f"the sink ended with status {process.returncode}")
            sunk, seconds = json.loads(output.splitlines()[-1])
            if sunk != rows:
                raise RuntimeError(f"{sunk} of {rows} rows have sunk")
            return float(seconds)

        return sink

    # ------------------------------------------------------------ reads, and waiting

    async def _quiet(self) -> Latencies:
        await self._mix.run(self._quiet_s / 4)  # fills the cache
        return await self._mix.run(self._quiet_s)

    async def _beside(self, work: Awaitable[float]) -> tuple[Latencies, float]:
        """Run the hot mix until some work has ended."""
        task, found = asyncio.ensure_future(work), Latencies()
        while not task.done():
            part = await self._mix.run(_PART_S)
            found.reads += part.reads
            found.failed += part.failed
        return found, task.result()

    async def _until_constant(self, counter: str) -> None:
        """Wait until a counter of the storage nodes stops rising. Polls rarely, since a status delays reads."""
        counts = [-1]

        async def is_constant() -> bool:
            nodes = await node_statuses(self._store)
            counts.append(sum(node.get("figures", {}).get(counter, 0) for node in nodes.values()))
            return counts[-1] == counts[-2]

        await until(is_constant, 20 * POLL_S)


def _ratio(one: float, other: float) -> float:
    """Return three significant digits: in a small run, fixed waits make some ratios tiny."""
    return float(f"{one / other:.3g}")


def _compared(found: Latencies, quiet: Latencies) -> dict[str, Any]:
    return {
        "reads": len(found.reads),
        "failed": found.failed,
        "p50_ms": round(1e3 * found.at(0.5), 2),
        "p99_ms": round(1e3 * found.at(0.99), 2),
        "quiet_p50_ms": round(1e3 * quiet.at(0.5), 2),
        "quiet_p99_ms": round(1e3 * quiet.at(0.99), 2),
        "p99_to_quiet": _ratio(found.at(0.99), quiet.at(0.99)),
    }


async def _sink(table: str) -> None:
    """Print a line when connected, sink a table after a line of input, and print its rows and the seconds."""
    async with await connect_async(namespace=NAMESPACE) as store:
        os.nice(_SINK_NICENESS)
        print(flush=True)
        if await asyncio.to_thread(sys.stdin.readline):
            began_s = time.monotonic()
            rows = await sink_before(store, table, FIRST_US + 10 * WINDOW_US, f"sink-{table}")
            print(json.dumps([rows, time.monotonic() - began_s]), flush=True)


async def _measure(folder: Path, owners: int, items: int, quiet_s: float) -> dict[str, Any]:
    async with await connect_async(namespace=NAMESPACE) as store:
        return await BackgroundRun(store, folder, owners, items, quiet_s).report()


def _config(*, quick: bool) -> Config:
    config = load_config(None)
    cold = config.cold.model_copy(update={"replicas": 1}) if quick else config.cold
    return config.model_copy(update={"buckets": 128 if quick else 1_024, "cold": cold})


def text(report: dict[str, Any]) -> str:
    """Format the report."""
    lines = [f"{report['items']:,} items in the larger table; items a second:"]
    lines += [f"  {name.replace('_', ' '):<18} {rate:>9,}" for name, rate in report["items_per_s"].items()]
    for name, found in report["reads"].items():
        lines.append(
            f"{found['reads']:,} reads beside the {name}, {found['failed']} failed: p50 {found['p50_ms']} ms, p99 "
            f"{found['p99_ms']} ms; quiet {found['quiet_p50_ms']} and {found['quiet_p99_ms']} ms; "
            f"p99 is {found['p99_to_quiet']} times the quiet one"
        )
    lines.append(f"the sink is {report['sink_to_writes']} times as fast as the writes")
    lines.append(f"a move is {report['move_to_rejoin']} times as fast as a rejoin")
    return "\n".join(lines)


@click.command()
@click.option("--quick", is_flag=True, help="A smoke test: few items and buckets, one cold node.")
@click.option(
    "--owners", type=click.IntRange(2), default=10_000, show_default=True, help="Timelines of the larger table."
)
@click.option("--items", type=click.IntRange(1, 10_000), default=50, show_default=True, help="Items of each timeline.")
@click.option("--sink", "table", hidden=True)
@click.option("--folder", type=click.Path(path_type=Path), hidden=True)
@output_options()
def main(output: Output, quick: bool, owners: int, items: int, table: str | None, folder: Path | None) -> None:
    """Compare the sink with writes, moves with a rejoin, and hot reads beside both with quiet ones."""
    if table is not None and folder is not None:
        connect_ray(data_dir=folder)
        asyncio.run(_sink(table))
        return
    size = (200, 5, 0.5) if quick else (owners, items, 10.0)

    def measure() -> Report:
        with running_cluster(_config(quick=quick), namespace=NAMESPACE, num_cpus=2, timeout_s=WAIT_S) as home:
            return asyncio.run(_measure(home, *size))

    output.run("background", measure, text)


if __name__ == "__main__":
    main()
