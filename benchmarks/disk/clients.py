"""The client of each system, with all the ways of calling it among which the benchmark looks for the fastest."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from timetier.actors.client.connection import connect_async
from timetier.actors.runtime.ray_session import connect_ray
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config
from timetier.jobs.bench.data import Dataset
from timetier.jobs.bench.run import TimeTierSubject

from ..harness.nodes import open_store
from ..harness.sink_runs import until_it_answers
from ..systems.worker import PREFILLED_NAMESPACE, TimeTierClient
from .shape import TABLE

POOLS = (8, 24, 64)
"""Numbers of connections to PostgreSQL. Few cost less processor time, many keep more reads in flight."""


class TimeTierTimelines(TimeTierSubject):
    async def older_page(self, owner: str, limit: int, before: int) -> Any:
        return await self._table.timeline(owner, limit=limit, before=before)


@dataclass
class DiskClient:
    """A `Client` whose APIs have only the single calls of a `Subject`."""

    apis: Mapping[str, Any]
    end: Callable[[], Awaitable[None]]
    store: AsyncStore | None = None  # only of TimeTier
    feeds: Mapping[str, Any] = field(default_factory=dict)
    info: dict[str, Any] = field(default_factory=dict)

    async def prepare_pages(self, items: Dataset | None) -> None:
        """Do nothing: the systems start on prepared files."""

    async def close(self) -> None:
        await self.end()


async def open_client(system: str, where: dict[str, Any], seed: int) -> DiskClient:
    """Connect to a system. `where` may have `one_caller`. The packages of the others may be missing."""
    one_caller = where.pop("one_caller", False)
    if "engine" in where:
        return await _open_on_ray(where, seed, is_running=one_caller)
    if system in ("timetier", "earlier"):
        store = open_store(Path(where["folder"]), Config.from_json(where["config"]))
        await until_it_answers(store, TABLE)
        return DiskClient({"asyncio": TimeTierTimelines(store.table(TABLE))}, store.close, store)
    if system == "redis":
        from ..systems.redis_client import RedisClient, RedisTimelines

        redis = RedisClient(where)
        if not one_caller:
            redis.load_dump()
        return DiskClient({name: RedisTimelines(redis.apis[name]) for name in ("asyncio", "threads")}, redis.close)
    if system.startswith("mongodb"):
        from ..systems.mongo_client import MongoClient

        mongo = MongoClient(**where, clustered=True)
        return DiskClient(mongo.apis, mongo.close)
    return await _open_postgres(where, (1,) if one_caller else POOLS)


async def _open_on_ray(where: dict[str, Any], seed: int, *, is_running: bool) -> DiskClient:
    folder, info = Path(where["folder"]), {}
    if is_running:
        connect_ray(data_dir=folder)
    else:
        starter = await TimeTierClient.open(folder, seed, where["engine"], where["cache_mb"])
        info = starter.info
        await starter.close()
    store = await connect_async(namespace=PREFILLED_NAMESPACE)
    return DiskClient({"asyncio": TimeTierTimelines(store.table(TABLE))}, store.close, store, info=info)


async def _open_postgres(where: dict[str, Any], pools: tuple[int, ...]) -> DiskClient:
    import asyncpg

    from ..systems.postgres_client import PostgresTimelines

    connections = [await asyncpg.connect(**where) for _ in range(max(pools))]
    if not await PostgresTimelines(connections).reads_only_the_index():
        raise RuntimeError("PostgreSQL does not answer from its index alone, so it would not do its best")

    async def close() -> None:
        for connection in connections:
            await connection.close()

    return DiskClient({f"{size} connections": PostgresTimelines(connections[:size]) for size in pools}, close)
