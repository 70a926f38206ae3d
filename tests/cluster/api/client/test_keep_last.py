"""`keep_last`: shortening is one atomic step, in any tier and beside other writers."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.old_and_new_items import CUT_OFF, OLD, run
from clusters.three_tiers import NOW_US, ThreeTiers
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.errors import Corrupt, VersionConflict
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, timeline_key
from timetier.cluster.model.messages import (
    CORRUPT,
    ERASE,
    INVALID,
    OK,
    PUT,
    UNAVAILABLE,
    UNCHANGED,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.writes import items_ahead, shortening
from timetier.cluster.nodes.storage.anti_entropy import AntiEntropy
from timetier.cluster.nodes.storage.count_reads import CountReads


def another_client(tiers: ThreeTiers, name: str) -> AsyncTable:
    transport = tiers.storage.network.transport(name)
    return AsyncStore(transport, tiers.storage.topology, FixedSource(), settings=PATIENT).table("t")


def count_in_parts_of(tiers: ThreeTiers, items: int) -> None:
    for service in tiers.storage.services.values():
        assert service._life_cycle.replica is not None
        core = service._life_cycle.replica.core
        core.settings = dataclasses.replace(core.settings, count_items=items)


def total(tiers: ThreeTiers, counter: str) -> int:
    return sum(int(service.counters.totals.get(counter, 0)) for service in tiers.storage.services.values())


async def stamps(table: AsyncTable, owner: str = "alice") -> list[int]:
    return [item.timestamp async for item in table.iterate(owner, oldest_first=True)]


async def send(tiers: ThreeTiers, kind: int, key: bytes, keep_last: bytes, *, is_retry: bool) -> tuple[int, int]:
    """Send the same request to alice's first replica each time; return its outcome and version."""
    timeline = timeline_key(b"t", b"alice", tiers.storage.topology.buckets)
    columns = pack_i64([0]), pack_i64([-1]), pack_u32([1]), bytes((kind,)), [key], [b""]
    message = Write(tiers.storage.topology.epoch, [timeline], [b"r" * 16], *columns, 60_000, keep_last, is_retry)
    answer = await tiers.storage.client.call(tiers.store.view.routing.storage_order(timeline)[0], message, 60)
    assert isinstance(answer, Written)
    return answer.outcomes[0], unpack_i64(answer.versions)[0]


def test_what_is_written_during_a_count_is_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shortening, "_HOLD_S", 0.0)
    read = CountReads._read
    meanwhile: list[Callable[[], Awaitable[object]]] = []

    async def read_and_write(*arguments: Any) -> Any:
        found = await read(*arguments)
        while meanwhile:
            await meanwhile.pop(0)()
        return found

    monkeypatch.setattr(CountReads, "_read", read_and_write)

    async def body(tiers: ThreeTiers) -> None:
        table, other = tiers.table, another_client(tiers, "other")
        await table.put_many([(owner, NOW_US + at, b"x") for owner in ("alice", "bob") for at in (10, 20, 30)])
        meanwhile[:] = [lambda: other.put_many([("alice", NOW_US + 5, b""), ("alice", NOW_US + 40, b"")])]
        assert await table.delete_range("alice", keep_last=2) == 3
        assert await stamps(table) == [NOW_US + 30, NOW_US + 40]
        meanwhile[:] = [lambda: other.delete_timeline("bob"), lambda: other.put("bob", NOW_US + 5, b"acknowledged")]
        assert await table.delete_range("bob", keep_last=2) == 3, "there is nothing to delete by then"
        assert await stamps(table, "bob") == [NOW_US + 5]

    run(tmp_path, body)


@pytest.mark.parametrize("keep_last", [1, 10])
@pytest.mark.medium
def test_an_append_and_what_it_deletes_have_one_version(tmp_path: Path, keep_last: int) -> None:
    async def body(tiers: ThreeTiers) -> None:
        for version in range(40):
            appended = await tiers.table.append("alice", b"%d" % version, if_version=version, keep_last=keep_last)
            page = await tiers.table.timeline("alice")
            assert appended.version == page.version == version + 1
            assert min(version + 1, keep_last) <= len(page.items) <= keep_last + keep_last // 10
            assert [int(item.value) for item in page.items] == list(range(version, version - len(page.items), -1))
        with pytest.raises(VersionConflict):
            await tiers.table.append("alice", b"late", if_version=39, keep_last=1)
        assert await tiers.table.count("alice") == len(page.items)

    run(tmp_path, body)


@pytest.mark.long
def test_any_number_of_clients_leave_at_most_a_tenth_more_and_count_seldom(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        tables, numbers = [another_client(tiers, f"client-{number}") for number in range(8)], []
        for turn, table in zip(range(280), itertools.cycle(tables)):
            await table.append("alice", b"x", keep_last=100)
            numbers.append(await table.count("alice"))
            if turn % 50 == 49:
                await table.append("alice", b"not shortened")
        assert (min(numbers[100:]), max(numbers)) == (100, 110)
        assert total(tiers, "item_counts") <= 20

    run(tmp_path, body)


@pytest.mark.parametrize("keep_last", [1, 100])
@pytest.mark.medium
def test_two_hundred_appenders_keep_a_timeline_short(tmp_path: Path, keep_last: int) -> None:
    async def body(tiers: ThreeTiers) -> None:
        async def append() -> list[int]:
            return [(await tiers.table.append("alice", b"x", keep_last=keep_last)).version for _ in range(2)]

        versions = await asyncio.gather(*[append() for _ in range(200)])
        page = await tiers.table.timeline("alice", limit=1_000)
        assert page.version == max(map(max, versions))
        assert keep_last <= len(page.items) <= keep_last + keep_last // 10

    run(tmp_path, body)


@pytest.mark.full
@pytest.mark.parametrize("hold_s", [0.001, 0.1])
def test_shortening_is_exact_beside_two_hundred_appenders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hold_s: float
) -> None:
    monkeypatch.setattr(shortening, "_HOLD_S", hold_s)

    async def body(tiers: ThreeTiers) -> None:
        table, other, stop = tiers.table, another_client(tiers, "other"), asyncio.Event()
        await table.put_many([("alice", OLD + at, b"old") for at in range(3_000)])
        await tiers.sink_and_evict(CUT_OFF)
        count_in_parts_of(tiers, 100)

        async def append() -> None:
            while not stop.is_set():
                await other.append("alice", b"new")

        appenders = asyncio.gather(*[append() for _ in range(200)])
        await wait_for(lambda: total(tiers, "items_written") > 3_200, "appends")
        version = await table.delete_range("alice", keep_last=2_500)
        stop.set()
        await appenders
        assert sum([item.version < version async for item in table.iterate("alice", limit_per_page=5_000)]) == 2_500

    run(tmp_path, body)


@pytest.mark.long
@pytest.mark.parametrize("items_at_once", [1, 150])
def test_a_long_count_ends_beside_writers_that_touch_all_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, items_at_once: int
) -> None:
    read, chance = CountReads._read, random.Random(1)

    async def read_slowly(*arguments: Any) -> Any:
        await asyncio.sleep(0.2)  # a pass takes six seconds
        return await read(*arguments)

    monkeypatch.setattr(CountReads, "_read", read_slowly)

    async def main() -> None:
        async with ThreeTiers(tmp_path) as tiers, asyncio.timeout(300):
            table, other = tiers.table, another_client(tiers, "other")
            await table.put_many([("alice", NOW_US + at, b"x") for at in range(700)])
            count_in_parts_of(tiers, 20)
            shortened = asyncio.create_task(table.delete_range("alice", keep_last=600))
            while not shortened.done():
                await other.append_many([("alice", b"", NOW_US + chance.randrange(700)) for _ in range(items_at_once)])
                await asyncio.sleep(0.05)
            assert sum([item.version < shortened.result() async for item in table.iterate("alice")]) == 600
            assert total(tiers, "item_counts") == 1

    virtual_time.run(main())


@pytest.mark.medium
def test_a_long_count_tells_its_caller_to_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notify = shortening.Shortening._notify

    def impatient(self: Any, timeline: Any, count: shortening.PendingCount, *more: Any) -> Any:
        count.max_wait_s = 0.0
        return notify(self, timeline, count, *more)

    monkeypatch.setattr(shortening.Shortening, "_notify", impatient)

    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put_many([("alice", NOW_US + at, b"x") for at in range(200)])
        count_in_parts_of(tiers, 2)
        assert await tiers.table.delete_range("alice", keep_last=200) == 1
        assert await tiers.table.delete_range("alice", keep_last=150) == 2
        assert await stamps(tiers.table) == [NOW_US + at for at in range(50, 200)]
        assert total(tiers, "write_requests") > 10
        assert total(tiers, "item_counts") == 2, "each went on while its request was away"

    run(tmp_path, body)


def test_of_many_calls_at_once_only_one_writes(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        assert await table.delete_range("alice", keep_last=1) == 0
        await table.put_many([("alice", NOW_US + at, b"x") for at in range(9)])
        assert await table.delete_range("alice", keep_last=MAX_TIMESTAMP) == 1
        assert await asyncio.gather(*[table.delete_range("alice", keep_last=3) for _ in range(8)]) == [2] * 8
        assert (await table.timeline("alice")).version == 2

    run(tmp_path, body)


def test_a_delayed_attempt_deletes_nothing_after_a_retry_has_found_nothing_to_delete(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        request = ERASE, span_key(b"", b""), pack_i64([2])
        await tiers.table.put_many([("alice", NOW_US + at, b"x") for at in range(2)])
        assert await send(tiers, *request, is_retry=False) == (UNCHANGED, 1)
        assert await send(tiers, *request, is_retry=True) == (OK, 2)
        await tiers.table.put("alice", NOW_US + 2, b"x")
        assert await send(tiers, *request, is_retry=False) == (OK, 2)
        assert await tiers.table.count("alice") == 3

    run(tmp_path, body)


def test_a_replica_that_lags_answers_with_the_last_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AntiEntropy, "start", lambda _: None)  # it would catch up by itself

    async def body(tiers: ThreeTiers) -> None:
        timeline = timeline_key(b"t", b"alice", tiers.storage.topology.buckets)
        first = int(tiers.store.view.routing.storage_order(timeline)[0][-1])
        await tiers.table.put("alice", NOW_US, b"x")
        await tiers.storage.stop(first)
        await tiers.table.put("alice", NOW_US + 1, b"x")
        await tiers.storage.start(first)
        await tiers.storage.ready()
        assert await send(tiers, ERASE, span_key(b"", b""), pack_i64([2]), is_retry=False) == (UNCHANGED, 2)

    run(tmp_path, body)


def test_requests_that_cannot_keep_anything_are_refused(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        everything = span_key(b"", b"")
        for request in [(PUT, item_key(1), [2]), (ERASE, everything, [-1]), (ERASE, everything, [1, 1])]:
            assert await send(tiers, *request[:2], pack_i64(request[2]), is_retry=False) == (INVALID, 0)

    run(tmp_path, body)


@pytest.mark.parametrize("outcome", [UNAVAILABLE, CORRUPT])
@pytest.mark.medium
def test_appends_succeed_while_older_items_cannot_be_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outcome: int
) -> None:
    monkeypatch.setattr(shortening, "_LINGER_S", 0.2)

    async def fail(*_: Any) -> int:
        return outcome

    async def body(tiers: ThreeTiers) -> None:
        table = tiers.table
        with monkeypatch.context() as patch:
            patch.setattr(CountReads, "_read", fail)
            for _ in range(5):
                await table.append("alice", b"x", keep_last=2)
            if outcome == CORRUPT:
                with pytest.raises(Corrupt):
                    await table.delete_range("alice", keep_last=2)
        assert await table.count("alice") == 5
        async with asyncio.timeout(120):
            while await table.count("alice") > 2:  # a count that has failed is not tried again at once
                await table.append("alice", b"x", keep_last=2)

    run(tmp_path, body)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_replica_that_lags_counts_no_reminder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    """It has missed the reminder itself, or the deletion of a later item, which appends would have followed."""
    monkeypatch.setattr(AntiEntropy, "start", lambda _: None)  # it would catch up by itself

    async def body(tiers: ThreeTiers) -> None:
        table, timeline = tiers.table, timeline_key(b"t", b"alice", tiers.storage.topology.buckets)
        first, reminder = int(tiers.store.view.routing.storage_order(timeline)[0][-1]), MAX_TIMESTAMP - 1
        await table.put_many([("alice", NOW_US + at, b"x") for at in range(3)])
        if is_deleted:
            reminder = 4 * 10**15
            await table.put("alice", reminder, b"x")
            with monkeypatch.context() as wrong_clock:
                for service in tiers.storage.services.values():
                    assert service._life_cycle.replica is not None
                    wrong_clock.setattr(service._life_cycle.replica.core, "wall_us", lambda: reminder + 1)
                await table.put("alice", reminder + 1, b"x")
        await tiers.agree()
        await tiers.storage.stop(first)
        await (table.delete("alice", reminder + 1, id=b"") if is_deleted else table.put("alice", reminder, b"x"))
        await tiers.storage.start(first)
        await tiers.storage.ready()
        assert (await send(tiers, ERASE, span_key(b"", b""), pack_i64([1]), is_retry=False))[0] == OK
        assert await stamps(table) == [NOW_US + 2, reminder]

    run(tmp_path, body)


def test_a_count_waits_for_a_long_search_among_reminders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(items_ahead, "SEARCH_ROWS", 20)

    async def body(tiers: ThreeTiers) -> None:
        reminders = list(range(MAX_TIMESTAMP - 100, MAX_TIMESTAMP))
        await tiers.table.put_many([("alice", at, b"x") for at in (NOW_US, NOW_US + 1, *reminders)])
        await tiers.table.delete_range("alice", keep_last=1)
        assert await stamps(tiers.table) == [NOW_US + 1, *reminders]

    run(tmp_path, body)


@pytest.mark.medium
def test_random_calls_in_all_tiers_leave_what_a_list_would(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        table, chance, keys = tiers.table, random.Random(3), list[tuple[int, bytes]]()
        count_in_parts_of(tiers, 2)
        times = [*range(OLD, OLD + 9), *range(NOW_US, NOW_US + 9), MAX_TIMESTAMP]
        for step in range(90):
            turn, most = chance.random(), chance.randint(1, 9)
            if turn < 0.7:
                items = [("alice", b"x", chance.choice(times)) for _ in range(chance.choice([1, 3, 12]))]
                shortens = turn < 0.4
                appended = await table.append_many(items, keep_last=most if shortens else None)
                keys = sorted(keys + [(one.timestamp, one.id) for one in appended])
                going = [key for key in keys if key[0] < MAX_TIMESTAMP][:-most] if shortens else []  # not those ahead
                keys = keys[len(going) :]
            elif turn < 0.9:
                after, before = chance.choice([MIN_TIMESTAMP, OLD + 3]), chance.choice([NOW_US + 4, MAX_TIMESTAMP])
                await table.delete_range("alice", after=after, before=before, keep_last=most)
                going = [key for key in keys if after < key[0] < before][:-most]
                keys = [key for key in keys if key not in going]
            else:
                await tiers.sink(CUT_OFF, f"run-{step}")
            page = await table.timeline("alice", limit=1_000, oldest_first=True)
            assert [(item.timestamp, item.id) for item in page.items] == keys, step

    run(tmp_path, body)


@pytest.mark.medium
def test_the_largest_call_can_shorten(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.append("alice", b"first")
        appended = await tiers.table.append_many([("alice", b"%d" % at) for at in range(10_000)], keep_last=2)
        assert {one.version for one in appended} == {2}
        assert [item.value for item in (await tiers.table.timeline("alice")).items] == [b"9999", b"9998"]

    run(tmp_path, body)
