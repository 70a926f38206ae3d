"""`LargeValues` on real tiers, with values in tiny chunks. Things happen between two calls of the table."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, assert_type

import pytest
import timetier
from clusters.sync_tiers import SMALL_BLOCKS, tiers_in_thread
from servers.gateway import ServedGateway
from support.old_chunks import MARKER, OldUpload, put_in_chunks, reserve
from support.waiting import until
from timetier import (
    AsyncLargeValues,
    AsyncTable,
    BadValue,
    Batch,
    Item,
    LargeValues,
    TooLarge,
)
from timetier.cluster.client.values import chunk_reads
from timetier.cluster.replica.queries import sink_scans

pytestmark = pytest.mark.long

BIG, OTHER = bytes(range(100)), bytes(range(100, 200))  # ten chunks, in three calls


class Stepped:
    """A table that runs `then` before its call number `at`, and lists its `calls`."""

    def __init__(self, table: AsyncTable, at: int = -1, then: Callable[[], Awaitable[object]] | None = None) -> None:
        self.table, self.at, self.then = table, at, then
        self.name, self.policy, self.codec, self.plain = table.name, table.policy, None, None
        self.store = table.store
        self.calls: list[str] = []

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **named: Any) -> Any:
            self.calls.append(name)
            if self.then and len(self.calls) - 1 == self.at:
                await self.then()
            return await getattr(self.table, name)(*arguments, **named)

        return call

    @property
    def large(self) -> AsyncLargeValues:
        table: Any = self
        return AsyncLargeValues(table)


def values(view: LargeValues, owner: str) -> list[bytes]:
    return [item.value for item in view.iterate(owner, oldest_first=True)]


def test_a_large_value_is_one_item_of_the_table(store: timetier.Store, owner: str) -> None:
    table, value = store.table("t"), random.Random(1).randbytes((1 << 20) + 1)
    view = LargeValues(table)
    with pytest.raises(TooLarge, match="67108865 bytes"):
        view.put(owner, 1, bytes((64 << 20) + 1))
    for _ in range(2):
        assert view.put(owner, 1, value, id=bytes(255), if_version=0, idempotency_key="once") == 1
    assert [item.value == value for item in (*table.iterate(owner), *view.iterate(owner))] == [True, True]


@pytest.mark.parametrize("bucket_bytes", [1, 1 << 20])
def test_an_instant_that_is_larger_than_a_scan_sinks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket_bytes: int
) -> None:
    monkeypatch.setattr(sink_scans, "MAX_ANSWER_BYTES", 300)
    with tiers_in_thread(tmp_path) as tiers:
        table = tiers.table()
        table.put_many([(owner, n // 10, BIG, bytes([n])) for owner in "ab" for n in range(9, 31)])
        before = table.timelines(["a", "b"], limit=99)

        def sink() -> bool:  # the runs' own counts include rows that have sunk, but are not evicted yet
            tiers.sink(settings=replace(SMALL_BLOCKS, bucket_bytes=bucket_bytes))
            return min(tiers.evicted()) >= 44

        until(sink, "the rows are evicted")
        assert table.timelines(["a", "b"], limit=99) == before
        assert table.cold_dataset().count_rows() == 44


@pytest.mark.full
def test_random_batches_agree_with_a_model(store: timetier.Store, owner: str) -> None:
    table, rng = store.table("t"), random.Random(2)
    view, model = LargeValues(table), dict[tuple[int, bytes], bytes]()

    def place() -> tuple[int, bytes]:
        return rng.randrange(3), rng.choice([b"", b"\x00", b"a", b"a\x00b", b"\xff" * 200, b"z" * 224])

    def value() -> bytes:
        return rng.choice(
            [b"small", rng.randbytes(rng.randrange(11, 60)), MARKER, MARKER + b"0" * 18, MARKER + b"=" + MARKER]
        )

    for _ in range(40):
        at, other = place(), place()
        model[at] = value()
        put_in_chunks(table, owner, at[0], model[at], at[1])
        if rng.random() < 0.3:
            abandoned = rng.choice([other[1], reserve(table, owner, other[0])])[:224]
            OldUpload(table, owner, other[0], BIG, abandoned).send(stop=rng.randrange(1, 12))
        batch, appends = Batch(), list[bytes]()
        for kind in rng.choices(["put", "delete", "span", "clear"], [12, 3, 3, 1], k=rng.randrange(1, 4)):
            at, end = place(), place()
            if kind == "put":
                model[at] = value()
                batch.put(at[0], model[at], id=at[1])
            elif kind == "delete":
                model.pop(at, None)
                batch.delete(at[0], id=at[1])
            elif kind == "clear":
                model.clear()
                batch.clear()
            elif at < end:
                model = {key: held for key, held in model.items() if not at < key < end}
                batch.delete_range(after=at, before=end)
        for _ in range(rng.choice([0, 0, 0, 2])):
            appends.append(value())
            batch.append(appends[-1], timestamp=1)
        applied = view.apply(owner, batch, if_version=rng.choice([None, view.timeline(owner, limit=1).version]))
        model |= {(at.timestamp, at.id): held for at, held in zip(applied.appended, appends, strict=True)}
        forward = rng.random() < 0.5
        found = view.iterate(owner, limit_per_page=rng.choice([1, 2, 7, 100]), oldest_first=forward)
        assert [((item.timestamp, item.id), item.value) for item in found] == sorted(model.items(), reverse=not forward)
        at = place()
        item = view.get(owner, at[0], id=at[1])
        assert (item and item.value) == model.get(at)
        assert table.timeline(owner).version == applied.version, "no read has written"


def test_small_values_cost_one_call_and_are_stored_plainly(store: timetier.Store, owner: str) -> None:
    table = Stepped(store.table("t").asynchronous)
    store.run(table.large.apply(owner, Batch().clear().put(1, b"a").append(b"b")))
    assert store.run(table.large.timeline(owner)) == store.table("t").timeline(owner)
    assert store.run(table.large.timeline(owner, limit=1)) == store.table("t").timeline(owner, limit=1)
    store.run(table.large.delete(owner, 1))
    assert table.calls == ["apply", "timeline", "timeline", "apply"]
    with pytest.raises(timetier.InvalidRequest, match="reserved for the chunks"):
        store.run(table.large.put(owner, 1, b"", id=OldUpload(store.table("t"), owner, 1, BIG).chunks[1][0]))


def test_a_deleted_span_spares_the_chunks_of_its_lower_bound(store: timetier.Store, owner: str) -> None:
    view = LargeValues(store.table("t", values="text"))
    for letter in (b"a", b"b", b"c"):
        put_in_chunks(store.table("t"), owner, 1, letter * 100, letter)
    view.delete_range(owner, after=(1, b"b"))
    assert [item.value for item in view.iterate(owner)] == ["b" * 100, "a" * 100]
    assert assert_type(view.get(owner, 1, id=b"c"), Item[str] | None) is None


def test_missing_chunks_are_named(store: timetier.Store, owner: str) -> None:
    table = store.table("t")
    upload = OldUpload(table, owner, 1, BIG).send(stop=10)
    upload.commit()
    with pytest.raises(BadValue, match=r"timestamp=1, .* lacks parts"):
        LargeValues(table).timeline(owner)
    upload.send(start=10)
    assert values(LargeValues(table), owner) == [BIG]


@pytest.mark.parametrize("replaces", [True, False])
def test_a_reader_beside_a_change_sees_one_state(gateway: ServedGateway, owner: str, replaces: bool) -> None:
    table = gateway.tiers.table()
    plain, new = table.asynchronous, [b"above", OTHER] if replaces else []
    batch = Batch().clear().put(1, OTHER).put(2, b"above") if replaces else Batch().clear()
    for at in range(1, 4):
        for is_get in (False, True):
            table.delete_timeline(owner)
            put_in_chunks(table, owner, 1, BIG)
            reader = Stepped(plain, at, lambda: plain.apply(owner, batch)).large
            if is_get:
                item = gateway.run(reader.get(owner, 1))
                assert (item and item.value) == (OTHER if replaces else None)
            else:
                assert [item.value for item in gateway.run(reader.timeline(owner, limit=2)).items] == new


@pytest.mark.parametrize("oldest_first", [False, True])
def test_a_page_is_of_one_version_however_often_the_timeline_changes(
    gateway: ServedGateway, owner: str, oldest_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = gateway.tiers.table()
    OldUpload(table, owner, 0, BIG).send()
    put_in_chunks(table, owner, 2, BIG)
    put_in_chunks(table, owner, 4, OTHER)
    monkeypatch.setattr(chunk_reads, "_ATTEMPTS", 3)
    reader, one_at_a_time = Stepped(table.asynchronous), asyncio.Lock()

    async def write_and_read(*arguments: Any, **named: Any) -> Any:
        async with one_at_a_time:
            await table.asynchronous.put_many([(owner, 1, b"busy"), (owner, 3, b"busy")])
            return await table.asynchronous.timeline(*arguments, **named)

    monkeypatch.setattr(reader, "timeline", write_and_read)
    found, bound = [], dict[str, Any]()
    while None not in bound.values():
        page = gateway.run(reader.large.timeline(owner, limit=3, oldest_first=oldest_first, **bound))
        assert {item.version for item in page.items if item.value == b"busy"} <= {page.version}
        found += [item.value for item in page.items]
        bound = {"after" if oldest_first else "before": page.next}
    assert (found if oldest_first else found[::-1]) == [b"busy", BIG, b"busy", OTHER]
