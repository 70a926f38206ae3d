"""Calls for a group that is down fail at once, and reads of many return what the others have. Times are virtual."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from clusters.many_groups import FAULTS, SUNK_BEFORE, ManyGroups, play
from timetier import Feed, InvalidRequest, OutcomeUnknown, PartialFeed, Unavailable, WriteManyError, to_json
from timetier.cluster.api.http.gateway.tokens import tokens_timeline
from timetier.cluster.model.config.defaults import CLIENT_TIMEOUT_S
from timetier.cluster.model.keys import MAX_VALUE_BYTES
from timetier.cluster.model.messages import AskNewestRows, BlockRead, Message, PeerBatch
from timetier.cluster.nodes.cache.reader.block_reader import FORGOTTEN_AFTER_S

pytestmark = pytest.mark.long

OWNERS = [f"o{number}" for number in range(24)]
STORAGE, COLD = "storage group 1", "cold group 1"
TIMEOUT_S, AT_ONCE_S = CLIENT_TIMEOUT_S, 0.1
TWO_GROUPS = {"storage_groups": 2}
both_ways = pytest.mark.parametrize("way", ["direct", "http"])
both_tiers = pytest.mark.parametrize("group", [STORAGE, COLD])


async def fill(cluster: ManyGroups, group: str) -> tuple[list[str], list[str]]:
    """Give each owner items that have sunk, at times of its own. Return those outside a group, and inside."""
    await cluster.table.put_many([(one, at + 100 * n, one.encode()) for at, one in enumerate(OWNERS) for n in range(3)])
    await cluster.sink()
    return cluster.split(OWNERS, group)


async def store_by(cluster: ManyGroups, way: str, stack: AsyncExitStack) -> Any:
    if way == "direct":
        return cluster.store
    assert STORAGE not in cluster.groups_of(tokens_timeline(256))
    return (await stack.enter_async_context(cluster.gateway()))[1]


@both_tiers
@pytest.mark.parametrize("fault", FAULTS)
def test_after_one_time_out_calls_fail_at_once_until_the_group_is_back(tmp_path: Path, group: str, fault: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        table, (healthy, lost) = cluster.table, await fill(cluster, group)
        with cluster.down(group, fault):
            took_s, error = await cluster.timed(table.timelines(lost))
            assert isinstance(error, Unavailable) and took_s >= TIMEOUT_S
            for owner in lost:
                took_s, error = await cluster.timed(table.timeline(owner))
                assert isinstance(error, Unavailable) and took_s < AT_ONCE_S
                assert error.group == group and f"{group} is down" in error.message and error.retry_after_s
                await asyncio.sleep(1)
            took_s, error = await cluster.timed(table.put(lost[0], SUNK_BEFORE, b"refused"))
            assert took_s < AT_ONCE_S and isinstance(error, Unavailable if group == STORAGE else int)
            assert (await cluster.timed(table.timelines(healthy)))[0] < AT_ONCE_S
        await asyncio.sleep(1)
        assert (await table.get(lost[0], SUNK_BEFORE) is None) == (group == STORAGE)
        await table.put(lost[0], SUNK_BEFORE, b"back")
        assert all(page.items for page in await table.timelines(lost))

    play(tmp_path, steps, **TWO_GROUPS)


def test_replicas_that_cannot_reach_one_another_refuse_only_writes(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        table, (_, (owner, other, *_)) = cluster.table, await fill(cluster, STORAGE)

        def drop_what_peers_say(node: str, message: Message) -> None:
            if node.startswith("storage-1") and isinstance(message, PeerBatch):
                message.messages = []

        cluster.seen = drop_what_peers_say
        with pytest.raises(OutcomeUnknown):
            await table.put(owner, 1, b"unknown")
        took_s, error = await cluster.timed(table.put(other, 1, b"refused"))
        assert isinstance(error, Unavailable) and error.group == STORAGE and took_s < AT_ONCE_S
        assert await table.count(other) == 3
        cluster.seen = lambda _node, _message: None
        await asyncio.sleep(5)
        await table.put(other, 1, b"back")

    play(tmp_path, steps, storage_replicas=3, **TWO_GROUPS)


@both_tiers
@pytest.mark.parametrize("trouble", ["stops", "is slow"])
def test_a_short_stop_or_a_slow_group_fails_no_call(tmp_path: Path, group: str, trouble: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        table, (_, slow), calls = cluster.table, await fill(cluster, group), list[asyncio.Future[Any]]()

        async def call_for(seconds: int) -> None:
            for _ in range(4 * seconds):
                owner = slow[len(calls) // 2 % len(slow)]
                calls.extend(map(asyncio.ensure_future, [table.timeline(owner), table.put(owner, SUNK_BEFORE, b"x")]))
                await asyncio.sleep(0.25)

        if trouble == "is slow":
            cluster.slow_down(group, 1.2)
            await call_for(12)
        for _ in range(2 * (trouble == "stops")):
            with cluster.down(group):
                await call_for(3)
            await call_for(3)
        await asyncio.gather(*calls)

    play(tmp_path, steps, **TWO_GROUPS)


@both_tiers
@pytest.mark.parametrize("key", [None, "deletion"])
def test_deletions_without_an_id_spare_only_the_timelines_that_cannot_be_read(tmp_path, group, key):
    async def steps(cluster: ManyGroups) -> None:
        table, (healthy, lost) = cluster.table, await fill(cluster, group)
        keys = [(owner, at + 100 * n) for n in range(9) for at, owner in enumerate(OWNERS)]
        with cluster.down(group):
            took_s, error = await cluster.timed(table.delete_many(keys, idempotency_key=key))
            assert isinstance(error, WriteManyError) and took_s < 3 * TIMEOUT_S
            assert {owner for (owner, _), one in zip(keys, error.results, strict=True) if one == 2} == set(healthy)
            if group == COLD:
                assert await table.delete(lost[0], 1, id=b"") == 2
        await asyncio.sleep(5)
        assert all(page.items for page in await table.timelines(lost))
        await table.delete_many(keys, idempotency_key=key)
        assert not any(page.items for page in await table.timelines(OWNERS))
        assert {page.version for page in await table.timelines(healthy)} == {2 if key else 3}

    play(tmp_path, steps, **TWO_GROUPS)


def test_many_deletions_without_an_id_do_not_wait_one_after_another(tmp_path):
    async def steps(cluster: ManyGroups) -> None:
        with cluster.down("storage group 0"):
            took_s, error = await cluster.timed(cluster.table.delete_many([(f"o{n}", 1) for n in range(1_000)]))
        assert isinstance(error, WriteManyError) and len(error.results) == 1_000 and took_s < 3 * TIMEOUT_S

    play(tmp_path, steps, storage_groups=1)


def test_with_one_storage_group_each_call_waits(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        with cluster.down("storage group 0"):
            for _ in range(2):
                assert (await cluster.timed(cluster.table.get("o", 1)))[0] >= TIMEOUT_S

    play(tmp_path, steps, storage_groups=1)


def test_a_file_that_cannot_be_read_is_no_outage_of_its_cold_group(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        _, (first, second, *_) = await fill(cluster, COLD)
        await cluster.table.put(second, 900, b"in a later file")
        await cluster.sink()
        files: list[str] = []

        def fail_one_file(_: str, message: Message) -> None:
            for read in message.blocks if isinstance(message, AskNewestRows) else [message]:
                if not isinstance(read, BlockRead):
                    continue
                files.append(read.file)
                if read.file == files[0]:
                    raise Unavailable("the store fails")

        cluster.seen = fail_one_file
        with pytest.raises(Unavailable):
            await cluster.table.timeline(first)
        item = await cluster.table.get(second, 900)
        assert item and item.value == b"in a later file"
        assert len(set(files)) > 1

    play(tmp_path, steps, storage_groups=1)


def test_a_short_stall_of_a_cold_group_is_not_remembered(tmp_path):
    async def steps(cluster):
        _, (first, second, *others) = await fill(cluster, COLD)
        with cluster.down(COLD, "answers pings"):
            waiting = asyncio.gather(cluster.table.timeline(first), cluster.table.timeline(second))
            await asyncio.sleep(2.2)
        await waiting
        await asyncio.sleep(600)
        assert all(page.items for page in await asyncio.gather(*map(cluster.connect().table("t").timeline, others)))

    play(tmp_path, steps, storage_groups=1, cold_replicas=3)


def test_a_cold_group_that_is_slow_after_an_outage_is_back(tmp_path):
    async def steps(cluster):
        _, lost = await fill(cluster, COLD)
        with cluster.down(COLD, "gone"):
            await cluster.timed(cluster.table.timelines(lost))
            await asyncio.sleep(10)
            assert (await cluster.timed(cluster.table.timeline(lost[0])))[1].group == COLD
            cluster.slow_down(COLD, 1.2)
        await asyncio.sleep(5)
        assert (await cluster.table.timeline(lost[0])).items

    play(tmp_path, steps, storage_groups=1)


def test_probes_of_a_cold_group_end_when_nobody_reads_it(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        _, lost = await fill(cluster, COLD)
        with cluster.down(COLD, "refuses"):
            await cluster.timed(cluster.table.timelines(lost))
            await asyncio.sleep(FORGOTTEN_AFTER_S + 5)
            reads: list[Message] = []
            cluster.seen = lambda _, message: reads.extend([message] * isinstance(message, BlockRead))
            await asyncio.sleep(5)
            assert not reads

    play(tmp_path, steps, storage_groups=1)


@both_ways
@both_tiers
def test_reads_of_many_give_what_the_healthy_groups_have(tmp_path: Path, way: str, group: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        healthy, lost = await fill(cluster, group)
        async with AsyncExitStack() as stack:
            table = (await store_by(cluster, way, stack)).table("t", values="text")
            whole = (await table.feed(healthy, limit=100)).items
            assert await table.feed(healthy, limit=100, partial=True) == PartialFeed(whole, None, [])
            assert type(await table.feed(healthy, partial=False)) is Feed
            with pytest.raises(InvalidRequest, match="True or False"):
                await table.feed(healthy, partial="no")
            with cluster.down(group):
                items: list[object] = []
                before = None
                while not items or before:
                    page = await table.feed(OWNERS, limit=7, before=before, partial=True)
                    # Far back, the links show of some owners that they have nothing in the cold group.
                    assert page.missing == lost or (group == COLD and before and set(page.missing) < set(lost))
                    items, before = [*items, *page.items], page.next
                assert items == whole
                assert to_json(page)["missing"] == [{"owner": owner} for owner in page.missing]
                assert await table.feed(lost, partial=True) == PartialFeed([], None, [*lost])
                with pytest.raises(Unavailable, match=group):
                    await table.feed(OWNERS)
                with pytest.raises(Unavailable) as pages:
                    await table.timelines(OWNERS)
                with pytest.raises(Unavailable) as found:
                    await table.get_many([*((owner, at) for at, owner in enumerate(OWNERS)), (healthy[0], 999)])
            assert pages.value.group == found.value.group == group and found.value.results[-1] is None
            for owner, its_page, item in zip(OWNERS, pages.value.results, found.value.results[:-1], strict=True):
                if owner in lost:
                    assert isinstance(its_page, Unavailable) and isinstance(item, Unavailable)
                else:
                    assert [one.value for one in its_page.items] == [owner] * 3 and item.value == owner

    play(tmp_path, steps, **TWO_GROUPS)


@both_ways
def test_an_owner_whose_large_value_has_sunk_is_missing_too(tmp_path: Path, way: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        (healthy, *_), (lost, *_) = cluster.split(OWNERS, COLD)
        value = b"x" * (MAX_VALUE_BYTES + 1)
        for owner in (healthy, lost):
            await cluster.table.put(owner, 1, value)
        await cluster.sink(b"t+")
        async with AsyncExitStack() as stack:
            table = (await store_by(cluster, way, stack)).table("t")
            with cluster.down(COLD):
                feed = await table.feed([lost, healthy], partial=True)
                with pytest.raises(Unavailable) as found:
                    await table.get_many([(lost, 1), (healthy, 1)])
        assert ([item.owner for item in feed.items], feed.missing) == ([healthy], [lost])
        assert isinstance(found.value.results[0], Unavailable) and found.value.results[1].value == value

    play(tmp_path, steps, **TWO_GROUPS)


@both_ways
@both_tiers
def test_many_calls_for_a_dead_group_hold_up_no_others(tmp_path: Path, way: str, group: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        healthy, lost = await fill(cluster, group)
        async with AsyncExitStack() as stack:
            table = (await store_by(cluster, way, stack)).table("t")
            with cluster.down(group):
                await cluster.timed(table.timelines(lost))
                doomed = [table.timeline(lost[0]) for _ in range(70)] + [table.feed(OWNERS) for _ in range(70)]
                doomed += [table.put_many([(lost[0], SUNK_BEFORE, b"x")]) for _ in range(70 * (group == STORAGE))]
                failures = asyncio.gather(*doomed, return_exceptions=True)
                took_s, feed = await cluster.timed(asyncio.ensure_future(table.feed(healthy)))
                assert isinstance(feed, Feed) and took_s < 1.0
                assert all(group in str(error) for error in await failures)

    play(tmp_path, steps, **TWO_GROUPS)
