"""Measures how a scan of cold data and a running sink affect the latency of hot reads.

    python -m benchmarks.beside [--json] [--quick]
    python -m benchmarks.beside --dashboard

A cluster of processes holds old timelines, which have sunk, and hot ones. One client runs the hot mix at a
fixed, modest rate: Zipf owners, newest items first, a hundred reads per write. Latency counts from the moment when the
read was due, so that time spent waiting for other reads is included. Three kinds of phases take turns: nothing else
runs; another process reads old timelines page by page as fast as it can; a sink moves rows of other timelines to the
cold tier. The figures are medians over the turns, with minimum and maximum, and the ratios to the quiet phases.

The scanner and the sink run at the lowest priority, since they stand for programs on other machines; the nodes' work
for them runs at the nodes' priority.

With `--dashboard` the cluster runs in Ray, and there are two kinds of phases: without the dashboard, and with its actor
and five pages that are open in browsers, each of which is read every ten seconds.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import aiohttp
import click
import numpy as np
from timetier.actors.temporary import running_cluster
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.client.table import AsyncTable
from timetier.cluster.config.model import Config, SinkConfig
from timetier.cluster.errors import TimeTierError
from timetier.cluster.sink.settings import settings_of
from timetier.jobs.bench.report import spread

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.nodes import NodeProcesses, open_store
from .harness.processes import ROOT
from .harness.sink_runs import run_sink, until_evicted, until_it_answers

QUIET, SCAN, SINK, DASHBOARD, TABS = "quiet", "scan", "sink", "dashboard", "tabs"
PHASES = (QUIET, SCAN, SINK)
OPEN_PAGES = ("", "tiers", "activity", "jobs", "nodes")
READ_EVERY_S = 10.0  # as `refresh.js` does
NAMESPACE = "beside"
_START_S = 600.0
_SETTLE_S = 5.0  # after an actor was started or ended
WINDOW_US = 30 * 86_400 * 1_000_000
FIRST_US = 20 * 12 * WINDOW_US  # of old items
STEP_US = 60_000_000
VALUE_BYTES = 200
PAGE = 20
SCAN_PAGE = 500
_ZIPF = 1.1


@dataclass(frozen=True)
class Size:
    """Amount of data, and durations.

    `per_old`, `per_hot`: items of each timeline. `slice_items`: items of each timeline of the sink's table that one run
    moves.
    """

    old: int
    per_old: int
    hot: int
    per_hot: int
    sinking: int
    slice_items: int
    slices: int
    phase_s: float
    rate_per_s: float


FULL = Size(600, 400, 400, 60, 300, 40, 16, 6.0, 250.0)
QUICK = Size(100, 200, 60, 40, 60, 20, 8, 2.0, 100.0)
TURNS = 5


def config_in(folder: Path) -> Config:
    """Return a configuration with one group of each tier, and few buckets, so that blocks are large."""
    table = {"timestamp_unit": "us", "cold_after": "30d", "window": "30d"}
    cache = {"block_cache_mb": 16}
    return Config.from_json(
        json.dumps({"buckets": 64, "data_dir": str(folder), "cache": cache, "default_table": table})
    )


# ---------------------------------------------------------------- data


async def load(table: AsyncTable, owners: list[str], start_us: int, items: int, rng: random.Random) -> None:
    """Write items for each owner, a minute apart from `start_us` on."""
    words = [rng.randbytes(3).hex().encode() for _ in range(2_000)]
    for first in range(0, items, 20):
        stamps = [start_us + at * STEP_US for at in range(first, min(first + 20, items))]
        chunks = [owners[at : at + 100] for at in range(0, len(owners), 100)]
        for some in [chunks[at : at + 4] for at in range(0, len(chunks), 4)]:
            await asyncio.gather(
                *[
                    table.put_many(
                        [(o, t, b" ".join(rng.choices(words, k=30))[:VALUE_BYTES]) for o in chunk for t in stamps]
                    )
                    for chunk in some
                ]
            )


async def load_hot(store: AsyncStore, size: Size, rng: random.Random) -> None:
    """Write the timelines that `HotMix` reads."""
    await load(store.table("hot"), _names("hot", size.hot), _hot_start(), size.per_hot, rng)


async def sink_before(store: AsyncStore, table: str, before_us: int, run: str) -> int:
    """Sink a table's items older than `before_us`; return the number of rows."""
    report = await run_sink(store, table, before=before_us, settings=settings_of(SinkConfig()), run=run)
    return report.rows


async def prepare(store: AsyncStore, size: Size, rng: random.Random) -> int:
    """Load everything and sink what is old; return the number of rows that sank."""
    await until_it_answers(store, "hot")
    await load(store.table("old"), _names("old", size.old), FIRST_US, size.per_old, rng)
    await load(store.table("sinking"), _names("s", size.sinking), FIRST_US, size.slice_items * size.slices, rng)
    await load_hot(store, size, rng)
    rows = 0
    while rows < size.old * size.per_old:  # a replica may not have the last writes yet
        rows += await sink_before(store, "old", FIRST_US + 10 * WINDOW_US, f"prepare-{rows}")
    return rows


def _names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}-{number}" for number in range(count)]


def _hot_start() -> int:
    """Return the start of the hot items, the same in all processes: they are far younger than items that sink."""
    return FIRST_US + 100 * WINDOW_US


# ---------------------------------------------------------------- the hot mix


@dataclass
class Latencies:
    """Latencies of reads in seconds, and the number of failures."""

    reads: list[float] = field(default_factory=list)
    failed: int = 0

    def at(self, share: float) -> float:
        ordered = sorted(self.reads)
        return ordered[min(int(len(ordered) * share), len(ordered) - 1)]


class HotMix:
    """Single reads and newest pages of hot timelines, and a few writes, at a fixed rate."""

    def __init__(self, table: AsyncTable, size: Size, seed: int) -> None:
        self._table = table
        self._size = size
        self._rng = np.random.default_rng(seed)
        self._owners = _names("hot", size.hot)
        weights = 1.0 / np.arange(1, size.hot + 1) ** _ZIPF
        self._shares = weights / weights.sum()

    async def run(self, seconds: float) -> Latencies:
        """Run one phase."""
        found = Latencies()
        count = int(seconds * self._size.rate_per_s)
        due = np.cumsum(self._rng.exponential(1 / self._size.rate_per_s, count))
        owners = self._rng.choice(self._size.hot, count, p=self._shares)
        ages = np.minimum(self._rng.geometric(0.1, count), self._size.per_hot)
        kinds = self._rng.random(count)
        start = time.perf_counter()
        tasks = []
        for at, owner, age, kind in zip(due.tolist(), owners.tolist(), ages.tolist(), kinds.tolist(), strict=True):
            pause_s = start + at - time.perf_counter()
            if pause_s > 0:
                await asyncio.sleep(pause_s)
            tasks.append(asyncio.create_task(self._one(self._owners[owner], age, kind, start + at, found)))
        await asyncio.gather(*tasks)
        return found

    async def _one(self, owner: str, age: int, kind: float, due: float, found: Latencies) -> None:
        timestamp = _hot_start() + (self._size.per_hot - age) * STEP_US
        try:
            if kind < 0.01:
                await self._table.put(owner, timestamp, bytes(VALUE_BYTES))
                return
            if kind < 0.5:
                await self._table.timeline(owner, limit=PAGE)
            else:
                await self._table.get(owner, timestamp)
        except TimeTierError:
            found.failed += 1
        found.reads.append(time.perf_counter() - due)


# ---------------------------------------------------------------- concurrent work


async def scan_until(store: AsyncStore, size: Size, is_over: Callable[[], bool], rng: random.Random) -> int:
    """Read old timelines from their newest to their oldest item; return the number of items."""
    table = store.table("old")
    items = 0
    while True:
        before: str | None = None
        owner = f"old-{rng.randrange(size.old)}"
        while True:
            if is_over():
                return items
            page = await table.timeline(owner, limit=SCAN_PAGE, before=before)
            items += len(page.items)
            before = page.next
            if before is None:
                break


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


async def _run_work_process(role: str, folder: Path, config: Config, size: Size) -> None:
    """Run the scanner or the sink between each pair of input lines, and print how much was done."""
    os.nice(19)
    store = open_store(folder, config)
    sinking = Sinking(store, size)
    rng = random.Random(role)
    over = asyncio.Event()
    loop = asyncio.get_running_loop()
    work: Awaitable[int] | None = None
    while await loop.run_in_executor(None, sys.stdin.readline):
        if work is None:
            over.clear()
            task = scan_until(store, size, over.is_set, rng) if role == SCAN else sinking.until(over.is_set)
            work = asyncio.create_task(task)
        else:
            over.set()
            print(await work, flush=True)
            work = None
    await store.close()


class WorkProcess:
    """The process of the scanner or the sink, as controlled by the benchmark."""

    def __init__(self, role: str, folder: Path, config: Config, *, quick: bool) -> None:
        command = [sys.executable, "-m", "benchmarks.beside", "--role", role, "--folder", str(folder)]
        command += ["--config", config.to_json(), *(["--quick"] if quick else [])]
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
            raise RuntimeError(f"the scanner or the sink ended with status {self._process.wait()}")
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


# ---------------------------------------------------------------- the dashboard


async def keep_tabs(login: str) -> None:
    """Log in, and read pages of the dashboard as open tabs of a browser do, until standard input is closed."""
    os.nice(19)
    address = login.partition("?")[0]
    async with aiohttp.ClientSession(raise_for_status=True, cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
        async with session.get(login) as first:
            await first.read()

        async def tab(number: int, page: str) -> None:
            await asyncio.sleep(number * READ_EVERY_S / len(OPEN_PAGES))
            while True:
                async with session.get(address + page) as answer:
                    await answer.read()
                await asyncio.sleep(READ_EVERY_S)

        tabs = [asyncio.create_task(tab(number, page)) for number, page in enumerate(OPEN_PAGES)]
        await asyncio.to_thread(sys.stdin.read)
        for one in tabs:
            one.cancel()
        for result in await asyncio.gather(*tabs, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


def start_tabs(address: str) -> subprocess.Popen[bytes]:
    """Run `keep_tabs` in a process."""
    command = [sys.executable, "-m", "benchmarks.beside", "--role", TABS, "--address", address]
    return subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT)


@asynccontextmanager
async def open_dashboard() -> AsyncIterator[None]:
    """Run the dashboard with its pages open in another process while the body runs."""
    import ray
    from timetier.actors.lifecycle.actor_calls import wait_until_gone
    from timetier.actors.web.dashboard import start_dashboard

    actor = start_dashboard(NAMESPACE)
    place: Any = await asyncio.to_thread(ray.get, actor.place.remote(), timeout=_START_S)
    tabs = start_tabs(place["login"])
    try:
        await asyncio.sleep(_SETTLE_S)
        yield
    finally:
        await asyncio.to_thread(tabs.communicate)
        ray.kill(actor, no_restart=True)
        await asyncio.to_thread(wait_until_gone, NAMESPACE, [DASHBOARD], time.monotonic() + _START_S)
    if tabs.returncode:
        raise RuntimeError(f"pages of the dashboard can't be read: status {tabs.returncode}")


async def measure_dashboard(size: Size, turns: int) -> dict[str, Any]:
    """Measure hot reads of the running cluster without and with the dashboard, in turns."""
    from timetier.actors.client.connection import connect_async

    found: dict[str, list[Latencies]] = {QUIET: [], DASHBOARD: []}
    async with await connect_async(namespace=NAMESPACE) as store:
        progress("loading and sinking")
        rows = await prepare(store, size, random.Random(1))
        mix = HotMix(store.table("hot"), size, 2)
        await until_evicted(store)
        await mix.run(size.phase_s / 2)
        for turn in range(turns):
            progress(f"turn {turn + 1} of {turns}")
            await asyncio.sleep(_SETTLE_S)
            found[QUIET].append(await mix.run(size.phase_s))
            async with open_dashboard():
                found[DASHBOARD].append(await mix.run(size.phase_s))
    return _report(size, rows, found, {})


# ---------------------------------------------------------------- the benchmark


async def measure(folder: Path, size: Size, turns: int, *, phases: Sequence[str] = PHASES) -> dict[str, Any]:
    """Run the phases, `QUIET` among them, in turns; return the figures, ready for JSON."""
    config = config_in(folder)
    found: dict[str, list[Latencies]] = {phase: [] for phase in phases}
    done: dict[str, list[int]] = {phase: [] for phase in phases if phase != QUIET}
    with NodeProcesses(folder, config):
        store = open_store(folder, config)
        progress("loading and sinking")
        rows = await prepare(store, size, random.Random(1))
        mix = HotMix(store.table("hot"), size, 2)
        await until_evicted(store)
        await mix.run(size.phase_s / 2)
        helpers = {role: WorkProcess(role, folder, config, quick=size is QUICK) for role in done}
        try:
            for turn in range(turns):
                for phase in phases:
                    progress(f"turn {turn + 1} of {turns}: {phase}")
                    if phase == QUIET:
                        found[phase].append(await mix.run(size.phase_s))
                    else:
                        async with helpers[phase].at_work(done[phase]):
                            found[phase].append(await mix.run(size.phase_s))
                        await until_evicted(store)
        finally:
            for helper in helpers.values():
                helper.end()
        await store.close()
    return _report(size, rows, found, done)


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


@click.command()
@click.option("--quick", is_flag=True, help="Little data and one short turn: a smoke test.")
@click.option("--turns", type=click.IntRange(1, 100), default=TURNS, show_default=True, help="Phases of each kind.")
@click.option("--dashboard", is_flag=True, help="Beside the dashboard with five open pages, instead of the others.")
@click.option("--role", type=click.Choice([SCAN, SINK, TABS]), hidden=True)
@click.option("--address", default="", hidden=True)
@click.option("--folder", type=click.Path(path_type=Path), hidden=True)
@click.option("--config", "config_json", hidden=True)
@output_options()
def main(
    output: Output,
    quick: bool,
    turns: int,
    dashboard: bool,
    role: str | None,
    address: str,
    folder: Path | None,
    config_json: str | None,
) -> None:
    """Measure latencies of hot reads alone, beside a scan of cold data, and beside a sink."""
    size = QUICK if quick else FULL
    turns = 1 if quick else turns
    if role == TABS:
        asyncio.run(keep_tabs(address))
        return
    if role is not None:
        assert folder is not None and config_json is not None
        asyncio.run(_run_work_process(role, folder, Config.from_json(config_json), size))
        return

    def beside_dashboard() -> Report:
        # Little data is enough, but each page must be read in each phase.
        used = size if quick else replace(QUICK, phase_s=2 * READ_EVERY_S, rate_per_s=FULL.rate_per_s)
        with running_cluster(config_in(Path()), namespace=NAMESPACE, num_cpus=2, timeout_s=_START_S):
            return asyncio.run(measure_dashboard(used, turns))

    def beside_scan_and_sink() -> Report:
        with temporary_folder("beside") as home:
            return asyncio.run(measure(home, size, turns))

    output.run("beside", beside_dashboard if dashboard else beside_scan_and_sink, text)


if __name__ == "__main__":
    main()
