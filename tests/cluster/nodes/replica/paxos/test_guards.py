"""Guarded requests, and the fences that refuse them."""

import asyncio
from random import Random

import pytest
from clusters.clocked_cluster import play
from clusters.large_values import timeline_of
from timetier.cluster.access.requests.write_requests import OutdatedGuard, WriteRequest
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.model.timelines.id_kinds import FENCE


@pytest.mark.medium
def test_a_guard_is_outdated_by_a_fence_or_a_short_log_and_by_nothing_else(tmp_path):
    async def steps(cluster):
        def put(**options):
            request = WriteRequest(timeline_of(cluster, "x"), bytes((PUT,)), [item_key(1)], [b"v"], **options)
            return cluster.store.write_one(request)

        await put()
        await cluster.table.delete_timeline("x")
        assert await put(guard=0) == 3
        assert await put(request_id=FENCE.random_id(Random(0))) == 4
        with pytest.raises(OutdatedGuard):
            await put(guard=3)
        assert await put(guard=4) == 5

        for _ in range(600):
            await put()
        await asyncio.sleep(1)
        for guard in (3, 4):  # the log no longer shows which of them is before the fence
            with pytest.raises(OutdatedGuard):
                await put(guard=guard)
        assert await put(guard=600) == 606

    play(tmp_path, steps)
