"""What a backup and its pruning cost in an object store: few requests for each cold file, and many at a time."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from clusters.scripted_cluster import ScriptedCluster
from servers.faulty_proxy import Proxy
from servers.minio_server import Minio
from support import virtual_time
from support.seeds import seeded
from timetier.cluster.model.keys import item_key
from timetier.cluster.operations.backup.archive.target import PIECE_BYTES, Target
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.backup.upkeep.prune import prune_backups

pytestmark = pytest.mark.long


@pytest.fixture
def target(minio: Minio, minio_proxy: Proxy) -> Target:
    return Target.of(f"{minio.new_url()}?endpoint={minio_proxy.endpoint}&region={minio.region}")


def test_an_unchanged_cold_file_takes_one_request_and_so_does_its_removal(
    tmp_path: Path, target: Target, minio_proxy: Proxy
) -> None:
    def for_cold_files() -> Counter[str]:
        return Counter(kind for kind, path in minio_proxy.asked if "/cold/" in path and ".arrow" in path)

    async def body() -> None:
        async with ScriptedCluster(tmp_path / "a") as cluster, ScriptedCluster(tmp_path / "b") as emptied:
            for number in range(24):
                await cluster.put(cluster.key("t", b"%d" % number), {item_key(1): seeded.randbytes(20_000)})
            await cluster.sink("t", 300, "first")
            files = (await take_backup(cluster.view, cluster.client, target, "first")).files
            minio_proxy.reset_counts()
            minio_proxy.delay_s = 0.05
            assert (await take_backup(cluster.view, cluster.client, target, "second")).files_kept == files >= 16
            assert for_cold_files() == {"GET": files} and minio_proxy.most_at_once["GET"] > 3
            await take_backup(emptied.view, emptied.client, target, "third")
            minio_proxy.reset_counts()
            await asyncio.to_thread(prune_backups, target, cluster.topology.cluster_id, 1)
            assert for_cold_files() == {"DELETE": files} and minio_proxy.most_at_once["DELETE"] > 3

    virtual_time.run(body(), real_threads=True)  # requests go side by side


def test_a_large_file_takes_one_request_and_is_resumed_where_its_answer_breaks_off(
    target: Target, minio_proxy: Proxy
) -> None:
    data = seeded.randbytes(2 * PIECE_BYTES + 5)
    stored = target.write("cold/large.arrow", [data])
    minio_proxy.reset_counts()
    assert [len(piece) for piece in target.pieces(stored)] == [PIECE_BYTES, PIECE_BYTES, 5]
    assert minio_proxy.requests == {"GET": 1}
    minio_proxy.fail("cut_answer", "GET", times=12)  # more often than the client library tries by itself
    assert target.read(stored) == data and minio_proxy.bytes["GET"] < 4 * len(data)
