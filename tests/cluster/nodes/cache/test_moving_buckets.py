"""A cache node never answers from pages of buckets that have left its group, and refuses reads of them at once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from support.read_answers import keys_of, travelled
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import MISPLACED, OK, Pages, ReadPages, pack_u32
from timetier.cluster.nodes.cache.service import CacheService

OWNERS = [b"owner-%d" % number for number in range(60)]


@pytest.mark.medium
def test_pages_of_buckets_that_have_left_are_refused_at_once_and_others_stay(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            timelines = [cluster.key("t", owner) for owner in OWNERS]
            await asyncio.gather(*(cluster.put(timeline, {item_key(1): b"old"}) for timeline in timelines))
            transport = cluster.network.transport("cache-0-0")
            node = CacheService(
                "cache-0-0",
                0,
                cluster.topology,
                transport,
                budget_bytes=1 << 24,
                page_items=64,
                clock=virtual_time.clock(),
            )
            await node.start()

            async def read() -> tuple[bytes, float]:
                clock = asyncio.get_running_loop().time
                began_s, count = clock(), len(timelines)
                question = ReadPages(1, timelines, [b""] * count, pack_u32([5] * count), 8_000)
                answer = await node.handle(question)
                assert isinstance(answer, Pages)
                answer = travelled(answer)
                for outcome, items in zip(answer.outcomes, answer.items, strict=True):
                    assert outcome != OK or len(keys_of(items)) == 2 - (not written)
                return answer.outcomes, clock() - began_s

            written = False
            for _ in range(2):
                assert set((await read())[0]) == {OK}
            await asyncio.gather(*(cluster.put(timeline, {item_key(2): b"new"}) for timeline in timelines))
            written = True
            assert set((await read())[0]) == {OK}
            moving = set(cluster.moving())
            expected = bytes(MISPLACED if bucket_of(timeline) in moving else OK for timeline in timelines)
            assert {*expected} == {OK, MISPLACED}

            await cluster.move(2)
            outcomes, seconds = await read()  # it has not heard that they have moved
            assert outcomes == expected
            assert seconds < 7, "sooner than the deadline of the read"
            await asyncio.gather(*(cluster.put(timeline, {item_key(1): None}) for timeline in timelines))
            written = False
            assert (await read())[0] == expected

            hits = node.status()["counters"]["hits"]
            node.update(cluster.topology)
            assert (await read())[0] == expected
            assert node.status()["counters"]["hits"] == hits + expected.count(OK), "pages of its own buckets stay"
            await node.stop()

    virtual_time.run(body())


@pytest.mark.medium
def test_reads_in_progress_end_when_the_timeline_moves(tmp_path: Path) -> None:
    """Two replicas are silent, so that reads can't end; the topology tells that others serve the timelines."""

    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            timeline = next(key for owner in OWNERS if bucket_of(key := cluster.key("t", owner)) in cluster.moving())
            await cluster.put(timeline, {item_key(1): b"old"})
            node = CacheService(
                "cache-0-0",
                0,
                cluster.topology,
                cluster.network.transport("cache-0-0"),
                budget_bytes=0,
                page_items=64,
                clock=virtual_time.clock(),
            )
            await node.start()
            for replica in (0, 1):
                cluster.network.cut("cache-0-0", f"storage-0-{replica}")
            reading = asyncio.create_task(node.handle(ReadPages(1, [timeline], [b""], pack_u32([5]), 30_000)))
            await asyncio.sleep(0.3)
            assert not reading.done()
            await cluster.move(2)
            node.update(cluster.topology)
            answer = await asyncio.wait_for(reading, 20)  # sooner than the deadline of the read
            assert isinstance(answer, Pages)
            assert answer.outcomes == bytes((MISPLACED,))
            await node.stop()

    virtual_time.run(body())


@pytest.mark.long
def test_a_cache_node_of_a_removed_group_sends_its_readers_away(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            await cluster.move(2)
            timeline = next(key for owner in OWNERS if bucket_of(key := cluster.key("t", owner)) in cluster.moving())
            await cluster.put(timeline, {item_key(1): b"value"})
            transport = cluster.network.transport("cache-1-0")
            node = CacheService(
                "cache-1-0",
                1,
                cluster.topology,
                transport,
                budget_bytes=1 << 24,
                page_items=64,
                clock=virtual_time.clock(),
            )
            question = ReadPages(1, [timeline], [b""], pack_u32([5]), 8_000)
            for _ in range(3):
                answer = await node.handle(question)
                assert isinstance(answer, Pages)
                assert answer.outcomes == bytes((OK,))
            assert node.status()["counters"]["hits"]
            await cluster.move(1)
            shape = cluster.topology
            node.update(msgspec.structs.replace(shape, storage_groups=1, epoch=shape.epoch + 1))
            answer = await node.handle(question)
            assert isinstance(answer, Pages)
            assert answer.outcomes == bytes((MISPLACED,))
            await node.stop()

    virtual_time.run(body())
