"""How a running sink affects the latency of hot reads.

A cluster of processes holds old timelines, which have sunk, and hot ones, on which one client runs the mix of
`harness/hot_mix.py`. Quiet phases take turns with those in which a sink moves rows of other timelines. The sink runs at
the lowest priority, since it stands for a program on another machine; the nodes' work for it runs at their priority.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config
from timetier.jobs.bench.report import spread

from ..harness.command import Report, progress
from ..harness.hot_mix import (
    FIRST_US,
    FULL,
    QUICK,
    STEP_US,
    WINDOW_US,
    HotMix,
    Latencies,
    Size,
    load,
    load_hot,
    owner_names,
    sink_before,
)
from ..harness.nodes import NodeProcesses, open_store
from ..harness.processes import ROOT
from ..harness.sink_runs import until_evicted, until_it_answers

QUIET, SINK = "quiet", "sink"
TURNS = 5


def config_in(folder: Path) -> Config:
    """Return a configuration with one group of each tier, and few buckets, so that blocks are large."""
    table = {"timestamp_unit": "us", "cold_after": "30d", "window": "30d"}
    cache = {"block_cache_mb": 16}
    return Config.from_json(
        json.dumps({"buckets": 64, "data_dir": str(folder), "cache": cache, "default_table": table})
    )


async def prepare(store: AsyncStore, size: Size, rng: random.Random) -> int:
    """Load everything and sink what is old; return the number of rows that sank."""
    await until_it_answers(store, "hot")
    await load(store.table("old"), owner_names("old", size.old), FIRST_US, size.per_old, rng)
    await load(store.table("sinking"), owner_names("s", size.sinking), FIRST_US, size.slice_items * size.slices, rng)
    await load_hot(store, size, rng)
    rows = 0
    while rows < size.old * size.per_old:  # a replica may not have the last writes yet
        rows += await sink_before(store, "old", FIRST_US + 10 * WINDOW_US, f"prepare-{rows}")
    return rows


class Sinking:
    """Runs of the sink, each of which moves the next slice of a table."""

    def __init__(self, store: AsyncStore, size: Size) -> None:
        self._store = store
        self._size = size
        self._runs = 0

    async def until(self, is_over: Callable[[], bool]) -> int:
        rows = 0
        while not is_over() and self._runs < self._size.slices:
            self._runs += 1
            before = FIRST_US + self._runs * self._size.slice_items * STEP_US
            rows += await sink_before(self._store, "sinking", before, f"beside-{self._runs}")
        return rows


async def _run_sink_process(folder: Path, size: Size) -> None:
    """Run the sink between each pair of input lines, and print how much was done."""
    os.nice(19)
    store = open_store(folder, config_in(folder))
    sinking = Sinking(store, size)
    over = asyncio.Event()
    loop = asyncio.get_running_loop()
    work: Awaitable[int] | None = None
    while await loop.run_in_executor(None, sys.stdin.readline):
        if work is None:
            over.clear()
            work = asyncio.create_task(sinking.until(over.is_set))
        else:
            over.set()
            print(await work, flush=True)
            work = None
    await store.close()


class SinkProcess:
    """The process of the sink, as controlled by the benchmark."""

    def __init__(self, folder: Path, *, quick: bool) -> None:
        command = [sys.executable, "-m", "benchmarks.cold.beside", str(folder), *(["--quick"] if quick else [])]
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            text=True,
        )

    @asynccontextmanager
    async def at_work(self, done: list[int]) -> AsyncIterator[None]:
        """Have the process work while the body runs; then append the amount done to `done`."""
        self._toggle()
        yield
        self._toggle()
        assert self._process.stdout is not None
        line = await asyncio.to_thread(self._process.stdout.readline)
        if not line:
            raise RuntimeError(f"the sink ended with status {self._process.wait()}")
        done.append(int(line))

    def _toggle(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()

    def end(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


async def measure(folder: Path, turns: int, *, quick: bool) -> dict[str, Any]:
    """Run both phases in turns; return the figures, ready for JSON."""
    config, size = config_in(folder), QUICK if quick else FULL
    found: dict[str, list[Latencies]] = {QUIET: [], SINK: []}
    sunk: list[int] = []
    with NodeProcesses(folder, config):
        store = open_store(folder, config)
        progress("loading and sinking")
        rows = await prepare(store, size, random.Random(1))
        mix = HotMix(store.table("hot"), size, 2)
        await until_evicted(store)
        await mix.run(size.phase_s / 2)
        sink = SinkProcess(folder, quick=quick)
        try:
            for turn in range(turns):
                progress(f"turn {turn + 1} of {turns}")
                found[QUIET].append(await mix.run(size.phase_s))
                async with sink.at_work(sunk):
                    found[SINK].append(await mix.run(size.phase_s))
                await until_evicted(store)
        finally:
            sink.end()
        await store.close()
    return _report(size, rows, found, {SINK: sunk})


def _report(size: Size, rows: int, found: dict[str, list[Latencies]], done: dict[str, list[int]]) -> dict[str, Any]:
    phases: dict[str, Any] = {}
    quiet = {name: [one.at(share) for one in found[QUIET]] for name, share in (("p50", 0.5), ("p99", 0.99))}
    for phase, latencies in found.items():
        figures: dict[str, Any] = {
            "reads": sum(len(one.reads) for one in latencies),
            "failed": sum(one.failed for one in latencies),
        }
        for name, share in (("p50", 0.5), ("p99", 0.99)):
            each = [one.at(share) for one in latencies]
            figures[f"{name}_ms"] = spread([1e3 * value for value in each], 3)
            ratios = [value / base for value, base in zip(each, quiet[name], strict=True)]
            figures[f"{name}_ratio"] = spread(ratios, 3)
        if phase in done:
            figures["per_s"] = round(statistics.median(done[phase]) / size.phase_s)
        phases[phase] = figures
    return {"rate_per_s": size.rate_per_s, "turns": len(found[QUIET]), "sunk_rows": rows, "phases": phases}


def text(report: Report) -> str:
    """Format the report."""
    lines = [
        f"hot mix at {report['rate_per_s']:g} a second, {report['turns']} turns, {report['sunk_rows']} cold rows",
        f"{'beside':9} {'p50 ms':>8} {'p99 ms':>8} {'(min-max)':>16} {'p99 to quiet':>13} {'(min-max)':>14} done/s",
    ]
    for phase, figures in report["phases"].items():
        p99, ratio = figures["p99_ms"], figures["p99_ratio"]
        lines.append(
            f"{phase:9} {figures['p50_ms']['median']:8.2f} {p99['median']:8.2f} "
            f"{p99['min']:7.2f} -{p99['max']:7.2f} {ratio['median']:13.2f} {ratio['min']:6.2f} -{ratio['max']:6.2f}"
            f" {figures.get('per_s', '')}"
        )
        if figures["failed"]:
            lines.append(f"          {figures['failed']} of {figures['reads']} failed")
    return "\n".join(lines)


if __name__ == "__main__":
    asyncio.run(_run_sink_process(Path(sys.argv[1]), QUICK if "--quick" in sys.argv else FULL))
