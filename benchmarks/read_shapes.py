"""Measures the CPU of cached reads by 64 callers, by the shape of the cluster and by the call's arguments.

Feeds are read through one and three cache nodes, and from 1, 4 and 16 storage groups of one replica each. Pages are
read with and without bounds. All run without Ray, and the calls of a table take turns in short rounds.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from random import Random
from statistics import median
from typing import Any, NamedTuple

import click
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.model.config.model import Config
from timetier.jobs.commands.common import table_of

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.nodes import NodeProcesses, open_store
from .harness.processes import cpu_seconds

_OWNERS = [f"owner-{number}" for number in range(1_000)]
_ITEMS = 30  # of an owner
_AT_US = 1_700_000_000_000_000
_CALLERS = 64
_FEEDS_EACH, _PAGES_EACH = 4, 25  # calls of a caller in a round
_FEW, _MANY = 200, 1_000  # owners of a feed

_Call = Callable[[int], Awaitable[object]]
"""Takes the number of the call in its round."""


class _Cluster(NamedTuple):
    """`tables`: the same one, by the number of cache nodes that its client knows of."""

    pids: list[int]
    tables: dict[int, AsyncTable[Any]]


@contextlib.asynccontextmanager
async def _cluster(groups: int, replicas: int, cache_nodes: tuple[int, ...]) -> AsyncIterator[_Cluster]:
    """Run a cluster whose items are all cached."""
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(temporary_folder("shapes"))
        keys = {"data_dir": folder, "tables": {"t": {}}, "storage": {"groups": groups, "replicas": replicas}}
        configs = {count: Config.model_validate({**keys, "cache": {"nodes": count}}) for count in cache_nodes}
        nodes = stack.enter_context(NodeProcesses(folder, configs[max(cache_nodes)], tiers=["storage", "cache"]))
        stores = {count: await stack.enter_async_context(open_store(folder, configs[count])) for count in cache_nodes}
        tables, random = {count: store.table("t") for count, store in stores.items()}, Random(0)
        for _ in range(_ITEMS // 5):
            items = [(owner, _AT_US + random.randrange(10**12), bytes(200)) for owner in _OWNERS * 5]
            await tables[cache_nodes[0]].put_many(items)
        for table in tables.values():
            await table.timelines(_OWNERS, limit=_ITEMS + 1)
        collect_rarely()
        yield _Cluster([os.getpid(), *nodes.pids.values()], tables)


async def _cpu_us(call: _Call, calls_each: int, pids: list[int]) -> tuple[float, float]:
    """Return the microseconds of CPU for one call: of all processes, and of the client alone."""

    async def caller(first: int) -> None:
        for number in range(first, first + calls_each):
            await call(number)

    before, own = cpu_seconds(pids), time.process_time()
    await asyncio.gather(*map(caller, range(0, _CALLERS * calls_each, calls_each)))
    scale = 1e6 / (_CALLERS * calls_each)
    return (cpu_seconds(pids) - before) * scale, (time.process_time() - own) * scale


async def _in_turns(calls: dict[str, _Call], calls_each: int, pids: list[int], rounds: int) -> Report:
    """Return the medians of each call. `ratio`: of all CPU to that of the first call, within a round."""
    done = [{name: await _cpu_us(call, calls_each, pids) for name, call in calls.items()} for _ in range(1 + rounds)][
        1:
    ]
    first = next(iter(calls))
    return {
        name: {
            "cpu_us": median(costs[name][0] for costs in done),
            "client_us": median(costs[name][1] for costs in done),
            "ratio": median(costs[name][0] / costs[first][0] for costs in done),
        }
        for name in calls
    }


def _feeds(table: AsyncTable[Any], owners: int) -> _Call:
    followed = [Random(seed).sample(_OWNERS, owners) for seed in range(_CALLERS * _FEEDS_EACH)]
    return lambda number: table.feed(followed[number])


def _of_one_owner(call: Callable[[str], Awaitable[object]]) -> _Call:
    return lambda number: call(_OWNERS[number % len(_OWNERS)])


async def measure(groups: tuple[int, ...], rounds: int) -> Report:
    """Return the figures of each call."""
    async with _cluster(1, 3, (1, 3)) as (pids, tables):
        table = tables[1]
        reads: dict[str, Callable[[str], Awaitable[object]]] = {
            "page": table.timeline,
            "page, after=": partial(table.timeline, after=_AT_US - 1),
            "page, oldest_first": partial(table.timeline, oldest_first=True),
            "count": table.count,
        }
        calls = {name: _of_one_owner(read) for name, read in reads.items()}
        found = await _in_turns(calls, _PAGES_EACH, pids, rounds)
        calls = {f"feed of {_FEW}, cache nodes: {count}": _feeds(table, _FEW) for count, table in tables.items()}
        found |= await _in_turns(calls, _FEEDS_EACH, pids, rounds)
    for count in groups:
        progress(f"storage groups: {count}")
        async with _cluster(count, 1, (1,)) as (pids, tables):
            calls = {f"feed of {owners}, groups: {count}": _feeds(tables[1], owners) for owners in (_FEW, _MANY)}
            found |= await _in_turns(calls, _FEEDS_EACH, pids, rounds)
    return {"calls": found}


def text(report: Report) -> str:
    """Format the report."""
    rows = [
        [name, f"{cost['cpu_us']:,.0f}", f"{cost['client_us']:,.0f}", f"{cost['ratio']:.2f}"]
        for name, cost in report["calls"].items()
    ]
    return table_of(["us of CPU a call", "all processes", "client", "ratio"], rows)


@click.command(help=__doc__)
@click.option("--rounds", default=7, type=click.IntRange(1), show_default=True)
@click.option("--quick", is_flag=True, help="A smoke test: two groups, one round; the figures mean nothing.")
@output_options()
def main(output: Output, rounds: int, quick: bool) -> None:
    output.run("read_shapes", lambda: asyncio.run(measure((2,), 1) if quick else measure((1, 4, 16), rounds)), text)


if __name__ == "__main__":
    main()
