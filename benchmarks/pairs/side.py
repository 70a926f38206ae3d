"""One cluster and its client: `python -m benchmarks.pairs.side FOLDER OWNERS`. It also runs on an earlier release.

For each line of standard input, with a workload and seconds as JSON, it runs a slice and prints its figures.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.model.config.model import Config

from ..harness.nodes import NodeProcesses, open_store
from ..harness.processes import cpu_seconds

_AT_US = 1_700_000_000_000_000
_ITEMS = 5  # of an owner who is read
_VALUE = bytes(200)
_AT_ONCE = 1_000


class Workload(NamedTuple):
    """So many `callers` repeat a `call` that names so many `owners`."""

    call: str
    owners: int = 1
    callers: int = 1


WORKLOADS = {
    "get1": Workload("get"),
    "get1x64": Workload("get", callers=64),
    "get1000": Workload("get_many", 1_000),
    "page1x64": Workload("timeline", callers=64),
    "page50": Workload("timelines", 50),
    "feed64": Workload("feed", 200, 64),
    "put1": Workload("put"),
    "put1x64": Workload("put", callers=64),
    "put1000": Workload("put_many", 1_000),
    "put100x10": Workload("put_ten_each", 100),  # entries of several items take the single path
}

_Call = Callable[[list[str]], Awaitable[object]]


def _calls(read: AsyncTable[Any], written: AsyncTable[Any]) -> dict[str, _Call]:
    """Return each call, which takes its owners. Writes have their own table, so that all reads are cached."""
    times = count(_AT_US)
    return {
        "get": lambda owners: read.get(owners[0], _AT_US),
        "get_many": lambda owners: read.get_many([(owner, _AT_US) for owner in owners]),
        "timeline": lambda owners: read.timeline(owners[0]),
        "timelines": read.timelines,
        "feed": read.feed,
        "put": lambda owners: written.put(owners[0], next(times), _VALUE),
        "put_many": lambda owners: written.put_many([(owner, next(times), _VALUE) for owner in owners]),
        "put_ten_each": lambda owners: written.put_many([(owner, next(times), _VALUE) for owner in 10 * owners]),
    }


async def _slice(call: Callable[[], Awaitable[object]], callers: int, seconds: float, pids: list[int]) -> str:
    took: list[float] = []
    cpu_s, began = cpu_seconds(pids), time.monotonic()

    async def caller() -> None:
        while (now := time.monotonic()) < began + seconds:
            await call()
            took.append(time.monotonic() - now)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return json.dumps({"wall_s": time.monotonic() - began, "cpu_s": cpu_seconds(pids) - cpu_s, "seconds": took})


async def main(folder: Path, owners: int) -> None:
    config = Config.model_validate({"data_dir": folder, "default_table": {}, "client": {"timeout_s": 120}})
    random = Random(0)
    names = [f"owner-{number}" for number in range(owners)]
    with NodeProcesses(folder, config, tiers=["storage", "cache"]) as nodes:
        async with open_store(folder, config) as store:
            read = store.table("read")
            calls = _calls(read, store.table("written"))
            parts = [names[low : low + _AT_ONCE] for low in range(0, owners, _AT_ONCE)]
            for some in parts:
                await read.put_many([(owner, _AT_US + at, _VALUE) for owner in some for at in range(_ITEMS)])
                await calls["put_many"](some)
            for some in 2 * parts:
                await read.timelines(some)
            random.shuffle(names)
            collect_rarely()

            def call_once(workload: Workload) -> Awaitable[object]:
                low = random.randrange(owners - workload.owners + 1)
                return calls[workload.call](names[low : low + workload.owners])

            print("ready", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                name, seconds = json.loads(line)
                workload, pids = WORKLOADS[name], [os.getpid(), *nodes.pids.values()]
                print(await _slice(partial(call_once, workload), workload.callers, seconds, pids), flush=True)
            status: Any = await store.status()
            if (misses := status["nodes"]["cache-0-0"]["counters"]["misses"] - owners) > 0:
                print(f"{misses:,} reads have missed the cache: the figures of reads are too low", file=sys.stderr)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
