"""Calls that ask every storage group don't need one whose nodes have yet to start."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.storage_cluster import topology
from clusters.three_tiers import NOW_US, SINK, ThreeTiers
from support import virtual_time
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.operations.admin.tiers import survey
from timetier.cluster.operations.sink.overdue import overdue_tables
from timetier.cluster.operations.sink.storage_calls import tables_in_use


def test_changes_and_lists_go_on_while_a_new_group_starts(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(buckets=128)) as tiers:
            store, table, first = tiers.store, tiers.table, tiers.storage.topology
            cursor = (await table.changes()).cursor
            rebalancing = Rebalancing(0, 1, 2)
            store.view.update(
                msgspec.structs.replace(first, epoch=first.epoch + 1, storage_groups=2, rebalancing=rebalancing)
            )
            await table.put("alice", NOW_US, b"hello")
            page = await table.changes(cursor)
            assert page.changed == [("alice", 1)] and not page.restart
            assert len((await table.owners()).owners) == 1
            assert [(one.name, one.owners) for one in await store.tables()] == [("t", 1)]
            await store.drop_table("t")
            assert await table.count("alice") == 0

    virtual_time.run(main())


@pytest.mark.medium
def test_the_sink_and_surveys_need_a_new_group_only_once_buckets_move(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view, first = cluster.store.view, cluster.topology

        def grow(version: int) -> None:
            epoch, rebalancing = first.epoch + 1 + version, Rebalancing(version, 1, 2)
            view.update(msgspec.structs.replace(first, epoch=epoch, storage_groups=2, rebalancing=rebalancing))

        await cluster.table.put("alice", NOW_US, b"hello")
        grow(0)
        assert await cluster.run(tables_in_use(view, SINK)) == [b"t"]
        assert await cluster.run(overdue_tables(view, NOW_US)) == []
        assert [one.table for one in (await cluster.run(survey(view, now_us=NOW_US))).tables] == ["t"]
        report = await cluster.sink(before=NOW_US + 1)
        assert (report.errors, report.rows) == ([], 1)
        grow(1)
        with pytest.raises(Unavailable, match="storage group 1 has no node that can answer"):
            await cluster.run(tables_in_use(view, SINK))

    play(tmp_path, steps, buckets=128, retention=NOW_US // 2)
