"""Speed and memory for values of 64 MiB, through Ray and over HTTP; and what an upload does to small items.

    python -m benchmarks.large_values     # three minutes, and some 10 GB of disk

The default cluster with one gateway, on loopback; values are random bytes. Each client is a new process. Memory is the
most by which a resident set grew during a call: for a read that includes the result, for a write not the value. Small
items have 200 bytes: another process puts and gets them one at a time, in other timelines, by the same way as the
upload. Speeds are medians of the rounds.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any

import click
from timetier import Table, connect, connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.model.config.model import GatewayConfig, load_config
from timetier.cluster.model.keys import MAX_CALL_BYTES, MAX_LARGE_VALUE_BYTES

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import with_one_replica
from .harness.processes import Spinners, WorkerError

NAMESPACE = "timetier-large-values"
TABLE = "bench"
ROUNDS = 3
_SMALL_OWNERS = 100
_ALONE_S = 3.0
_IN_BATCH = MAX_CALL_BYTES // MAX_LARGE_VALUE_BYTES

Way = tuple[str, str] | None
"""The URL of the gateway and a token; None for Ray."""


@cache
def _table(way: Way) -> Table:
    return (connect(namespace=NAMESPACE) if way is None else connect(way[0], token=way[1])).table(TABLE)


@cache
def _value() -> bytes:
    return os.urandom(MAX_LARGE_VALUE_BYTES)


def _status_mb(pid: int, name: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{name}:")[1].split()[0]) * 1024 / 1e6


@contextlib.contextmanager
def _growth(processes: Mapping[str, list[int]], figures: dict[str, float]) -> Iterator[None]:
    """Note for each kind of process the most by which one of them grows in the block."""
    before = {pid: _status_mb(pid, "VmRSS") for pids in processes.values() for pid in pids}
    for pid in before:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    yield
    for kind, pids in processes.items():
        figures[f"{kind}_mb"] = max(_status_mb(pid, "VmHWM") - before[pid] for pid in pids)


def large_call(way: Way, call: str, owner: str, at: int, servers: Mapping[str, list[int]]) -> dict[str, float]:
    """Make one call in a client's process, and return its figures. Raises WorkerError if a read is wrong."""
    table, value, figures = _table(way), _value(), dict[str, float]()
    calls: dict[str, Callable[[], Any]] = {
        "put": lambda: table.put(owner, at, value),
        "get": lambda: table.get(owner, at),
        "timeline": lambda: table.timeline(owner).items[0],
        "put_many": lambda: table.put_many([(owner, at + number, value) for number in range(_IN_BATCH)]),
    }
    table.get("nobody", at)  # opens the connections
    with _growth({"client": [os.getpid()], **servers}, figures):
        began = time.perf_counter()
        result = calls[call]()
        took_s = time.perf_counter() - began
    if call == "put_many":
        result = table.get(owner, at + _IN_BATCH - 1)
    if call != "put" and (result is None or result.value != value):
        raise WorkerError(f"{call}: the value was not read as it was written")
    return {"mb_per_s": len(value) * (_IN_BATCH if call == "put_many" else 1) / 1e6 / took_s, **figures}


def small_items(table: Table, is_over: Callable[[], bool]) -> dict[str, float]:
    """Put and get small items in turn, and return the rate of such pairs and the latencies of each call."""
    took_ms: dict[str, list[float]] = {"put": [], "get": []}
    began, pairs = time.perf_counter(), 0
    while not (pairs and is_over()):
        owner, at, start = f"small{pairs % _SMALL_OWNERS}", time.time_ns() // 1_000, time.perf_counter()
        table.put(owner, at, bytes(200))
        written = time.perf_counter()
        table.get(owner, at)
        took_ms["put"].append((written - start) * 1e3)
        took_ms["get"].append((time.perf_counter() - written) * 1e3)
        pairs += 1
    figures = {"per_s": pairs / (time.perf_counter() - began)}
    return figures | {f"{call}_p{p}_ms": sorted(ms)[pairs * p // 100] for call, ms in took_ms.items() for p in (50, 99)}


def _after(seconds: float) -> Callable[[], bool]:
    end = time.monotonic() + seconds
    return lambda: time.monotonic() > end


def small_items_alone(way: Way, rounds: int) -> list[dict[str, float]]:
    """Return the figures of small items. Call it before any upload: the nodes stay busy for a while after one."""
    table, at = _table(way), time.time_ns() // 1_000
    table.put_many([(f"small{number}", at, b"") for number in range(_SMALL_OWNERS)])
    return [small_items(table, _after(_ALONE_S)) for _ in range(rounds)]


def measure_way(name: str, way: Way, servers: Mapping[str, list[int]], rounds: int, *, batch: bool) -> Report:
    """Return the figures of each round, by call."""
    at, table = time.time_ns() // 1_000, _table(way)
    with table.store, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as client:
        calls, small = {}, {"beside": list[Any]()}
        for call in ("put", "get", "timeline"):  # the streamed ones first: later they would fit into freed memory
            progress(f"{name}: {call}")
            calls[call] = [
                client.submit(large_call, way, call, f"{name}{n}", at, servers).result() for n in range(rounds)
            ]
        progress(f"{name}: small items")
        for number in range(rounds):
            upload = client.submit(large_call, way, "put", f"{name}-beside{number}", at, {})
            small["beside"].append(small_items(table, upload.done) | upload.result())
        if batch:
            progress(f"{name}: put_many")
            calls["put_many"] = [client.submit(large_call, way, "put_many", f"{name}-batch", at, servers).result()]
    return {"calls": calls, "small": small}


async def _token_and_nodes() -> tuple[str, list[int]]:
    async with await connect_async(namespace=NAMESPACE) as store:
        token = await create_token(store, Rights(name="bench", tables=(TABLE,), verbs=VERBS))
        return token, [node["pid"] for node in (await store.status())["nodes"].values()]


def measure(folder: Path, *, quick: bool) -> Report:
    """Run the whole benchmark."""
    report: Report = {"machine": describe_machine(folder)}
    config, spinners = load_config(None).model_copy(update={"gateway": GatewayConfig(port=0)}), Spinners()
    with contextlib.ExitStack() as stack:
        stack.callback(spinners.stop)
        if quick:
            config = with_one_replica(config)
        else:
            spinners.start()
        progress("starting")
        stack.enter_context(running_cluster(config, namespace=NAMESPACE, data_dir=folder))
        os.environ["TIMETIER_DATA"] = str(folder)  # where the clients find this cluster
        from timetier.actors.control.gateways import start_gateways  # imports Ray, whose settings are made by now

        (gateway,) = start_gateways(NAMESPACE)
        (token, nodes), rounds = asyncio.run(_token_and_nodes()), 1 if quick else ROUNDS
        alone = {"ray": small_items_alone(None, rounds), "http": small_items_alone((gateway["url"], token), rounds)}
        report["ray"] = measure_way("ray", None, {"node": nodes}, rounds, batch=not quick)
        servers = {"gateway": [gateway["pid"]], "node": nodes}
        report["http"] = measure_way("http", (gateway["url"], token), servers, rounds, batch=True)
        for name, figures in alone.items():
            report[name]["small"]["alone"] = figures
    return report


def text(report: Report) -> str:
    """Format the report."""
    lines = []
    for way, title in (("ray", "through Ray"), ("http", "over HTTP")):
        lines.append(f"{title}, one value of 64 MiB ({_IN_BATCH} in put_many):")
        for call, rounds in report[way]["calls"].items():
            speeds = [one["mb_per_s"] for one in rounds]
            kinds = [figure for figure in rounds[0] if figure.endswith("_mb")]
            memory = ", ".join(f"{kind[:-3]} {max(one[kind] for one in rounds):+.0f} MB" for kind in kinds)
            spread = f"({min(speeds):.0f} to {max(speeds):.0f})"
            lines.append(f"  {call:9}{statistics.median(speeds):5.0f} MB/s {spread}; peak memory: {memory}")
        for case, words in (("alone", "alone"), ("beside", "beside an upload")):
            rounds = report[way]["small"][case]
            usual = {figure: statistics.median(one[figure] for one in rounds) for figure in rounds[0]}
            took = [f"{c} p50 {usual[f'{c}_p50_ms']:.1f} ms, p99 {usual[f'{c}_p99_ms']:.1f} ms" for c in ("put", "get")]
            took += [f"the upload {usual['mb_per_s']:.0f} MB/s"] if case == "beside" else []
            lines.append(f"  small items {words}: {usual['per_s']:.0f} pairs/s; {'; '.join(took)}")
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Only check that it works.")
@click.option("--folder", type=click.Path(file_okay=False, path_type=Path), help="Where data go: chooses the disk.")
@output_options()
def main(output: Output, quick: bool, folder: Path | None) -> None:
    def run() -> Report:
        with temporary_folder("large-values", folder) as made:
            return measure(made.absolute(), quick=quick)

    output.run("large_values", run, text)


if __name__ == "__main__":
    main()
