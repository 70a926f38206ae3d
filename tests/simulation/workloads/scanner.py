"""Clients that scan the whole table, as exports and datasets do, and list its owners, again and again during a run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from importlib import import_module
from queue import SimpleQueue
from random import Random
from threading import Thread
from typing import Any, TypeVar

import pytest
from timetier.cluster.access.catalog.timeline_listing import list_timelines
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, bucket_prefix, item_key

from ..checks.datasets import Shown
from ..environment import earlier_release
from ..plan import BASE_US, TABLE
from ..world import World
from .jobs import Jobs

T = TypeVar("T")
Run = Callable[[Coroutine[Any, Any, Any]], Any]

SCANNERS = "client-100", "client-101"  # in an upgrade the first keeps the earlier release
SCANS, LISTS, ACROSS_FINISH = "table scans", "lists of owners", "scans across the finish of an upgrade"


def _module(name: str) -> Any:
    return import_module(f"timetier.cluster.{name}")


def tighten_scans(patches: pytest.MonkeyPatch, *, has_earlier: bool) -> None:
    """Have a scan take many steps, and give up soon on a frame that is lost."""
    for module in [_module] + [earlier_release.module] * has_earlier:
        scans, listing = module("access.datasets.whole_table"), module("access.catalog.timeline_listing")
        for name, value in (("LISTED", 3), ("ASKED", 2), ("STEP_BYTES", 400)):
            patches.setattr(scans, name, value)
        name = "_TIMEOUTS" if hasattr(scans, "_TIMEOUTS") else "_PATIENCE"  # as in 0.9
        patches.setattr(scans, name, getattr(scans, name)._replace(timeout_s=0.1))
        patches.setattr(listing, "OF_CLIENTS", listing.OF_CLIENTS._replace(timeout_s=0.1))


def start_scanners(world: World, jobs: Jobs) -> None:
    """Start the clients. They end with the planned operations."""
    for name in SCANNERS:
        jobs.start(name, _Scanner(world, name).work)


class _Scanner:
    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self._checks = world.checks.datasets

    async def work(self, store: Any, random: Random, _: Callable[[], None]) -> None:
        loop = self._world.loop
        calls = [self._scan, self._scan, self._list_owners] + [self._list_at_once] * isinstance(store, AsyncStore)
        ends_s = loop.now + self._world.plan.shape.duration_s
        while loop.now < ends_s:
            await asyncio.sleep(random.choice([0.002, 0.02, 0.1]))
            try:
                await random.choice(calls)(store, random)
            except Unavailable as error:
                self._world.trace.note(self._name, f"gives up: {error}")

    async def _scan(self, store: Any, random: Random) -> None:
        module = _module if isinstance(store, AsyncStore) else earlier_release.module

        def listing(*arguments: Any, **options: Any) -> Any:
            page = yield from access.list_timelines(*arguments, **options)
            self._checks.check_floors(self._name, began, {one.timeline: one.version for one in page.found})
            return page

        def read(run: Run) -> list[dict[str, Any]]:
            shape = module("access.datasets.dataset").DatasetColumns(access.policy, text=False, times=False)
            scan = scans.TableScan(access._replace(list_timelines=listing), run, shape)
            scan.source = scans.BlockSource(store.view, store.transport, run, TABLE.encode(), host="no node's")
            return [row for batch in scan.stored(scans.Selection(None, *times)) for row in batch.to_pylist()]

        world, scans = self._world, module("access.datasets.whole_table")
        access, middle = module("api.client.table").access_to(store.table(TABLE)), BASE_US - random.randrange(3_000_000)
        times = random.choice([(MIN_TIMESTAMP, MAX_TIMESTAMP)] * 3 + [(MIN_TIMESTAMP, middle), (middle, MAX_TIMESTAMP)])
        began, cluster_version = self._checks.now(), store.view.routing.topology.cluster_version
        found = await _in_lockstep(read, random.choice([0.0, 0.0, 0.02]))
        rows = [
            Shown(row["owner"], item_key(row["timestamp"], row["id"]), row["version"], row["value"]) for row in found
        ]
        world.trace.note(self._name, f"has scanned {len(rows)} rows")
        self._checks.check_scan(self._name, began, rows, times)
        world.counters[SCANS] += 1
        world.counters[ACROSS_FINISH] += cluster_version != store.view.routing.topology.cluster_version

    async def _list_at_once(self, store: Any, random: Random) -> None:
        """List many times in quick succession: a doubt about a horizon is brief."""

        async def listing(after_s: float, only_versions: bool) -> None:
            await asyncio.sleep(after_s)
            began = self._checks.now()
            script = list_timelines(store.view, TABLE.encode(), b"", bucket_prefix(0), 9, only_versions=only_versions)
            with suppress(Unavailable):
                found, _ = await drive(script, store.transport)
                self._checks.check_floors(self._name, began, {one.timeline: one.version for one in found})

        await asyncio.gather(*[listing(turn * 0.005, random.random() < 0.7) for turn in range(10)])

    async def _list_owners(self, store: Any, random: Random) -> None:
        began, table, limit = self._checks.now(), store.table(TABLE), random.choice([1, 2, 100])
        owners, after = await table.owners(prefix=b"", limit=limit)
        while after is not None:
            more, after = await table.owners(prefix=b"", after=after, limit=limit)
            owners += more
        self._world.trace.note(self._name, f"has listed {owners}")
        self._checks.check_owners(self._name, began, owners)
        self._world.counters[LISTS] += 1


async def _in_lockstep(work: Callable[[Run], T], pause_s: float) -> T:
    """Do blocking work, whose coroutines run on the loop. The loop and its thread take turns, so a seed repeats."""
    asked: SimpleQueue[Coroutine[Any, Any, Any] | None] = SimpleQueue()
    answers: SimpleQueue[Future[Any]] = SimpleQueue()
    result: Future[T] = Future()

    def run(coroutine: Coroutine[Any, Any, Any]) -> Any:
        asked.put(coroutine)
        return answers.get().result()

    def in_thread() -> None:
        try:
            result.set_result(work(run))
        except BaseException as error:
            result.set_exception(error)
        asked.put(None)

    Thread(target=in_thread, daemon=True).start()
    while (coroutine := asked.get()) is not None:
        answer: Future[Any] = Future()
        try:
            await asyncio.sleep(pause_s)
            answer.set_result(await coroutine)
        except Exception as error:
            answer.set_exception(error)
        finally:
            answer.cancel()  # unless it is done: the end of a run ends the thread too
            answers.put(answer)
    return result.result()
