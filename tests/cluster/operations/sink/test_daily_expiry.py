"""Items expire with the first daily run after their time, while cold windows are rewritten in coarser steps."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.storage_cluster import DAY_US

WEEK_S = 7 * 86_400.0
ITEMS = 40


async def fill(cluster: ClockedCluster, *, is_cold: bool) -> None:
    """Write items of which one expires each day from now on, in the first of windows of 30 days."""
    cluster.passed_us += -cluster.policy.expired_before(cluster.now_us()) % cluster.policy.window
    start = cluster.policy.expired_before(cluster.now_us())
    for day in range(ITEMS):
        await cluster.table.put("alice", start + day * DAY_US + DAY_US // 2, b"day %d" % day)
    report = await cluster.sink(before=cluster.now_us() if is_cold else None, erase_within_s=WEEK_S)
    assert (report.errors, report.rows) == ([], ITEMS * is_cold)


@pytest.mark.parametrize(("days", "is_cold"), [(365, False), (365, True), (3_650, True)])
@pytest.mark.medium
def test_items_expire_with_the_first_daily_run_after_their_time(tmp_path: Path, days: int, is_cold: bool) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster, is_cold=is_cold)
        for day in range(1, 6):
            cluster.passed_us += DAY_US
            assert (await cluster.sink(erase_within_s=WEEK_S)).errors == []
            assert await cluster.values("alice") == [b"day %d" % left for left in range(day, ITEMS)]

    play(tmp_path, steps, retention=days * DAY_US)


@pytest.mark.parametrize(("days", "rewritten_on"), [(100, [4, 8, 12, 16]), (1_000, [12])])
@pytest.mark.medium
def test_a_window_is_rewritten_once_in_a_hundredth_of_the_retention_and_by_a_purge(
    tmp_path: Path, days: int, rewritten_on: list[int]
) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster, is_cold=True)
        written = []
        for day in range(1, 18):
            cluster.passed_us += DAY_US
            if (await cluster.sink(erase_within_s=WEEK_S)).files:
                written.append(day)
        assert written == rewritten_on
        report = await cluster.sink(erase_within_s=WEEK_S, purge=True)
        assert report.purged and report.files

    play(tmp_path, steps, retention=days * DAY_US)
