"""Writes with an `Idempotency-Key`, through the stores of two gateways on one cluster."""

from __future__ import annotations

import asyncio
import copyreg
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from clusters.in_process import InProcessCluster, small_config
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.storage_cluster import StorageCluster
from fakes.client_model import PATIENT, FixedSource
from servers.gateway import gateway_of, serve_gateway
from support.waiting import wait_for
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.client.table import AsyncTable
from timetier.cluster.client.transport.idempotency import NEW_FOR_S
from timetier.cluster.errors import InvalidRequest, OutcomeUnknown, Unavailable, VersionConflict, WriteManyError
from timetier.cluster.gateway.once import once, refusal
from timetier.cluster.gateway.routes import ROUTES
from timetier.cluster.keys import bucket_of, timeline_key
from timetier.cluster.request_stamps import new_key, time_of_key
from timetier.cluster.scripting.view import ClientSettings

W, KEPT = 8, 16  # request_id_entries, log_keep_entries
NOW_S = time.time()  # the gateways' clocks stand still, so keys don't age on a slow machine
TOKEN = b"token"
_random = Random(1)

WRITES: list[Callable[[AsyncTable], Awaitable[Any]]] = [
    lambda table: table.put("alice", 1, b"a", if_version=0),
    lambda table: table.put("alice", 2, b"b"),
    lambda table: table.put_many([("alice", 3, b"c"), ("bob", 3, b"c")]),
    lambda table: table.append("alice", b"d"),
    lambda table: table.append("alice", b"e", if_version=4, keep_last=3),
    lambda table: table.append_many([("alice", b"f"), ("bob", b"f"), ("alice", b"f")]),
    lambda table: table.delete("alice", 3),
    lambda table: table.delete_many([("alice", 2), ("bob", 3)]),
    lambda table: table.delete_range("alice", keep_last=2),
    lambda table: table.delete_range("alice", keep_last=2),  # finds nothing to delete
    lambda table: table.delete_range("alice", after=0),
    lambda table: table.delete_timeline("alice"),
]


def plain() -> str:
    return str(uuid.UUID(bytes=_random.randbytes(16), version=4))


def timed(age_s: float = 0.0) -> str:
    return new_key(NOW_S - age_s, _random.randbytes(10))


def gateway(cluster: InProcessCluster, name: str, settings: ClientSettings = PATIENT) -> AsyncStore:
    store = AsyncStore(cluster.network.carrier(name), cluster.topology, FixedSource(), settings=settings)
    store.view.wall_s = lambda: NOW_S
    return store


@asynccontextmanager
async def two_gateways(folder: Path, **changes: Any) -> AsyncIterator[tuple[StorageCluster, AsyncTable, AsyncTable]]:
    config = small_config().model_copy(update={"request_id_entries": W, "log_keep_entries": KEPT} | changes)
    cluster = StorageCluster(folder, config)
    async with cluster, gateway(cluster, "a") as a, gateway(cluster, "b") as b:
        yield cluster, a.table("t"), b.table("t")


async def go_on(table: AsyncTable, versions: int) -> None:
    for _ in range(versions):
        await table.append("alice", b"other")


async def times_written(table: AsyncTable, value: bytes, owner: str = "alice") -> int:
    return [item.value async for item in table.iterate(owner)].count(value)


@pytest.mark.long
@pytest.mark.parametrize(("make", "mark"), [(plain, ""), (timed, ""), (timed, ";retry")])
def test_a_retry_of_each_write_gets_its_result(tmp_path: Path, make: Callable[[], str], mark: str) -> None:
    async def body() -> None:
        async with two_gateways(tmp_path) as (cluster, a, b):
            first_replica = b.store.view.routing.storage_order(timeline_key(b"t", b"alice", cluster.topology.buckets))[
                0
            ]
            cluster.network.cut("b", first_replica)
            for version, write in enumerate(WRITES, 1):
                key = make()
                result = await write(once(a, TOKEN, key))
                assert await write(once(b, TOKEN, key + mark)) == result
                assert (await a.timeline("alice")).version == version

    asyncio.run(body())


@pytest.mark.long
def test_attempts_at_the_same_time_and_after_a_kill_are_applied_once(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_gateways(tmp_path) as (cluster, a, b):
            cluster.network.cut("b", "storage-0-0")
            items = [(f"owner-{number}", b"x") for number in range(12)]
            key = plain()
            both = await asyncio.gather(*[once(table, TOKEN, key).append_many(items) for table in (a, b)])
            assert both[0] == both[1] and {one.version for one in both[0]} == {1}

            for name in cluster.storage:
                cluster.network.hold("a", name)
            key = plain()
            held = asyncio.ensure_future(once(a, TOKEN, key).append_many(items))
            await wait_for(lambda: any(cluster.network._held.values()), "the attempt is on its way")
            held.cancel()
            assert {one.version for one in await once(b, TOKEN, key).append_many(items)} == {2}
            cluster.network.heal()
            assert {one.version for one in await a.append_many(items)} == {3}

    asyncio.run(body())


@pytest.mark.long
def test_another_token_or_another_request_with_the_key_is_another_write(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_gateways(tmp_path) as (_, a, b):
            key = plain()
            assert await once(a, TOKEN, key).put("alice", 1, b"x") == 1
            assert await once(b, TOKEN, f'"{key}"').put("alice", 1, b"x") == 1
            assert await once(b, b"other token", key).put("alice", 1, b"x") == 2
            assert await once(b, TOKEN, key).put("alice", 1, b"y") == 3
            assert await once(b, TOKEN, key).put_many([("alice", 1, b"x"), ("bob", 1, b"x")]) == [4, 1]
            with pytest.raises(VersionConflict):
                await once(b, TOKEN, key).put("alice", 1, b"x", if_version=0)

    asyncio.run(body())


@pytest.mark.long
def test_on_a_busy_timeline(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_gateways(tmp_path) as (_, a, b):
            keys = [plain(), timed()]
            firsts = [await once(a, TOKEN, key).append("alice", b"x") for key in keys]
            await go_on(a, W - 2)
            assert await once(b, TOKEN, keys[0]).append("alice", b"x") == firsts[0], "among the last W"
            await go_on(a, 4)
            assert [await once(b, TOKEN, key + ";retry").append("alice", b"x") for key in keys] == firsts, "in the log"

            await go_on(a, 2 * KEPT)
            for key in keys:
                with pytest.raises(OutcomeUnknown, match="no longer knows"):
                    await once(b, TOKEN, key + ";retry").append("alice", b"x")
            for key in (plain(), plain() + ";first", timed(), timed(NEW_FOR_S - 1) + ";first"):
                await once(b, TOKEN, key).append("alice", b"new")
            with pytest.raises(VersionConflict):
                await once(b, TOKEN, plain()).put("alice", 1, b"z", if_version=1)

            b.store.view.wall_s = lambda: NOW_S + NEW_FOR_S + 1
            for mark in ("", ";first"):
                with pytest.raises(OutcomeUnknown, match="no longer knows"):
                    await once(b, TOKEN, keys[1] + mark).append("alice", b"x")
            await once(b, TOKEN, timed(-1) + ";retry").append("alice", b"new")  # later than all that is forgotten
            assert (await times_written(a, b"x"), await times_written(a, b"new")) == (2, 5)

    asyncio.run(body())


@pytest.mark.long
def test_on_a_timeline_whose_log_is_gone(tmp_path: Path) -> None:
    async def body() -> None:
        async with two_gateways(tmp_path, log_keep_for=0.05) as (cluster, a, b):
            key = timed()
            await once(a, TOKEN, key).put("alice", 1, b"x", if_version=0)
            await a.delete_timeline("alice")
            nodes = cluster.storage.values()
            await wait_for(lambda: all(n.counters.totals.get("old_entries_deleted") for n in nodes), "records are gone")
            with pytest.raises(OutcomeUnknown):
                await once(b, TOKEN, key + ";retry").put("alice", 1, b"x", if_version=0)
            assert await once(b, TOKEN, plain() + ";retry").put("alice", 1, b"x", if_version=2) == 3
            async with gateway(cluster, "c") as store:
                assert await once(store.table("t"), TOKEN, plain()).put("alice", 1, b"x") == 4

    asyncio.run(body())


@pytest.mark.long
def test_a_retry_after_its_bucket_has_moved(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=64) as cluster:
            moving = set(cluster.moving())
            owner = next(o for o in map(str, range(200)) if bucket_of(cluster.key("t", o.encode())) in moving)
            key = plain()
            async with gateway(cluster, "a") as store:
                first = await once(store.table("t"), TOKEN, key).append(owner, b"x")
            await cluster.move(2)
            async with gateway(cluster, "b") as store:
                for mark in ("", ";retry"):
                    assert await once(store.table("t"), TOKEN, key + mark).append(owner, b"x") == first

    asyncio.run(body())


@pytest.mark.long
def test_only_a_first_attempt_is_told_that_nothing_was_applied(tmp_path: Path) -> None:
    async def body() -> None:
        cluster = StorageCluster(tmp_path)  # no node runs
        async with gateway(cluster, "a", settings=ClientSettings(timeout_s=0.02)) as store:
            table = store.table("t")
            for key, kind in [
                (None, Unavailable),
                ("k;first", Unavailable),
                ("k", OutcomeUnknown),
                ("k;retry", OutcomeUnknown),
            ]:
                with pytest.raises(kind):
                    await once(table, TOKEN, key).put("alice", 1, b"x")
                with pytest.raises(WriteManyError) as raised:
                    await once(table, TOKEN, key).put_many([("alice", 1, b"x"), ("bob", 1, b"x")])
                assert [type(one) for one in raised.value.results] == [kind, kind]
                refused = refusal(Unavailable("busy", retry_after_s=2.0), key)
                assert type(refused) is kind and refused.fields["retry_after_s"] == 2.0

    asyncio.run(body())


@pytest.mark.long
def test_each_writing_route_is_applied_once_through_two_gateways(tmp_path: Path) -> None:
    alice, item = "/v1/tables/t/owners/alice", {"owner": "alice", "timestamp": "2"}
    requests: dict[tuple[str, str], Any] = {
        ("PUT", f"{alice}/items/1"): b"x",
        ("POST", f"{alice}/items?keep_last=5"): b"x",
        ("POST", "/v1/tables/t/put"): {"items": [item | {"value": "x"}]},
        ("POST", "/v1/tables/t/append"): {"items": [{"owner": "alice", "value": "x"}]},
        ("POST", "/v1/tables/t/delete"): {"keys": [item]},
        ("POST", f"{alice}/batch"): {"operations": [{"op": "delete", "timestamp": "2"}, {"op": "append", "value": ""}]},
        ("DELETE", f"{alice}/items/1"): None,
        ("DELETE", f"{alice}/items?keep_last=1"): None,
        ("DELETE", alice): None,
    }
    assert len(requests) == sum(route.writes for route in ROUTES)
    with serve_gateway(tmp_path) as a, gateway_of(a.tiers) as b:
        for version, ((method, path), body) in enumerate(requests.items()):
            headers = {"Idempotency-Key": plain()} | ({"If-Match": f'"{version}"'} if version % 2 == 0 else {})
            first, again = (one.request(method, path, body, token=a.token, headers=headers) for one in (a, b))
            assert (first.status, again.status, again.json) == (200, 200, first.json)
            assert b.request("GET", f"{alice}/items").json["version"] == version + 1
        assert b.request(method, path, headers=headers).status == 412, "the key of another token"
        assert b.request(method, path, headers={"Idempotency-Key": "a b"}).status == 400


@pytest.mark.parametrize("key", ["", "a b", "k;second", ";retry", "k\n", "é", "k" * 256])
def test_a_bad_key_is_refused(tmp_path: Path, key: str) -> None:
    async def body() -> None:
        async with gateway(StorageCluster(tmp_path), "a") as store:
            with pytest.raises(InvalidRequest, match="Idempotency-Key"):
                once(store.table("t"), TOKEN, key)

    asyncio.run(body())


@pytest.mark.parametrize("mark", ["", ";first", ";retry"])
def test_a_key_from_the_future_is_refused(tmp_path: Path, mark: str) -> None:
    """Once forgotten, its stamp would make the retries of all tokens on that timeline fail until that date."""

    async def body() -> None:
        async with gateway(StorageCluster(tmp_path), "a") as store:
            once(store.table("t"), TOKEN, timed(-59) + mark)
            with pytest.raises(InvalidRequest, match="ahead of the gateway's clock"):
                once(store.table("t"), TOKEN, timed(-61) + mark)

    asyncio.run(body())


def test_a_key_holds_where_tables_can_be_pickled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a Ray actor a copy of a table is one that connects anew, and would write without the key."""
    monkeypatch.setitem(copyreg.dispatch_table, AsyncTable, lambda _: pytest.fail("the table was copied by pickling"))

    async def body() -> None:
        async with gateway(StorageCluster(tmp_path), "a") as store:
            table = store.table("t")
            keyed = once(table, TOKEN, "k")
            assert type(keyed) is AsyncTable and keyed.store is not store and table.store is store

    asyncio.run(body())


def test_only_a_uuid_of_version_7_has_a_time() -> None:
    key = new_key(1_700_000_000.25, b"\xff" * 10)
    assert uuid.UUID(key).version == 7
    assert time_of_key(key) == time_of_key(key.upper()) == 1_700_000_000.25
    assert time_of_key(plain()) is None
