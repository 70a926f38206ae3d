"""Measures what TimeTier's own event loop gains over asyncio's.

Two clusters without Ray run side by side, each with a synchronous client: one on TimeTier's loop, one on asyncio's.
Short rounds take turns between them, and a ratio is that of two neighbouring rounds. Both clusters are started several
times, since two starts of the same program differ, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple
from unittest import mock

import click
from timetier.cluster.client import loop_thread
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.client.table import AsyncTable
from timetier.cluster.config.model import Config

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import LOOPS, NODE_LOOP, NodeProcesses, open_store, with_one_replica
from .harness.processes import Spinners, cpu_seconds

_OWNERS = [f"owner-{number}" for number in range(1_000)]
_VALUE = b"v" * 200
_AT_US = 1_700_000_000_000_000
_KEYS = [(owner, _AT_US) for owner in _OWNERS]
_PAUSE_S = 0.02  # after a round, in which replicas apply its last entries
_numbers = itertools.count(1)


def _read(table: AsyncTable) -> Coroutine[Any, Any, Any]:
    return table.get(*_KEYS[next(_numbers) % len(_KEYS)])


def _write(table: AsyncTable) -> Coroutine[Any, Any, Any]:
    number = next(_numbers)
    return table.put(f"writer-{number % len(_OWNERS)}", _AT_US + number, _VALUE)


async def _read_64(table: AsyncTable) -> None:
    await asyncio.gather(*[_read(table) for _ in range(64)])


async def _write_64(table: AsyncTable) -> None:
    await asyncio.gather(*[_write(table) for _ in range(64)])


WORKLOADS: dict[str, Callable[[AsyncTable], Coroutine[Any, Any, Any]]] = {
    "single reads": _read,
    "single writes": _write,
    "single reads, 64 at once": _read_64,
    "single writes, 64 at once": _write_64,
    "reads, 1,000 a call": lambda table: table.get_many(_KEYS),
}


class Round(NamedTuple):
    """Seconds for each call: on the clock, and of CPU in the client and all nodes."""

    wall_s: float
    cpu_s: float


@dataclass(frozen=True)
class Side:
    """A cluster and its client, all on one kind of loop."""

    thread: loop_thread.LoopThread
    table: AsyncTable
    pids: list[int]

    def run_round(self, workload: str, seconds: float) -> Round:
        cpu_s, began, calls = cpu_seconds(self.pids), time.perf_counter(), 0
        while not calls or time.perf_counter() < began + seconds:
            self.thread.run(WORKLOADS[workload](self.table))
            calls += 1
        wall_s = time.perf_counter() - began
        time.sleep(_PAUSE_S)
        return Round(wall_s / calls, (cpu_seconds(self.pids) - cpu_s) / calls)


async def _open_and_fill(folder: Path, config: Config) -> AsyncStore:
    store = open_store(folder, config)
    table = store.table("t")
    await table.put_many([(*key, _VALUE) for key in _KEYS])
    await table.put_many([(f"writer-{number}", _AT_US, _VALUE) for number in range(len(_OWNERS))])
    await table.get_many(_KEYS)  # fills the cache
    return store


@contextlib.contextmanager
def _side(loop: str, quick: bool) -> Iterator[Side]:
    with temporary_folder("loop") as folder, contextlib.ExitStack() as stack:
        config = Config.model_validate({"data_dir": folder, "tables": {"t": {}}})
        config = with_one_replica(config) if quick else config
        prefix = ["env", f"{NODE_LOOP}={loop}"]
        nodes = stack.enter_context(NodeProcesses(folder, config, tiers=["storage", "cache"], prefix=prefix))
        with mock.patch.object(loop_thread, "new_event_loop", LOOPS[loop]):
            thread = loop_thread.LoopThread()
        stack.callback(thread.stop)
        store = thread.run(_open_and_fill(folder, config))
        stack.callback(lambda: thread.run(store.close()))
        yield Side(thread, store.table("t"), [os.getpid(), *nodes.pids.values()])


def measure(starts: int, pairs: int, seconds: float, quick: bool) -> Report:
    """Return for each workload the own loop's speed and CPU time, relative to those of asyncio's."""
    paired: dict[str, list[dict[str, Round]]] = {workload: [] for workload in WORKLOADS}
    order = list(LOOPS)
    for start in range(starts):
        progress(f"start {start + 1} of {starts}")
        with contextlib.ExitStack() as stack:
            sides = {loop: stack.enter_context(_side(loop, quick)) for loop in order}
            for pair, workload in itertools.product(range(pairs + 1), WORKLOADS):
                turns = order if pair % 2 else order[::-1]
                rounds = {loop: sides[loop].run_round(workload, seconds) for loop in turns}
                if pair:  # the first warms up
                    paired[workload].append(rounds)
        order.reverse()
    return {"workloads": {workload: _figures(rounds) for workload, rounds in paired.items()}}


def _figures(pairs: list[dict[str, Round]]) -> dict[str, float]:
    low, speed, high = quantiles([pair["asyncio"].wall_s / pair["own"].wall_s for pair in pairs], method="inclusive")
    cpu = median(pair["own"].cpu_s / pair["asyncio"].cpu_s for pair in pairs)
    return {"speed": speed, "lower_quartile": low, "upper_quartile": high, "cpu": cpu}


def text(report: Report) -> str:
    """Return the report for people."""
    lines = [f"{'own loop, relative to asyncio':30}{'speed':>8}{'quartiles':>15}{'CPU':>8}"]
    form = "{speed:8.2f}{lower_quartile:8.2f} - {upper_quartile:4.2f}{cpu:8.2f}"
    return "\n".join(lines + [f"{name:30}{form.format(**found)}" for name, found in report["workloads"].items()])


@click.command(help=__doc__)
@click.option("--starts", default=4, type=click.IntRange(1), show_default=True, help="Starts of both clusters.")
@click.option("--pairs", default=8, type=click.IntRange(2), show_default=True, help="Pairs of rounds for each start.")
@click.option("--quick", is_flag=True, help="A smoke test: one replica, few short rounds; the figures mean nothing.")
@output_options()
def main(output: Output, starts: int, pairs: int, quick: bool) -> None:
    def with_cores_awake() -> Report:
        spinners = Spinners()
        spinners.start()
        try:
            report = measure(1, 2, 0.05, quick) if quick else measure(starts, pairs, 0.25, quick)
        finally:
            spinners.stop()
        return report | {"machine": describe_machine(Path.cwd())}

    output.run("own_loop", with_cores_awake, text)


if __name__ == "__main__":
    main()
