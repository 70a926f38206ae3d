"""Measures consumer groups, beside those of Redis Streams.

    python -m benchmarks.consumers [--row NAME]... [--way NAME]... [--earlier CHECKOUT] [--rounds 3] [--quick] [--json]

Rows: in `backlog` 10,000 owners have ten changes waiting each, and in `single` one. `now` creates a group that skips
100,000. `slow` has handlers of 3 s. `quiet` is the delay of single changes, and `writer` a worker beside the fastest
writer. `million` has a million owners, and runs only if you name it. CPU is that of all servers and workers.

Both systems have three replicas that flush every write. Redis has one stream, is read and acknowledged 1,000 entries at
a time, waits for no replica, and keeps no order among the entries of an owner.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

import click
from timetier import AsyncConsumer
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.model.config.model import Config
from timetier.jobs.bench.data import Dataset
from timetier.jobs.commands.common import table_of

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.earlier import earlier_option, with_earlier_release
from .harness.machine import describe_machine
from .harness.nodes import NodeProcesses, open_store, topology_in, with_one_replica
from .harness.prefill import fill
from .harness.processes import WorkerError, cpu_seconds, peak_memory_bytes
from .systems.servers import Redis

CHANGES, BATCH = 10, 1_000
MAX_WAIT_S = 600.0
_PADDING = b" " * 92  # after the time of writing, so that a value has 100 bytes
_SPAWN = multiprocessing.get_context("spawn")

ROWS = ("backlog", "single", "now", "slow", "quiet", "writer", "million")
_LARGE = {"now": 100_000, "million": 1_000_000}  # owners of the rows whose replicas are filled directly
WAYS = {
    "no_wait": "done(wait=False)",
    "many": "done_many()",
    "tasks": "done() in 500 tasks",
    "plain": "done() in a plain loop",
    "redis": "Redis Streams",
}

Figures = dict[str, float]


class Options(NamedTuple):
    """What to measure. Without `workers` or `owners`, each row has its own numbers of them."""

    ways: tuple[str, ...]
    workers: tuple[int, ...]
    owners: int | None
    quick: bool


class Place(NamedTuple):
    """Where a worker finds its system. `redis`: the arguments of a client. `slow_s`: of a slow handler."""

    folder: Path
    config: Config
    redis: dict[str, Any]
    slow_s: float


class Tally(NamedTuple):
    """What workers share with the benchmark. `delays`: of each change in nanoseconds, as far as there is room."""

    changes: Any
    delays: Any
    ready: Any
    go: Any

    def add(self, values: list[bytes]) -> None:
        with self.changes.get_lock():
            if self.changes.value < len(self.delays):
                self.delays[self.changes.value] = time.monotonic_ns() - int.from_bytes(values[0][:8])
            self.changes.value += len(values)

    def wait_for(self, changes: int) -> None:
        deadline = time.monotonic() + MAX_WAIT_S
        while self.changes.value < changes:
            if time.monotonic() > deadline:
                raise WorkerError(f"the workers have got {self.changes.value} of {changes} changes")
            time.sleep(0.002)


def _value() -> bytes:
    return time.monotonic_ns().to_bytes(8) + _PADDING


# ---------------------------------------------------------------- workers


def _work(place: Place, way: str, table: str, group: str, tally: Tally) -> None:
    if way == "redis":
        _work_on_redis(place, table, group, tally)
    else:
        asyncio.run(_work_on_timetier(place, way, table, group, tally))


async def _work_on_timetier(place: Place, way: str, table: str, group: str, tally: Tally) -> None:
    async def handle(work: Any) -> None:
        values = [change.value for change in work.changes]
        if way == "slow":
            await asyncio.sleep(place.slow_s)
        if way == "no_wait":
            tally.add(values)
        await work.done(wait=way != "no_wait")
        if way != "no_wait":
            tally.add(values)

    async with open_store(place.folder, place.config) as store, asyncio.TaskGroup() as tasks:
        tally.ready.release()
        tally.go.wait()
        consumer = store.table(table).consume(group, concurrency={"tasks": 500, "many": BATCH}.get(way, 1))
        while way == "many":
            works = await consumer.take_many()
            values = [change.value for work in works for change in work.changes]
            await consumer.done_many(works)
            tally.add(values)
        async for work in consumer:
            if way == "tasks":
                tasks.create_task(handle(work))
            else:
                await handle(work)


def _work_on_redis(place: Place, stream: str, group: str, tally: Tally) -> None:
    import redis

    client: Any = redis.Redis(**place.redis, protocol=2, socket_timeout=None)
    tally.ready.release()
    tally.go.wait()
    while True:
        for _, entries in client.xreadgroup(group, str(os.getpid()), {stream: ">"}, count=BATCH, block=20_000):
            tally.add([fields[b"value"] for _, fields in entries])
            client.xack(stream, group, *[name for name, _ in entries])


@contextmanager
def _workers(place: Place, way: str, table: str, group: str, count: int) -> Iterator[tuple[Tally, list[int]]]:
    """Run workers, which begin as the block does. Give their tally and their pids."""
    tally = Tally(_SPAWN.Value("q"), _SPAWN.Array("q", 1_000, lock=False), _SPAWN.Semaphore(0), _SPAWN.Event())
    processes = [_SPAWN.Process(target=_work, args=(place, way, table, group, tally)) for _ in range(count)]
    with ExitStack() as stack:
        for process in processes:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        if not all(tally.ready.acquire(timeout=MAX_WAIT_S) for _ in processes):
            raise WorkerError("a worker does not start")
        tally.go.set()
        yield tally, [process.pid or 0 for process in processes]


# ---------------------------------------------------------------- measurements


class Bench:
    """A method for each row, on running systems. `pids`: of the servers, by system."""

    def __init__(self, place: Place, store: Store, pids: dict[str, list[int]], options: Options) -> None:
        self._place, self._store, self._pids, self._options = place, store, pids, options
        self._counts, self._is_quick = options.workers or ((1,) if options.quick else ()), options.quick
        self._owners = [f"owner-{number}" for number in range(200 if options.quick else 10_000)]
        self._groups = 0
        self._redis: Any = None
        if place.redis:
            import redis

            self._redis = redis.Redis(**place.redis)
        is_there = {"redis": bool(place.redis), "many": hasattr(AsyncConsumer, "take_many")}
        self._ways = [way for way in options.ways if is_there.get(way, True)]

    def _write(self, way: str, table: str, owners: list[str]) -> None:
        for start in range(0, len(owners), BATCH):
            some = owners[start : start + BATCH]
            if way != "redis":
                self._store.table(table).append_many([(owner, _value()) for owner in some])
                continue
            with self._redis.pipeline(transaction=False) as pipeline:
                for owner in some:
                    pipeline.xadd(table, {"owner": owner, "value": _value()})
                pipeline.execute()

    def _new_group(self, way: str, table: str) -> str:
        self._groups += 1
        if way == "redis":
            self._redis.xgroup_create(table, f"g{self._groups}", id="0", mkstream=True)
        return f"g{self._groups}"

    def _fill(self, table: str, changes: int) -> None:
        for system in self._pids:
            self._write(system, table, self._owners * changes)
        time.sleep(0.0 if self._is_quick else 2.5)  # until the replicas have saved and compared it

    def _work_off(self, way: str, table: str, count: int, total: int) -> Figures:
        """Let a new group do that many changes."""
        with _workers(self._place, way, table, self._new_group(way, table), count) as (tally, workers):
            pids = [*self._pids["redis" if way == "redis" else "no_wait"], *workers]
            began, before = time.monotonic(), cpu_seconds(pids)
            tally.wait_for(total)
            rate = total / (time.monotonic() - began)
            time.sleep(1.0 if way == "no_wait" and not self._is_quick else 0.0)  # for its last positions
            found = {"changes a second": rate, "us of CPU a change": (cpu_seconds(pids) - before) / total * 1e6}
            if table == "large":
                found["MB of the worker"] = peak_memory_bytes(workers[0]) / 1e6
        return _named(f"{WAYS.get(way, 'slow handlers')}, {count} working", found)

    def backlog(self, changes: int = CHANGES) -> Figures:
        """Return rate and cost by way and number of workers. A new group works off the same changes each time."""
        self._fill("backlog", changes)
        found: Figures = {}
        for count in self._counts or (1, 4):
            for way in self._ways:
                total = len(self._owners) * changes // (10 if way == "plain" else 1)
                found |= self._work_off(way, "backlog", count, total)
        return found

    def single(self) -> Figures:
        """Return the same with one change for each owner."""
        return self.backlog(1)

    def slow(self) -> Figures:
        """Return rate and cost while each worker gets five turns, the time of joining included."""
        self._fill("slow", 1)
        found: Figures = {}
        for count in self._counts or (1, 4, 16):
            found |= self._work_off("slow", "slow", count, 5 * count)
        return found

    def now(self) -> Figures:
        """Return what it takes to begin "now"."""
        return self._skip(_large("now", self._options).owners)

    def _skip(self, owners: int) -> Figures:
        pids = [*self._pids["no_wait"], os.getpid()]
        began, before = time.monotonic(), cpu_seconds(pids)
        with self._store.table("large").consume("now", start="now"):
            spent = {"us an owner": time.monotonic() - began, "us of CPU an owner": cpu_seconds(pids) - before}
        return _named('start="now"', {name: seconds / owners * 1e6 for name, seconds in spent.items()})

    def quiet(self) -> Figures:
        """Return the delays and the idling of each system."""
        found: Figures = {}
        for way in self._pids:
            found |= _named(WAYS[way], self._quiet(way, *((5, 0.1) if self._is_quick else (500, 10.0))))
        return found

    def _quiet(self, way: str, changes: int, idle_s: float) -> Figures:
        """Return the delay from the start of a write to its worker, and the share of a core that idling takes."""
        pids = self._pids[way]
        without = _cores(pids, idle_s)
        with _workers(self._place, way, "quiet", self._new_group(way, "quiet"), 4) as (tally, workers):
            time.sleep(idle_s / 10)
            for number, owner in enumerate(self._owners[:changes], 1):
                self._write(way, "quiet", [owner])
                tally.wait_for(number)
                time.sleep(0.01)
            percentiles = quantiles([delay / 1e6 for delay in tally.delays[:changes]], n=100)
            idle = _cores([*pids, *workers], idle_s)
        cores = {"% of a core when idle": 100 * idle, "% of a core without workers": 100 * without}
        return {"p50 ms": percentiles[49], "p99 ms": percentiles[98], **cores}

    def writer(self) -> Figures:
        """Return the writer's rate alone and beside a worker, and how long that needs after the last write."""
        seconds = 0.1 if self._is_quick else 10.0

        def write(table: str) -> tuple[int, float]:
            began, written = time.monotonic(), 0
            while time.monotonic() < began + seconds:
                self._write("no_wait", table, self._owners)
                written += len(self._owners)
            return written, written / (time.monotonic() - began)

        _, alone = write("alone")
        with _workers(self._place, "no_wait", "beside", "g", 1) as (tally, _):
            written, beside = write("beside")
            ended, share = time.monotonic(), tally.changes.value / written
            tally.wait_for(written)
        rates = {"writes a second alone": alone, "writes a second beside a worker": beside}
        return {**rates, "% done by then": 100 * share, "s for the rest": time.monotonic() - ended}

    def million(self) -> Figures:
        """Return what it takes to begin "now" in a large table, to come back for 100 changes, and to do them all."""
        owners = _large("million", self._options).names
        found = self._skip(len(owners))
        self._write("no_wait", "large", owners[:: len(owners) // 100])
        with _workers(self._place, "no_wait", "large", "now", 1) as (tally, _):
            began = time.monotonic()
            tally.wait_for(100)
            found["s to find 100 changes"] = time.monotonic() - began
        return found | self._work_off("no_wait", "large", 1, len(owners) + 100)


def _large(row: str, options: Options) -> Dataset:
    owners = options.owners or (1_000 if options.quick else _LARGE[row])
    return Dataset("owner-", owners, time.time_ns() // 1_000, 1, per_owner=1, value_bytes=100)


def _named(prefix: str, figures: Figures) -> Figures:
    return {f"{prefix}: {name}": value for name, value in figures.items()}


def _cores(pids: list[int], seconds: float) -> float:
    before = cpu_seconds(pids)
    time.sleep(seconds)
    return (cpu_seconds(pids) - before) / seconds


def _figures(row: str, options: Options) -> Figures:
    """Measure a row on new servers."""
    with ExitStack() as stack:
        folder = stack.enter_context(temporary_folder("consumers"))
        config = Config.from_json(json.dumps({"data_dir": str(folder), "default_table": {}}))
        config = with_one_replica(config) if options.quick else config
        if row in _LARGE:
            data, replicas = _large(row, options), config.storage.replicas
            fill(folder, topology_in(folder, config), config, "large", data, replicas=replicas)
        nodes = stack.enter_context(NodeProcesses(folder, config, tiers=("storage", "cache")))
        pids, redis = {"no_wait": list(nodes.pids.values())}, Redis(unix=True)
        if "redis" in options.ways and row in ("backlog", "single", "quiet"):
            if missing := redis.why_missing():
                progress(f"without Redis: {missing}")
            else:
                stack.callback(redis.stop)
                redis.start(folder)
                pids["redis"] = redis.data_pids({})

        async def connect() -> Any:
            return open_store(folder, config)

        place = Place(folder, config, redis.client if "redis" in pids else {}, 0.01 if options.quick else 3.0)
        return _named(row, getattr(Bench(place, stack.enter_context(Store.open(connect)), pids, options), row)())


def _earlier_figures(row: str, options: Options, checkout: Path) -> Figures:
    """Measure a row with another release, which gets this file on top of its own harness. Raises WorkerError."""
    with with_earlier_release(checkout, Path(__file__)) as code:
        command = [sys.executable, "-m", "benchmarks.consumers", "--json", "--rounds=1", f"--row={row}"]
        command += [f"--way={way}" for way in options.ways if way != "redis"]
        command += [f"--workers={count}" for count in options.workers] + (["--quick"] if options.quick else [])
        command += [f"--owners={options.owners}"] if options.owners else []
        environment = {**os.environ, "PYTHONPATH": str(code)}
        ended = subprocess.run(command, cwd=code, env=environment, stdout=subprocess.PIPE, check=False)
    if ended.returncode:
        raise WorkerError(f"the row {row} has failed with {checkout}")
    return {name: one["now"] for name, one in json.loads(ended.stdout)["figures"].items()}


def measure(rows: tuple[str, ...], options: Options, rounds: int, earlier: Path | None) -> Report:
    """Return the medians of each figure: of this release, of the earlier one, and of their ratio in a round."""
    found: dict[str, Figures] = {}
    for row in rows:
        pairs = []
        for number in range(1 if options.quick or row == "million" else rounds):
            progress(f"{row}, round {number + 1}")
            pairs.append((_figures(row, options), _earlier_figures(row, options, earlier) if earlier else {}))
        for name in pairs[0][0]:
            found[name] = {"now": median(now[name] for now, _ in pairs)}
            if all(then.get(name) for _, then in pairs):
                found[name]["earlier"] = median(then[name] for _, then in pairs)
                found[name]["ratio"] = median(now[name] / then[name] for now, then in pairs)
    with temporary_folder("consumers") as folder:
        return {"machine": describe_machine(folder), "figures": found}


def text_of(report: Report) -> str:
    """Return the report for people."""
    columns, figures = ["now", "earlier", "ratio"], report["figures"]
    rows = [[name, *(f"{one[of]:,.3f}" if of in one else "-" for of in columns)] for name, one in figures.items()]
    return table_of(["", *columns], rows)


@click.command(help=__doc__)
@click.option("--row", "rows", type=click.Choice(ROWS), multiple=True, help="Only this; repeat it.")
@click.option("--way", "ways", type=click.Choice(list(WAYS)), multiple=True, help="Only this way to end work.")
@click.option("--workers", type=click.IntRange(1), multiple=True, help="Only so many. Default: 1 and 4; 16 if slow.")
@click.option("--owners", type=click.IntRange(100), help="Of the rows `now` and `million`.")
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1), help="Of each row; the median counts.")
@earlier_option
@click.option("--million", is_flag=True, help="Add the row `million`.")
@click.option("--quick", is_flag=True, help="Small sizes and one replica, as a smoke test.")
@output_options()
def main(rows: tuple[str, ...], rounds: int, earlier: Path | None, million: bool, output: Output, **given: Any) -> None:
    options = Options(given["ways"] or tuple(WAYS), given["workers"], given["owners"], given["quick"])
    named = (*(rows or (ROWS if options.quick else ROWS[:-1])), *(["million"] if million else []))
    output.run("consumers", lambda: measure(tuple(dict.fromkeys(named)), options, rounds, earlier), text_of)


if __name__ == "__main__":
    main()
