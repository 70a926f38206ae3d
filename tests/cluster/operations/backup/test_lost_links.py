"""When the only replica has lost a bucket's links, its cold files stay, and a backup from survivors has their items."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from clusters.clocked_cluster import YEAR_US, ClockedCluster, play
from clusters.lost_links import link_rows, lose_links, owners_of_bucket
from clusters.scripted_cluster import QUICK
from clusters.storage_cluster import DAY_US
from support.backup_checks import check_backup
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup

pytestmark = pytest.mark.long

Values = dict[str, list[bytes]]
WINDOW = 100
MONTH_US = 30 * DAY_US
IN_PARTS = MARKER.ljust(HEAD_BYTES)  # small, but stored like a large value


def cold_files(cluster: ClockedCluster) -> set[Path]:
    return set(cluster.folder.rglob("*.arrow"))


def contents(cluster: ClockedCluster) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in cold_files(cluster)}


async def put_back(cluster: ClockedCluster, files: dict[Path, bytes]) -> None:
    """Have replaced files be there, as they are within `orphan_grace`, or if other buckets need them."""
    await cluster.stop_nodes(*cluster.cold)
    for path, data in files.items():
        path.write_bytes(data)
    await cluster.start_cold_nodes(clock=asyncio.get_running_loop().time)


async def sink_all(cluster: ClockedCluster) -> None:
    assert (await cluster.sink(before=YEAR_US)).errors == []
    await asyncio.sleep(2.0)


async def fill(cluster: ClockedCluster, windows: int = 1) -> Values:
    """Sink two items a window of two owners in each bucket. The buckets share a file."""
    owners = [*owners_of_bucket(cluster, 0, 2), *owners_of_bucket(cluster, 1, 2)]
    times = [number * WINDOW + at for number in range(windows) for at in (1, 2)]
    await cluster.table.put_many([(owner, at, b"%d" % at) for owner in owners for at in times])
    await sink_all(cluster)
    return {owner: [b"%d" % at for at in times] for owner in owners}


def rescue(folder: Path, damage: Callable[[ClockedCluster], Awaitable[Values]], window: int = WINDOW) -> BackupReport:
    """Back up after the damage, restore, and require the values that it returns, before and after a purge."""
    target, expected, reports = Target.of(str(folder / "backups")), Values(), []

    async def old(cluster: ClockedCluster) -> None:
        expected.update(await damage(cluster))
        settings = BackupSettings(from_survivors=True)
        reports.append(await take_backup(cluster.store.view, cluster.client, target, "rest", settings=settings))

    async def new(cluster: ClockedCluster) -> None:
        manifest = find_backup(target, None)
        assert check_backup(target, manifest).errors == []
        await restore_backup(cluster.store.view, cluster.client, cluster, target, manifest, settings=QUICK)
        await asyncio.sleep(1.0)
        assert {owner: await cluster.values(owner) for owner in expected} == expected
        assert (await cluster.sink(before=YEAR_US, purge=True, erase_within_s=86_400.0)).errors == []
        assert {owner: await cluster.values(owner) for owner in expected} == expected

    play(folder / "old", old, replicas=1, window=window)
    play(folder / "new", new, replicas=1, window=window)
    (report,) = reports
    assert any("all of bucket 1: " in line and "deleted ones back" in line for line in report.warnings)
    assert any(line.startswith("keep the old data folders") for line in report.warnings)
    return report


@pytest.mark.parametrize("meta_rows_from", [None, 0])
def test_the_items_of_files_that_another_bucket_links_are_in_the_backup(
    tmp_path: Path, meta_rows_from: int | None
) -> None:
    async def damage(cluster: ClockedCluster) -> Values:
        (large,) = owners_of_bucket(cluster, 1, 3)[2:]
        await cluster.table.put(large, 1, IN_PARTS)
        values = await fill(cluster, windows=2)
        await lose_links(cluster, 1, meta_rows_from=meta_rows_from)
        return values | {large: [IN_PARTS]}

    rescue(tmp_path, damage)


@pytest.mark.parametrize("links", ["missing", "outdated"])
def test_no_item_comes_back_that_a_later_file_or_the_survivor_knows_to_be_deleted(tmp_path: Path, links: str) -> None:
    async def damage(cluster: ClockedCluster) -> Values:
        cut, wiped = owners_of_bucket(cluster, 1, 2)
        await cluster.table.put_many([(cut, at, b"later") for at in (3, 4)])
        values = await fill(cluster)
        earlier, replaced = link_rows(cluster, 1), contents(cluster)
        await cluster.table.delete(cut, 2)
        await sink_all(cluster)
        await put_back(cluster, replaced)
        await cluster.table.delete(cut, 3)
        await cluster.table.put(cut, 4, b"replaced")
        await cluster.table.delete_timeline(wiped)
        await lose_links(cluster, 1, left=earlier if links == "outdated" else None)
        return values | {cut: [b"1", b"replaced"], wiped: []}

    rescue(tmp_path, damage)


@pytest.mark.parametrize("links", ["missing", "outdated", "overlapping"])
def test_a_merged_window_replaces_its_parts(tmp_path: Path, links: str) -> None:
    async def damage(cluster: ClockedCluster) -> Values:
        owner = owners_of_bucket(cluster, 1, 1)[0]
        values = await fill(cluster, windows=3)
        of_parts = link_rows(cluster, 1)
        parts = contents(cluster)
        assert (await cluster.sink(before=YEAR_US)).merged_windows
        await cluster.table.delete(owner, WINDOW + 1)
        await sink_all(cluster)
        await put_back(cluster, parts)
        merged = dict([min(link_rows(cluster, 1).items())])
        left = {"missing": None, "outdated": of_parts, "overlapping": of_parts | merged}
        await lose_links(cluster, 1, left=left[links])
        values[owner].remove(b"%d" % (WINDOW + 1))
        return values

    rescue(tmp_path, damage)


def test_a_dead_block_of_a_dropped_table_does_not_replace_a_lower_generation_of_the_new_one(tmp_path: Path) -> None:
    async def damage(cluster: ClockedCluster) -> Values:
        owner = owners_of_bucket(cluster, 1, 1)[0]
        values = await fill(cluster)
        await cluster.table.put(owner, 3, b"in the second generation")
        await sink_all(cluster)
        dropped = contents(cluster)
        await cluster.store.drop_table("t")
        await cluster.table.put(owner, 4, b"new")
        await sink_all(cluster)
        await put_back(cluster, dropped)
        await lose_links(cluster, 1)
        return {one: [] for one in values} | {owner: [b"new"]}

    rescue(tmp_path, damage)


def test_expired_items_stay_out(tmp_path: Path) -> None:
    async def damage(cluster: ClockedCluster) -> Values:
        owner, now_us = owners_of_bucket(cluster, 1, 1)[0], cluster.now_us()
        await cluster.table.put_many([(owner, now_us - 3 * MONTH_US, b"expires"), (owner, now_us - MONTH_US, b"stays")])
        await cluster.sink(before=now_us)
        cluster.change_policy(retention=2 * MONTH_US)
        await cluster.sink(before=now_us)
        await asyncio.sleep(2.0)
        await lose_links(
            cluster, 1, left={name: row for name, row in link_rows(cluster, 1).items() if b"horizon/" in name}
        )
        return {owner: [b"stays"]}

    rescue(tmp_path, damage, window=MONTH_US)


def test_a_file_that_cannot_be_read_is_named_to_be_kept(tmp_path: Path) -> None:
    names: set[str] = set()

    async def damage(cluster: ClockedCluster) -> Values:
        values = await fill(cluster)
        owner, before = owners_of_bucket(cluster, 1, 1)[0], cold_files(cluster)
        await cluster.table.put(owner, 6 * WINDOW, b"in a damaged file")
        await sink_all(cluster)
        for path in cold_files(cluster) - before:
            path.write_bytes(bytes(path.stat().st_size))
            names.add(path.name)
        await lose_links(cluster, 1)
        return values

    warnings = rescue(tmp_path, damage).warnings
    (name,) = names
    assert any(line.startswith(f"keep cold file {name}") for line in warnings)


@pytest.mark.parametrize("meta_rows_from", [None, 1])
def test_no_run_of_the_sink_removes_a_file_whose_links_are_lost(tmp_path: Path, meta_rows_from: int | None) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        values = await fill(cluster)
        await cluster.table.put(owners_of_bucket(cluster, 1, 1)[0], 6 * WINDOW, b"in a file of its own")
        await sink_all(cluster)
        files = cold_files(cluster)
        await lose_links(cluster, 1, meta_rows_from=meta_rows_from)
        for owner in list(values)[:2]:  # then the shared file has no block that a readable link names
            await cluster.table.delete_timeline(owner)
        for options in ({"check_files": True}, {"purge": True}):
            assert (await cluster.sink(before=YEAR_US, erase_within_s=60.0, **options)).errors
        assert files <= cold_files(cluster)

    play(tmp_path, steps, replicas=1, window=WINDOW)
