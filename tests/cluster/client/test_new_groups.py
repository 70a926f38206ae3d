"""Calls that ask every storage group don't need one whose nodes have yet to start."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
from clusters.storage_cluster import topology
from clusters.three_tiers import NOW_US, ThreeTiers
from timetier.cluster.rebalancing import Rebalancing


def test_changes_and_lists_go_on_while_a_new_group_starts(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(buckets=128)) as tiers:
            store, table, first = tiers.store, tiers.table, tiers.storage.topology
            cursor = (await table.changes()).cursor
            growth = Rebalancing(0, 1, 2)
            store.view.update(msgspec.structs.replace(first, epoch=first.epoch + 1, storage_groups=2, growth=growth))
            await table.put("alice", NOW_US, b"hello")
            page = await table.changes(cursor)
            assert page.changed == [("alice", 1)] and not page.restart
            assert len((await table.owners()).owners) == 1
            assert [(one.name, one.owners) for one in await store.tables()] == [("t", 1)]
            await store.drop_table("t")
            assert await table.count("alice") == 0

    asyncio.run(main())
