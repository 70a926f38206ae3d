"""Counts the requests that a cold tier in an object store makes: for the sink, pages, feeds and a scan.

The store is MinIO (`minio` in PATH) behind a proxy that counts, and adds 30 ms to each request, about what a cloud's
store takes. Both are those of the tests. Each bucket of timelines fills one block, and each measurement reads buckets
that nobody has read, so no cache has them. Every value that is read is compared.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import statistics
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from unittest import mock

from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.object_stores import cloud
from timetier.cluster.infra.object_stores.store import ObjectStore, file_key, group_folder
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.operations.sink.settings import SinkSettings

from ..harness.command import progress
from ..harness.nodes import NodeProcesses, open_store, with_one_replica
from ..harness.processes import ROOT
from ..harness.sink_runs import run_sink, until_evicted, until_it_answers

if TYPE_CHECKING:
    from servers.faulty_proxy import Proxy

TABLE = "bench-objects"
DELAY_S = 0.03
READERS = 64
_PAGE = 20  # items of a page, of a feed, and of each timeline
_VALUE_BYTES = 128
_BUCKETS_A_CALL = 4
_WINDOWS_AGO = 24
_RANGE_BYTES = 8 << 20


@dataclass(frozen=True)
class Size:
    """`owners`: of each bucket. `pages`, `crowds`, `feeds`: how many are measured. `followed`: owners of a feed."""

    buckets: int
    owners: int
    pages: int
    crowds: int
    feeds: int
    followed: int


FULL = Size(buckets=256, owners=READERS, pages=100, crowds=10, feeds=5, followed=20)
QUICK = Size(buckets=64, owners=2, pages=4, crowds=1, feeds=1, followed=4)


def _value(owner: bytes, timestamp: int) -> bytes:
    return hashlib.shake_128(b"%b %d" % (owner, timestamp)).digest(_VALUE_BYTES)


def _check(rows: Iterable[tuple[bytes, int, bytes]], expected: int) -> None:
    """Raise RuntimeError unless these are so many rows (owner, timestamp, value), each as it was written."""
    right = [value == _value(owner, timestamp) for owner, timestamp, value in rows]
    if len(right) != expected or not all(right):
        raise RuntimeError(f"{sum(right)} of {len(right)} items were read as written, instead of {expected}")


def _owners_by_bucket(size: Size) -> list[list[bytes]]:
    found: list[list[bytes]] = [[] for _ in range(size.buckets)]
    names, left = (b"owner-%d" % number for number in count()), size.buckets * size.owners
    while left:
        name = next(names)
        mine = found[bucket_of(timeline_key(TABLE.encode(), name, size.buckets))]
        if len(mine) < size.owners:
            mine.append(name)
            left -= 1
    return found


class _Run:
    """The measurements, in the order of their methods."""

    def __init__(self, store: AsyncStore, objects: ObjectStore, proxy: Proxy, size: Size) -> None:
        self._store, self._objects, self._proxy, self._size = store, objects, proxy, size
        self._table = store.table(TABLE)
        self._buckets = _owners_by_bucket(size)
        self._unread: Iterator[list[bytes]] = iter(self._buckets)
        self._items = size.buckets * size.owners * _PAGE
        self._bytes = 0

    def _requests(self) -> int:
        """Return the number of requests since the last call, without the listings that nodes make by the clock."""
        found = self._proxy.requests.total() - self._proxy.requests["LIST"]
        self._proxy.reset_counts()
        return found

    async def sink(self) -> dict[str, Any]:
        window = self._table.policy.window
        start = (time.time_ns() // 1_000 // window - _WINDOWS_AGO) * window
        for first in range(0, len(self._buckets), _BUCKETS_A_CALL):
            owners = [owner for bucket in self._buckets[first : first + _BUCKETS_A_CALL] for owner in bucket]
            times = range(start, start + _PAGE)
            await self._table.put_many([(owner, at, _value(owner, at)) for owner in owners for at in times])
        progress(f"sinking {self._items:,} items")
        self._requests()
        rows, runs, began = 0, 0, time.perf_counter()
        while rows < self._items:  # a replica may not have the last writes yet
            runs += 1
            done = await run_sink(self._store, TABLE, before=start + window, settings=SinkSettings(), run=f"r{runs}")
            if not done.rows:
                raise RuntimeError(f"{self._items} items were loaded, but {rows} sank")
            rows += done.rows
        seconds, by_kind = time.perf_counter() - began, dict(self._proxy.requests)
        await until_evicted(self._store)
        files = await self._objects.list(group_folder(0))
        self._bytes = sum(file.size for file in files)
        return {
            "items": rows,
            "files": len(files),
            "bytes": self._bytes,
            "seconds": round(seconds, 1),
            "requests": by_kind,
            "requests_per_million_items": round(sum(by_kind.values()) / rows * 1e6),
        }

    async def _page(self, owner: bytes) -> float:
        began = time.perf_counter()
        page = await self._table.timeline(owner, limit=_PAGE)
        took = time.perf_counter() - began
        _check(((owner, item.timestamp, item.value) for item in page.items), _PAGE)
        return took

    async def pages(self) -> dict[str, Any]:
        """Read pages in turn with plain GETs of as many bytes as a block has."""
        file = max(await self._objects.list(group_folder(0)), key=lambda file: file.size)
        pages, gets, requests, again = [], [], 0, 0
        for owners in islice(self._unread, self._size.pages):
            began = time.perf_counter()
            await self._objects.get(file_key(0, file.name), 0, self._bytes // self._size.buckets)
            gets.append(time.perf_counter() - began)
            self._requests()
            pages.append(await self._page(owners[0]))
            requests += self._requests()
            await self._page(owners[1])
            again += self._requests()
        page_s, get_s = statistics.median(pages), statistics.median(gets)
        return {
            "requests": requests / len(pages),
            "requests_of_a_neighbour": again / len(pages),
            "median_ms": round(page_s * 1e3, 1),
            "get_median_ms": round(get_s * 1e3, 1),
            "to_get": round(page_s / get_s, 2),
        }

    async def crowds(self) -> dict[str, Any]:
        self._requests()
        for owners in islice(self._unread, self._size.crowds):
            await asyncio.gather(*(self._page(owners[reader % len(owners)]) for reader in range(READERS)))
        return {"readers": READERS, "requests": self._requests() / self._size.crowds}

    async def _feed(self, owners: Sequence[bytes]) -> float:
        began = time.perf_counter()
        feed = await self._table.feed(owners, limit=_PAGE)
        took = time.perf_counter() - began
        _check(((cast("bytes", item.owner), item.timestamp, item.value) for item in feed.items), _PAGE)
        return took

    def _followed(self) -> list[bytes]:
        return [owners[0] for owners in islice(self._unread, self._size.followed)]

    async def feeds(self) -> dict[str, Any]:
        """Read feeds of owners who have only old items, and then one of owners who have recent ones, too."""
        self._requests()
        times = [await self._feed(self._followed()) for _ in range(self._size.feeds)]
        old = self._requests() / len(times)
        owners, now = self._followed(), time.time_ns() // 1_000
        recent = range(now, now + _PAGE // 2)
        await self._table.put_many([(owner, at, _value(owner, at)) for owner in owners for at in recent])
        await self._feed(owners)
        return {
            "owners": self._size.followed,
            "requests": old,
            "median_ms": round(statistics.median(times) * 1e3, 1),
            "requests_if_recent": self._requests(),
        }

    async def scan(self) -> dict[str, Any]:
        dataset = await self._table.cold_dataset()
        began = time.perf_counter()
        rows = await asyncio.to_thread(dataset.to_table)
        seconds, read = time.perf_counter() - began, self._proxy.bytes.total()
        requests = self._requests()
        _check(zip(*(rows[name].to_pylist() for name in ("owner", "timestamp", "value")), strict=True), self._items)
        return {
            "requests": requests,
            "bytes": read,
            "seconds": round(seconds, 2),
            "requests_per_gib": round(requests / self._bytes * (1 << 30)),
            "requests_per_8_mib": round(requests / self._bytes * _RANGE_BYTES, 2),
        }


async def measure(folder: Path, *, quick: bool = False) -> dict[str, Any]:
    """Return all figures of a cluster in `folder`, ready for JSON. Raises RuntimeError for a wrong item."""
    sys.path.append(str(ROOT / "tests/helpers"))
    from servers.faulty_proxy import faulty_proxy
    from servers.minio_server import ENVIRONMENT, serve_minio

    size = QUICK if quick else FULL
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")} | ENVIRONMENT
    with (
        mock.patch.dict(os.environ, environment, clear=True),
        serve_minio(folder) as server,
        faulty_proxy(server.port) as proxy,
    ):
        proxy.delay_s = DELAY_S
        cold = {"url": server.new_url(), "endpoint": proxy.endpoint, "region": server.region}
        values = {"data_dir": str(folder), "buckets": size.buckets, "cold": cold}
        config = Config.from_json(json.dumps({**values, "default_table": {"timestamp_unit": "us"}}))
        if quick:
            config = with_one_replica(config)
        with NodeProcesses(folder, config):
            async with open_store(folder, config) as store:
                await until_it_answers(store, TABLE)
                run = _Run(store, cloud.open_store(**cold), proxy, size)
                steps = (run.sink, run.pages, run.crowds, run.feeds, run.scan)
                return {"delay_ms": round(DELAY_S * 1e3), **{step.__name__: await step() for step in steps}}


def text(report: dict[str, Any]) -> str:
    """Format the figures of `measure`, beside the aims."""
    sink, pages, crowds, feeds, scan = (report[name] for name in ("sink", "pages", "crowds", "feeds", "scan"))

    def aim(figure: float, most: float) -> str:
        return f"(aim: at most {most:g}, {'met' if figure <= most else 'MISSED'})"

    kinds = ", ".join(f"{number} {kind}" for kind, number in sorted(sink["requests"].items()))
    return "\n".join(
        [
            f"requests to the object store, each {report['delay_ms']} ms late",
            f"sink: {sink['items']:,} items, {sink['bytes'] / (1 << 20):.1f} MiB, files: {sink['files']}, in "
            f"{sink['seconds']} s: {kinds}; {sink['requests_per_million_items']:,} a million items",
            f"uncached page: {pages['requests']:g} {aim(pages['requests'], 1)}; "
            f"then of another owner in its block: {pages['requests_of_a_neighbour']:g}",
            f"its median: {pages['median_ms']} ms, {pages['to_get']} times a GET's {pages['get_median_ms']} ms "
            f"{aim(pages['to_get'], 1.3)}",
            f"{crowds['readers']} readers of one block: {crowds['requests']:g} {aim(crowds['requests'], 1)}",
            f"feed of {feeds['owners']} owners with old items only: {feeds['requests']:g}, in {feeds['median_ms']} ms; "
            f"with recent items: {feeds['requests_if_recent']}",
            f"scan: {scan['requests']} in {scan['seconds']} s; {scan['requests_per_gib']:,} a GiB, "
            f"{scan['requests_per_8_mib']} for each 8 MiB {aim(scan['requests_per_8_mib'], 2)}",
        ]
    )
