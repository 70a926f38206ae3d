"""Items expire by a written horizon, whatever the clock of the run or the cold nodes do."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fakes.cold_model import BUCKETS, TABLE
from fakes.sink_world import SETTINGS, SinkWorld, with_world
from timetier.cluster.model.keys import bucket_of, item_key, system_timeline, timeline_key
from timetier.cluster.model.placement.topology import TablePolicy


def test_retention_expires_by_a_written_horizon_and_frees_whole_blocks(tmp_path: Path) -> None:
    policy = TablePolicy(per_second=1, cold_after=100, window=50, retention=1_000)

    async def body(world: SinkWorld) -> None:
        world.load(3, 30, step=10)  # 0 .. 290, windows of 50
        await world.run()
        assert len({link.window_start for link in world.storage.all_links()}) == 6
        world.storage.put(b"owner-0", 20, b"too late", 2)
        lazy = replace(SETTINGS, min_live_share=0.0)  # no file is rewritten
        report = await world.run(policy=policy, now_us=1_120_000_000, settings=lazy)  # horizon 120
        assert report.errors == []
        assert {link.window_start for link in world.storage.all_links()} == {100, 150, 200, 250}
        for owner in range(3):
            bucket = bucket_of(timeline_key(TABLE, b"owner-%d" % owner, BUCKETS))
            assert world.storage.horizon(bucket, TABLE) == 120
        found = world.visible()
        assert all(len(items) == 18 for items in found.values())
        versions = {b: world.storage.stored(system_timeline(b)).version for b in range(BUCKETS)}
        await world.run(policy=policy, now_us=1_125_000_000, settings=lazy)  # no step worth writing
        assert versions == {b: world.storage.stored(system_timeline(b)).version for b in range(BUCKETS)}
        await world.run(policy=policy, now_us=1_000_000_000)  # a clock that went back
        assert world.visible() == found

    with_world(tmp_path, body)


def test_a_run_whose_clock_is_ahead_expires_nothing_that_storage_nodes_hold_for_young(tmp_path: Path) -> None:
    policy = TablePolicy(per_second=1, cold_after=100, window=50, retention=1_000)

    async def body(world: SinkWorld) -> None:
        world.load(3, 30, step=10)
        await world.run()
        world.storage.now_us = 1_120_000_000
        report = await world.run(policy=policy, now_us=9_120_000_000)
        assert [error for error in report.errors if "2 hours 13 minutes ahead" in error] == report.errors != []
        for items in world.visible().values():
            assert len(items) == 18
            assert min(items) >= item_key(120)

    with_world(tmp_path, body)


@pytest.mark.parametrize("rows", [0, 3])
@pytest.mark.medium
def test_items_expire_while_a_cold_node_is_down(tmp_path: Path, rows: int) -> None:
    policy = TablePolicy(per_second=1, cold_after=100, window=50, retention=1_000)

    async def body(world: SinkWorld) -> None:
        world.load(9, 30, step=10)
        await world.run()
        for owner in range(9):
            for at in range(rows):
                world.storage.put(b"owner-%d" % owner, 200 + at, b"more to sink", 1)
        world.network.cut("sink", "cold-0-1")
        report = await world.run(policy=policy, now_us=1_120_000_000, settings=replace(SETTINGS, min_live_share=0.0))
        assert len([error for error in report.errors if "did not accept" in error]) == bool(rows)
        for items in world.visible().values():
            assert min(items) >= item_key(120), "the horizon is in force"
            assert len(items) == 18 + rows
        assert {link.window_start for link in world.storage.all_links()} == {100, 150, 200, 250}
        assert world.hot_rows() == 9 * rows

    with_world(tmp_path, body)
