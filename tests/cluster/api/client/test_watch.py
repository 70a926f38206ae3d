"""Watches of a client: each change once, from a mark on, whatever the reader, the nodes and other watches do."""

from __future__ import annotations

import asyncio
import gc
import json
import math
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
from fakes.client_model import FixedSource, make_topology
from fakes.watch_model import WatchModel
from support.client_settings import client_settings
from support.virtual_time import run
from support.waiting import wait_for
from timetier.cluster.access.requests.changes import Change
from timetier.cluster.api.client.changes import BaseWatch
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.api.client.watches import subscriptions, watch
from timetier.cluster.api.client.watches.watch import AsyncWatch
from timetier.cluster.errors import InvalidRequest, TimeTierError, TooLarge, Unavailable, VersionConflict
from timetier.cluster.model.keys import MIN_TIMESTAMP
from timetier.cluster.model.messages import Message, ReadPages, WatchChanges


@asynccontextmanager
async def opened(**shape: int) -> AsyncIterator[tuple[AsyncTable, WatchModel]]:
    topology = make_topology(**shape)
    model = WatchModel(topology)
    async with AsyncStore(
        model.network.transport("client"), topology, FixedSource(), settings=client_settings()
    ) as store:
        yield store.table("moments"), model


async def take(changes: BaseWatch, count: int) -> list[Change]:
    return [await anext(changes) for _ in range(count)]


def shown(changes: list[Change]) -> list[tuple[Any, ...]]:
    return [(change.owner, change.version, change.kind, change.timestamp, change.value) for change in changes]


def test_a_watch_returns_what_is_written_after_its_beginning() -> None:
    async def main() -> None:
        async with opened() as (table, _):
            await table.put("alice", 1, b"before")
            async with table.watch("alice") as changes:
                await table.put("alice", 2, b"two", id="x")
                await table.put_many([("alice", 3, b"three"), ("bob", 9, b"not followed"), ("alice", 4, b"four")])
                await table.delete("alice", 2, id="x")
                await table.delete_timeline("alice")
                found = await take(changes, 5)
            assert shown(found) == [
                ("alice", 2, "put", 2, b"two"),
                ("alice", 3, "put", 3, b"three"),
                ("alice", 3, "put", 4, b"four"),
                ("alice", 4, "delete", 2, b""),
                ("alice", 5, "clear", 0, b""),
            ]
            assert [change.is_last for change in found] == [True, False, True, True, True]
            assert found[0].id == found[3].id == b"x"
            assert found[0].written_us > 1_000_000_000_000_000

    run(main())


def test_versions_are_a_mark_from_which_another_watch_goes_on() -> None:
    async def main() -> None:
        async with opened() as (table, _):
            await table.put("alice", 1, b"1")
            async with table.watch(["alice", b"bob", "carol"], after={"alice": 0, b"bob": None}) as changes:
                assert shown(await take(changes, 1)) == [("alice", 1, "put", 1, b"1")]
                await table.put_many([("bob", 1, b"1"), ("bob", 2, b"2")])
                await take(changes, 1)
                mark = changes.versions
            assert mark == {"alice": 1, b"bob": 0, "carol": 0}, "half of a version does not count"
            await table.put("carol", 7, b"7")
            async with table.watch(["alice", b"bob", "carol"], after=mark) as changes:
                found = await take(changes, 3)
            assert sorted(shown(found), key=str) == [
                ("carol", 1, "put", 7, b"7"),
                (b"bob", 1, "put", 1, b"1"),
                (b"bob", 1, "put", 2, b"2"),
            ]

    run(main())


def test_a_step_that_times_out_loses_nothing() -> None:
    async def main() -> None:
        async with opened() as (table, _), table.watch("alice") as changes:
            found: list[Change] = []
            writes = asyncio.create_task(write_slowly(table, 20))
            while len(found) < 20:
                try:
                    async with asyncio.timeout(0.003):
                        found.append(await anext(changes))
                except TimeoutError:
                    continue
            await writes
            assert [change.version for change in found] == list(range(1, 21))

    run(main())


async def write_slowly(table: AsyncTable, count: int, owner: str = "alice") -> None:
    for number in range(count):
        await table.put(owner, number, b"x")
        await asyncio.sleep(0.005)


def test_a_log_that_does_not_reach_back_is_followed_by_the_timeline_and_what_is_written_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch, "PAGE_ITEMS", 4)

    async def main() -> None:
        async with opened() as (table, model):
            for number in range(20):
                await table.put("alice", number, b"old")
            (key,) = model.timelines
            model.floors[key] = 15
            changes = table.watch("alice", after=3)
            found = await take(changes, 6)
            assert found[0] == Change("alice", 20, "restart", 0, b"", b"", 0, False)
            assert {(change.kind, change.version) for change in found[1:]} == {("put", 20)}
            await table.put("alice", 0, b"new")  # older than the pages read so far
            await table.delete("alice", 1)
            items = {change.timestamp: change.value for change in found[1:]}
            while changes.versions["alice"] != 22:
                change = await anext(changes)
                found.append(change)
                if change.kind == "delete":
                    items.pop(change.timestamp, None)
                else:
                    items[change.timestamp] = change.value
            assert items == {0: b"new"} | dict.fromkeys(range(2, 20), b"old")
            delivered = [(change.timestamp, change.value) for change in found if change.kind == "put"]
            assert len(set(delivered)) == len(delivered), "nothing is delivered twice"
            assert [change.version for change in found] == sorted(change.version for change in found)
            assert [change.is_last for change in found][-1]
            await table.put("alice", 99, b"")
            assert shown(await take(changes, 1)) == [("alice", 23, "put", 99, b"")]

    run(main())


@mock.patch.object(watch, "PAGE_ITEMS", 4)
def test_a_timeline_that_is_read_anew_is_complete_once_the_log_has_reached_the_last_page() -> None:
    """A page lacks what was replaced after the first one, and the log may report that late."""

    async def main() -> None:
        async with opened() as (table, model):
            for number in range(20):
                await table.put("alice", number, b"old")
            (key,) = model.timelines
            model.floors[key] = 15
            changes = table.watch("alice", after=3)
            found = await take(changes, 3)
            with mock.patch.object(model, "_news", lambda delivered: []):
                await table.put("alice", 0, b"new")
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(5.0):
                        while True:
                            found.append(await anext(changes))
            assert changes.versions == {"alice": 3}, "no version is complete yet"
            model._wake()
            while changes.versions["alice"] != 21:
                found.append(await anext(changes))
            items = {change.timestamp: change.value for change in found[1:]}
            assert items == {0: b"new"} | dict.fromkeys(range(1, 20), b"old")

    run(main())


def test_an_empty_timeline_that_is_behind_the_mark_restarts() -> None:
    async def main() -> None:
        async with opened() as (table, _):
            changes = table.watch("alice", after=5)  # a mark of a cluster that was restored from an older backup
            assert await take(changes, 1) == [Change("alice", 0, "restart", 0, b"", b"", 0, True)]
            await table.put("alice", 1, b"1")
            assert shown(await take(changes, 1)) == [("alice", 1, "put", 1, b"1")]

    run(main())


@pytest.mark.parametrize("refusal", [Unavailable("it has failed", retry_after_s=1.0), TooLarge("no room", limit=1)])
def test_a_node_that_refuses_watchers_does_not_keep_a_lost_timeline_waiting(refusal: TimeTierError) -> None:
    async def main() -> None:
        async with opened() as (table, model):
            for number in range(9):
                await table.put("alice", number, b"x")
            (key,) = model.timelines
            for node in range(3):
                model.refusals = {f"storage-0-{node}": refusal}
                model.floors[key] = 7
                model.log.clear()
                async with asyncio.timeout(5.0):
                    found = await take(table.watch("alice", after=2), 10)
                assert [change.kind for change in found] == ["restart"] + ["put"] * 9
                assert sum(isinstance(message, WatchChanges) for _, message in model.log) < 20

    run(main())


def test_a_watch_that_no_node_has_room_for_says_so() -> None:
    async def main() -> None:
        async with opened() as (table, model), table.watch("alice") as changes:
            model.refusals = {f"storage-0-{node}": TooLarge("no room", limit=1) for node in range(3)}
            with pytest.raises(TooLarge, match="no room"):
                await anext(changes)
            model.refusals = {}
            await table.put("alice", 1, b"1")
            assert shown(await take(changes, 1)) == [("alice", 1, "put", 1, b"1")]

    run(main())


def test_ten_thousand_timelines_wait_with_one_request_for_each_node() -> None:
    async def main() -> None:
        async with opened() as (table, model):
            owners = [f"owner{number}" for number in range(10_000)]
            async with table.watch(owners) as changes, table.watch(owners[:10]) as others:
                await asyncio.sleep(1.0)
                assert model.waiting == {f"storage-0-{number}": 1 for number in range(3)}
                model.log.clear()
                await table.put("owner3", 1, b"x")
                await table.put("owner9999", 1, b"x")
                assert {change.owner for change in await take(changes, 2)} == {"owner3", "owner9999"}
                assert shown(await take(others, 1)) == [("owner3", 1, "put", 1, b"x")]
                await asyncio.sleep(0.1)
                named = [len(message.timelines) for _, message in model.log if isinstance(message, WatchChanges)]
                assert named
                assert not any(named), "the nodes remember what is followed"
            await asyncio.sleep(0.1)
            assert not any(model.waiting.values())

    run(main())


def test_a_slow_reader_bounds_its_memory_and_delays_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "BUFFER_ENTRIES", 10)

    async def main() -> None:
        async with opened() as (table, _), table.watch("alice") as slow, table.watch(["alice", "bob"]) as quick:
            for number in range(50):
                await table.put("alice", number, b"x")
                await table.put("bob", number, b"x")
                assert {change.version for change in await take(quick, 2)} == {number + 1}
            assert isinstance(slow, AsyncWatch)
            assert isinstance(slow, AsyncWatch)
            assert sum(len(cursor.entries) for cursor in slow._cursors) <= 10
            assert [change.version for change in await take(slow, 50)] == list(range(1, 51))

    run(main())


def test_another_node_goes_on_where_one_has_failed() -> None:
    async def main() -> None:
        async with opened() as (table, model), table.watch("alice") as changes:
            found = []
            for number in range(3):
                await table.put("alice", number, b"x")
                found += await take(changes, 1)
                await wait_for(lambda: any(model.waiting.values()))
                (node,) = [node for node, count in model.waiting.items() if count]
                if number < 2:
                    model.network.kill(node)
            assert [change.version for change in found] == [1, 2, 3]

    run(main())


def test_a_watch_that_was_left_is_followed_no_more() -> None:
    async def main() -> None:
        async with opened() as (table, model):
            writes = asyncio.create_task(write_slowly(table, 3))
            async for _ in table.watch("alice"):
                break
            gc.collect()
            await writes
            await wait_for(lambda: not any(model.waiting.values()))

    run(main())


def test_a_watch_ends_with_its_store() -> None:
    async def main() -> None:
        async with opened() as (table, _):
            changes = table.watch("alice")
            waiting = asyncio.ensure_future(anext(changes, None))
            await asyncio.sleep(0.1)
            closed = table.watch("bob")
            other = asyncio.ensure_future(anext(closed, None))
            await asyncio.sleep(0.1)
            await closed.aclose()
            assert await other is None
            assert not waiting.done()
        assert await waiting is None
        with pytest.raises(InvalidRequest, match="closed"):
            table.watch("alice")

    run(main())


def test_wrong_arguments_are_refused_at_once() -> None:
    async def main() -> None:
        async with opened() as (table, _):
            for owners in ([], 7.0, True, [True], bytearray(b"a"), ["a", ""]):
                with pytest.raises(InvalidRequest, match="owner"):
                    table.watch(owners)  # type: ignore[arg-type]
            with pytest.raises(TooLarge, match="10000"):
                table.watch(map(str, range(20_000)))
            texts = ("", "3", "3@", "@c1", "-3@c1", "3@c1\n", "\u0663@c1", f"{1 << 63}@c1", b"3@c1")
            for after in (-1, 1 << 63, 1.5, True, [3], {"alice": "x"}, {"alice": 1, b"alice": 2}, *texts):
                with pytest.raises(InvalidRequest, match="after="):
                    table.watch("alice", after=after)  # type: ignore[arg-type]
            for timeout_s in (-1, math.nan, "1", True, timedelta(seconds=1)):
                with pytest.raises(InvalidRequest, match="timeout_s="):
                    table.watch("alice", timeout_s=timeout_s)  # type: ignore[arg-type]
            for version in (-1, None, "3@c1", 1.0, True):
                with pytest.raises(InvalidRequest, match="version="):
                    table.mark(version)  # type: ignore[arg-type]
            with pytest.raises(TypeError, match="concatenate"):  # the caller's own error stays what it is
                table.watch("user" + number for number in range(3))  # type: ignore[operator]

    run(main())


@pytest.mark.parametrize("after", [4, "4@c1", (1 << 63) - 1, "2@another"])
def test_a_mark_that_is_ahead_or_of_another_cluster_stays_void_until_the_restart_is_complete(after: int | str) -> None:
    async def main() -> None:
        async with opened() as (table, _):
            for number in range(3):
                await table.put("alice", number, b"x")
            async with table.watch("alice", after=after) as changes:
                kept = [changes.marks]
                assert [change.kind for change in await take(changes, 3)] == ["restart", "put", "put"]
                kept.append(changes.marks)
                assert (await anext(changes)).is_last
                assert changes.marks == {"alice": table.mark(3)}
            for number in range(3, 6):  # the timeline passes the mark
                await table.put("alice", number, b"x")
            for marks in kept:
                assert (await anext(table.watch("alice", after=json.loads(json.dumps(marks))))).kind == "restart"
            assert (await anext(table.watch("alice", after=table.mark(3)))).version == 4
            assert (await anext(table.watch("alice", after="0@another")))[1:3] == (1, "put")

    run(main())


def test_the_mark_of_a_copy_that_matches_no_version_is_no_condition_that_holds() -> None:
    async def main() -> None:
        async with opened() as (table, _):
            await table.put("alice", 1, b"x")
            with pytest.raises(VersionConflict):
                await table.put("alice", 1, b"y", if_version="1@none")
            assert await table.put("alice", 1, b"y", if_version=table.mark(1)) == 2

    run(main())


@pytest.mark.parametrize("timeout_s", [0, 0.01])
@pytest.mark.parametrize("pause_s", [0.001, 5.0])
@pytest.mark.medium
def test_a_time_out_that_is_shorter_than_a_read_loses_nothing_and_gets_on(
    timeout_s: float, pause_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "PAGE_ITEMS", 2)

    async def slowly(node: str, message: Message) -> None:
        await asyncio.sleep(0.05)

    async def main() -> None:
        async with opened() as (table, model):
            for number in range(5):
                await table.put_many([("alice", number, b"x"), ("bob", number, b"x")])
            model.fault = slowly
            changes = table.watch(["alice", "bob"], after={"alice": 9}, timeout_s=timeout_s)
            found = []
            for _ in range(1_000):
                try:
                    found.append(await anext(changes))
                except TimeoutError:
                    await asyncio.sleep(pause_s)
                if len(found) == 11:
                    break
            assert [change.timestamp for change in found if change.owner == "alice"] == [0, 4, 3, 2, 1, 0]
            assert [change.version for change in found if change.owner == "bob"] == [1, 2, 3, 4, 5]

    run(main())


def test_a_time_out_counts_from_each_step_and_not_while_changes_are_at_hand() -> None:
    async def main() -> None:
        now = asyncio.get_running_loop().time
        async with opened() as (table, _), table.watch("alice", timeout_s=7) as changes:
            for _ in range(2):
                began = now()
                with pytest.raises(TimeoutError, match="no change within 7 s"):
                    await anext(changes)
                assert now() - began == pytest.approx(7, abs=0.01)
            async with table.watch("alice", timeout_s=0) as polled:
                assert isinstance(polled, AsyncWatch)
                assert isinstance(polled, AsyncWatch)
                polled._cursors[0].horizon = MIN_TIMESTAMP  # as real replicas report at the beginning
                await write_slowly(table, 200)
                assert [change.version for change in await take(polled, 200)] == list(range(1, 201))
                with pytest.raises(TimeoutError):
                    await anext(polled)

    run(main())


def test_a_watch_that_is_closed_during_a_read_ends_and_follows_nothing() -> None:
    async def main() -> None:
        async with opened() as (table, model):
            await table.put("alice", 1, b"x")
            for reads in (0, 1):  # at its beginning, and in a restart
                gate = asyncio.Event()

                async def held(node: str, message: Message, gate: asyncio.Event = gate) -> None:
                    if isinstance(message, ReadPages):
                        await gate.wait()

                changes = table.watch("alice", after=5)
                if reads:
                    await changes.begin()
                model.fault = held
                step = asyncio.ensure_future(anext(changes, None))
                await asyncio.sleep(0.1)
                await changes.aclose()
                gate.set()
                assert await step is None
                await asyncio.sleep(1.0)
                assert not subscriptions.subscriptions_of(table.store)._timelines

    run(main())


def open_store() -> Store:
    async def connect() -> AsyncStore:
        topology = make_topology()
        return AsyncStore(
            WatchModel(topology).network.transport("client"), topology, FixedSource(), settings=client_settings()
        )

    return Store.open(connect)


def test_a_synchronous_watch_begins_at_once_and_ends_when_the_store_is_closed_by_another_thread() -> None:
    store = open_store()
    table = store.table("moments")
    found: list[Change] = []
    changes = table.watch("alice")
    table.put("alice", 1, b"1")
    table.put("alice", 2, b"2")

    def read() -> None:
        found.extend(changes)

    thread = threading.Thread(target=read)
    thread.start()
    with table.watch("alice", after=1) as others:
        assert next(others).version == 2
        assert others.versions == {"alice": 2}
    assert list(others) == []
    while len(found) < 2:
        thread.join(0.01)
    store.close()
    thread.join(30)
    assert not thread.is_alive()
    assert [change.version for change in found] == [1, 2]


def test_a_synchronous_watch_goes_on_after_its_time_out() -> None:
    with open_store() as store:
        table = store.table("moments")
        with table.watch("alice", timeout_s=0.001) as changes:
            with pytest.raises(TimeoutError, match="the watch can continue"):
                next(changes)
            found: list[int] = []
            for number in range(30):
                table.put("alice", number, b"x")
                while len(found) <= number:
                    with suppress(TimeoutError):
                        found.append(next(changes).version)
                    assert changes.marks == {"alice": table.mark(len(found))}
            assert found == list(range(1, 31))
        for timeout_s in (math.inf, 10**400, 1e9):
            assert next(table.watch("alice", after=29, timeout_s=timeout_s)).version == 30
