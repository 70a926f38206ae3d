"""`store.tables` lists all tables, and a mistyped name of a table is noticed."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from clusters.storage_cluster import BUCKETS, DAY_US, topology
from clusters.three_tiers import NOW_US, POLICY, SINK, ThreeTiers
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from timetier.cluster.access.catalog import table_listing
from timetier.cluster.access.catalog.table_listing import TableFacts, table_size
from timetier.cluster.api.client import store as store_module
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.nodes.replica.queries import ages


def run(tmp_path: Path, body: Callable[[ThreeTiers], Awaitable[None]]) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": POLICY, "empty": POLICY}, default_table=POLICY)) as tiers:
            await body(tiers)

    virtual_time.run(asyncio.wait_for(main(), 300))


@pytest.mark.medium
def test_tables_are_listed_with_about_what_they_have(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: ThreeTiers) -> None:
        other = tiers.store.table("other")
        await tiers.table.put_many([(f"owner-{n % 200}", NOW_US + n, b"x" * 100) for n in range(600)])
        await other.put("one", 5, b"x")
        listed = await tiers.store.tables()
        assert [(one.name, one.configured, one.owners, one.items, one.exact) for one in listed] == [
            ("empty", True, 0, 0, True),
            ("other", False, 1, 1, True),
            ("t", True, 200, 600, True),
        ]
        assert listed[0] == TableFacts("empty", POLICY, True, 0, 0, 0, True)
        assert 60_000 < listed[2].nbytes < 120_000
        by_age = await drive(table_size(tiers.store.view, "t", [NOW_US + 150, NOW_US + 450]), tiers.store.transport)
        assert by_age.items == [150, 300, 150]
        monkeypatch.setattr(table_listing, "OWNERS_LISTED", 50)
        monkeypatch.setattr(table_listing, "FEW_OWNERS", 0)
        about = (await tiers.store.tables())[2]
        assert not about.exact
        assert 100 < about.owners < 400
        assert 300 < about.items < 1_200

    run(tmp_path, body)


def test_one_long_timeline_is_not_taken_for_the_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(tiers: ThreeTiers) -> None:
        monkeypatch.setattr(table_listing, "OWNERS_LISTED", 20)
        monkeypatch.setattr(table_listing, "FEW_OWNERS", 0)
        await tiers.table.put_many([(f"owner-{n}", NOW_US, b"x") for n in range(200)])
        first = (await tiers.table.owners(limit=1)).owners[0].owner
        await tiers.table.put_many([(first, NOW_US + n, b"x") for n in range(1_000)])
        (about,) = [one for one in await tiers.store.tables() if one.name == "t"]
        assert not about.exact
        assert about.items == 1_199
        monkeypatch.setattr(table_listing, "UNEVEN_ANSWERS", 0)
        (about,) = [one for one in await tiers.store.tables() if one.name == "t"]
        assert about.items > 5_000

    run(tmp_path, body)


def test_a_timeline_that_was_counted_in_part_is_no_exact_figure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put_many([("alice", NOW_US + n, b"x") for n in range(1_000)])
        monkeypatch.setattr(ages, "ROWS_PER_ANSWER", 100)
        (about,) = [one for one in await tiers.store.tables() if one.name == "t"]
        assert about.items < 1_000
        assert not about.exact

    run(tmp_path, body)


OLD = NOW_US - 3_000 * DAY_US
CHANGES: dict[str, Callable[[ThreeTiers], Awaitable[object]]] = {
    "delete": lambda tiers: tiers.table.delete("alice", OLD + 7),
    "delete the only item": lambda tiers: tiers.table.delete("bob", OLD),
    "replace": lambda tiers: tiers.table.put("alice", OLD + 7, b"other"),
    "delete_range": lambda tiers: tiers.table.delete_range("alice", before=OLD + 150),
    "delete_timeline": lambda tiers: tiers.table.delete_timeline("alice"),
    "expire": lambda tiers: tiers.sink(OLD, "later", now_us=OLD + 100 + POLICY.retention),
}


async def figures(tiers: ThreeTiers) -> tuple[int, int, bool]:
    """Return owners, items and `exact` of the table, after a check of all that `tables` and `owners` call exact."""
    counts = {owner: await tiers.table.count(owner) for owner in ("alice", "bob", "carol")}
    listed = (await tiers.table.owners()).owners
    assert {one.owner for one in listed} == {owner for owner, count in counts.items() if count}
    for one in listed:
        assert one.items == counts[str(one.owner)] if one.exact else one.items <= counts[str(one.owner)]
    (facts,) = [one for one in await tiers.store.tables() if one.name == "t"]
    assert not facts.exact or (facts.owners, facts.items) == (len(listed), sum(counts.values()))
    return facts.owners, facts.items, facts.exact


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.medium
def test_figures_that_include_hidden_cold_rows_are_not_exact(tmp_path: Path, change: str) -> None:
    async def body(tiers: ThreeTiers) -> None:
        items = [("alice", OLD + n, b"x") for n in range(200)]
        await tiers.table.put_many([*items, ("bob", OLD, b"x"), ("carol", NOW_US, b"x")])
        await tiers.sink_and_evict(NOW_US)
        await tiers.agree()
        assert await figures(tiers) == (3, 202, True)
        await CHANGES[change](tiers)
        await figures(tiers)
        if change != "expire":  # such rows stay until something else changes in their window
            for turn in itertools.count():
                await tiers.sink(NOW_US, f"again-{turn}")
                if (await figures(tiers))[2]:
                    break

    run(tmp_path, body)


@pytest.mark.medium
def test_an_estimate_leaves_out_blocks_that_are_deleted_as_a_whole(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put_many([("alice", OLD + n, b"x") for n in range(1_000)])
        await tiers.sink_and_evict(NOW_US)
        await tiers.table.delete_range("alice", after=OLD + 9)
        assert await figures(tiers) == (1, SINK.block_rows, False)

    run(tmp_path, body)


def test_rows_that_are_in_both_tiers_are_no_exact_figure(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put_many([("alice", OLD + n, b"x") for n in range(10)])
        await tiers.stop_chores()
        assert (await tiers.sink(NOW_US)).rows == 10
        await tiers.agree()
        assert not (await figures(tiers))[2]

    run(tmp_path, body)


def test_a_replica_that_is_behind_gives_no_exact_figure(tmp_path: Path) -> None:
    async def body(tiers: ThreeTiers) -> None:
        await tiers.table.put("alice", NOW_US, b"x")
        await tiers.agree()
        *others, last = tiers.store.view.routing.storage_order(timeline_key(b"t", b"alice", BUCKETS))
        for node in others:
            tiers.storage.network.cut(node, last)
        await tiers.table.put("alice", NOW_US + 1, b"x")
        for _ in range(10):
            await figures(tiers)

    run(tmp_path, body)


@pytest.mark.long
def test_a_new_table_with_a_similar_name_is_noticed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(tiers: ThreeTiers) -> None:
        async def logged(name: str, owner: str) -> str:
            """Open a table as another client does, write one item to it, and return what is logged."""
            caplog.clear()
            transport = tiers.storage.network.transport("other")
            async with AsyncStore(transport, tiers.storage.topology, FixedSource(), settings=PATIENT) as store:
                await store.table(name).put(owner, 1, b"x")
            return "".join(
                record.message for record in caplog.records if record.name.startswith("timetier.cluster.api.client")
            )

        monkeypatch.setattr(store_module, "_NAME_CHECK_S", 60.0)
        with caplog.at_level(logging.INFO):
            assert (
                await logged("moments", "alice")
                == "table 'moments' is new, and not configured: it follows `default_table`"
            )
            assert await logged("moments", "bob") == ""
            assert await logged("momnets", "alice") == (
                "table 'momnets' is new, and not configured: did you mean 'moments'?"
            )
            assert await logged("momnets", "bob") == ""
            assert await logged("t", "alice") == ""

    run(tmp_path, body)
