"""The way back from a horizon in the future: new items can be read, and expired ones stay gone."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.clocked_cluster import YEAR_US, ClockedCluster, play
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from timetier import Unavailable
from timetier.cluster.admin.verify import verify_replicas
from timetier.cluster.blocks.link import horizon_key
from timetier.cluster.client.catalog.horizon_reset import reset_horizon
from timetier.cluster.keys import is_system
from timetier.cluster.messages import DELETE, ERASE, Write
from timetier.cluster.scripting.clocks import read_clocks
from timetier.cluster.scripting.effects import Script

FAR_US = NOW_US + 20 * YEAR_US


async def expire_by_a_wrong_time(cluster: ClockedCluster) -> None:
    """Leave a table with a horizon nine years ahead, and expired items in blocks, rows and a cached page."""
    await cluster.table.put_many([("a", NOW_US, b"expired"), ("a", FAR_US, b"far")])
    await cluster.sink(FAR_US + 1)
    for skew_us in (10 * YEAR_US, 0):
        await cluster.set_all_clocks(skew_us)
        await cluster.run(read_clocks(cluster.store.view, cluster.names, confirm=True))
        await cluster.sink()
    await cluster.table.put("a", NOW_US + 1, b"never seen")
    for _ in range(3):
        assert await cluster.values("a") == [b"far"]


async def check_recovery(cluster: ClockedCluster, *others: bytes) -> None:
    await cluster.table.put("a", cluster.now_us(), b"new")
    assert await cluster.values("a") == [*others, b"new", b"far"]
    assert (await cluster.sink(FAR_US + 1)).errors == []
    assert await cluster.values("a") == [*others, b"new", b"far"]
    assert (await cluster.run(verify_replicas(cluster.store.view.routing))).ok
    assert not cluster.alarms()


class PausedReset:
    """A reset that is run up to one of its writes, and perhaps to its end later."""

    def __init__(self, cluster: ClockedCluster) -> None:
        self._script = reset_horizon(cluster.store.view, "t")
        self._effect: Any = next(self._script)

    def until(self, is_it: Callable[[Write], bool]) -> Script[bool]:
        """Return whether it has stopped ahead of such a write."""
        while True:
            messages = [call.message for call in self._effect] if isinstance(self._effect, list) else []
            if any(isinstance(one, Write) and is_it(one) for one in messages):
                return True
            try:
                self._effect = self._script.send((yield self._effect))
            except StopIteration:
                return False


STEPS: dict[str, Callable[[Write], bool]] = {
    "deletion": lambda write: ERASE in write.kinds,
    "lowering": lambda write: horizon_key(b"t") in write.keys,
    "release": lambda write: DELETE in write.kinds,
}


@pytest.mark.medium
def test_after_a_reset_readers_and_watchers_see_new_items(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        assert all("--reset-horizon t" in cluster.alarms()[name][0] for name in cluster.names)
        async with cluster.table.watch("a") as changes:
            assert (await cluster.run(reset_horizon(cluster.store.view, "t"))).buckets == 2
            await check_recovery(cluster)
            async with asyncio.timeout(10):
                assert await anext(one.value async for one in changes if one.kind == "put") == b"new"
        assert (await cluster.run(reset_horizon(cluster.store.view, "t"))).buckets == 0
        cluster.passed_us += YEAR_US + 10 * DAY_US
        await cluster.sink()
        await cluster.table.put_many([(owner, NOW_US, b"late") for owner in "bcdef"])
        assert [await cluster.values(owner) for owner in "abcdef"] == [[b"far"], *[[]] * 5]

    play(tmp_path, steps, retention=YEAR_US, window=100 * YEAR_US)


@pytest.mark.medium
def test_a_dropped_table_has_no_horizon_in_the_future(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        dropped = await cluster.store.drop_table("t")
        assert dropped.expired_before == pytest.approx(NOW_US - YEAR_US, abs=DAY_US)
        await cluster.table.put("a", FAR_US, b"far")
        await check_recovery(cluster)

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_the_deletion_of_an_overtaken_reset_hits_nothing_new(tmp_path: Path) -> None:
    overtake_a_reset(tmp_path, "deletion")


@pytest.mark.parametrize("step", ["lowering", "release"])
@pytest.mark.medium
def test_the_later_steps_of_an_overtaken_reset_do_no_harm(tmp_path: Path, step: str) -> None:
    overtake_a_reset(tmp_path, step)


def overtake_a_reset(tmp_path: Path, step: str) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        slow = PausedReset(cluster)
        assert await cluster.run(slow.until(STEPS[step]))
        await cluster.stop_nodes(*cluster.names)
        shutil.rmtree(tmp_path / "storage-0-1")
        await cluster.start()
        await cluster.run(reset_horizon(cluster.store.view, "t"))
        await cluster.table.put("a", cluster.now_us(), b"between")
        await cluster.run(slow.until(lambda _: False))
        await check_recovery(cluster, b"between")

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_a_replica_that_lags_behind_a_reset_keeps_new_rows(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        reset, lagging = PausedReset(cluster), cluster.names[cluster.first_replica("a") - 1]
        assert await cluster.run(reset.until(STEPS["lowering"]))
        await cluster.stop_nodes(lagging)
        with pytest.raises(Unavailable, match=f"all storage replicas serve .{lagging}"):
            await cluster.run(reset.until(lambda _: False))
        cluster.withhold(lagging, is_system)
        await cluster.start()
        await cluster.table.put("a", cluster.now_us(), b"between")
        await asyncio.sleep(1.0)
        await cluster.stop_nodes(lagging)
        await cluster.start()  # a new life removes rows below its horizon at once, not a minute later
        cluster.intercept = lambda _node, _message: None
        await cluster.run(reset_horizon(cluster.store.view, "t"))
        assert (await cluster.run(verify_replicas(cluster.store.view.routing))).ok
        await check_recovery(cluster, b"between")

    play(tmp_path, steps, retention=YEAR_US)


@pytest.mark.medium
def test_a_horizon_is_not_lowered_while_a_replica_lacks_the_hold(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await expire_by_a_wrong_time(cluster)
        await cluster.stop_nodes("storage-0-2")
        with pytest.raises(Unavailable, match="storage-0-2"):
            await cluster.run(reset_horizon(cluster.store.view, "t"))
        assert len(cluster.alarms()) == 2

    play(tmp_path, steps, retention=YEAR_US)
