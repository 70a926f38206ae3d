"""A storage node that restarts after buckets have moved answers readers, even if nothing is written."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import AskVersions, Versions, unpack_i64


@pytest.mark.long
def test_a_restarted_replica_answers_before_anything_is_written(tmp_path: Path) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            moving = cluster.moving()
            names = [cluster.key("t", b"owner-%d" % number) for number in range(40)]
            timelines = [name for name in names if bucket_of(name) in moving]
            for timeline in timelines:
                await cluster.put(timeline, {item_key(1): b"value"})
            await cluster.move(2)
            await cluster.stop_nodes("storage-1-0")
            await cluster.start_storage(1, 0)
            await cluster.ready()
            answer = await cluster.client.call("storage-1-0", AskVersions(timelines), 2.0)
            assert isinstance(answer, Versions)
            assert unpack_i64(answer.chosen) == [1] * len(timelines)

    virtual_time.run(body())
