"""One cluster of `run.py` with its client, or the job that writes its data: JOB FOLDER [NUMBER ...].

It prints pickles. The cluster takes turns from its standard input, until that has None. All of it also runs on an
earlier release.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import pickle
import random
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from timetier.benchmarks.harness.processes import cpu_seconds
from timetier.benchmarks.harness.sink_runs import until_evicted
from timetier.benchmarks.lifetime import first_reads_data as data
from timetier.benchmarks.lifetime import years_model as years
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.base.support.garbage_collector import collect_rarely

LIMIT = 20
FEED, PAGE, PUT = "feed", "page", "put"
_LONG_ITEMS, _LONG_DAYS = 100, 20

Call = tuple[str, Any, Any]
"""FEED, its owners and a page token or None; PAGE, an owner and None; or PUT, an owner and a timestamp."""


async def write_long(folder: Path, owners: int) -> None:
    """Write the databases of owners who are all equally active."""
    model, choose = years.Model(windows=1, used=4, replicas=3), random.Random(1)
    span = range(years.START, years.START + _LONG_DAYS * years.DAY)
    times = {name: sorted(choose.sample(span, _LONG_ITEMS)) for name in itertools.islice(model.names(b"user"), owners)}
    years.fill_replicas(folder, model, times, 0)
    years.compact(folder)
    source = {name: [data.Event(at, b"", years.value(at)) for at in own] for name, own in times.items()}
    (folder / data.SOURCE).write_bytes(pickle.dumps(source))


async def _call(table: AsyncTable, kind: str, owners: Any, argument: Any) -> Any:
    if kind == PUT:
        return await table.put(owners, argument, years.value(argument))
    if kind == PAGE:
        return await table.timeline(owners, limit=LIMIT)
    return await table.feed(owners, limit=LIMIT, before=argument)


async def _turn(table: AsyncTable, pids: list[int], calls: list[Call], callers: int) -> tuple[float, list[Any]]:
    """Return the ms of CPU for a call, and for each feed its items and its token."""
    left, results = enumerate(calls), dict[int, Any]()

    async def caller() -> None:
        for index, call in left:
            results[index] = await _call(table, *call)

    began_s = cpu_seconds(pids)
    await asyncio.gather(*[caller() for _ in range(callers)])
    cpu_ms = 1e3 * (cpu_seconds(pids) - began_s) / len(calls)
    feeds = [results[index] for index, call in enumerate(calls) if call[0] == FEED]
    return cpu_ms, [
        ([(one.timestamp, one.id, one.owner, one.value) for one in feed.items], feed.next) for feed in feeds
    ]


async def serve(folder: Path, cache_nodes: int, budget_mb: int) -> None:
    """`budget_mb`: of each cache node, 0 for the default."""
    config = data.config()
    cache = config.cache.model_copy(update={"nodes": cache_nodes} | ({"budget_mb": budget_mb} if budget_mb else {}))
    async with years.running(folder, config.model_copy(update={"cache": cache, "data_dir": folder})) as (store, nodes):
        table = store.table(years.TABLE)
        await table.cold_dataset()  # after which a replica has read its links
        await until_evicted(store)
        collect_rarely()
        _say(None)
        while request := await asyncio.to_thread(pickle.load, sys.stdin.buffer):
            _say(await _turn(table, [os.getpid(), *nodes.pids.values()], *request))


def _say(answer: object) -> None:
    pickle.dump(answer, sys.stdout.buffer)
    sys.stdout.buffer.flush()


_JOBS: dict[str, Callable[..., Coroutine[Any, Any, Any]]] = {
    "sample": data.load,
    "sunk": data.sink_all,
    "long": write_long,
    "serve": serve,
}

if __name__ == "__main__":
    job, path, *numbers = sys.argv[1:]
    _say(asyncio.run(_JOBS[job](Path(path), *map(int, numbers))))
