"""Calls that are under way while their bucket moves to another storage group go on by themselves."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from timetier.cluster.access.requests.pages import to_pages
from timetier.cluster.access.requests.read_requests import ReadQueries, ReadQuery
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, read_pages, write
from timetier.cluster.errors import OutcomeUnknown, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import PUT

NEWS_S = 0.03  # how long the Router takes to notify a client of a later topology


@pytest.mark.long
def test_no_call_fails_while_its_bucket_moves(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=8) as cluster:
            loop = asyncio.get_running_loop()
            cluster.hears = False

            def ask_router() -> None:
                loop.call_later(NEWS_S, cluster.tell_client)

            cluster.view.on_stale = ask_router
            moving = set(cluster.moving())
            names = [cluster.key("t", b"owner-%d" % number) for number in range(200)]
            timelines = [name for name in names if bucket_of(name) in moving][:6]
            calls = {"write": 0, "write if": 0, "read": 0}
            stops = False

            async def writer(timeline: bytes, *, conditional: bool) -> None:
                version = 0
                while not stops:
                    condition = version if conditional else -1
                    request = WriteRequest(timeline, bytes((PUT,)), [item_key(version)], [b"x"], if_version=condition)
                    (outcome,) = await drive(write(cluster.view, [request], 10), cluster.client)
                    assert outcome == version + 1, outcome
                    version += 1
                    calls["write if" if conditional else "write"] += 1
                    await asyncio.sleep(0.05)

            async def reader(timeline: bytes) -> None:
                version = 0
                while not stops:
                    query = ReadQueries.of([ReadQuery(timeline, b"", 5)])
                    results = await drive(read_pages(cluster.view, query, 10), cluster.client)
                    assert not results.errors
                    (page,) = to_pages(results)
                    assert page.version >= version
                    version = page.version
                    calls["read"] += 1
                    await asyncio.sleep(0.05)

            tasks = [
                asyncio.create_task(work)
                for number, timeline in enumerate(timelines)
                for work in (writer(timeline, conditional=number % 2 == 0), reader(timeline))
            ]
            for to in (2, 1):
                await cluster.move(to)
            stops = True
            await asyncio.gather(*tasks)
            assert min(calls.values()) > 10

    virtual_time.run(body())


@pytest.mark.medium
def test_only_calls_to_a_sealed_batch_wait_and_those_that_time_out_write_nothing(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            rebalancing = await cluster.move(2, batches=0, stop_sealed=True)
            batch = cluster.moving()[rebalancing.span]
            names = [cluster.key("t", b"owner-%d" % number) for number in range(1_000)]
            sealed = next(name for name in names if bucket_of(name) in batch)
            other = next(name for name in names if bucket_of(name) not in batch)

            async def put(timeline: bytes, timeout_s: float) -> object:
                request = WriteRequest(timeline, bytes((PUT,)), [item_key(1)], [b"x"])
                (outcome,) = await drive(write(cluster.view, [request], timeout_s), cluster.client)
                return outcome

            patient = asyncio.create_task(put(sealed, 60))
            assert await put(other, 60) == 1
            assert isinstance(await put(sealed, 1), Unavailable | OutcomeUnknown)
            assert not patient.done()
            await cluster.move(2)
            assert await patient == 1
            assert await put(sealed, 60) == 2

    virtual_time.run(body())


@pytest.mark.medium
def test_a_client_that_slept_through_a_move_reads_and_writes_with_its_first_map(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=64) as cluster:
            cluster.hears = False
            moving = set(cluster.moving())
            names = (cluster.key("t", b"owner-%d" % number) for number in range(200))
            timeline = next(name for name in names if bucket_of(name) in moving)

            async def put(view: View, version: int) -> None:
                request = WriteRequest(timeline, bytes((PUT,)), [item_key(version)], [b"x"], if_version=version)
                assert await drive(write(view, [request], 10), cluster.client) == [version + 1]

            await put(cluster.view, 0)
            other = cluster.fresh_view()
            for version, groups in enumerate((2, 1, 2), start=1):
                first_map = cluster.view.routing
                await cluster.move(groups)
                other.update(cluster.topology)
                await put(other, 2 * version - 1)
                assert cluster.view.routing is first_map
                query = ReadQueries.of([ReadQuery(timeline, b"", 50)])
                results = await drive(read_pages(cluster.view, query, 10), cluster.client)
                assert not results.errors
                (page,) = to_pages(results)
                assert (page.version, len(page.items)) == (2 * version, 2 * version)
                await put(cluster.view, 2 * version)

    virtual_time.run(body())
