"""Measures consumer groups, beside those of Redis Streams.

    python -m benchmarks.consumers [--rounds 3] [--million] [--quick] [--json]

10,000 owners have ten changes waiting each, and 1 or 4 processes work them off. Then come the delay of single changes,
the processor time of an idle group, and a worker beside the fastest writer. Both systems have three replicas that flush
every write. Redis has one stream, is read and acknowledged 1,000 entries at a time, waits for no replica, and keeps no
order among the entries of an owner. `--million`: a group that returns to a million owners, of which 100 have changed.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

import click
from timetier.cluster.client.sync_store import Store
from timetier.cluster.config.model import Config

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import NodeProcesses, open_store, with_one_replica
from .harness.processes import WorkerError, cpu_seconds, peak_memory_bytes
from .systems.servers import Redis

CHANGES, BATCH = 10, 1_000
PATIENCE_S = 600.0
_PADDING = b" " * 92  # after the time of writing, so that a value has 100 bytes
_SPAWN = multiprocessing.get_context("spawn")

WAYS = {
    "no_wait": "TimeTier, done(wait=False)",
    "tasks": "TimeTier, done() in 500 tasks",
    "plain": "TimeTier, done() in a plain loop",
    "redis": "Redis Streams",
}


class Place(NamedTuple):
    """Where a worker finds its system. `redis`: the arguments of a client."""

    folder: Path
    config: Config
    redis: dict[str, Any]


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
        deadline = time.monotonic() + PATIENCE_S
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
        if way == "no_wait":
            tally.add(values)
        await work.done(wait=way != "no_wait")
        if way != "no_wait":
            tally.add(values)

    async with open_store(place.folder, place.config) as store, asyncio.TaskGroup() as tasks:
        tally.ready.release()
        tally.go.wait()
        async for work in store.table(table).consume(group, concurrency=500 if way == "tasks" else 1):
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
        if not all(tally.ready.acquire(timeout=PATIENCE_S) for _ in processes):
            raise WorkerError("a worker does not start")
        tally.go.set()
        yield tally, [process.pid or 0 for process in processes]


# ---------------------------------------------------------------- measurements


class Bench:
    """The measurements on running systems. `pids`: of the servers, by system."""

    def __init__(self, place: Place, store: Store, pids: dict[str, list[int]], owners: int) -> None:
        self._place, self._store, self._pids = place, store, pids
        self._owners = [f"owner-{number}" for number in range(owners)]
        self._groups = 0
        self._redis: Any = None
        if place.redis:
            import redis

            self._redis = redis.Redis(**place.redis)
        self.ways = [way for way in WAYS if way != "redis" or place.redis]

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

    def backlog(self, rounds: int, counts: list[int]) -> dict[str, dict[str, float]]:
        """Return changes a second, by way and number of workers. A new group works off the same changes each time."""
        for way in {"no_wait", "redis"} & set(self.ways):
            self._write(way, "backlog", self._owners * CHANGES)
        rates: dict[tuple[str, int], list[float]] = {(way, count): [] for count in counts for way in self.ways}
        for _ in range(rounds):
            for (way, count), its in rates.items():
                total = len(self._owners) * CHANGES // (10 if way == "plain" else 1)
                with _workers(self._place, way, "backlog", self._new_group(way, "backlog"), count) as (tally, _):
                    began = time.monotonic()
                    tally.wait_for(total)
                    its.append(total / (time.monotonic() - began))
                progress(f"{WAYS[way]}, {count} of them: {its[-1]:,.0f} changes a second")
        return {way: {str(count): median(rates[way, count]) for count in counts} for way in self.ways}

    def quiet(self, way: str, changes: int, idle_s: float) -> dict[str, float]:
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
        return {"p50_ms": percentiles[49], "p99_ms": percentiles[98], "idle_cores": idle, "servers_cores": without}

    def beside_writer(self, seconds: float) -> dict[str, float]:
        """Return the writer's rate alone and beside a worker, and how long that needs after the last write."""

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
        return {"alone": alone, "beside": beside, "share_done": share, "rest_s": time.monotonic() - ended}

    def many_owners(self, count: int) -> dict[str, float]:
        """Return what it takes to begin "now" in a large table, and to come back after 100 owners have changed."""
        owners = [f"owner-{number}" for number in range(count)]
        self._write("no_wait", "large", owners)
        began = time.monotonic()
        self._store.table("large").consume("g", start="now").close()
        created_s = time.monotonic() - began
        self._write("no_wait", "large", owners[:: count // 100])
        with _workers(self._place, "no_wait", "large", "g", 1) as (tally, (pid,)):
            began = time.monotonic()
            tally.wait_for(100)
            back_s = time.monotonic() - began
            return {"owners": count, "created_s": created_s, "back_s": back_s, "mb": peak_memory_bytes(pid) / 1e6}


def _cores(pids: list[int], seconds: float) -> float:
    before = cpu_seconds(pids)
    time.sleep(seconds)
    return (cpu_seconds(pids) - before) / seconds


@contextmanager
def _running(quick: bool) -> Iterator[tuple[Bench, Path]]:
    with ExitStack() as stack:
        folder = stack.enter_context(temporary_folder("consumers"))
        config = Config.from_json(json.dumps({"data_dir": str(folder), "default_table": {}}))
        config = with_one_replica(config) if quick else config
        nodes = stack.enter_context(NodeProcesses(folder, config, tiers=("storage", "cache")))
        pids, redis = {"no_wait": list(nodes.pids.values())}, Redis(unix=True)
        if missing := redis.why_missing():
            progress(f"without Redis: {missing}")
        else:
            stack.callback(redis.stop)
            redis.start(folder)
            pids["redis"] = redis.data_pids({})

        async def connect() -> Any:
            return open_store(folder, config)

        place = Place(folder, config, {} if missing else redis.client)
        yield Bench(place, stack.enter_context(Store.open(connect)), pids, 200 if quick else 10_000), folder


def measure(rounds: int, *, million: bool, quick: bool) -> Report:
    """Return all figures."""
    with _running(quick) as (bench, folder):
        report: Report = {"machine": describe_machine(folder)}
        quiet_ways = [way for way in ("no_wait", "redis") if way in bench.ways]
        report["quiet"] = {way: bench.quiet(way, *((5, 0.1) if quick else (500, 10.0))) for way in quiet_ways}
        report["backlog"] = bench.backlog(rounds, [1] if quick else [1, 4])
        report["beside_writer"] = bench.beside_writer(0.1 if quick else 10.0)
        if million or quick:
            report["many_owners"] = bench.many_owners(1_000 if quick else 1_000_000)
    return report


def text_of(report: Report) -> str:
    """Return the report for people."""
    lines = ["changes a second, by number of workers"]
    for way, rates in report["backlog"].items():
        lines.append(f"  {WAYS[way]:36}" + "".join(f"{count}: {rate:>8,.0f}   " for count, rate in rates.items()))
    quiet = "  {:36}p50 {p50_ms:.1f} ms, p99 {p99_ms:.1f} ms; idle: {idle_cores:.1%} of a core"
    quiet += ", and {servers_cores:.1%} without workers"
    lines += ["from the start of a write to one of 4 workers"]
    lines += [quiet.format(WAYS[way].partition(",")[0], **figures) for way, figures in report["quiet"].items()]
    beside = "a writer makes {alone:,.0f} changes a second alone, and {beside:,.0f} beside a worker, which has "
    lines += [(beside + "{share_done:.0%} by then and all {rest_s:.1f} s later").format(**report["beside_writer"])]
    if "many_owners" in report:
        many = "{owners:,} owners: a group from now takes {created_s:.1f} s to create, "
        lines += [(many + "and {back_s:.2f} s and {mb:.0f} MB to find 100 changes").format(**report["many_owners"])]
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1), help="Of each rate; the median counts.")
@click.option("--million", is_flag=True, help="Also measure a table with a million owners.")
@click.option("--quick", is_flag=True, help="Small sizes and one replica, as a smoke test.")
@output_options()
def main(rounds: int, million: bool, quick: bool, output: Output) -> None:
    output.run("consumers", lambda: measure(1 if quick else rounds, million=million, quick=quick), text_of)


if __name__ == "__main__":
    main()
