"""Writes with an idempotency key, through two stores on one cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from clusters.in_process import InProcessCluster, small_config
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.storage_cluster import StorageCluster, topology
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from support.seeds import new_uuid
from support.waiting import wait_for
from timetier.cluster.access.requests.keyed_writes import IdempotencyKey, OnceKey, write_one_once
from timetier.cluster.access.requests.write_requests import UnsureConflict
from timetier.cluster.api.client import arguments, bulk_writes
from timetier.cluster.api.client.batches import Batch
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.api.http.schema.idempotency_header import parse_key
from timetier.cluster.errors import (
    InvalidRequest,
    ItemExists,
    KeyReused,
    OutcomeUnknown,
    TooLarge,
    Unavailable,
    VersionConflict,
    WriteManyError,
)
from timetier.cluster.infra.scripting.view import ClientSettings
from timetier.cluster.model.keys import MAX_VALUE_BYTES, bucket_of, timeline_key

KEPT = 8  # request_id_entries, log_keep_entries
LARGE = b"l" * (MAX_VALUE_BYTES + 1)

WRITES: list[Callable[[AsyncTable], Callable[..., Awaitable[Any]]]] = [
    lambda table: partial(table.put, "alice", 1, b"a", if_version=0),
    lambda table: partial(table.put, "alice", 2, b"b", if_absent=True),
    lambda table: partial(table.put, "alice", 1, b"b", if_absent=True),  # finds an item
    lambda table: partial(table.pop, "alice", 2),
    lambda table: partial(table.pop, "alice", 7),  # finds none
    lambda table: partial(table.put, "alice", 4, LARGE),
    lambda table: partial(table.pop, "alice", 4),
    lambda table: partial(table.put_many, [("alice", 3, b"c"), *[(f"bob{n}", 3, b"c") for n in range(40)]]),
    lambda table: partial(table.append, "alice", b"d"),
    lambda table: partial(table.append, "alice", b"e", if_version=9, keep_last=3),
    lambda table: partial(table.append_many, [("alice", b"f"), ("bob", b"f"), ("alice", b"f")]),
    lambda table: partial(table.apply, "alice", Batch().append(b"g").delete(1).append(b"h", timestamp=5)),
    lambda table: partial(table.write, [("alice", 6, b"i")]),
    lambda table: partial(table.delete, "alice", 3),
    lambda table: partial(table.delete_many, [("alice", 2), ("bob", 3)]),
    lambda table: partial(table.delete_range, "alice", keep_last=2),
    lambda table: partial(table.delete_range, "alice", keep_last=2),  # finds nothing to delete
    lambda table: partial(table.delete_range, "alice", after=0),
    lambda table: partial(table.delete_timeline, "alice"),
]


def connect(cluster: InProcessCluster, name: str, settings: ClientSettings = PATIENT) -> AsyncStore:
    return AsyncStore(cluster.network.transport(name), cluster.topology, FixedSource(), settings=settings)


@asynccontextmanager
async def two_stores(folder: Path, **changes: Any) -> AsyncIterator[tuple[StorageCluster, AsyncTable, AsyncTable]]:
    config = small_config().model_copy(update={"request_id_entries": KEPT, "log_keep_entries": KEPT} | changes)
    cluster = StorageCluster(folder, config)
    async with cluster, connect(cluster, "a") as a, connect(cluster, "b") as b:
        yield cluster, a.table("t"), b.table("t")


async def answers_of_all_writes(table: AsyncTable) -> list[Any]:
    answers = []
    for number, write in enumerate(WRITES):
        try:
            answers.append(await write(table)(idempotency_key=f"job 1; step {number}"))
        except ItemExists as error:
            answers.append((error.message, error.version))
    return answers


async def outrun_the_log(table: AsyncTable) -> None:
    for _ in range(3 * KEPT):
        await table.append("alice", b"other")


@pytest.mark.long
def test_a_job_that_is_run_again_gets_the_same_answers_and_writes_nothing(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (cluster, a, b):
            answers = await answers_of_all_writes(a)
            assert (answers[3].value, answers[4], answers[6].value) == (b"b", None, LARGE)
            assert await a.put_many([("alice", 2, b"new"), ("alice", 7, b"new")]) == [len(WRITES) + 1] * 2
            await outrun_the_log(a)
            page = await a.timeline("alice", limit=100)
            timeline = arguments.timeline_of(b"t", "alice", cluster.topology.buckets)
            cluster.network.cut("b", b.store.view.routing.storage_order(timeline)[0])
            assert await answers_of_all_writes(b) == answers
            assert await a.timeline("alice", limit=100) == page

    virtual_time.run(body())


@pytest.mark.long
def test_attempts_at_the_same_time_and_a_first_one_that_comes_last_are_applied_once(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (cluster, a, b):
            first, second = await asyncio.gather(answers_of_all_writes(a), answers_of_all_writes(b))
            assert first == second and first[-1] == len(WRITES)

            for name in cluster.storage:
                cluster.network.hold("a", name)
            held = asyncio.ensure_future(a.delete_timeline("alice", idempotency_key="k"))
            await wait_for(lambda: any(cluster.network._held.values()), "the attempt is on its way")
            version = await b.delete_timeline("alice", idempotency_key="k")
            await outrun_the_log(b)
            cluster.network.heal()
            assert (await held, await b.count("alice")) == (version, 3 * KEPT)

    virtual_time.run(body())


@pytest.mark.long
def test_a_key_belongs_to_its_scope_and_counts_for_each_timeline(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (_, a, b):
            key = new_uuid()
            assert await a.put("alice", 1, b"x", idempotency_key=key) == 1
            assert await b.put("alice", 1, b"x", idempotency_key=str(key)) == 1
            assert await b.put("alice", 1, b"y", idempotency_key=parse_key(str(key), "token")) == 2
            items = [(owner, 1, b"x") for owner in ("alice", *map(str, range(99)))]
            assert await b.put_many(items, idempotency_key=key) == [1] * 100
            assert await a.put_many(([*item] for item in items[::-2]), idempotency_key=key) == [1] * 50  # type: ignore[misc]
            with pytest.raises(WriteManyError) as raised:
                await a.put_many([*items[1:], ("alice", 1, b"z"), ("new", 1, b"z")], idempotency_key=key)
            *same, other, new = raised.value.results
            assert (same, type(other), new) == ([1] * 99, KeyReused, 1)
            assert (await a.timeline("alice")).version == 2

    virtual_time.run(body())


@pytest.mark.long
def test_no_kind_of_write_is_applied_under_the_key_of_another(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (_, a, b):
            await a.append("alice", b"first", idempotency_key="k")
            await outrun_the_log(a)
            before = await a.timeline("alice")
            for call in [write(b) for write in WRITES]:
                if call.func != b.write:  # type: ignore[attr-defined]  # its batches have keys of their own
                    with pytest.raises((KeyReused, WriteManyError), match="has written other content, as version 1,"):
                        await call(idempotency_key="k")
            assert await a.timeline("alice") == before

    virtual_time.run(body())


@pytest.mark.long
def test_a_replica_that_lags_gives_no_conflict_in_the_place_of_the_first_answer(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (cluster, a, b):
            await a.put("alice", 1, b"x")
            await cluster.agree()
            lagging, *peers = a.store.view.routing.storage_order(timeline_key(b"t", b"alice", a.store.buckets))
            for other in ("a", *peers):
                cluster.network.cut(lagging, other)
            first = await a.append("alice", b"paid", if_version=1, idempotency_key="k")
            assert await b.append("alice", b"paid", if_version=0, idempotency_key="k") == first

    virtual_time.run(body())


def leave_out_tags(patch: pytest.MonkeyPatch) -> None:
    """Let keyed writes leave the receipts that those of release 0.8 have left."""
    for kind in (IdempotencyKey, OnceKey):
        patch.setattr(kind, "_last_ids", lambda *_: [])


@pytest.mark.long
def test_receipts_without_tags_answer_the_same_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (_, first, second):

            async def answers_through(table: AsyncTable) -> object:
                return await answers_of_all_writes(table), await table.timeline("bob")

            with monkeypatch.context() as patch:
                leave_out_tags(patch)
                answers = await answers_through(first)
            assert await answers_through(second) == answers

    virtual_time.run(body())


@pytest.mark.long
def test_a_bulk_write_that_is_run_again_writes_what_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 2)
    rows = [("alice", 1, value) for value in (b"a", b"a", b"b", b"b", b"a", b"a")]  # the last batch equals the first

    async def body() -> None:
        async with two_stores(tmp_path) as (_, a, b):
            assert await a.write(rows[:4], repeats="last", idempotency_key="job") == 4
            assert await b.write(rows, repeats="last", idempotency_key="job") == 6
            page = await b.timeline("alice")
            assert (page.version, page.items[0].value) == (3, b"a")

    virtual_time.run(body())


@pytest.mark.long
def test_a_condition_on_an_item_that_the_log_cannot_judge_is_refused_for_all_attempts(tmp_path: Path) -> None:
    """A replica with a longer log could otherwise apply an attempt after the caller has got the conflict."""

    async def body() -> None:
        async with two_stores(tmp_path) as (_, a, b):
            await a.put("alice", 1, b"x")
            await outrun_the_log(a)
            for table in (a, b):
                request = arguments.delete_request(b"t", table.store.buckets, ("alice", 1, b""), 1, 1)
                request.by_item = True
                with pytest.raises(VersionConflict) as raised:
                    await table.store.write_one(request, IdempotencyKey("k"))
                assert raised.value.version == 3 * KEPT + 2
            request = arguments.delete_request(b"t", a.store.buckets, ("alice", 1, b""), 3 * KEPT + 2, 1)
            request.by_item = True
            assert await a.store.write_one(request, IdempotencyKey("k")) == 3 * KEPT + 3, "the key is still free"

    virtual_time.run(body())


@pytest.mark.long
def test_a_timeline_with_too_many_keys_refuses_only_new_ones(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path, max_keyed_versions=2) as (_, a, b):
            assert [await a.put("alice", 1, b"x", idempotency_key=key) for key in ("k", None, "l")] == [1, 2, 3]
            with pytest.raises(TooLarge, match=r"keys of 2 versions.*storage\.max_keyed_versions"):
                await a.put("alice", 1, b"x", idempotency_key="m")
            assert [await b.put("alice", 1, b"x", idempotency_key=key) for key in ("k", None)] == [1, 4]
            assert await b.put("bob", 1, b"x", idempotency_key="m") == 1

    virtual_time.run(body())


@pytest.mark.long
def test_keys_move_with_their_buckets(tmp_path: Path) -> None:
    async def job(table: AsyncTable, owner: str, is_wiped: bool) -> list[Any]:
        appended = await table.append(owner, b"x", idempotency_key="k")
        popped = await table.pop(owner, appended.timestamp, id=appended.id, idempotency_key="pop")
        await table.append(owner, b"y", idempotency_key="y")
        return [appended, popped, is_wiped and await table.delete_timeline(owner, idempotency_key="wipe")]

    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=64) as cluster:
            moving = set(cluster.moving())
            owners = [o for o in map(str, range(200)) if bucket_of(cluster.key("t", o.encode())) in moving]
            jobs = [(owners[0], False), (owners[1], True)]  # one moves row by row, the other as a state
            async with connect(cluster, "a") as store:
                answers = [await job(store.table("t"), *one) for one in jobs]
            await cluster.move(2)
            async with connect(cluster, "b") as store:
                assert [await job(store.table("t"), *one) for one in jobs] == answers
                for owner, _ in jobs:
                    with pytest.raises(KeyReused):
                        await store.table("t").append(owner, b"other", idempotency_key="k")

    virtual_time.run(body())


@pytest.mark.parametrize(
    ("header", "kind"), [("k;first", Unavailable), ("k", OutcomeUnknown), ("k;retry", OutcomeUnknown)]
)
def test_only_a_first_attempt_is_told_that_nothing_was_applied(tmp_path: Path, header: str, kind: Any) -> None:
    async def body() -> None:
        async with connect(StorageCluster(tmp_path), "a", ClientSettings(timeout_s=0.02)) as store:  # no node runs
            table, key = store.table("t"), parse_key(header, "")
            with pytest.raises(kind):
                await table.put("alice", 1, b"x", idempotency_key=key)
            with pytest.raises(kind):
                await table.pop("alice", 1, idempotency_key=key)
            with pytest.raises(WriteManyError) as raised:
                await table.put_many([("alice", 1, b"x"), ("bob", 1, b"x")], idempotency_key=key)
            assert [type(one) for one in raised.value.results] == [kind, kind]

    virtual_time.run(body())


@pytest.mark.parametrize("error", [TooLarge("too many keys"), Unavailable("no answer; the write was not applied")])
def test_after_a_conflict_that_is_not_final_no_error_says_that_nothing_was_applied(error: Exception) -> None:
    errors = [error, UnsureConflict("the item may have changed")]

    async def write(_request: Any) -> int:
        raise errors.pop()

    request = arguments.delete_request(b"t", 64, ("alice", 1, b""), 1)
    with pytest.raises(OutcomeUnknown) as raised:
        virtual_time.run(write_one_once(write, write, topology(), request, parse_key("k;first", "")))
    assert "not applied" not in raised.value.message


@pytest.mark.long
def test_attempts_that_share_only_an_alias_are_applied_once_from_one_message(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_stores(tmp_path) as (_, a, _):
            keys = [IdempotencyKey(key).with_(digest=b"same") for key in "kllm"]
            calls = [a.append("alice", b"%d" % number, idempotency_key=key) for number, key in enumerate(keys)]
            first = a.append("alice", b"first")  # the others queue behind it
            _, *places = await asyncio.gather(first, *calls)
            assert (len(set(places)), places[1], await a.count("alice")) == (3, places[2], 4)

    virtual_time.run(body())


@pytest.mark.parametrize("key", ["", 7, b"k"])
def test_a_bad_key_is_refused(tmp_path: Path, key: Any) -> None:
    async def body() -> None:
        async with connect(StorageCluster(tmp_path), "a") as store:
            for write in WRITES:
                with pytest.raises(InvalidRequest, match="idempotency_key="):
                    await write(store.table("t"))(idempotency_key=key)

    virtual_time.run(body())


@pytest.mark.parametrize(
    ("owners", "expected"), [("a", "f703126f9182cbe74cf423d02475e6b3"), ("ab", "f70312ac1469f4eaba8495fcb17d627c")]
)
def test_the_id_of_a_call_stays_what_receipts_on_disk_have(owners: str, expected: str) -> None:
    requests = arguments.put_requests(b"t", 64, [(owner, 1, b"x") for owner in owners]).requests
    assert {one.request_id.hex() for one in IdempotencyKey("k").applied_to(requests, topology())} == {expected}


def test_the_tag_of_a_write_stays_what_receipts_on_disk_have() -> None:
    puts = arguments.put_requests(b"t", 64, [(owner, 1, b"x") for owner in "ab"]).requests
    appends = [arguments.append_request(b"t", 64, per_second, ("a", b"x", None), 5) for per_second in (1, 1_000_000)]
    calls = [puts, list(puts)[:1], appends[:1], appends[1:]]
    tags = [one.alias[-16:].hex() for call in calls for one in IdempotencyKey("k").applied_to(call, topology())]
    assert tags == ["f70560d8929f2e41159ee00ace01669e"] * 3 + ["f70560d8929f2e41159ee00adf3337c0"] * 2
