"""Answers that a replica computes in slices, while the buckets that they are about are handed over and deleted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import AskOverlay, Dump, Message, pack_u32
from timetier.cluster.nodes.replica.query_dispatch import slices


@pytest.mark.full
@pytest.mark.parametrize("kind", [Dump, AskOverlay])
def test_an_answer_fails_if_what_it_is_about_was_deleted_meanwhile(tmp_path: Path, kind: type[Message]) -> None:
    async def body() -> None:
        async with RebalancingCluster(tmp_path, batch=128) as cluster:
            timelines = [cluster.key("t", b"owner-%d" % number) for number in range(300)]
            await asyncio.gather(*(cluster.put(timeline, {item_key(1): b"value"}) for timeline in timelines))
            await cluster.sink("t", 100, "first")
            replica = cluster.storage["storage-0-1"]._life_cycle.replica
            assert replica is not None
            moving = pack_u32(sorted(cluster.moving()))
            question = Dump(bytes(4), 1 << 22) if kind is Dump else AskOverlay(b"t", moving, b"", 1 << 20)
            answer = slices(replica, question)
            next(answer)
            await cluster.move(2)
            await wait_for(lambda: not replica.handover.delete_moved_rows(), "the old rows to be deleted", 30)
            with pytest.raises(Unavailable):
                while True:
                    next(answer)

    virtual_time.run(body())
