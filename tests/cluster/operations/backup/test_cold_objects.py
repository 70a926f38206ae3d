"""Backup and restore of clusters whose cold groups are in an object store, or are not numbered from 0."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from clusters.prefix_cluster import URL, PrefixCluster, new_stores
from clusters.scripted_cluster import QUICK, Pages
from support import virtual_time
from support.backup_checks import check_backup
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.object_stores.store import store_error
from timetier.cluster.model.keys import item_key
from timetier.cluster.operations.backup.archive.format import RENUMBERED
from timetier.cluster.operations.backup.archive.reader import ColdSource, find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import RestoreReport, restore_backup
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.backup.upkeep.prune import prune_backups

pytestmark = pytest.mark.long
OTHER = "s3://bucket/other"
OWNERS = [b"owner-%d" % number for number in range(6)]


async def fill(cluster: PrefixCluster) -> Pages:
    """Write items, sink most of them in two runs, and return what can be read."""
    timelines = [cluster.key("t", owner) for owner in OWNERS]
    for timeline in timelines:
        await cluster.put(timeline, {item_key(10 * at): b"value %d" % at for at in range(40)})
    await cluster.verify()  # a replica that is still behind would give the first run nothing, and leave a single file
    first = await cluster.sink("t", 200, "first")
    assert first.files
    # Rows that are not evicted yet would sink again, and the second file would replace the first.
    await cluster.quiesce()
    assert cluster.evicted() >= first.rows
    await cluster.sink("t", 300, "second")
    return await cluster.pages(timelines, limit=50)


async def backup(cluster: PrefixCluster, target: Target, name: str = "one", **settings: Any) -> BackupReport:
    return await take_backup(cluster.view, cluster.client, target, name, settings=BackupSettings(**settings))


async def restore(cluster: PrefixCluster, target: Target, **options: Any) -> RestoreReport:
    options = {"settings": QUICK, **options}
    return await restore_backup(cluster.view, cluster.client, cluster, target, find_backup(target, None), **options)


async def expect(cluster: PrefixCluster, expected: Pages) -> None:
    """The cluster has these items, also after its sink has compared all files with all links."""
    assert await cluster.pages(list(expected), limit=50) == expected
    await cluster.sink("t", 400, "later", now_us=1)
    assert await cluster.pages(list(expected), limit=50) == expected


@pytest.mark.parametrize(
    ("born", "moves", "into", "into_moves"),
    [
        (URL, None, "", None),
        ("", "done", OTHER, None),
        ("", "begun", "", None),
        ("", None, "", OTHER),
    ],
)
def test_a_backup_of_either_kind_is_restored_into_either(
    tmp_path: Path, born: str, moves: str | None, into: str, into_moves: str | None
) -> None:
    async def body() -> None:
        stores, target = new_stores(), Target.of(str(tmp_path / "backups"))
        async with PrefixCluster(tmp_path / "a", stores, born) as old:
            expected = await fill(old)
            if moves:
                await old.begin_move(URL)
                await (old.finish_move() if moves == "done" else old.sink("t", 350, "to-both"))
            await backup(old, target)
        manifest = find_backup(target, None)
        assert manifest.first_cold_groups == (RENUMBERED if moves else 1)
        assert check_backup(target, manifest).ok
        stores.clear()
        async with PrefixCluster(tmp_path / "b", stores, into, name="b") as new:
            if into_moves:
                await new.begin_move(into_moves)
                with pytest.raises(InvalidRequest, match=f"changing from disks to {OTHER}"):
                    await restore(new, target)
                await new.finish_move()
            report = await restore(new, target)
            assert stores[OTHER].count("put", "group-") == (report.files if OTHER in (into, into_moves) else 0)
            await expect(new, expected)

    virtual_time.run(body())


def test_a_restore_into_the_prefix_of_the_original_is_refused_before_it_writes(tmp_path: Path) -> None:
    async def body() -> None:
        stores, target = new_stores(), Target.of(str(tmp_path / "backups"))
        async with PrefixCluster(tmp_path / "a", stores) as old:
            await fill(old)
            await backup(old, target)
        stores[URL].asked.clear()
        async with PrefixCluster(tmp_path / "b", stores, name="b") as new:
            with pytest.raises(InvalidRequest, match=rf"does not own {URL} \(it belongs to cluster 'cluster-a'"):
                await restore(new, target)
            assert new.topology.epoch == old.topology.epoch  # it was never closed
        assert {kind for kind, _ in stores[URL].asked} <= {"get", "list"}

    virtual_time.run(body())


def test_a_restore_is_resumed_through_another_node(tmp_path: Path) -> None:
    async def body() -> None:
        stores, target = new_stores(), Target.of(str(tmp_path / "backups"))
        async with PrefixCluster(tmp_path / "a", stores) as old:
            expected = await fill(old)
            files = (await backup(old, target)).files

        keys: list[str] = []

        async def deny_all_but_the_first(kind: str, key: str) -> None:
            if kind == "put" and "group-" in key:
                keys.append(key)
                if key != keys[0]:
                    raise store_error("denied", "no right to write")

        stores[OTHER].before = deny_all_but_the_first
        async with PrefixCluster(tmp_path / "b", stores, OTHER, name="b") as new:
            with pytest.raises(Unavailable, match="no right to write"):
                await restore(new, target, settings=dataclasses.replace(QUICK, max_wait_s=0.3))
            stores[OTHER].before = None
            await new.stop_nodes("cold-0-0", "cold-0-1")
            assert (await restore(new, target)).files_written == files - 1 > 0
            await expect(new, expected)

    virtual_time.run(body())


def test_backups_read_each_object_once_and_are_pruned_and_give_a_table_back(tmp_path: Path) -> None:
    async def body() -> None:
        stores, target = new_stores(), Target.of(str(tmp_path / "backups"))
        store = stores[URL]
        async with PrefixCluster(tmp_path / "a", stores) as cluster:
            expected = await fill(cluster)
            await cluster.stop_nodes("cold-0-0")
            store.asked.clear()
            files = (await backup(cluster, target)).files_copied
            assert (await backup(cluster, target, "two")).files_kept == files == store.count("get") > 1

            for owner in OWNERS:
                await cluster.put(cluster.key("t", owner), {item_key(at): b"replaced" for at in (0, 100, 200)})
            assert (await cluster.sink("t", 300, "third", now_us=1)).removed_files == files
            choice = TableChoice("t", into="u")
            await restore_table(cluster.view, cluster.client, target, find_backup(target, None), choice)
            found = await cluster.pages([cluster.key("u", owner) for owner in OWNERS], limit=50)
            for (_, rows), (_, wanted) in zip(found.values(), expected.values(), strict=True):
                assert [row[:2] for row in rows] == [row[:2] for row in wanted]

            await backup(cluster, target, "three")
            pruned = prune_backups(target, cluster.topology.cluster_id, 1)
            assert (pruned.removed, pruned.cold_files_removed) == (["one", "two"], files)
            assert check_backup(target, find_backup(target, None)).ok

    virtual_time.run(body())


def test_referenced_objects_are_restored_from_a_copy_of_the_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nothing(*_: object) -> list[Any]:
        return []

    async def body() -> None:
        stores, target = new_stores(), Target.of(str(tmp_path / "backups"))
        async with PrefixCluster(tmp_path / "a", stores) as old:
            expected = await fill(old)
            monkeypatch.setattr(stores[URL], "list", nothing)  # its listings lag
            await backup(old, target, copy_cold=False)
        copied = Target.of(str(tmp_path / "copied"))
        for key, data in stores.pop(URL).objects.items():
            copied.write(key, [data])
        async with PrefixCluster(tmp_path / "b", stores, OTHER, name="b", cold_groups=2) as new:
            await restore(new, target, elsewhere=copied)
            await expect(new, expected)

        # Blocks that are read in order cost few requests; the others are right, too.
        source = ColdSource(target, find_backup(target, None), copied)
        name = max(source.files, key=lambda name: source.files[name].size)
        whole = b"".join(source.pieces(source.files[name]))
        monkeypatch.setattr(copied, "read_at", read_at := Mock(wraps=copied.read_at))
        assert b"".join(source.block(name, at, 10) for at in range(0, len(whole), 10)) == whole
        assert read_at.call_count <= 8 < len(whole) // 100
        assert source.block(name, 3, 50) == whole[3:53]
        source.close()

    virtual_time.run(body())
