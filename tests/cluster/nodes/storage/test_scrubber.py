"""Scrubbing replaces damaged files of a running replica, without a loss where the open database can still read them.

Damaged rows and the pace of a round are in `test_bad_blocks.py`.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from clusters import in_process
from clusters.bad_blocks import Truth, cuts_of, fill, flip, readable, tables_of
from clusters.clocked_cluster import ClockedCluster, play
from timetier.cluster.base.support.system_calls import read_from_disk
from timetier.cluster.nodes.storage.rocksdb import file_checks
from timetier.cluster.nodes.storage.rocksdb.scrub_progress import ScrubProgress, write_progress

pytestmark = pytest.mark.long

NODE = "storage-0-0"
EVERY_S = 5.0


@pytest.fixture(autouse=True)
def frequent_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    config = in_process.small_config().model_copy(update={"scrub_every": EVERY_S})
    monkeypatch.setattr(in_process, "small_config", lambda: config)


def found(cluster: ClockedCluster) -> int:
    return cluster.storage[NODE].counters.totals.get("storage_scrub_found", 0)


def largest_table(cluster: ClockedCluster) -> Path:
    return max(tables_of(cluster, NODE), key=lambda table: table.stat().st_size)


async def whole_round(cluster: ClockedCluster) -> None:
    """Wait until a round has begun and ended."""
    ends = {cluster.storage[NODE].status()["storage_scrub"]["last_ended_at"]}
    async with asyncio.timeout(10 * EVERY_S):
        while len(ends) < 3:
            await asyncio.sleep(1)
            ends.add(cluster.storage[NODE].status()["storage_scrub"]["last_ended_at"])


async def nothing_is_lost(cluster: ClockedCluster, truth: Truth) -> None:
    """Check that the only replica has served throughout, and has all items when it starts from what a crash leaves."""
    assert "lives_ended_by_errors" not in cluster.storage[NODE].counters.totals
    crashed = shutil.copytree(cluster.folder / NODE / "engine", cluster.folder / "crashed")
    await cluster.stop_nodes(NODE)
    shutil.rmtree(cluster.folder / NODE / "engine")
    crashed.rename(cluster.folder / NODE / "engine")
    await cluster.start(NODE)
    assert await readable(cluster, truth) == set(truth)
    assert not cuts_of(cluster, NODE)


def wipe_the_end(table: Path) -> None:
    with table.open("r+b") as file:
        file.seek(-512, 2)
        file.write(bytes(512))


@pytest.mark.parametrize("damage", [wipe_the_end, Path.unlink])
def test_a_table_that_only_the_open_database_can_read_is_rewritten(
    tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        await whole_round(cluster)
        assert not found(cluster)
        damage(largest_table(cluster))
        await whole_round(cluster)
        assert found(cluster) == 1
        await nothing_is_lost(cluster, truth)

    play(tmp_path, steps, replicas=1)


def test_a_block_that_only_the_kernels_cache_has_intact_is_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        table = largest_table(cluster)

        def read_rotten(path: Path, start: int, end: int | None) -> bytes:
            content = read_from_disk(path, start, end)
            return content.replace(truth["o018"][2][100:140], bytes(40)) if path == table else content

        monkeypatch.setattr(file_checks, "read_from_disk", read_rotten)
        await whole_round(cluster)
        assert found(cluster) == 1
        assert not table.exists()
        await nothing_is_lost(cluster, truth)

    play(tmp_path, steps, replicas=1)


def test_a_bit_in_each_file_but_the_rows_costs_nothing(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        await cluster.table.put("late", 0, b"only in the log")
        tables = tables_of(cluster, NODE)
        for table in tables:
            flip(table, table.stat().st_size - 20)
        for path in [cluster.folder / NODE / "IDENTITY", *(cluster.folder / NODE / "engine").iterdir()]:
            if path not in tables and path.is_file() and (size := path.stat().st_size):
                flip(path, 0 if path.name == "ENGINE" else size // 2)  # that one then names a later version
        await whole_round(cluster)
        assert found(cluster) >= 4  # IDENTITY, ENGINE, FACTS and the MANIFEST, whose rewriting may replace the tables
        before = found(cluster)
        await whole_round(cluster)
        assert found(cluster) == before
        await nothing_is_lost(cluster, truth | {"late": [b"only in the log"]})

    play(tmp_path, steps, replicas=1)


def test_a_rewrite_waits_for_room_and_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster)
        node = cluster.storage[NODE]
        table = largest_table(cluster)
        with monkeypatch.context() as patches:
            patches.setattr(node._disk, "free_bytes_for_compaction", lambda size, is_urgent: 1 << 60)
            wipe_the_end(table)
            await asyncio.sleep(4 * EVERY_S)
            (task,) = [task for task in node.status()["tasks"] if task["name"] == "scrub"]
            assert f"{table} is damaged, and to write it anew needs" in task["last_error"]
        await whole_round(cluster)
        assert found(cluster) == 1
        await nothing_is_lost(cluster, truth)

    play(tmp_path, steps, replicas=1)


def test_a_round_that_release_0_7_has_begun_begins_anew(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster)
        await cluster.stop_nodes(NODE)
        began_us = cluster.now_us() + int(EVERY_S * 1e6)  # so that no second round is due when it ends
        write_progress(cluster.folder / NODE / "engine", ScrubProgress(began_us, 0, b"R\0\0\0\1", 1 << 40))
        await cluster.start(NODE)
        async with asyncio.timeout(10 * EVERY_S):
            while not cluster.storage[NODE].status()["storage_scrub"]["last_ended_at"]:  # noqa: ASYNC110  (no event)
                await asyncio.sleep(0.5)
        stored = sum(table.stat().st_size for table in tables_of(cluster, NODE))
        assert cluster.storage[NODE].counters.totals["storage_scrub_bytes"] == stored

    play(tmp_path, steps, replicas=1)
