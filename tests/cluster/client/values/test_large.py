"""`LargeValues` on real tiers. Most tests make chunks tiny, and let things happen between two calls of the table."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, assert_type

import msgspec
import pytest
import timetier
from clusters.sync_tiers import SMALL_BLOCKS, tiers_in_thread
from servers.gateway import ServedGateway, serve_gateway
from timetier import (
    AsyncLargeValues,
    AsyncTable,
    BadValue,
    Batch,
    Item,
    LargeValues,
    OutcomeUnknown,
    TooLarge,
    Unavailable,
    VersionConflict,
)
from timetier.cluster.client.values import chunks, large
from timetier.cluster.replica.queries import sink_scans

pytestmark = pytest.mark.long

BIG, OTHER = bytes(range(100)), bytes(range(100, 200))  # ten chunks, in three calls


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (chunks, large):
        monkeypatch.setattr(module, "MAX_VALUE_BYTES", 10)


class Died(Exception):
    pass


async def die() -> None:
    raise Died


class Stepped:
    """A table that runs `then` before its call number `at`, and lists its `calls`."""

    def __init__(self, table: AsyncTable, at: int = -1, then: Callable[[], Awaitable[object]] = die) -> None:
        self.table, self.at, self.then = table, at, then
        self.name, self.policy = table.name, table.policy
        self.calls: list[str] = []

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **named: Any) -> Any:
            self.calls.append(name)
            if len(self.calls) - 1 == self.at:
                await self.then()
            return await getattr(self.table, name)(*arguments, **named)

        return call

    @property
    def large(self) -> AsyncLargeValues:
        table: Any = self
        return AsyncLargeValues(table)


def values(view: LargeValues, owner: str) -> list[bytes]:
    return [item.value for item in view.iterate(owner, oldest_first=True)]


def test_64_mib_in_every_tier_and_over_http(tmp_path: Path) -> None:
    value = random.Random(1).randbytes(64 << 20)
    with (
        serve_gateway(tmp_path) as gateway,
        timetier.connect(gateway.url, token=gateway.new_token(owner=b"o")) as remote,
    ):
        table = gateway.tiers.table()
        direct, over_http = LargeValues(table), LargeValues(remote.table("t"))
        with pytest.raises(TooLarge, match="67108865 bytes"):
            direct.put("o", 1, value + b"x")
        over_http.put("o", 1, value)
        assert [item.value == value for item in direct.timeline("o").items] == [True]
        gateway.tiers.sink_all(66)
        gateway.tiers.wait_for(lambda: min(gateway.tiers.evicted()) >= 66, "the rows are evicted")
        item = over_http.get("o", 1)
        assert item is not None and (item.value == value) is True
        over_http.delete("o", 1)
        assert table.count("o") == 0


@pytest.mark.parametrize("bucket_bytes", [1, 1 << 20])
def test_an_instant_that_is_larger_than_a_scan_sinks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket_bytes: int
) -> None:
    monkeypatch.setattr(sink_scans, "MAX_ANSWER_BYTES", 300)
    with tiers_in_thread(tmp_path) as tiers:
        table = tiers.table()
        table.put_many([(owner, n // 10, BIG, bytes([n])) for owner in "ab" for n in range(9, 31)])
        before = table.timelines(["a", "b"], limit=99)
        tiers.sink_all(44, settings=replace(SMALL_BLOCKS, bucket_bytes=bucket_bytes))
        tiers.wait_for(lambda: min(tiers.evicted()) >= 44, "the rows are evicted")
        assert table.timelines(["a", "b"], limit=99) == before
        assert table.cold_dataset().count_rows() == 44


@pytest.mark.usefixtures("tiny")
def test_random_batches_agree_with_a_model(store: timetier.Store, owner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    table, rng = store.table("t"), random.Random(2)
    view, model = LargeValues(table), dict[tuple[int, bytes], bytes]()

    def place() -> tuple[int, bytes]:
        return rng.randrange(3), rng.choice([b"", b"\x00", b"a", b"a\x00b", b"\xff" * 200, b"z" * 224])

    def value() -> bytes:
        return rng.choice([b"small", rng.randbytes(rng.randrange(11, 60)), chunks.REFERENCE])

    for _ in range(60):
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
        found = view.iterate(owner, limit_per_page=rng.choice([2, 7, 100]), oldest_first=forward)
        assert [((item.timestamp, item.id), item.value) for item in found] == sorted(model.items(), reverse=not forward)
        at = place()
        item = view.get(owner, at[0], id=at[1])
        assert (item and item.value) == model.get(at)
    monkeypatch.setattr(large, "ABANDONED_S", -60)
    assert values(view, owner) == values(view, owner) == [held for _, held in sorted(model.items())]
    assert table.count(owner) == sum(2 + -(-len(held) // 10) if len(held) > 10 else 1 for held in model.values())


def test_small_values_cost_one_call_and_are_stored_plainly(store: timetier.Store, owner: str) -> None:
    table = Stepped(store.table("t").asynchronous)
    store.run(table.large.apply(owner, Batch().clear().put(1, b"a").append(b"b")))
    assert store.run(table.large.timeline(owner)) == store.table("t").timeline(owner)
    assert store.run(table.large.timeline(owner, limit=1)) == store.table("t").timeline(owner, limit=1)
    assert table.calls == ["apply", "timeline", "timeline"]
    with pytest.raises(TooLarge, match="id has 225 bytes"):
        store.run(table.large.put(owner, 1, b"", id=bytes(225)))


@pytest.mark.usefixtures("tiny")
def test_deletions_take_the_chunks_and_never_only_them(store: timetier.Store, owner: str) -> None:
    table, view = store.table("t"), LargeValues(store.table("t", values="text"))
    first, second, _ = (view.append(owner, letter * 100, timestamp=1) for letter in "abc")
    view.put(owner, 1, "d" * 100, id=second.id)
    assert table.count(owner) == 36
    view.delete_range(owner, after=second)
    assert ([item.value[0] for item in view.iterate(owner)], table.count(owner)) == (["d", "a"], 24)
    view.delete(owner, 1, id=second.id)
    assert table.count(owner) == 12
    view.put(owner, 2, "e" * 100)
    view.put(owner, 2, "small")
    view.delete(owner, 2)
    view.apply(owner, Batch[str]().put(3, "f" * 100).delete(3))
    assert table.count(owner) == 12
    table.delete_range(owner, keep_last=11)
    assert (assert_type(view.get(owner, 1, id=first.id), Item[str] | None), view.timeline(owner).items) == (None, [])


def test_a_table_that_keeps_the_last_items_refuses_large_values(gateway: ServedGateway, owner: str) -> None:
    table = Stepped(gateway.tiers.table().asynchronous)
    table.policy = msgspec.structs.replace(table.policy, keep_last=20)
    with pytest.raises(timetier.InvalidRequest, match="keep_last"):
        gateway.run(table.large.put(owner, 1, bytes(2 << 20)))
    assert table.calls == []


@pytest.mark.usefixtures("tiny")
def test_a_copy_of_the_items_is_whole_and_missing_parts_are_named(store: timetier.Store, owner: str) -> None:
    table = store.table("t")
    view, copy = LargeValues(table), owner + "copy"
    view.put(owner, 1, BIG)
    last, *rest = [(copy, item.timestamp, item.value, item.id) for item in table.iterate(owner)]
    table.put_many(rest)
    with pytest.raises(BadValue, match=r"timestamp=1, .* lacks parts"):
        view.timeline(copy)
    table.put_many([last])
    assert values(view, copy) == [BIG]


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("at", range(8))
def test_a_dead_writer_leaves_nothing_in_the_end(
    gateway: ServedGateway, owner: str, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = gateway.tiers.table()
    view = LargeValues(table)
    view.put(owner, 1, b"old")
    with pytest.raises(Died):
        gateway.run(Stepped(table.asynchronous, at).large.apply(owner, Batch().put(1, b"new").append(BIG)))
    left = table.count(owner)
    assert (values(view, owner), table.count(owner)) == ([b"old"], left)
    monkeypatch.setattr(large, "ABANDONED_S", -60)
    with timetier.connect(gateway.url, token=gateway.new_token(verbs=("read",))) as reader:
        assert (values(LargeValues(reader.table("t")), owner), table.count(owner)) == ([b"old"], left)
    page = view.timeline(owner)
    assert (table.count(owner), page) == (1, table.timeline(owner))


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("what", ["sweep", "clear", "write"])
def test_a_slow_writer_commits_a_whole_value_or_nothing(
    gateway: ServedGateway, owner: str, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large, "ABANDONED_S", -60)
    table = gateway.tiers.table()
    plain = table.asynchronous
    meanwhile: dict[str, Callable[[], Awaitable[object]]] = {
        "sweep": lambda: AsyncLargeValues(plain).timeline(owner),
        "clear": lambda: plain.delete_timeline(owner),
        "write": lambda: plain.delete(owner, 5),
    }
    for at in range(1, 7):
        table.delete_timeline(owner)
        with suppress(Unavailable):
            gateway.run(Stepped(plain, at, meanwhile[what]).large.put(owner, 1, BIG))
            assert what == "write"
        assert (table.count(owner), values(LargeValues(table), owner)) == ((12, [BIG]) if what == "write" else (0, []))


@pytest.mark.usefixtures("tiny")
def test_a_failed_condition_or_upload_cleans_up_and_an_unknown_commit_does_not(
    store: timetier.Store, owner: str
) -> None:
    async def unknown() -> None:
        raise OutcomeUnknown("no answer")

    table = store.table("t")
    plain = table.asynchronous
    for at in range(6):
        version = table.timeline(owner).version
        with pytest.raises(VersionConflict):
            store.run(Stepped(plain, at, lambda: plain.delete(owner, 5)).large.put(owner, 1, BIG, if_version=version))
        assert table.count(owner) == 0
    for at, error, left in ((1, Unavailable, 0), (6, OutcomeUnknown, 11)):
        with pytest.raises(error):
            store.run(Stepped(plain, at, unknown).large.put(owner, 1, BIG))
        assert table.count(owner) == left


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("replaces", [True, False])
def test_a_reader_beside_a_change_sees_one_state(gateway: ServedGateway, owner: str, replaces: bool) -> None:
    table = gateway.tiers.table()
    plain, new = table.asynchronous, [b"above", OTHER] if replaces else []
    batch = Batch().put(1, OTHER).put(2, b"above") if replaces else Batch().delete(1)
    for at in range(1, 4):
        for is_get in (False, True):
            LargeValues(table).apply(owner, Batch().clear().put(1, BIG))
            reader = Stepped(plain, at, lambda: AsyncLargeValues(plain).apply(owner, batch)).large
            if is_get:
                item = gateway.run(reader.get(owner, 1))
                assert (item and item.value) == (OTHER if replaces else None)
            else:
                assert [item.value for item in gateway.run(reader.timeline(owner, limit=2)).items] == new


@pytest.mark.usefixtures("tiny")
def test_a_page_never_joins_versions_however_often_the_timeline_changes(
    gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = gateway.tiers.table()
    LargeValues(table).put(owner, 1, BIG)
    monkeypatch.setattr(large, "_ATTEMPTS", 10)
    reader, one_at_a_time = Stepped(table.asynchronous), asyncio.Lock()

    async def write_and_read(*arguments: Any, **named: Any) -> Any:
        async with one_at_a_time:
            await table.asynchronous.put(owner, 0, b"changed")
            return await table.asynchronous.timeline(*arguments, **named)

    monkeypatch.setattr(reader, "timeline", write_and_read)
    with pytest.raises(Unavailable, match="changed during each"):
        gateway.run(reader.large.timeline(owner, limit=2))
