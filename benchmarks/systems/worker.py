"""A worker, the client process of one system. It reads commands from stdin and responds on stdout, in JSON lines.

Each system has one, so that no client shares an interpreter with another's threads, and its CPU can be measured
separately.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from timetier.actors.client.connection import connect_async
from timetier.actors.runtime.ray_session import connect_ray
from timetier.cluster.api.connection.cluster_store import ClusterStore
from timetier.cluster.model.config.model import load_config
from timetier.jobs.bench.data import Dataset
from timetier.jobs.bench.report import merging, storage_counters
from timetier.jobs.bench.run import TimeTierSubject
from timetier.jobs.bench.workloads import PAGE, Subject, Workload, check, check_pages, client_cpu, done, load
from timetier.jobs.commands.sink import follow_sink

from ..cold.reads import ColdReads
from ..harness.processes import cpu_by_part
from ..harness.retries import RetryingStore
from .client_processes import time_calls_anywhere
from .feeds import COMPARED, FEEDS, Authors, ComparedBench, FeedSubject, Row, check_feeds

NAMESPACE = "timetier-compare"
PREFILLED_NAMESPACE = "timetier-compare-large"
TABLE = "bench"
_TRIAL_S = 0.3
_CHECKED = 2_000
_OWNERS_A_CALL = 50
_LOAD_ITEMS = 2_000
_START_S = 600.0  # of a cluster, on a slow machine


class Client(Protocol):
    """A client of one system.

    `apis`: its APIs by name (threads, asyncio). Workloads with several callers use whichever is faster, the others
    use the first. `feeds`: the same for feeds. Either is empty if the system does not run those workloads. `info`:
    what `System.parts` needs to know.
    """

    apis: Mapping[str, Subject]
    feeds: Mapping[str, FeedSubject]
    info: dict[str, Any]

    async def prepare_pages(self, items: Dataset | None) -> None:
        """Prepare the loaded data for reading pages. `items`: those that pages are read of, if they are loaded."""

    async def close(self) -> None: ...


class TimeTierFeeds(TimeTierSubject):
    """Feeds of a table: one call."""

    async def feed(self, owners: list[str], before: int | None) -> list[Row]:
        page = await self._table.feed(owners, limit=PAGE, before=before)
        return [(item.timestamp, item.value) for item in page.items]


class TimeTierClient:
    """A client of a cluster in the Ray of a data folder."""

    def __init__(self, store: ClusterStore, namespace: str, nodes: dict[str, int], cold: ColdReads) -> None:
        """Wrap a connected store. `nodes`: pids by name."""
        self._store, self._namespace = store, namespace
        self.table = store.table(TABLE)
        subject = TimeTierFeeds(self.table)
        self.apis: Mapping[str, Subject] = {"asyncio": subject}
        self.feeds: Mapping[str, FeedSubject] = {"asyncio": subject}
        self.info: dict[str, Any] = {"nodes": nodes}
        self.cold = cold

    @classmethod
    async def open(
        cls, folder: Path, seed: int, engine: str | None = None, cache_mb: int = 0, cache_nodes: int = 1
    ) -> TimeTierClient:
        """Start the cluster with its data in `folder`, and connect to it. The rest: see `TimeTier`."""
        os.chdir(folder)  # Ray's workers look for modules in the folder of the program that starts them
        connect_ray(data_dir=folder)
        from timetier.actors.control.launch import start_cluster  # imports Ray, whose settings connect_ray has made

        from .prefilled import start_prefilled

        namespace = NAMESPACE if engine is None else PREFILLED_NAMESPACE
        if engine is None:
            config = load_config(None)
            config = config.model_copy(update={"cache": config.cache.model_copy(update={"nodes": cache_nodes})})
            start_cluster(config, namespace=namespace, data_dir=folder, timeout_s=_START_S)
        else:
            start_prefilled(namespace, folder, Path(engine), cache_mb, _START_S)
        store = await connect_async(namespace=namespace)
        nodes = (await store.status())["nodes"]
        cold = ColdReads(store, folder, _sink, seed)
        return cls(store, namespace, {name: node["pid"] for name, node in nodes.items()}, cold)

    async def prepare_pages(self, items: Dataset | None) -> None:
        """Do nothing: pages consist of the same items."""

    async def counters(self) -> dict[str, dict[str, float]]:
        return storage_counters((await self._store.status())["nodes"])

    async def statuses(self, names: Iterable[str]) -> dict[str, Any]:
        """Return the status of some nodes by name, also of those that don't respond."""
        from timetier.actors.monitoring.status import actor_statuses

        return await asyncio.to_thread(actor_statuses, self._namespace, names)

    async def close(self) -> None:
        await self._store.close()


async def _sink(table: str, before: int) -> None:
    from timetier.actors.router.sink_jobs import SinkOptions  # imports Ray, which is connected by now
    from timetier.cluster.base.status.job_states import SUCCEEDED

    options = SinkOptions(before=before, by_event_time=True, table=table)
    found = await follow_sink(NAMESPACE, options, lambda done, total: None)
    if found["state"] != SUCCEEDED:
        raise RuntimeError(f"the sink failed: {found['reason']}")


class Worker:
    """The commands that every worker handles, one `do_` method each."""

    def __init__(self, client: Client, spec: dict[str, Any]) -> None:
        self._client = client
        self._data = {name: (Authors if name == "feeds" else Dataset)(**given) for name, given in spec["data"].items()}
        self._loaded: set[str] = set()
        self._parts: dict[str, list[int]] = {}
        self._rng = np.random.default_rng(spec["seed"])

    async def do(self, command: dict[str, Any]) -> Any:
        """Run one command and return its result."""
        method: Callable[..., Any] = getattr(self, f"do_{command.pop('do')}")
        return await method(**command)

    async def do_hello(self) -> dict[str, Any]:
        return self._client.info

    async def do_set_parts(self, parts: dict[str, list[int]]) -> None:
        """Also measure the CPU of these processes."""
        self._parts = parts

    async def do_load(self, name: str) -> dict[str, Any]:
        """Load a data set. `repeated`: number of calls that failed at first; `error`: that of the first of them."""
        subject: Any = next(iter(self._client.feeds.values())) if name == "feeds" else self._first
        retrying = RetryingStore(subject)
        seconds = await load(retrying, self._data[name], per_call=_LOAD_ITEMS, in_flight=1 if subject.blocking else 2)
        self._loaded.add(name)
        return {"seconds": seconds, "repeated": retrying.repeated, "error": retrying.error}

    async def do_prepare_pages(self) -> None:
        await self._client.prepare_pages(self._data["reads"] if "reads" in self._loaded else None)

    async def do_warm_up(self) -> None:
        """Read every owner once. Otherwise figures would depend on how far earlier workloads have filled the caches."""
        data, subject = self._data["reads"], RetryingStore(self._first)
        for low in range(0, len(data.names), _OWNERS_A_CALL):
            await done(subject.pages(data.names[low : low + _OWNERS_A_CALL], data.per_owner), subject)

    @property
    def _first(self) -> Subject:
        return next(iter(self._client.apis.values()))

    def _cpu(self) -> dict[str, float]:
        return {**client_cpu(), **cpu_by_part(self._parts)}


class CompareWorker(Worker):
    """Adds the commands of `benchmarks.compare`."""

    def __init__(self, client: Client, spec: dict[str, Any]) -> None:
        super().__init__(client, spec)
        self._api_of: dict[str, str] = {}
        feeds = self._data["feeds"]
        assert isinstance(feeds, Authors), "`Worker` creates them as such"
        self._feeds = feeds
        self._bench = ComparedBench(
            self._subject,
            reads=self._data["reads"],
            writes=self._data["writes"],
            mix=self._data["mix"],
            feeds=feeds,
            seed=spec["seed"],
            cpu=self._cpu,
            timer=time_calls_anywhere,
        )

    async def do_check(self) -> int:
        """Return how many of the loaded items, pages and feeds are wrong."""
        wrong = 0
        if "reads" in self._loaded:
            reads = self._data["reads"]
            for number, subject in enumerate(map(RetryingStore, self._client.apis.values())):
                wrong += await check(subject, reads, self._rng, items=_CHECKED if number else None)
                wrong += await check_pages(subject, reads, self._rng)
        if "feeds" in self._loaded:
            for feeds in self._client.feeds.values():
                wrong += await check_feeds(feeds, self._feeds, self._rng)
        return wrong

    async def do_choose_api(self, workload: str) -> str:
        """Find the fastest API for a workload, use it from then on, and return its name.

        Raises if all of them fail.
        """
        rates: dict[str, float] = {}
        failed: list[Exception] = []
        tried = COMPARED[workload]
        for name in self._apis(workload):
            self._api_of[workload] = name
            try:
                await self._bench.slice(tried, 0.0)  # opens its connections
                rates[name] = (await self._bench.slice(tried, _TRIAL_S)).items_per_s
            except Exception as error:
                failed.append(error)
        if not rates:
            del self._api_of[workload]
            raise failed[0]
        self._api_of[workload] = max(rates, key=lambda name: rates[name])
        return self._api_of[workload]

    async def do_slice(self, workload: str, seconds: float, counted: bool = False) -> dict[str, Any]:
        if not counted:
            return {"timing": asdict(await self._bench.slice(COMPARED[workload], seconds))}
        assert isinstance(self._client, TimeTierClient), "only TimeTier counts"
        before = await self._client.counters()
        timing = await self._bench.slice(COMPARED[workload], seconds)
        after = await self._client.counters()
        return {"timing": asdict(timing), "merging": merging(before, after, replicas=len(after))}

    async def do_cold_prepare(self, blocks: int, rows: int) -> dict[str, Any]:
        assert isinstance(self._client, TimeTierClient), "only TimeTier has a cold tier"
        return await self._client.cold.prepare(blocks, rows)

    async def do_cold(self, part: int, parts: int) -> dict[str, list[float]]:
        assert isinstance(self._client, TimeTierClient), "only TimeTier has a cold tier"
        return await self._client.cold.measure(part, parts)

    def _subject(self, workload: Workload) -> Subject:
        apis = self._apis(workload.name)
        subject: Subject = apis[self._api_of.get(workload.name, next(iter(apis)))]
        return subject

    def _apis(self, workload: str) -> Mapping[str, Any]:
        return self._client.feeds if workload in FEEDS else self._client.apis


async def _open(system: str, where: dict[str, Any], seed: int) -> Client:
    """Open the client of a system. Imported late, since the packages that other systems need may be missing."""
    if system == "timetier":
        return await TimeTierClient.open(Path(where.pop("folder")), seed, **where)
    if system == "redis":
        from .redis_client import RedisClient

        return RedisClient(where)
    if system == "etcd":
        from .etcd_client import EtcdClient

        return EtcdClient(where)
    if system.startswith("mongodb"):
        from .mongo_client import MongoClient

        return MongoClient(**where)
    from .postgres_client import PostgresClient

    return await PostgresClient.open(where)


MakeWorker = Callable[[Client, dict[str, Any]], Worker]
OpenClient = Callable[[str, dict[str, Any], int], Awaitable[Client]]


async def serve(make: MakeWorker, open_client: OpenClient, spec: dict[str, Any], answers: Any) -> None:
    """Open the client of a system, and respond to commands until stdin ends.

    `make`: creates the handler of the commands.
    """
    try:
        client = await open_client(spec["system"], spec["client"], spec["seed"])
    except Exception as error:
        print(json.dumps({"error": f"{type(error).__name__}: {error}"}), file=answers, flush=True)
        return
    worker = make(client, spec)
    loop = asyncio.get_running_loop()
    # The loop keeps running between commands: a client has work of its own, such as following the topology.
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        try:
            response = {"answer": await worker.do(json.loads(line))}
        except Exception as error:
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(response), file=answers, flush=True)
    await client.close()


def main(make: MakeWorker, open_client: OpenClient = _open) -> None:
    """Run a client process."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Ray's output is not a response
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve(make, open_client, json.loads(sys.argv[1]), answers))


if __name__ == "__main__":
    main(CompareWorker)
