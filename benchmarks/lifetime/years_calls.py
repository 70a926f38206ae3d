"""First reads of the model's owners, on TimeTier and on PostgreSQL. Every answer is compared with the known data."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from timetier.benchmarks.harness.processes import ROOT, cpu_seconds
from timetier.benchmarks.harness.sink_runs import until_evicted
from timetier.benchmarks.harness.slow_disk import Delays, SlowDisk
from timetier.cluster.api.client.store import AsyncStore

from .years_model import ALL_BUCKETS, TABLE, Model, all_links, compact, daily_run, running, value

if TYPE_CHECKING:
    from servers.faulty_proxy import Proxy
    from servers.minio_server import Minio

PAGE, FOLLOWED = 20, 200
SSD_US, HARD_DISK_US, GET_S = 500, 8_000, 0.1
_SCALED_CACHES = {  # a 128th of the defaults, or 1 MiB
    "storage": {"link_cache_mb": 2, "version_cache_mb": 1, "timelines_in_memory": 1_562},
    "cache": {"budget_mb": 2, "block_cache_mb": 1, "disk_mb": 32},
    "cold": {"block_cache_mb": 1},
}

Figures = dict[str, float]
Items = list[tuple[int, bytes]]


class OnTimeTier:
    def __init__(self, store: AsyncStore) -> None:
        self._table = store.table(TABLE)

    async def page(self, owner: bytes) -> Items:
        return [(item.timestamp, item.value) for item in (await self._table.timeline(owner, limit=PAGE)).items]

    async def pages(self, owner: bytes, count: int) -> Items:
        found, before = Items(), None
        for _ in range(count):
            page = await self._table.timeline(owner, limit=PAGE, before=before)
            found, before = found + [(item.timestamp, item.value) for item in page.items], page.next
        return found

    async def feed(self, owners: list[bytes]) -> Items:
        return [(item.timestamp, item.value) for item in (await self._table.feed(owners, limit=PAGE)).items]

    async def count(self, owner: bytes) -> int:
        return await self._table.count(owner)


class OnPostgres:
    _PAGE = "SELECT timestamp, value FROM items WHERE owner = %s ORDER BY timestamp DESC LIMIT 20"
    _OLDER = _PAGE % "$1 AND timestamp < $2"
    _FEED = f"SELECT p.* FROM unnest($1::text[]) AS a (o), LATERAL ({_PAGE % 'a.o'}) AS p ORDER BY 1 DESC LIMIT 20"

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    async def page(self, owner: bytes) -> Items:
        return list(map(tuple, await self._connection.fetch(self._PAGE % "$1", owner.decode())))

    async def pages(self, owner: bytes, count: int) -> Items:
        found = await self.page(owner)
        for _ in range(count - 1):
            found += map(tuple, await self._connection.fetch(self._OLDER, owner.decode(), found[-1][0]))
        return found

    async def feed(self, owners: list[bytes]) -> Items:
        return list(map(tuple, await self._connection.fetch(self._FEED, [owner.decode() for owner in owners])))

    async def count(self, owner: bytes) -> int:
        return int(await self._connection.fetchval("SELECT count(*) FROM items WHERE owner = $1", owner.decode()))


class _Reader:
    """One caller, who reads owners that nobody has read before. `pids`: of the servers."""

    def __init__(self, model: Model, system: OnTimeTier | OnPostgres, pids: Iterable[int]) -> None:
        self._model, self._system, self._pids = model, system, [os.getpid(), *pids]
        self._unread = itertools.cycle(random.Random(3).sample(list(model.times), len(model.times)))
        self._share = min(1.0, len(model.times) / 4_000)  # a smaller model gets fewer calls

    def take(self, number: int) -> list[bytes]:
        return list(itertools.islice(self._unread, max(1, round(number * self._share))))

    async def pages(self, owners: Sequence[bytes]) -> tuple[float, float]:
        return await self._timed(self._system.page, owners, lambda owner: self._newest([owner]))

    async def feeds(self, number: int) -> tuple[float, float]:
        return await self._timed(self._system.feed, [self.take(FOLLOWED) for _ in range(number)], self._newest)

    async def counts(self, owners: Sequence[bytes]) -> tuple[float, float]:
        return await self._timed(self._system.count, owners, lambda owner: len(self._model.times[owner]))

    def _newest(self, owners: list[bytes]) -> Items:
        times = sorted((at for owner in owners for at in self._model.times[owner][-PAGE:]), reverse=True)
        return [(at, value(at)) for at in times[:PAGE]]

    async def _timed(
        self, call: Callable[[Any], Awaitable[object]], arguments: Sequence[Any], expected: Callable[[Any], object]
    ) -> tuple[float, float]:
        """Return the milliseconds of CPU of all processes for a call, and the median by the clock."""
        cpu_s, answers, took = cpu_seconds(self._pids), [], []
        for argument in arguments:
            began = time.perf_counter()
            answers.append(await call(argument))
            took.append(time.perf_counter() - began)
        cpu_s = cpu_seconds(self._pids) - cpu_s
        if answers != list(map(expected, arguments)):
            raise RuntimeError("a read has returned other items than were written")
        return 1e3 * cpu_s / len(took), 1e3 * statistics.median(took)

    async def all(self, ssd: SlowDisk, hard_disk: SlowDisk, blocks: Callable[[], Awaitable[int]]) -> Figures:
        await self.pages(self.take(300))
        owners, before = self.take(300), await blocks()
        found = {"page_cpu_ms": (await self.pages(owners))[0], "page_blocks": (await blocks() - before) / len(owners)}
        found["count_cpu_ms"] = (await self.counts(self.take(100)))[0]
        ssd.delay(Delays(SSD_US))
        hard_disk.delay(Delays(HARD_DISK_US))
        await self.pages(self.take(40))  # the nodes notice it
        return found | {"slow_page_ms": (await self.pages(self.take(60)))[1], "slow_feed_ms": (await self.feeds(5))[1]}


async def _counted(store: AsyncStore, name: str) -> int:
    return int(sum(node.get("counters", {}).get(name, 0) for node in (await store.status())["nodes"].values()))


@contextlib.contextmanager
def counted_minio(folder: Path) -> Iterator[tuple[Minio, Proxy, dict[str, str]]]:
    """Run MinIO behind a proxy that counts and delays. Provide both, and the keys of `cold` that lead there."""
    sys.path.append(str(ROOT / "tests/helpers"))
    from servers.faulty_proxy import faulty_proxy
    from servers.minio_server import ENVIRONMENT, serve_minio

    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")} | ENVIRONMENT
    with (
        mock.patch.dict(os.environ, environment, clear=True),
        serve_minio(folder) as server,
        faulty_proxy(server.port) as proxy,
    ):
        yield server, proxy, {"url": server.new_url(), "endpoint": proxy.endpoint, "region": server.region}


def cold_files(folder: Path) -> list[Path]:
    return sorted(folder.glob("cold-0-0/disk-*/*.arrow"))


async def on_timetier(folder: Path, model: Model) -> Figures:
    """Measure the copy of a template, after its last turn."""
    async with running(folder, model.config()) as (store, _):
        await daily_run(store, model.settings, model.now)
        found: Figures = {"links_a_bucket": len(await all_links(store, model)) / model.used}
    compact(folder)
    ssd, hard_disk = SlowDisk.create(folder / "ssd"), SlowDisk.create(folder / "hard-disk")
    small_cache = [*ssd.prefix, sys.executable, str(Path(__file__).with_name("years_node.py"))]
    prefixes = {"cache-0-0": ssd.prefix} | {f"storage-0-{replica}": small_cache for replica in range(3)}
    config = model.config(**_SCALED_CACHES, client={"timeout_s": 60})  # a feed of release 0.6 takes seconds
    async with running(folder, config, prefixes | {"cold-0-0": hard_disk.prefix}) as (store, nodes):
        reader = _Reader(model, OnTimeTier(store), nodes.pids.values())
        found |= await reader.all(ssd, hard_disk, lambda: _counted(store, "block_reads"))
    with counted_minio(folder) as (server, proxy, cold):
        for path in cold_files(folder):
            server.put(f"{cold['url']}/group-0/{path.name}", path.read_bytes())
        config = model.config(**_SCALED_CACHES | {"cold": _SCALED_CACHES["cold"] | cold}, client={"timeout_s": 60})
        async with running(folder, config) as (store, nodes):
            reader = _Reader(model, OnTimeTier(store), nodes.pids.values())
            await reader.pages(reader.take(8))
            proxy.delay_s = GET_S
            found["store_page_ms"] = (await reader.pages(reader.take(30)))[1]
            hundreds = sorted(model.times, key=lambda owner: abs(len(model.times[owner]) - 100))
            found["store_count_ms"] = (await reader.counts(hundreds[:5]))[1]
    return found


async def on_postgres(folder: Path, model: Model) -> Figures:
    """Measure one PostgreSQL with all items on its SSD, and as much memory as all caches of TimeTier together."""
    import asyncpg
    from timetier.benchmarks.systems.postgres_client import load_timelines
    from timetier.benchmarks.systems.servers import Postgres

    ssd, unused = SlowDisk.create(folder / "ssd"), SlowDisk.create(folder / "hard-disk")
    settings = {"shared_buffers": "12MB", "wal_level": "minimal", "max_wal_senders": "0"}
    server = Postgres(settings=settings, unix=True, disk=ssd)
    (folder / "p").mkdir()
    try:
        server.start(folder / "p")
        items = sorted((at, owner.decode()) for owner, times in model.times.items() for at in times)
        await load_timelines(server.client, ((owner, at, value(at)) for at, owner in items))
        connection = await asyncpg.connect(**server.client)
        reader = _Reader(model, OnPostgres(connection), server.parts({})["servers"])
        found = await reader.all(ssd, unused, lambda: asyncio.sleep(0, 0))
        await connection.close()
    finally:
        server.stop()
    del found["page_blocks"]
    return found


async def links(folder: Path, model: Model) -> Figures:
    """Measure first pages with a cache of links that is too small, and with one that holds them; then the links."""
    found: Figures = {}
    owners = iter(random.Random(3).sample(list(model.times), len(model.times)))
    for name, cache_mb in (("small_cache", 1), ("large_cache", 256)):
        async with running(folder, model.config(storage={"link_cache_mb": cache_mb})) as (store, nodes):
            table, pids = store.table(TABLE), [nodes.pids["storage-0-0"]]
            await table.cold_dataset()  # which reads all links into the cache
            for number in (len(model.times) // 20, len(model.times) // 8):  # the first only warm up
                await until_evicted(store)
                looked_up, cpu_s = await _counted(store, "links_looked_up"), cpu_seconds(pids)
                for owner in itertools.islice(owners, number):
                    await table.timeline(owner, limit=PAGE)
                found[f"{name}_cpu_ms"] = 1e3 * (cpu_seconds(pids) - cpu_s) / number
                found[f"{name}_look_ups"] = (await _counted(store, "links_looked_up") - looked_up) / number
            found["unmerged_link_mb"] = sum(link.nbytes for link in await all_links(store, model)) / 2**20
    async with running(folder, model.config()) as (store, _):
        await daily_run(store, model.settings, model.now)
        nbytes = sum(link.nbytes for link in await all_links(store, model))
    return found | {"link_mb": nbytes * model.thin * ALL_BUCKETS / model.used / 2**20}
