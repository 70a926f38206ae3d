"""Measures the CPU of every public call, for a small and a large input, with one caller.

    python -m benchmarks.calls [--seed N] [--interface NAME]... [--call TEXT]... [--json] [--quick]

`blocking`, `async` and `http` are the clients of a default cluster; `local` is `timetier.local()`. `postgres` has two
synchronous standbys, and runs the calls that it has a statement for. A figure is the median of some rounds after one
that warms up, and counts the caller, the nodes and the gateway. For calls that start processes it counts the whole
machine, so let nothing else run.
"""

from __future__ import annotations

import asyncio
import contextlib
import platform
import sysconfig
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import click
import timetier
from timetier.actors.temporary import temporary_cluster
from timetier.cluster.sink.settings import SinkSettings
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.machine import describe_machine
from ..harness.sink_runs import run_sink, until_evicted
from ..ordinary.clients import start_postgres
from ..systems.servers import Postgres
from .caller import ASYNC, BLOCKING, HTTP, INTERFACES, LOCAL, POSTGRES, Caller, Side
from .cases import CASES, Case
from .data import HOT, SUNK, TYPED, WRITTEN, Data
from .sql import SqlStore

NAMESPACE = "timetier-calls"
_QUICK_SIZE = 12


def _fill(store: timetier.Store, data: Data) -> list[int]:
    """Write the tables that are read. Return the pids of the nodes."""
    for name in (HOT, SUNK):
        store.table(name).write(data.rows(is_typed=False))
    store.table(TYPED, values="json").write(data.rows(is_typed=True))
    direct, left, runs = store.table(SUNK).asynchronous.store, len(data.keys), 0
    while left > 0:  # a replica may not know yet that an entry was chosen
        runs += 1
        before = 1 + max(at for _, at in data.keys)
        left -= store.run(run_sink(direct, SUNK, before=before, settings=SinkSettings(), run=f"calls-{runs}")).rows
    store.run(until_evicted(direct))
    return sorted({node["pid"] for node in store.status()["nodes"].values()})


def _without_loop(coroutine: Coroutine[Any, Any, Report]) -> Report:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        found: Report = stop.value
        return found
    raise AssertionError("a case has awaited something on a blocking interface")


class _Run:
    """The cases of a run, and their figures by interface, case and size."""

    def __init__(self, cases: Sequence[Case], seed: int, rounds: int, *, quick: bool) -> None:
        self.figures: Report = {}
        self._cases, self._rounds, self._quick = cases, rounds, quick
        sizes = (_QUICK_SIZE, 3, _QUICK_SIZE) if quick else (2_000, 50, 10_000)
        self._data = Data(seed, **dict(zip(("owners", "each", "long"), sizes, strict=True)))

    def on_cluster(self, interfaces: Sequence[str]) -> None:
        with temporary_cluster(namespace=NAMESPACE) as first:
            pids = [*_fill(first, self._data), *(gateway["pid"] for gateway in first.status()["gateways"])]
            url, token = first.gateway()
            for name, connect in [
                (BLOCKING, partial(timetier.connect, namespace=NAMESPACE)),
                (HTTP, partial(timetier.connect, url, token=token)),
            ]:
                if name in interfaces:
                    self._blocking(name, connect, pids)
            if ASYNC in interfaces:
                self.figures[ASYNC] = asyncio.run(self._asynchronous(pids))

    def on_local_store(self) -> None:
        with timetier.local() as store:
            side = Side(LOCAL, store, timetier.local, _fill(store, self._data))
            self.figures[LOCAL] = _without_loop(self._measure(side))

    def on_postgres(self) -> None:
        with temporary_folder("calls") as folder, contextlib.ExitStack() as stack:
            address, server_pids = start_postgres(folder, stack)
            store = stack.enter_context(contextlib.closing(SqlStore(address)))
            store.create(HOT, self._data.rows(is_typed=False))
            store.create(WRITTEN, self._data.rows(is_typed=False))  # so that its plans are those of a large table
            side = Side(POSTGRES, store, partial(SqlStore, address), server_pids())
            self.figures[POSTGRES] = _without_loop(self._measure(side))

    def _blocking(self, name: str, connect: Callable[[], timetier.Store], pids: list[int]) -> None:
        with connect() as store:
            self.figures[name] = _without_loop(self._measure(Side(name, store, connect, pids)))

    async def _asynchronous(self, pids: list[int]) -> Report:
        connect = partial(timetier.connect_async, namespace=NAMESPACE)
        async with await connect() as store:
            return await self._measure(Side(ASYNC, store, connect, pids))

    async def _measure(self, side: Side) -> Report:
        figures: Report = {}
        for case in self._cases:
            if side.name in case.interfaces:
                progress(f"{side.name}: {case.name}")
                sizes = figures[case.name] = {}
                for size, repeats in self._sizes(case):
                    sizes[f"{size:,} {case.input.unit}" if case.input.unit else ""] = await self._one(
                        side, case, size, repeats
                    )
        return figures

    def _sizes(self, case: Case) -> Iterator[tuple[int, int]]:
        if self._quick:
            yield min(_QUICK_SIZE, max(case.input.repeats)), 1
        else:
            yield from case.input.repeats.items()

    async def _one(self, side: Side, case: Case, size: int, repeats: int) -> Report:
        rounds = []
        for number in range(1 if self._quick else 1 + self._rounds):
            name = f"{CASES.index(case)}-{size}-{number}"
            rounds.append(Caller(side, self._data, name, repeats, is_typed=case.call.startswith("Typed")))
            await case.run(rounds[-1], size)
        rounds = rounds[-self._rounds :]
        return {
            "call_us": median(1e6 * one.cpu_s / one.calls for one in rounds),
            "item_us": median(1e6 * one.cpu_s / one.items for one in rounds),
        }


def text(report: Report) -> str:
    """Format the report."""
    figures = report["figures"]
    names = [name for name in INTERFACES if name in figures]
    inputs = {(case, size): None for name in names for case, sizes in figures[name].items() for size in sizes}
    rows = []
    for case, size in inputs:
        found = {name: figures[name][case][size] for name in names if case in figures[name]}
        cells = ["{call_us:,.0f} / {item_us:,.1f}".format(**found[name]) if name in found else "" for name in names]
        theirs = found.get(POSTGRES, {}).get("call_us") if BLOCKING in found else None
        rows.append([case, size, *cells, f"{found[BLOCKING]['call_us'] / theirs:.1f}" if theirs else ""])
    title = f"microseconds of CPU for a call / for an item; seed {report['seed']}, {report['python']}"
    return f"{title}\n{table_of(['call', 'input', *names, 'blocking to postgres'], rows)}"


def _python() -> str:
    is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    return f"Python {platform.python_version()} {'with' if is_optimized else 'without'} profile-guided optimisation"


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="A smoke test with one call of a tiny input; the figures mean nothing.")
@click.option("--seed", type=int, default=1, show_default=True, help="Of all data and arguments.")
@click.option(
    "--interface", "interfaces", type=click.Choice(INTERFACES), multiple=True, default=INTERFACES, help="Repeat it."
)
@click.option("--call", "calls", multiple=True, help="Only cases whose name has this text; repeat it.")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@output_options()
def main(
    output: Output, quick: bool, seed: int, interfaces: tuple[str, ...], calls: tuple[str, ...], rounds: int
) -> None:
    cases = [case for case in CASES if not calls or any(part in case.name for part in calls)]
    if not cases:
        raise click.UsageError("no case has such a name: pass a call such as Table.iterate")

    def measure() -> Report:
        run, machine = _Run(cases, seed, rounds, quick=quick), describe_machine(Path.cwd())
        if LOCAL in interfaces:
            run.on_local_store()
        if POSTGRES in interfaces:
            if missing := Postgres().why_missing({"psycopg": "psycopg[binary]"}):
                progress(f"without PostgreSQL: {missing}")
            else:
                run.on_postgres()
        if {BLOCKING, ASYNC, HTTP} & set(interfaces):
            run.on_cluster(interfaces)
        return {"figures": run.figures, "seed": seed, "python": _python(), "machine": machine}

    output.run("calls", measure, text)
