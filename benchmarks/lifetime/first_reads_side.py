"""One system of `first_reads.py` with its client, in a process of its own: JOB FOLDER [NUMBER ...].

It prints pickles. A job that serves takes turns from its standard input, until that has None.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import statistics
import sys
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

from timetier.benchmarks.harness.processes import cpu_seconds
from timetier.benchmarks.harness.sink_runs import until_evicted
from timetier.benchmarks.harness.slow_disk import Delays, SlowDisk
from timetier.cluster.base.support.garbage_collector import collect_rarely

from .first_reads_data import config, load, read_source, sink_all
from .years_calls import OnPostgres, OnTimeTier
from .years_model import TABLE, running

PAGE, MANY, BACK, FEED, COUNT = "page", "page, 64 callers", "five pages back", "feed of 200", "count"
CALLERS, PAGES_BACK = 64, 5

Client = OnTimeTier | OnPostgres


async def _call(client: Client, workload: str, owner: Any) -> Any:
    if workload == COUNT:
        return await client.count(owner)
    if workload == FEED:
        return [timestamp for timestamp, _ in await client.feed(owner)]  # systems break ties in their own ways
    return await (client.pages(owner, PAGES_BACK) if workload == BACK else client.page(owner))


async def _turn(
    clients: Sequence[Client], pids: Mapping[str, Sequence[int]], workload: str, owners: list[Any]
) -> tuple[dict[str, float], list[Any]]:
    """Return the ms of a call, of CPU by the parts in `pids` and by the clock; and the answers."""
    left, took = enumerate(owners), []
    answers: list[Any] = [None] * len(owners)

    async def caller(client: Client) -> None:
        for index, owner in left:
            began = time.perf_counter()
            answers[index] = await _call(client, workload, owner)
            took.append(time.perf_counter() - began)

    before = {part: cpu_seconds(its) for part, its in pids.items()}
    await asyncio.gather(*map(caller, clients if workload == MANY else clients[:1]))
    cpu_ms = {part: 1e3 * (cpu_seconds(its) - before[part]) / len(owners) for part, its in pids.items()}
    return cpu_ms | {"cpu": sum(cpu_ms.values()), "clock": 1e3 * statistics.median(took)}, answers


async def _serve(clients: Sequence[Client], servers: Mapping[str, Sequence[int]]) -> None:
    collect_rarely()
    _say(None)
    while request := await asyncio.to_thread(pickle.load, sys.stdin.buffer):
        _say(await _turn(clients, {"client": [os.getpid()], **servers}, *request))


async def serve_timetier(folder: Path, from_disk: float, cold_disk_us: float) -> None:
    prefix = [sys.executable, str(Path(__file__).with_name("first_reads_node.py")), str(from_disk)]
    if cold_disk_us:
        disk = SlowDisk.create(folder / "slow-disk")
        disk.delay(Delays(int(cold_disk_us)))
        prefix = disk.prefix + prefix
    async with running(folder, config(), {f"cold-0-{replica}": prefix for replica in range(3)}) as (store, nodes):
        await store.table(TABLE).cold_dataset()  # after which a replica has read its links
        await until_evicted(store)
        tiers = "cache", "storage", "cold"
        pids = {tier: [pid for name, pid in nodes.pids.items() if name.startswith(tier)] for tier in tiers}
        await _serve([OnTimeTier(store)] * CALLERS, pids)


async def serve_postgres(folder: Path) -> None:
    """One server with a covering index, all in its memory."""
    import asyncpg
    from timetier.benchmarks.systems.postgres_client import load_timelines
    from timetier.benchmarks.systems.servers import Postgres

    server = Postgres(settings={"shared_buffers": "1GB", "wal_level": "minimal", "max_wal_senders": "0"}, unix=True)
    (folder / "p").mkdir()
    try:
        server.start(folder / "p")
        source = read_source(folder)
        items = sorted((one.timestamp, owner.decode(), one.value) for owner, its in source.items() for one in its)
        await load_timelines(server.client, ((owner, at, value) for at, owner, value in items))
        del source, items
        connections = [await asyncpg.connect(**server.client) for _ in range(CALLERS)]
        await _serve(list(map(OnPostgres, connections)), {"storage": server.parts({})["servers"]})
        await asyncio.gather(*[connection.close() for connection in connections])
    finally:
        server.stop()


def _say(answer: object) -> None:
    pickle.dump(answer, sys.stdout.buffer)
    sys.stdout.buffer.flush()


_JOBS: dict[str, Callable[..., Coroutine[Any, Any, Any]]] = {
    "load": lambda folder, copies, thin: load(folder, int(copies), int(thin)),
    "sink": sink_all,
    "timetier": serve_timetier,
    "postgres": serve_postgres,
}

if __name__ == "__main__":
    job, path, *numbers = sys.argv[1:]
    _say(asyncio.run(_JOBS[job](Path(path), *map(float, numbers))))
