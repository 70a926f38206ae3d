"""Real storage nodes copy a timeline of parts that exceeds their memory for messages, while uploads go on."""

import asyncio
import shutil
from itertools import count

import pytest
from clusters import in_process
from clusters.large_values import MIB, large
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from timetier.cluster.model.config.hot_tiers import StorageConfig
from timetier.cluster.model.keys import bucket_of, item_key, parts_timeline

PARTS = 40
CONFIG = StorageConfig(
    engine_cache_mb=8, max_queued_mb=32, log_keep_entries=16, request_id_entries=16, rejoin_files_from_mb=None
)
PART, LATER_PART = large("part", MIB), large("later", 1_000)
LATE = "storage-0-2"


def replica_of(cluster, name):
    return cluster.storage[name]._life_cycle.replica


async def reach(cluster, name, key, version):
    while replica_of(cluster, name).core.timelines.read_only(key).chosen < version:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@pytest.mark.full
@pytest.mark.parametrize("way", ["catch-up", "rejoin", "move"])
def test_it_arrives_whole(tmp_path, monkeypatch, way):
    monkeypatch.setattr(in_process, "small_config", lambda: CONFIG)

    async def main():
        async with asyncio.timeout(200), RebalancingCluster(tmp_path, batch=128) as cluster:
            keys = (parts_timeline(cluster.key("t", b"%d" % owner)) for owner in count())
            key = next(key for key in keys if bucket_of(key) in cluster.moving())
            if way != "move":
                await cluster.stop_nodes(LATE)
            for at in range(PARTS):
                version = await cluster.put(key, {item_key(at): PART})

            async def copy():
                if way == "move":
                    await cluster.move(2)
                    return "storage-1-0"
                if way == "rejoin":
                    shutil.rmtree(tmp_path / LATE)
                await cluster.start_storage(0, 2, lost=way == "rejoin")
                await cluster.ready(200)
                while replica_of(cluster, LATE).core.timelines.read_only(key).chosen < version:
                    await reach(cluster, LATE, key, version)
                return LATE

            copying = asyncio.create_task(copy())
            while not copying.done():
                version = await cluster.put(key, {item_key(version): LATER_PART})
            await reach(cluster, name := await copying, key, version)
            core = replica_of(cluster, name).core
            assert core.counters.totals["states_staged"] >= 1
            rows = enumerate(core.engine.scan(b"R" + key, b"R" + key + b"\xff"))
            assert [row.endswith(PART if at < PARTS else LATER_PART) for at, (_, row) in rows] == [True] * version

    virtual_time.run(main())
