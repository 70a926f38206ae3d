"""A first load of rows in time order: of a file as by `timetier load`, and of an Arrow table by `table.write`.

All nodes are in this process. The figures include what replicas put off: the visits that trim logs, and flushes.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store, Table, mark_reads_as_own
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.base.support.process_usage import LoopLoad
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.messages import Message, Ping
from timetier.cluster.nodes.service import answer_ping
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.rows import Columns

from ..harness.nodes import SECRET, make_service, open_store, topology_in
from ..harness.sink_runs import until_it_answers
from .deferred_work import finish_deferred_work
from .move import start_service
from .phases import TABLE, Posts

# Patient, so that a busy machine adds no retries.
_CONFIG = Config.model_validate(
    {
        "buckets": 64,
        "default_table": {},
        "storage": {"accept_timeout_ms": 5_000},
        "client": {"timeout_s": 120, "attempt_timeout_s": 60},
    }
)
_SAMPLE = 20  # timelines that are checked


def in_time_order(data: Posts) -> pa.Table:
    """Return the rows of all owners, who come in another order at each instant."""
    turns = (np.random.default_rng(turn).permutation(data.owners) for turn in range(data.per_owner))
    owners = [data.names[number] for turn in turns for number in turn]
    times = [data.base + turn * data.step for turn in range(data.per_owner) for _ in range(data.owners)]
    return pa.table({"owner": owners, "timestamp": times, "value": list(map(data.value, owners, times))})


async def _start_nodes(folder: Path, stack: contextlib.AsyncExitStack) -> list[Any]:
    """Start a storage group and a cache node, and return the former's services."""
    topology, secret = topology_in(folder, _CONFIG), bytes.fromhex(SECRET)
    names = [name for name in topology.node_names() if name.startswith("storage")]
    services = [await start_service(name, folder, _CONFIG, topology, stack) for name in names]
    name = next(name for name in topology.node_names() if name.startswith("cache"))
    transport = DirectTransport(secret, host_id=host_id())
    transport.update(topology.addresses)
    cache = make_service(name, folder, _CONFIG, topology, transport)
    load = LoopLoad()

    async def handle(message: Message) -> Any:
        return await (answer_ping(cache, load) if isinstance(message, Ping) else cache.handle(message))

    server = DirectServer(handle, secret, begin=cache.begin, name=name, unix_path=str(folder / f"{name}.s"))
    await cache.start()
    await server.start()
    for stop in (transport.close, cache.stop, server.stop):
        stack.push_async_callback(stop)
    return services


@contextlib.contextmanager
def _running(folder: Path) -> Iterator[tuple[Table, list[Any]]]:
    async def connect() -> AsyncStore:
        return await open_store(folder, _CONFIG).__aenter__()

    stack = contextlib.AsyncExitStack()
    with Store.open(connect) as store:
        try:
            services = store.run(_start_nodes(folder, stack))
            store.run(until_it_answers(cast(AsyncStore, store._store), TABLE))
            mark_reads_as_own(store)  # as the command does
            yield store.table(TABLE), services
        finally:
            store.run(stack.aclose())


def _cpu_us(folder: Path, data: Posts, write: Callable[[Table], object]) -> float:
    """Return the CPU for an item. Raises RuntimeError if a timeline is wrong afterwards."""
    with _running(folder) as (table, services):
        collect_rarely()  # as nodes do
        began = time.process_time()
        write(table)
        table.store.run(finish_deferred_work(services))
        cpu_s = time.process_time() - began
        times = [data.base + turn * data.step for turn in range(data.per_owner)]
        for owner in data.names[:: max(1, data.owners // _SAMPLE)]:
            found = [(item.timestamp, item.value) for item in table.iterate(owner, oldest_first=True)]
            if found != [(at, data.value(owner, at)) for at in times]:
                raise RuntimeError(f"the timeline of {owner} is not what was written")
    return cpu_s * 1e6 / len(data)


def _posts(items: int, per_owner: int) -> Posts:
    return Posts("owner-", items // per_owner, 1_700_000_000_000_000, 1_000_000, per_owner, 100)


def load_us(folder: Path, items: int, per_owner: int = 100) -> float:
    """Return the figure of the loader."""
    data, path = _posts(items, per_owner), folder / "posts.parquet"
    pq.write_table(in_time_order(data), path)
    columns = Columns("owner", "timestamp", (), "value")
    return _cpu_us(folder, data, lambda table: load_file(table, path, columns, times=TimeOptions("us")))


def write_us(folder: Path, items: int, per_owner: int = 100) -> float:
    """Return the figure of `table.write`."""
    data = _posts(items, per_owner)
    rows = in_time_order(data)
    return _cpu_us(folder, data, lambda table: table.write(rows))


def measure(folder: Path, items: int) -> dict[str, float]:
    """Return microseconds of CPU of the client and all nodes for an item of 100 bytes of text.

    Owners interleave as in a large file only from 500,000 items on: then a call has at most one item of each.
    """
    figures = {}
    for way, cost in (("load", load_us), ("write", write_us)):
        for per_owner in (100, 3):
            (own_folder := folder / f"{way}{per_owner}").mkdir()
            figures[f"{way}_us_an_item_at_{per_owner}"] = cost(own_folder, items, per_owner)
    return figures
