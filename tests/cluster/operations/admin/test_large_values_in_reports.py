"""Parts count for their table in everything that operators see, and never as a table, or as items."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.large_values import MIB, collect, large, timeline_of
from support.verifying import verify_replicas
from timetier.cluster.access.catalog.table_listing import table_size, written_tables
from timetier.cluster.access.large.explanation import explain_with_parts
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import parts_timeline, timeline_key
from timetier.cluster.model.timelines.heads import Head
from timetier.cluster.model.timelines.packed_items import Item
from timetier.cluster.nodes.replica.state.rows import prefix_end, rows_prefix
from timetier.cluster.operations.admin.tiers import survey
from timetier.cluster.operations.dashboard.timeline import newest
from timetier.cluster.operations.logs.busiest import Busiest
from timetier.jobs.commands.explain import explanation_text


async def fill(cluster: ClockedCluster) -> None:
    """Write 2 MiB that sink, and 5 MiB that don't."""
    await cluster.table.put("a", 1, large(1, 2 * MIB))
    await cluster.table.put("a", 50_000, large(2, 5 * MIB))
    await cluster.sink(before=100)


@pytest.mark.medium
def test_tables_tiers_and_verify(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view = cluster.store.view
        await fill(cluster)
        (facts,) = await cluster.store.tables()
        assert (facts.name, facts.owners, facts.items, facts.nbytes // MIB, facts.exact) == ("t", 1, 2, 7, True)
        assert await cluster.run(written_tables(view, with_emptied=True)) == {"t"}
        size = await cluster.run(table_size(view, "t", [100]))
        assert (size.items, [nbytes // MIB for nbytes in size.nbytes]) == ([1, 1], [2, 5])
        await cluster.table.get("a", 50_000)
        for only in None, "t":
            (tiers,) = (await cluster.run(survey(view, now_us=cluster.now_us(), table=only))).tables
            assert [sum(one) for one in (tiers.storage_items, tiers.cold_items, tiers.reads_day)] == [1, 1, 1]
            assert (sum(tiers.storage_bytes) // MIB, sum(tiers.cold_bytes) // MIB, tiers.disk_cold // MIB) == (5, 2, 2)
            assert tiers.disk_items > 4 * MIB
        for script in survey(view, now_us=0, table="t+"), explain_with_parts(view, "t+", b"a", None, None, now_us=0):
            with pytest.raises(InvalidRequest, match="no table"):
                next(script)

        replica = cluster.storage["storage-0-1"]._life_cycle.replica
        assert replica is not None
        engine = replica.core.engine
        prefix = rows_prefix(parts_timeline(timeline_of(cluster, "a")))
        engine.delete(next(engine.scan(prefix, prefix_end(prefix), reverse=True))[0])
        (found,) = (await cluster.run(verify_replicas(view.routing, table=b"t", with_repair=True))).differences
        assert (found.table, found.owner, found.in_large_values, found.mended) == (b"t", b"a", True, True)

    play(tmp_path, steps)


@pytest.mark.medium
def test_nothing_of_a_new_large_value_is_old(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put("a", cluster.now_us(), large(1, 2 * MIB))
        (tiers,) = (await cluster.run(survey(cluster.store.view, now_us=cluster.now_us()))).tables
        assert (tiers.old_bytes, sum(tiers.storage_bytes[1:]), tiers.storage_bytes[0] // MIB) == (0, 0, 2)

    play(tmp_path, steps)


@pytest.mark.medium
def test_explain_has_the_true_length_and_the_parts_that_are_still_to_be_erased(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        table = cluster.table
        await fill(cluster)
        await table.put("a", 60_000, large(3))
        await asyncio.sleep(0.1)
        assert [(await table.explain("a", at)).items[0].size_bytes for at in (1, 50_000)] == [2 * MIB, 5 * MIB]
        text = explanation_text(await table.explain("a"))
        assert "still to be erased: no row" in text and "large values take another 6." in text
        await table.delete("a", 1)
        await table.put("a", 50_000, b"small")
        await asyncio.sleep(0.1)
        before = await table.explain("a")
        assert "7 parts of large values that no item has" in explanation_text(before)
        await collect(cluster)
        await asyncio.sleep(0.1)
        after = (await table.explain("a")).to_erase
        assert (after.unneeded_parts, after.storage_rows) == (0, before.to_erase.storage_rows + 5)
        assert after.cold_rows >= before.to_erase.cold_rows + 2

    play(tmp_path, steps)


def test_the_dashboard_shows_neither_heads_nor_parts() -> None:
    (shown,) = newest([Item(1, Head(b"", 0, 1, 3_000_000, b"").encode(), b"", 1, 0)], 1)
    assert (
        shown["value"] == "(a large value)"
        and shown["size"] == newest([Item(1, bytes(3_000_000), b"", 1, 0)], 1)[0]["size"]
    )
    busiest = Busiest()
    for at_s in 0, 1:
        busiest.add(at_s, [{timeline_key(table, b"a", 2): [5, 5, 10] for table in (b"t", b"t+")}])
    assert [row["table"] for row in busiest.rows()] == ["t"]
