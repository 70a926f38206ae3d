"""Commands that go through all buckets, or look at one, while buckets move between storage groups."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from support import virtual_time
from support.verifying import verify_replicas
from timetier.cluster.access.explain.explain import explain
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import AskAges, AskDigests, AskTimeline, Message
from timetier.cluster.operations.admin.tiers import survey
from timetier.cluster.operations.admin.verify import VerifySettings

OWNERS = [b"owner-%d" % number for number in range(300)]


async def load(cluster: RebalancingCluster) -> list[bytes]:
    timelines = [cluster.key("t", owner) for owner in OWNERS]
    await asyncio.gather(*(cluster.put(timeline, {item_key(1): b"value"}) for timeline in timelines))
    return timelines


def moving_before(cluster: RebalancingCluster, kind: type[Message], every: int, to: int) -> HookedTransport:
    """Return a transport that has a batch move before every so many messages of a kind."""
    asked = 0

    async def before(_node: str, message: Message) -> None:
        nonlocal asked
        asked += isinstance(message, kind)
        if isinstance(message, kind) and (asked - 1) % every == 0:
            await cluster.move(to, batches=1)

    return HookedTransport(cluster, before)


@pytest.mark.full
def test_verify_compares_every_timeline_and_finds_no_false_difference(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=12) as cluster:
            timelines = await load(cluster)
            cluster.hears = False
            for to in (2, 1):
                routing = cluster.view.routing
                script = verify_replicas(routing, settings=VerifySettings(max_wait_s=1.0))
                report = await drive(script, moving_before(cluster, AskDigests, 4, to))
                assert (report.differences, report.not_compared) == ([], [])
                assert report.ok
                # The log of the placement is a timeline, too. Some may be compared again in their new group.
                assert len(timelines) < report.timelines <= len(timelines) + 20
                await cluster.move(to)
                cluster.tell_client()

    virtual_time.run(body())


@pytest.mark.long
@pytest.mark.parametrize("hears", [False, True])
def test_tiers_counts_every_bucket_once(tmp_path: Path, *, hears: bool) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=12) as cluster:
            await load(cluster)
            cluster.hears = hears
            for to in (2, 1):
                transport = moving_before(cluster, AskAges, 1, to)
                found = await drive(survey(cluster.view, now_us=10**12, exact=True), transport)
                (table,) = found.tables
                assert (table.table, sum(table.storage_items)) == ("t", len(OWNERS))
                await cluster.move(to)

    virtual_time.run(body())


@pytest.mark.long
def test_explain_names_the_group_that_serves_the_timeline(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            await load(cluster)
            cluster.hears = False
            moving = cluster.moving()
            owner = next(owner for owner in OWNERS if bucket_of(cluster.key("t", owner)) in moving[:16])
            for to, group in ((2, 1), (1, 0)):
                await cluster.move(to)
                found = await drive(explain(cluster.view, "t", owner, 1, b"", now_us=10**12), cluster.client)
                assert (found.storage_group, found.version, found.proven) == (group, 1, True)
                assert {replica.node[:9] for replica in found.replicas} == {f"storage-{group}"}
            transport = moving_before(cluster, AskTimeline, 100, 2)
            found = await drive(explain(cluster.view, "t", owner, 1, b"", now_us=10**12), transport)
            assert (found.proven, [replica.state for replica in found.replicas]) == (True, ["agrees"] * 3)

    virtual_time.run(body())
