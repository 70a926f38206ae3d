"""What other operations leave behind neither holds up erasure, nor escapes it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from clusters.marked_cluster import DAY_S, MARKS, SETTINGS, START_S, MarkedCluster
from support import virtual_time
from timetier.cluster.access.catalog.table_drop import drop_table
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing
from timetier.cluster.operations.sink import erasure
from timetier.cluster.operations.sink.block_moves import move_blocks
from timetier.cluster.operations.sink.plan import CutOffs

pytestmark = pytest.mark.long


def change(cluster: MarkedCluster, rebalancing: ColdRebalancing, groups: int) -> None:
    epoch = cluster.topology.epoch + 1
    cluster.topology = msgspec.structs.replace(
        cluster.topology, cold_rebalancing=rebalancing, cold_groups=groups, epoch=epoch
    )
    cluster.view.update(cluster.topology)
    for node in cluster.cold.values():
        node.update(cluster.topology)


@pytest.mark.full
def test_the_cold_tier_may_shrink_right_after_a_drop(tmp_path: Path) -> None:
    async def body() -> None:
        async with MarkedCluster(tmp_path, cold_groups=2) as cluster:
            await cluster.fill()
            await drive(drop_table(cluster.view, "t", lambda *_: None), cluster.client)
            change(cluster, ColdRebalancing(1, 2, 2, 1), 2)
            for number in range(4):
                script = move_blocks(cluster.view, run=f"move-{number}", now_us=START_S * 10**6, settings=SETTINGS)
                moved = await drive(script, cluster.client)
            assert moved.is_done
            change(cluster, ColdRebalancing(2, 2, 1, 1), 1)
            for replica in range(3):
                cluster.network.kill(f"cold-1-{replica}")
                await cluster.cold.pop(f"cold-1-{replica}").stop()
            reports = [await cluster.run(START_S + days * DAY_S, may_fail=True) for days in (1, 2, 4)]
            assert [report.errors for report in reports] == [[], [], []]
            assert cluster.cold_marks() == {"expired", "other table"}

    virtual_time.run(body())


@pytest.mark.parametrize("is_compared", [False, True])
def test_a_foreign_file_on_a_cold_disk_does_not_stop_erasure(tmp_path: Path, is_compared: bool) -> None:
    async def body() -> None:
        folder = tmp_path / "cold-0-0"
        async with MarkedCluster(tmp_path, buckets=16) as cluster:
            if not is_compared:  # the first run compares all files with all links
                await cluster.fill()
            await cluster.cold["cold-0-0"].stop()
            (folder / "disk-0" / "notes.arrow").write_bytes(b"not a cold file" * 100)
            await cluster.start_cold_node("cold-0-0")
            await cluster.run(START_S + 4 * DAY_S, may_fail=True)
            alice = cluster.of("timeline")
            await cluster.put(alice, {item_key(11): MARKS["timeline"]})
            while not (await cluster.run(START_S + 4 * DAY_S, ("t",), CutOffs(1_000, 1 << 62), may_fail=True)).rows:
                pass
            await cluster.wipe(alice)
            for days in (8, 9, 12):
                report = await cluster.run(START_S + days * DAY_S, may_fail=True)
            assert "timeline" not in cluster.cold_marks(), report.erasure_waits_for
            assert "notes.arrow" in cluster.cold_files()
            assert not report.erasure_overdue_s
            assert is_compared or not report.errors

    virtual_time.run(body())


def test_a_round_waits_for_the_files_of_a_table_that_was_dropped_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with MarkedCluster(tmp_path, buckets=16) as cluster:
            await cluster.fill()
            begin = erasure.ColdErasure.keep_up

            def after_a_drop(self: erasure.ColdErasure) -> Script[None]:
                yield from drop_table(cluster.view, "u", lambda *_: None)
                yield from begin(self)

            settings = replace(SETTINGS, orphan_grace_s=600.0)
            with monkeypatch.context() as patch:
                patch.setattr(erasure.ColdErasure, "keep_up", after_a_drop)
                await cluster.run(START_S + 4 * DAY_S, settings=settings)
            for days in (5, 6):
                report = await cluster.run(START_S + days * DAY_S, settings=settings)
                assert report.erased_before < START_S + 4 * DAY_S or "other table" not in cluster.cold_marks()
            assert report.erased_before >= START_S + 4 * DAY_S

    virtual_time.run(body())
