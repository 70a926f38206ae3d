"""Writers, readers and impatient collectors of large values, on a timeline of their own.

Parts are tiny here. The timeline is in no history: each result is compared with the entries that were chosen.
Some plans add backups (`backups.py`), or operators who reset a horizon that keeps jumping into the future.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import pytest
from timetier.cluster.access.catalog.horizon_lowering import lower_horizon
from timetier.cluster.access.large import reading, upload
from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.requests.pages import Page
from timetier.cluster.access.requests.single_calls import write_one
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.client import whole_values
from timetier.cluster.api.client.arguments import append_request
from timetier.cluster.api.client.batches import Batch
from timetier.cluster.errors import Corrupt, Expired, ItemExists, OutcomeUnknown, Unavailable, VersionConflict
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script, Sleep
from timetier.cluster.model.blocks.link import FENCE_KEY, horizon_key
from timetier.cluster.model.keys import (
    bucket_of,
    item_key,
    parts_timeline,
    split_item_key,
    system_timeline,
    timestamp_floor,
)
from timetier.cluster.model.messages import PUT, Write
from timetier.cluster.model.timelines import heads
from timetier.cluster.model.timelines.appends import append_id
from timetier.cluster.model.timelines.heads import MANIFEST_TIMESTAMP
from timetier.cluster.operations.sink import large_values

from ..checks.large_values import OWNER, RESET_TIMELINE, TIMELINE, WHOLE, check_places
from ..plan import BASE_US, BUCKETS, RESET_TABLE, TABLE, stream
from ..world import World
from .backups import Backups
from .jobs import Jobs

NO_GARBAGE = "parts go with their items"
OWN_PLACE = "a retried append gets its own place"
_FUTURE_US = BASE_US + 10**14
_COPIES = 4  # in one batch
_MEETING_S = 4.0  # with backups or resets, which take long
_WARNING_S = 1.2  # the longest pause of a collector before it warns backups, beside resets
_COLLECTOR_PAUSES = {"": (0.15, 0.0), "backups": (0.15, 0.4), "resets": (0.0, _WARNING_S)}  # see `_hesitant`
_BACKUP_S = 15.0  # after which one is killed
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
    patches.setattr(large_values, "PURGE_WAIT_S", 0.2)


class LargeValueUsers:
    """The processes of one run. `calls`: their reads and writes."""

    def __init__(self, world: World, jobs: Jobs) -> None:
        self._world = world
        self._jobs = jobs
        self._has_resets = world.plan.shape.large_values_meet == "resets"
        self._table, self._timeline = (RESET_TABLE, RESET_TIMELINE) if self._has_resets else (TABLE, TIMELINE)
        self.calls = 0
        self._values: dict[bytes, bytes] = {}  # by checksum
        self._refused: list[bytes] = []
        self._pages: list[tuple[int, Page]] = []  # each with the version that was chosen before its call
        self._until = 0.0

    def begin(self) -> None:
        """Start them. Some are killed on the way."""
        random, shape = stream(self._world.plan.seed, "large values"), self._world.plan.shape
        lasts_s = _MEETING_S if shape.large_values_meet else min(shape.duration_s, 2.0)
        self._until = self._world.loop.now + lasts_s
        works = [self._write, self._read, self._collect, self._write, self._collect]
        for number, work in enumerate(works[:-1] if self._has_resets else works):  # each collector delays a reset
            self._jobs.start(f"large-{number}", work, random.uniform(0.2, lasts_s) * (number > 2))
        if self._has_resets:
            self._jobs.start("reset", self._reset)
            self._jobs.start("reset-killed", self._reset, random.uniform(0.1, 1.0))
        elif self._world.plan.shape.large_values_meet == "backups":
            backups = Backups(self._world)
            for number in range(3):
                self._jobs.start(f"backups-{number}", partial(self._back_up, backups), _BACKUP_S)

    def audit(self) -> None:
        """Start a process that checks, at rest, that exactly the parts of the present items are left."""
        self._jobs.start("large-audit", self._audit)

    async def _has_time(self, random: Random) -> bool:
        await asyncio.sleep(random.uniform(0.0, 0.15))
        return self._world.loop.now < self._until

    async def _write(self, store: Any, random: Random, _end: object) -> None:
        table = store.table(self._table)
        if not self._has_resets:  # there a write has to fit between two steps of a reset
            _make_hesitant(store, random)
        while await self._has_time(random):
            values = [random.randbytes(random.randint(_SMALL_BYTES + 1, 1_900)) for _ in range(2)]
            self._values.update((heads.checksum_of(value), value) for value in values)
            self.calls += 1
            try:
                await self._any_write(table, random, *values)
            except (Unavailable, VersionConflict, ItemExists, Expired):
                self._refused += values
            except OutcomeUnknown:
                pass
            except Corrupt as error:
                self._world.report(WHOLE, error.message)

    async def _any_write(self, table: Any, random: Random, first: bytes, second: bytes) -> None:
        at = BASE_US + random.randrange(20 if self._has_resets else 2)
        calls = [
            lambda: table.put(OWNER, at, first),
            lambda: table.put(OWNER, at, first, if_absent=True),
            lambda: table.put(OWNER, at, first, if_version=table.store.view.seen(self._timeline)),
            lambda: table.append(OWNER, first, keep_last=3),
            lambda: table.apply(OWNER, Batch().put(at, first).append(second)),
            lambda: self._append_beside_copies(table, first),
            lambda: self._append_and_die(table, random, first),
            lambda: table.put(OWNER, at, b"small"),
            lambda: table.pop(OWNER, at),
            lambda: table.delete_timeline(OWNER),
        ]
        await random.choices(calls, [30 if self._has_resets else 4, 1, 1, 3, 3, 2, 2, 2, 1, 1])[0]()

    async def _append_beside_copies(self, table: Any, value: bytes) -> None:
        """Apply a batch twice under one key. One of its puts may have the id that its append gets."""
        batch, key, seen = Batch[bytes](), value[:8].hex(), table.store.view.seen(self._timeline)
        copies = [(BASE_US - 1, append_id(entry, 0, _COPIES)) for entry in range(seen + 1, seen + 1 + _COPIES)]
        for timestamp, item_id in copies:
            batch.put(timestamp, b"copied", id=item_id)
        first = await table.apply(OWNER, batch.append(value), idempotency_key=key)
        with suppress(Unavailable):
            again = await table.apply(OWNER, batch, idempotency_key=key)
            if again != first or first.appended[0][:2] in copies:
                self._world.report(OWN_PLACE, f"a batch is answered with {first}, and then with {again}")

    async def _append_and_die(self, table: Any, random: Random, value: bytes) -> None:
        """Stop right after the commit, so that a collector has to search for the item. Then delete that."""
        store = table.store
        request = append_request(self._table.encode(), BUCKETS, 1_000_000, (OWNER, value, None), None)
        await drive(_until_appended(upload.write_large(store.view, request, 1.0), request), store.transport)
        await asyncio.sleep(random.uniform(0.0, 0.1))
        for key in filter(None, request.appended or ()):
            timestamp, item_id = split_item_key(key)
            with suppress(Unavailable):
                await table.delete(OWNER, timestamp, id=item_id)

    async def _read(self, store: Any, random: Random, _end: object) -> None:
        _make_hesitant(store, random)
        while await self._has_time(random):
            with suppress(Unavailable):
                await self._read_page(store)

    async def _read_page(self, store: Any) -> None:
        self.calls += 1
        before = self._world.checks.truth.of(self._timeline).version
        try:
            self._pages.append((before, await store.table(self._table).timeline(OWNER, limit=100)))
        except Corrupt as error:
            self._world.report(WHOLE, error.message)

    async def _collect(self, store: Any, random: Random, _end: object) -> None:
        pauses = _COLLECTOR_PAUSES[self._world.plan.shape.large_values_meet]
        while await self._has_time(random):
            collector = Collector(store.view, 1.0, abandoned_s=random.choice([-1.0, 3_600.0]))
            with suppress(Unavailable, OutcomeUnknown):
                await drive(_hesitant(collector.collect(self._table.encode()), random, *pauses), store.transport)
            self._world.counters["collected parts"] += collector.deleted_parts

    async def _back_up(self, backups: Backups, store: Any, random: Random, _end: object) -> None:
        await asyncio.sleep(random.uniform(0.0, 0.5))
        while await self._has_time(random):
            await backups.take(store, random)

    async def _reset(self, store: Any, random: Random, _end: object) -> None:
        """Write a horizon as a sink with a wrong time does, and take it back."""
        system, future = system_timeline(bucket_of(self._timeline)), _FUTURE_US.to_bytes(8, "little")
        while await self._has_time(random):
            with suppress(Unavailable, OutcomeUnknown):
                request = WriteRequest(system, bytes((PUT,)), [horizon_key(self._table.encode())], [future])
                await drive(write_one(store.view, request, 1.0), store.transport)
            if await self._try_reset(store, random):
                await asyncio.sleep(_WARNING_S)  # the next horizon would hide what a slow collector does
                with suppress(Unavailable):
                    await self._read_page(store)
        while not await self._try_reset(store, random):  # noqa: ASYNC110 (no replica rests while a hold stays)
            await asyncio.sleep(0.5)

    async def _try_reset(self, store: Any, random: Random) -> bool:
        try:
            reset = await drive(_hesitant(lower_horizon(store.view, self._table), random, 0.0, 0.8), store.transport)
        except (Unavailable, OutcomeUnknown) as error:
            self._world.trace.note("reset", f"gives up: {error}")
            return False
        self._world.counters["horizon resets"] += reset.buckets
        return True

    async def _audit(self, store: Any, _random: Random, _end: object) -> None:
        for _ in range(_ATTEMPTS_AT_REST):
            with suppress(Unavailable, OutcomeUnknown):
                if self._has_resets:
                    await drive(lower_horizon(store.view, self._table), store.transport)
                # These decide the last entries of both timelines, and bring all replicas up to date.
                await store.table(self._table).put(OWNER, 0, heads.MARKER.ljust(heads.HEAD_BYTES))
                await store.table(self._table).delete(OWNER, 0)
                await drive(Collector(store.view, 2.0, abandoned_s=-1.0).collect(self._table.encode()), store.transport)
                await self._read_page(store)
                self._check_results()
                self._check_parts()
                check_places(self._world.checks.truth, self._timeline, self._world.report)
                return
        self._world.report("everything completes", "large values fail although all faults are over")

    def _check_results(self) -> None:
        history = self._world.checks.truth.of(self._timeline)
        for before, page in self._pages:
            found = [(item_key(item.timestamp, item.id), item.value) for item in page.items]
            rows = sorted(history.items(page.version).items(), reverse=True)
            true = [(key, self._whole(row.value)) for key, row in rows]
            shown = [true, [row for row in true if row[0] >= timestamp_floor(_FUTURE_US)]][: 1 + self._has_resets]
            if page.version < before or found not in [one[: len(found)] if page.next else one for one in shown]:
                self._world.report(WHOLE, f"a page of version {page.version}, read after {before}, has {found}")
        written = {self._whole(value) for entry in history.entries.values() for value in entry.values}
        if written.intersection(self._refused):
            self._world.report("errors say what happened", "a large value was refused, but is written")

    def _check_parts(self) -> None:
        main, parts = map(self._world.checks.truth.of, (self._timeline, parts_timeline(self._timeline)))
        present = filter(None, (heads.head_of(row.value) for row in main.items(main.version).values()))
        needed = {key for head in present for key in (*head.part_keys(), item_key(MANIFEST_TIMESTAMP, head.upload))}
        if wrong := needed ^ parts.items(parts.version).keys():
            self._world.report(
                NO_GARBAGE, f"{len(wrong)} parts or manifests are lacking or left, such as {min(wrong)!r}"
            )

    def _whole(self, stored: bytes) -> bytes | None:
        head = heads.head_of(stored)
        return stored if head is None else self._values.get(head.checksum)


def _until_appended(script: Script[Any], request: WriteRequest) -> Script[None]:
    with suppress(StopIteration):
        effect = next(script)
        while not request.appended:
            effect = script.send((yield effect))


def _make_hesitant(store: Any, random: Random) -> None:
    store.whole_values._run = lambda script: drive(_hesitant(script, random), store.transport)


def _hesitant(script: Script[Any], random: Random, share: float = 0.15, deciding_s: float = 0.0) -> Script[Any]:
    """Run a script with pauses before a `share` of its calls, long enough for a collector to come between.

    `deciding_s`: the longest pause before it warns backups or lowers a horizon, while what it has read gets outdated.
    """
    result = None
    while True:
        try:
            effect = script.send(result)
        except StopIteration as end:
            return end.value
        if random.random() < share:
            yield Sleep(random.uniform(0.0, 0.25))
        if deciding_s and _writes_any(effect, {FENCE_KEY, horizon_key(RESET_TABLE.encode())}):
            yield Sleep(random.uniform(0.0, deciding_s))
        result = yield effect


def _writes_any(effect: Any, keys: set[bytes]) -> bool:
    calls = effect if isinstance(effect, list) else []
    return any(isinstance(call.message, Write) and keys.intersection(call.message.keys) for call in calls)
