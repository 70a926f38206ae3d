"""Bytes on disk agree with `du`, their parts with the files, and costs with both."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from clusters.storage_cluster import DAY_US, topology
from clusters.three_tiers import NOW_US, POLICY, ThreeTiers
from support import virtual_time
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.config.model import PricesConfig
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import PUT, SpaceUsed
from timetier.cluster.nodes.cold import service
from timetier.cluster.nodes.replica.queries.ages import PackedSize
from timetier.cluster.nodes.replica.state.rows import encode_row, row_key
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.operations.admin.costs import costs_of, saving_text
from timetier.cluster.operations.admin.disk_use import DiskUse, ask_space, disk_use
from timetier.cluster.operations.admin.tiers import Survey, TableTiers, survey
from timetier.jobs.commands.tiers import survey_json, survey_text

PRICES = PricesConfig(memory_gb_month=5, storage_gb_month=0.1, cold_gb_month=0.02)
GB = 10**9
GROUP = [["a", "b", "c"]]


def du(folder: Path, tier: str) -> int:
    """A file that RocksDB removes meanwhile makes `du` fail, but it still prints the sum."""
    command = ["du", "-scB1", *map(str, folder.glob(f"{tier}-*"))]
    return int(subprocess.run(command, check=False, capture_output=True, text=True).stdout.split()[-2])


async def look(tiers: ThreeTiers, table: str | None = None) -> Survey:
    """Return a survey, after comparing it with `du` at a time when the folders did not change."""
    await tiers.agree()
    while True:
        before = du(tiers.folder, "storage"), du(tiers.folder, "cold")
        found = await drive(survey(tiers.store.view, now_us=NOW_US, table=table, exact=True), tiers.storage.client)
        after = du(tiers.folder, "storage"), du(tiers.folder, "cold")
        if before == after and not found.silent:
            break
    for use, measured in zip((found.storage, found.cold), after, strict=True):
        assert use.total == pytest.approx(measured, rel=0.1)
        parts = use.items, use.log, use.timelines, use.to_free, use.other, use.rest
        assert sum(parts) == use.total
        assert min(parts) >= 0
    return found


async def fill(tiers: ThreeTiers, table: str, owners: int, age_days: int) -> int:
    """Write values that don't compress; return their bytes in all copies."""
    random = Random(age_days)
    at = NOW_US - age_days * DAY_US
    items = [(f"o{n}", at + k, random.randbytes(1_000)) for n in range(owners) for k in range(50)]
    await tiers.store.table(table).put_many(items)
    return 3 * 1_000 * len(items)


@pytest.mark.full
def test_totals_are_those_of_du_before_and_after_a_sink_and_a_deletion(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": POLICY, "u": POLICY}, buckets=8)) as tiers:
            old, young = await fill(tiers, "t", 60, 100), await fill(tiers, "t", 20, 1)
            other = await fill(tiers, "u", 10, 2)
            found = await look(tiers)
            assert found.storage.items == pytest.approx(old + young + other, rel=0.1)
            assert found.storage.log > 0 == found.cold.items
            assert saving_text(found, costs_of(found, PRICES, topology())) == "No saving yet: nothing has sunk."

            await tiers.sink_and_evict(NOW_US - 30 * DAY_US)
            found = await look(tiers)
            assert found.storage.items == pytest.approx(young + other, rel=0.1)
            assert found.cold.items == pytest.approx(old, rel=0.1)
            assert found.cold.to_free < 0.01 * old

            for n in range(10):
                await tiers.store.table("u").delete_timeline(f"o{n}")
            found = await look(tiers)
            assert found.storage.items == pytest.approx(young, rel=0.1)

            for n in range(20, 60):
                await tiers.table.delete_timeline(f"o{n}")
            await tiers.storage.quiesce()
            await tiers.sink(NOW_US - 30 * DAY_US, "second")
            found = await look(tiers)
            assert found.cold.items == pytest.approx(old / 3, rel=0.1)

            await fill(tiers, "u", 10, 3)
            found = await look(tiers, "u")
            assert found.storage.items == pytest.approx(other, rel=0.1)
            assert found.storage.other >= young
            assert (found.storage.to_free, found.cold.items) == (0, 0)
            assert costs_of(found, PRICES, topology()).storage == pytest.approx(other / GB * 0.1, rel=0.1)
            assert "other tables, to be freed" in survey_text(found, PRICES, topology())

    virtual_time.run(asyncio.wait_for(main(), 600))


@pytest.mark.medium
def test_what_has_sunk_waits_to_be_freed_and_saves_nothing_until_then(tmp_path: Path) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": POLICY}, buckets=4)) as tiers:
            await tiers.stop_chores()
            old = await fill(tiers, "t", 10, 100)
            await tiers.sink(NOW_US)
            found = await look(tiers)
            assert found.storage.items == 0
            assert found.storage.to_free >= 0.95 * old
            assert costs_of(found, PRICES, topology()).saving_share == 0
            assert "No saving yet: space on the SSDs waits to be freed" in survey_text(found, PRICES, topology())

    virtual_time.run(asyncio.wait_for(main(), 600))


@pytest.mark.long
def test_a_survey_waits_for_space_to_be_freed_but_not_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    garbage: list[int] = []  # on each node, for each time that they are asked; the last one stays

    def spaces(view: View, silent: dict[str, str]) -> Script[dict[str, SpaceUsed]]:
        nbytes = garbage.pop(0) if len(garbage) > 1 else garbage[0]
        return {node: SpaceUsed(GB + nbytes, nbytes) for node in (yield from ask_space(view, silent))}

    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": POLICY}, buckets=4)) as tiers:
            for garbage[:], freeing_s, left in ([GB, GB, 0], 1e6, 0), ([GB], 0.1, 3 * GB), ([GB, 0], 0.0, 3 * GB):
                script = survey(tiers.store.view, now_us=NOW_US, freeing_s=freeing_s)
                assert (await drive(script, tiers.storage.client)).storage.to_free == left

    monkeypatch.setattr("timetier.cluster.operations.admin.tiers.ask_space", spaces)
    virtual_time.run(asyncio.wait_for(main(), 600))


def test_the_files_of_a_large_cold_disk_are_not_looked_at(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with ThreeTiers(tmp_path, topology(tables={"t": POLICY}, buckets=4)) as tiers:
            await fill(tiers, "t", 10, 100)
            await tiers.sink(NOW_US)
            measured = du(tmp_path, "cold") / 3
            (tiers.cold_files(0)[0].parent / "unseen").write_bytes(Random(1).randbytes(1 << 20))
            monkeypatch.setattr(service, "MAX_FILES", 0)
            spaces = await drive(ask_space(tiers.store.view), tiers.storage.client)
            assert spaces["cold-0-0"].nbytes == pytest.approx(measured, rel=0.1)

    virtual_time.run(asyncio.wait_for(main(), 600))


@pytest.mark.parametrize("kind", ["empty", "text", "random"])
def test_rows_take_in_the_tables_of_rocksdb_what_was_estimated(tmp_path: Path, kind: str) -> None:
    random = Random(3)
    words = [random.randbytes(3).hex().encode() for _ in range(200)]
    values: dict[str, Callable[[], bytes]] = {
        "empty": bytes,
        "text": lambda: b" ".join(random.choices(words, k=15)),
        "random": lambda: random.randbytes(100),
    }
    rows = {}
    for n in range(10_000):
        at = NOW_US + random.randrange(DAY_US)
        name = row_key(timeline_key(b"t", b"owner-%d" % (n % 200), 64), item_key(at), n // 200)
        rows[name] = encode_row(at, PUT, values[kind]())
    engine, size = RocksEngine(tmp_path, create=True, cache_mb=8, write_buffer_mb=64), PackedSize()
    for name in sorted(rows):
        engine.put(name, rows[name])
        size.add(name, rows[name])
    engine.commit()
    engine._db.compact_range(None, None)
    engine.close()
    assert size.total() == pytest.approx(sum(path.stat().st_size for path in tmp_path.glob("*.sst")), rel=0.1)


def test_a_node_that_is_away_counts_like_its_peers() -> None:
    use = disk_use(GROUP, {"a": SpaceUsed(1_000, 900, 10), "c": SpaceUsed(1_200, 1_100, 10)}, items=500, log=100)
    assert (use.total, use.items, use.log, use.to_free, use.rest) == (3_300, 1_500, 330, 1_170, 300)
    assert (use.assumed, use.is_complete, use.nodes) == (["b"], True, {"a": 1_000, "c": 1_200})


def test_estimates_never_exceed_the_files() -> None:
    use = disk_use(GROUP, dict.fromkeys("abc", SpaceUsed(1_000, 900)), items=900, log=100)
    assert (use.total, use.items, use.log, use.to_free, use.rest) == (3_000, 2_430, 270, 0, 300)


def sunk() -> Survey:
    table = TableTiers("t", 1, 64, disk_items=8 * GB, disk_log=GB, disk_cold=40 * GB)
    table.memory_bytes[0], table.storage_bytes[1] = 2 * GB, 10 * GB
    table.cold_items[8], table.cold_raw_bytes[8] = GB, 100 * GB
    storage = DiskUse(total=40 * GB, items=24 * GB, log=3 * GB, to_free=10 * GB, rest=3 * GB)
    cold = DiskUse(total=150 * GB, items=120 * GB, to_free=30 * GB)
    return Survey(NOW_US, True, [table], storage=storage, cold=cold, disks_at_us=NOW_US + 2_000_000)


def test_costs_come_from_the_disks_with_memory_apart() -> None:
    costs = costs_of(sunk(), PRICES, topology())
    assert (costs.memory, costs.storage, costs.cold, costs.disks, costs.total) == pytest.approx((10, 4, 3, 7, 17))
    assert (costs.all_in_storage, costs.all_in_memory, costs.saving_share) == pytest.approx((15, 550, 8 / 15))
    assert [replace(costs, requests=cost).saving_share for cost in (3, 9)] == pytest.approx([5 / 15, 0])
    told = json.loads(json.dumps(survey_json(sunk(), PRICES, topology())))
    assert (told["disks"]["storage"]["to_free"], told["disks"]["measured_at_us"]) == (10 * GB, NOW_US + 2_000_000)
    assert told["tables"][0]["costs"]["storage"] == pytest.approx(2.7)
    text = survey_text(sunk(), PRICES, topology())
    assert "save at least 53%" in text
    assert "measured at 2023-11-14 22:13:22 UTC" in text


def test_no_saving_is_told_while_a_whole_group_is_away() -> None:
    found = sunk()
    found.cold = disk_use(GROUP, {}, items=40 * GB)
    assert (found.cold.total, found.cold.items, found.cold.is_complete) == (120 * GB, 120 * GB, False)
    assert "The saving is unknown" in survey_text(found, PRICES, topology())
    assert survey_json(found, PRICES, topology())["costs"]["saving_share"] is None
