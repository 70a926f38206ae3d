"""An append replaces nothing in a timeline that holds the ids of another one's appends."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.three_tiers import NOW_US


async def copy(cluster: ClockedCluster, source: str, target: str) -> None:
    page = await cluster.table.timeline(source, limit=100)
    await cluster.table.put_many([(target, item.timestamp, item.value, item.id) for item in page.items])


async def append(cluster: ClockedCluster, owner: str, count: int) -> list[bytes]:
    values = [f"{owner} {number}".encode() for number in range(count)]
    for value in values:
        await cluster.table.append(owner, value, timestamp=NOW_US)
    return values


@pytest.mark.medium
def test_appends_come_behind_copied_items_that_have_sunk(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        values = await append(cluster, "old", 10)
        await copy(cluster, "old", "new")
        for _ in range(2):
            await cluster.sink(NOW_US + 1)
            values += await append(cluster, "new", 5)
            await cluster.stop_nodes(*cluster.names)
            await cluster.start()
        assert await cluster.values("new") == values

    play(tmp_path, steps)


def test_appends_replace_nothing_in_the_copy_of_a_copy(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        values = await append(cluster, "a", 3)
        for source, target in ("ab", "bc", "cd"):
            await copy(cluster, source, target)
            await cluster.sink(NOW_US + 1)
            values += await append(cluster, target, 3)
        assert sorted(await cluster.values("d")) == values

    play(tmp_path, steps)


def test_appends_replace_nothing_below_the_greatest_id(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("a", NOW_US, b"put", name) for name in (b"~a2", b"~a2a0a1", b"\xff" * 255)])
        await cluster.table.append_many([("a", b"one", NOW_US), ("a", b"two", NOW_US)])
        assert await cluster.values("a") == [b"put", b"put", b"one", b"two", b"put"]

    play(tmp_path, steps)
