"""A whole purge ends beside a replica that has lost its data, and writers that never pause."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.three_tiers import NOW_US
from support.markers import files_with, marker
from timetier import Batch

OWNERS = [f"owner-{number}" for number in range(1_100)]
MOST_ROUNDS = 100

pytestmark = pytest.mark.long


@pytest.mark.full
def test_a_purge_ends_while_a_replica_rejoins_and_all_timelines_are_rewritten(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        table, lost = cluster.table, cluster.names[1]

        async def rewrite_all() -> None:
            for first in range(10):
                some = OWNERS[first::10]
                await asyncio.gather(
                    table.put_many([(owner, NOW_US, b"new") for owner in some[10:]]),
                    *(table.apply(owner, Batch().clear().put(NOW_US, b"new")) for owner in some[:10]),
                    asyncio.sleep(0.1),
                )

        cold, hot = marker(1), marker(2)
        await table.put_many([(owner, NOW_US, cold) for owner in OWNERS])
        await cluster.sink(NOW_US + 1)
        await table.put_many([(owner, NOW_US, hot) for owner in OWNERS])
        await rewrite_all()
        assert files_with(tmp_path, cold) and files_with(tmp_path, hot)
        await cluster.stop_nodes(lost)
        shutil.rmtree(tmp_path / lost)
        await cluster.start(wait=False)
        assert cluster.storage[lost].status()["state"] != "voting"
        purge = asyncio.create_task(cluster.sink(purge=True, erase_within_s=cluster.erase_within_s))
        for _ in range(MOST_ROUNDS):
            await rewrite_all()
            if purge.done():
                break
        assert purge.done(), [node.status() for node in cluster.storage.values()]
        assert (purge.result().errors, purge.result().purged) == ([], True)
        assert files_with(tmp_path, cold) + files_with(tmp_path, hot) == []
        assert {item and item.value for item in await table.get_many([(one, NOW_US) for one in OWNERS])} == {b"new"}

    play(tmp_path, steps, buckets=16)
