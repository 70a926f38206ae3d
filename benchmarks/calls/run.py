"""Measures the CPU of every public call, for a small and a large input, with one caller.

    python -m benchmarks.calls [--seed N] [--interface NAME]... [--call TEXT]... [--json] [--quick]

`blocking`, `async` and `http` are the clients of a default cluster; `local` is `timetier.local()`. `postgres` has two
synchronous standbys, and runs the calls that it has a statement for. A figure counts the caller, the nodes and the
gateway; for calls that start processes, all descendants. It is the median of the rounds that begin within `--seconds`,
without the first, which warms up, unless that has taken all the time. A whole run takes about four minutes.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import platform
import sysconfig
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import cast

import click
import timetier
from timetier.actors.temporary import temporary_cluster
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.commands.common import table_of

from ..harness.command import Output, Report, output_options, progress, temporary_folder
from ..harness.machine import describe_machine
from ..harness.processes import adopt_orphans, cpu_seconds
from ..harness.sink_runs import run_sink, until_evicted
from ..ordinary.clients import start_postgres
from ..systems.servers import Postgres
from .caller import ASYNC, BLOCKING, HTTP, INTERFACES, LOCAL, POSTGRES, Caller, Side
from .cases import CASES, Case
from .data import HOT, SUNK, TYPED, WRITTEN, Data
from .sql import SqlStore

NAMESPACE = "timetier-calls"
_QUICK_SIZE = 12
_MOST_ROUNDS = 10
_QUIET_S, _QUIET_POLLS = 0.01, 200


def _fill(store: timetier.Store, data: Data) -> list[int]:
    """Write the tables that are read. Return the pids of the nodes."""
    for name in (HOT, SUNK):
        store.table(name).write(data.rows(is_typed=False))
    store.table(TYPED, values="json").write(data.rows(is_typed=True))
    direct, left, runs = cast(AsyncStore, store.table(SUNK).asynchronous.store), len(data.keys), 0
    while left > 0:  # a replica may not know yet that an entry was chosen
        runs += 1
        before = 1 + max(at for _, at in data.keys)
        left -= store.run(run_sink(direct, SUNK, before=before, settings=SinkSettings(), run=f"calls-{runs}")).rows
    store.run(until_evicted(direct))
    for name in (HOT, TYPED):  # else the first interface would fill the cache for the others
        store.table(name).timelines(data.owners, limit=100)
    return sorted({node["pid"] for node in store.status()["nodes"].values()})


def _await_quiet(pids: Sequence[int]) -> None:
    """Wait a while for the end of work that an earlier case has left behind, such as compactions."""
    for _ in range(_QUIET_POLLS):
        before = cpu_seconds(pids)
        time.sleep(_QUIET_S)
        if cpu_seconds(pids) - before < _QUIET_S / 5:
            return


class _Run:
    """The cases of a run, and their figures by interface, case and size."""

    def __init__(self, cases: Sequence[Case], seed: int, seconds: float, *, quick: bool) -> None:
        self.figures: Report = {}
        self._cases, self._seconds, self._quick = cases, 0.0 if quick else seconds, quick
        sizes = (_QUICK_SIZE, 3, _QUICK_SIZE) if quick else (2_000, 20, 10_000)
        self._data = Data(seed, **dict(zip(("owners", "each", "long"), sizes, strict=True)))

    def on_cluster(self, interfaces: Sequence[str]) -> None:
        with temporary_cluster(namespace=NAMESPACE) as first, contextlib.ExitStack() as stack:
            pids = [*_fill(first, self._data), *(gateway["pid"] for gateway in first.status()["gateways"])]
            url, token = first.gateway()
            sides = [
                Side(name, stack.enter_context(connect()), connect, pids)
                for name, connect in [
                    (BLOCKING, partial(timetier.connect, namespace=NAMESPACE)),
                    (HTTP, partial(timetier.connect, url, token=token)),
                ]
            ]
            runner = stack.enter_context(asyncio.Runner())
            connect_async = partial(timetier.connect_async, namespace=NAMESPACE)
            store = runner.run(connect_async())
            stack.callback(lambda: runner.run(store.close()))
            sides.append(Side(ASYNC, store, connect_async, pids, runner.run))
            self._measure([side for side in sides if side.name in interfaces])

    def on_local_store(self) -> None:
        with timetier.local() as store:
            self._measure([Side(LOCAL, store, timetier.local, _fill(store, self._data))])

    def on_postgres(self) -> None:
        with temporary_folder("calls") as folder, contextlib.ExitStack() as stack:
            address, server_pids = start_postgres(folder, stack)
            store = stack.enter_context(contextlib.closing(SqlStore(address)))
            store.create(HOT, self._data.rows(is_typed=False))
            store.create(TYPED, self._data.rows(is_typed=True), "jsonb")
            store.create(WRITTEN, self._data.rows(is_typed=False))  # so that its plans are those of a large table
            self._measure([Side(POSTGRES, store, partial(SqlStore, address), server_pids())])

    def _measure(self, sides: Sequence[Side]) -> None:
        """The sides take turns, so that all find as much data and as many tables."""
        gc.collect()
        gc.freeze()  # else a few figures would have a pass over the run's data and Ray's modules, and most would not
        for case in self._cases:
            for side in (side for side in sides if side.name in case.interfaces):
                progress(f"{side.name}: {case.name}")
                sizes = self.figures.setdefault(side.name, {})[case.name] = {}
                for size, repeats in self._sizes(case):
                    label = f"{size:,} {case.input.unit}" if case.input.unit else ""
                    sizes[label] = side.run(self._one(side, case, size, repeats))

    def _sizes(self, case: Case) -> Iterator[tuple[int, int]]:
        if self._quick:
            yield min(_QUICK_SIZE, max(case.input.repeats)), 1
        else:
            yield from case.input.repeats.items()

    async def _one(self, side: Side, case: Case, size: int, repeats: int) -> Report:
        _await_quiet(side.pids)
        rounds, end = list[Caller](), time.monotonic() + self._seconds
        while not rounds or (time.monotonic() < end and len(rounds) < _MOST_ROUNDS):
            name = f"{CASES.index(case)}-{size}-{len(rounds)}"
            rounds.append(Caller(side, self._data, name, repeats, is_typed=case.call.startswith("Typed")))
            await case.run(rounds[-1], size)
        rounds = rounds[1:] or rounds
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
@click.option("--seconds", type=click.FloatRange(0), default=0.1, show_default=True, help="For each figure.")
@output_options()
def main(
    output: Output, quick: bool, seed: int, interfaces: tuple[str, ...], calls: tuple[str, ...], seconds: float
) -> None:
    cases = [case for case in CASES if not calls or any(part in case.name for part in calls)]
    if not cases:
        raise click.UsageError("no case has such a name: pass a call such as Table.iterate")

    def measure() -> Report:
        adopt_orphans()
        logging.getLogger("timetier").setLevel(logging.ERROR)  # each new table would be reported as a likely typo
        run, machine = _Run(cases, seed, seconds, quick=quick), describe_machine(Path.cwd())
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
