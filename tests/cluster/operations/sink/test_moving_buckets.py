"""Runs of the sink while buckets move between storage groups: nothing is lost, and nothing is linked twice."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from clusters.scripted_cluster import SINK, Items
from support import virtual_time
from timetier.cluster.access.datasets.live_blocks import live_blocks
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting import bucket_ownership
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.transports.base import Transport
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import AskVersions, Check, Message, Scan, Write
from timetier.cluster.operations.admin.tiers import survey
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.report import SinkReport
from timetier.cluster.operations.sink.run import TableSink
from timetier.cluster.operations.sink.script import sink
from timetier.cluster.operations.sink.storage_calls import strong_links, tables_in_use

OWNERS = [b"owner-%d" % number for number in range(60)]
ALL = CutOffs(1_000, 1 << 62)


async def load(cluster: RebalancingCluster, value: bytes = b"old") -> list[bytes]:
    """Write some items to each timeline, and return the timelines."""
    timelines = [cluster.key("t", owner) for owner in OWNERS]
    items: Items = {item_key(at): value for at in range(0, 300, 50)}
    await asyncio.gather(*(cluster.put(timeline, items) for timeline in timelines))
    return timelines


async def run(
    cluster: RebalancingCluster, name: str, transport: Transport | None = None, *, check_files: bool = False
) -> SinkReport:
    task = TableSink(b"t", cluster.topology.tables["t"], ALL)
    script = sink(cluster.view, [task], run=name, now_us=0, settings=SINK, check_files=check_files)
    return await drive(script, transport or cluster.client)


async def all_sunk(cluster: RebalancingCluster) -> None:
    """Wait until no storage node has any items left: none was overlooked for good."""
    for _ in range(100):
        (table,) = (await drive(survey(cluster.view, now_us=10**12, exact=True), cluster.client)).tables
        if not sum(table.storage_items) + table.sunk_items:
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"{sum(table.storage_items) + table.sunk_items} items did not sink")


@pytest.mark.medium
def test_links_of_buckets_that_have_moved_are_found_in_their_new_group(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            timelines = await load(cluster)
            assert (await run(cluster, "first")).errors == []
            buckets = sorted(map(bucket_of, timelines))
            before = await drive(strong_links(cluster.view, buckets, SINK), cluster.client)
            assert all(before.values())
            cluster.hears = False
            await cluster.move(2, batches=2)
            assert await drive(strong_links(cluster.view, buckets, SINK), cluster.client) == before
            await cluster.move(2)
            assert await drive(strong_links(cluster.view, buckets, SINK), cluster.client) == before
            assert await drive(tables_in_use(cluster.view, SINK), cluster.client) == [b"t"]

    virtual_time.run(body())


@pytest.mark.long
def test_no_file_is_removed_because_the_links_to_it_have_moved(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            timelines = await load(cluster)
            assert (await run(cluster, "first")).errors == []
            await cluster.quiesce()
            expected = await cluster.pages(timelines)
            cluster.hears = False
            await cluster.move(2, batches=3)  # not the bucket of the run's record, whose writes would tell the client
            for number in range(2):  # a file is removed by the run after the one that found it dead
                report = await run(cluster, f"later-{number}", check_files=True)
                assert (report.errors, report.removed_files) == ([], 0)
            assert await cluster.pages(timelines) == expected

    virtual_time.run(body())


@pytest.mark.long
def test_files_are_kept_while_no_group_serves_the_buckets_of_their_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever moves the buckets has stopped where a batch is sealed."""
    monkeypatch.setattr(
        bucket_ownership, "_LONGEST_MOVE_PAUSE_S", 0.02
    )  # nothing goes on, however long it is waited for

    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            timelines = await load(cluster)
            assert (await run(cluster, "first")).errors == []
            await cluster.quiesce()
            expected = await cluster.pages(timelines)
            rebalancing = await cluster.move(2, batches=1, stop_sealed=True)
            assert rebalancing.sealed
            sealed = cluster.moving()[rebalancing.span]
            with pytest.raises(Unavailable):
                await drive(strong_links(cluster.view, sealed, SINK), cluster.client)
            with pytest.raises(Unavailable):
                await drive(live_blocks(cluster.view, b"t"), cluster.client)
            report = await run(cluster, "second", check_files=True)
            assert report.errors
            assert report.removed_files == 0
            await cluster.move(2)
            assert await cluster.pages(timelines) == expected
            assert (await run(cluster, "third", check_files=True)).errors == []
            assert await cluster.pages(timelines) == expected

    virtual_time.run(body())


@pytest.mark.full
def test_buckets_may_move_before_any_step_of_a_run(tmp_path: Path) -> None:
    """Move a batch before every so many messages of a kind, first to the new group, then back."""

    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=8) as cluster:
            cluster.hears = False
            kinds: list[type[Message]] = [Scan, AskVersions, Check, Write]
            for number, kind in enumerate(kinds):
                timelines = await load(cluster, b"round %d" % number)
                expected = await cluster.pages(timelines)
                counts: Counter[type[Message]] = Counter()
                to = 2 - number % 2

                async def before(_node: str, message: Message, kind: type[Message] = kind, to: int = to) -> None:
                    counts[type(message)] += 1  # noqa: B023
                    if type(message) is kind and counts[kind] % 5 == 1:  # noqa: B023
                        await cluster.move(to, batches=1)

                # On a busy machine a bucket may be left to the next run, with an error.
                await run(cluster, f"run-{number}", HookedTransport(cluster, before), check_files=True)
                await cluster.move(to)
                assert await cluster.pages(timelines) == expected
                report = await run(cluster, f"after-{number}", check_files=True)
                assert report.errors == []
                assert await cluster.pages(timelines) == expected
                found = await drive(strong_links(cluster.view, range(128), SINK), cluster.client)
                for links in found.values():
                    assert len({link.key for link in links}) == len(links)
                await all_sunk(cluster)

    virtual_time.run(body())
