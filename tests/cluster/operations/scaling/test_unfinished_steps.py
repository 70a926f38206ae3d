"""A mover dies between any two steps: calls to the buckets that it was handing over go on without it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, write
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.operations.scaling.mover import Mover, MoveSettings, finish_steps


@pytest.mark.long
@pytest.mark.parametrize("tells", [True, False])
def test_a_batch_that_a_dead_mover_has_left_sealed_is_soon_served_again(tmp_path: Path, *, tells: bool) -> None:
    """`tells`: the mover died after it had told the nodes of the seal, or else after they were ready."""

    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            batch = set(cluster.moving()[: cluster.batch])
            names = (cluster.key("t", b"owner-%d" % number) for number in range(1_000))
            timeline = next(name for name in names if bucket_of(name) in batch)
            rebalancing = await cluster.move(2, batches=0, stop_sealed=True)
            assert rebalancing.sealed
            mover = Mover(cluster.fresh_view(), MoveSettings(first_batch=cluster.batch))
            if not tells:
                await drive(mover.read(), cluster.client)
                following = await drive(mover.advance(rebalancing), cluster.client)  # and nobody hears of it
                assert following is not None
                assert not following.sealed
            task = asyncio.create_task(finish_steps(mover, cluster.client, cluster.publish))
            request = WriteRequest(timeline, bytes((PUT,)), [item_key(1)], [b"x"])
            assert await drive(write(cluster.view, [request], 5), cluster.client) == [1]
            assert cluster.topology.rebalancing is not None
            assert cluster.topology.rebalancing.moved == cluster.batch, "it begins no other batch"
            await cluster.move(2)
            await asyncio.wait_for(task, 300)

    virtual_time.run(body())
