"""Writers, readers and impatient collectors of large values, on a timeline of their own.

Parts are tiny here. The timeline is in no history: each result is compared with the entries that were chosen.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from timetier.cluster.client.batches import Batch
from timetier.cluster.client.large import reading, upload, whole_values
from timetier.cluster.client.large.collector import Collector
from timetier.cluster.client.large.manifests import MANIFEST_TIMESTAMP
from timetier.cluster.client.types import Page
from timetier.cluster.errors import Corrupt, ItemExists, OutcomeUnknown, Unavailable, VersionConflict
from timetier.cluster.keys import item_key
from timetier.cluster.scripting.drive import drive
from timetier.cluster.scripting.effects import Script, Sleep
from timetier.cluster.sink import large_values
from timetier.cluster.timelines import heads

from ..checks.large_values import OWNER, PARTS, TIMELINE, WHOLE
from ..plan import BASE_US, TABLE, stream
from ..world import World
from .jobs import Jobs

NO_GARBAGE = "parts go with their items"
_SMALL_BYTES = 1_000  # the values of other clients are below this
_ATTEMPTS_AT_REST = 20  # even at rest the network loses frames


def shrink_parts(patches: pytest.MonkeyPatch) -> None:
    """Make values of a KB large, with several parts, entries and reads."""
    for module in (heads, upload, reading):
        patches.setattr(module, "PART_BYTES", 600)
    for module in (upload, whole_values):
        patches.setattr(module, "MAX_VALUE_BYTES", _SMALL_BYTES)
    patches.setattr(upload, "ENTRY_BYTES", 600)
    patches.setattr(reading, "READ_BYTES", 1_200)
    patches.setattr(large_values, "PURGE_PATIENCE_S", 0.2)


class LargeValueUsers:
    """The processes of one run. `calls`: their reads and writes."""

    def __init__(self, world: World, jobs: Jobs) -> None:
        self._world = world
        self._jobs = jobs
        self.calls = 0
        self._values: dict[bytes, bytes] = {}  # by checksum
        self._refused: list[bytes] = []
        self._pages: list[tuple[int, Page]] = []  # each with the version that was chosen before its call
        self._until = 0.0

    def begin(self) -> None:
        """Start them. Some are killed on the way."""
        random, lasts_s = stream(self._world.plan.seed, "large values"), min(self._world.plan.shape.duration_s, 2.0)
        self._until = self._world.loop.now + lasts_s
        for number, work in enumerate([self._write, self._read, self._collect, self._write, self._collect]):
            self._jobs.start(f"large-{number}", work, random.uniform(0.2, lasts_s) * (number > 2))

    def audit(self) -> None:
        """Start a process that checks, at rest, that exactly the parts of the present items are left."""
        self._jobs.start("large-audit", self._audit)

    async def _has_time(self, random: Random) -> bool:
        await asyncio.sleep(random.uniform(0.0, 0.15))
        return self._world.loop.now < self._until

    async def _write(self, store: Any, random: Random, _end: object) -> None:
        table = store.table(TABLE)
        _make_hesitant(store, random)
        while await self._has_time(random):
            values = [random.randbytes(random.randint(_SMALL_BYTES + 1, 1_900)) for _ in range(2)]
            self._values.update((heads.checksum_of(value), value) for value in values)
            self.calls += 1
            try:
                await _any_write(table, random, *values)
            except (Unavailable, VersionConflict, ItemExists):
                self._refused += values
            except OutcomeUnknown:
                pass
            except Corrupt as error:
                self._world.report(WHOLE, error.message)

    async def _read(self, store: Any, random: Random, _end: object) -> None:
        _make_hesitant(store, random)
        while await self._has_time(random):
            with suppress(Unavailable):
                await self._read_page(store)

    async def _read_page(self, store: Any) -> None:
        self.calls += 1
        before = self._world.checks.truth.of(TIMELINE).version
        try:
            self._pages.append((before, await store.table(TABLE).timeline(OWNER, limit=100)))
        except Corrupt as error:
            self._world.report(WHOLE, error.message)

    async def _collect(self, store: Any, random: Random, _end: object) -> None:
        while await self._has_time(random):
            collector = Collector(store.view, 1.0, abandoned_s=random.choice([-1.0, 3_600.0]))
            with suppress(Unavailable, OutcomeUnknown):
                await drive(_hesitant(collector.collect(TABLE.encode()), random), store.carrier)
            self._world.counters["collected parts"] += collector.deleted_parts

    async def _audit(self, store: Any, _random: Random, _end: object) -> None:
        for _ in range(_ATTEMPTS_AT_REST):
            with suppress(Unavailable, OutcomeUnknown):
                # These decide the last entries of both timelines, and bring all replicas up to date.
                await store.table(TABLE).put(OWNER, 0, heads.MARKER.ljust(heads.HEAD_BYTES))
                await store.table(TABLE).delete(OWNER, 0)
                await drive(Collector(store.view, 2.0, abandoned_s=-1.0).collect(TABLE.encode()), store.carrier)
                await self._read_page(store)
                self._check_results()
                self._check_parts()
                return
        self._world.report("everything completes", "large values fail although all faults are over")

    def _check_results(self) -> None:
        history = self._world.checks.truth.of(TIMELINE)
        for before, page in self._pages:
            found = [(item_key(item.timestamp, item.id), item.value) for item in page.items]
            rows = sorted(history.items(page.version).items(), reverse=True)
            true = [(key, self._whole(row.value)) for key, row in rows]
            if page.version < before or found != (true[: len(found)] if page.next else true):
                self._world.report(WHOLE, f"a page of version {page.version}, read after {before}, has {found}")
        written = {self._whole(value) for entry in history.entries.values() for value in entry.values}
        if written.intersection(self._refused):
            self._world.report("errors say what happened", "a large value was refused, but is written")

    def _check_parts(self) -> None:
        main, parts = map(self._world.checks.truth.of, (TIMELINE, PARTS))
        present = filter(None, (heads.head_of(row.value) for row in main.items(main.version).values()))
        needed = {key for head in present for key in (*head.part_keys(), item_key(MANIFEST_TIMESTAMP, head.upload))}
        if wrong := needed ^ parts.items(parts.version).keys():
            self._world.report(
                NO_GARBAGE, f"{len(wrong)} parts or manifests are lacking or left, such as {min(wrong)!r}"
            )

    def _whole(self, stored: bytes) -> bytes | None:
        head = heads.head_of(stored)
        return stored if head is None else self._values.get(head.checksum)


async def _any_write(table: Any, random: Random, first: bytes, second: bytes) -> None:
    at = BASE_US + random.randrange(2)
    calls = [
        lambda: table.put(OWNER, at, first),
        lambda: table.put(OWNER, at, first, if_absent=True),
        lambda: table.put(OWNER, at, first, if_version=table.store.view.seen(TIMELINE)),
        lambda: table.append(OWNER, first, keep_last=3),
        lambda: table.apply(OWNER, Batch().put(at, first).append(second)),
        lambda: table.put(OWNER, at, b"small"),
        lambda: table.pop(OWNER, at),
        lambda: table.delete_timeline(OWNER),
    ]
    await random.choices(calls, [4, 1, 1, 3, 3, 2, 1, 1])[0]()


def _make_hesitant(store: Any, random: Random) -> None:
    store.whole_values._run = lambda script: drive(_hesitant(script, random), store.carrier)


def _hesitant(script: Script[Any], random: Random) -> Script[Any]:
    """Run a script with pauses before some of its calls, long enough for a collector to come between."""
    result = None
    while True:
        try:
            effect = script.send(result)
        except StopIteration as end:
            return end.value
        if random.random() < 0.15:
            yield Sleep(random.uniform(0.0, 0.25))
        result = yield effect
