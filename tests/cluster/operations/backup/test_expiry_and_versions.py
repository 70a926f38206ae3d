"""Items expire without a new version, and a restore brings them back. Still no version names both states."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.scripted_cluster import QUICK
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import NOW_US
from timetier import VersionConflict
from timetier.cluster.access.consumers.lag import measure_groups
from timetier.cluster.operations.backup.archive.destinations import note_folder
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.medium


async def back_up(cluster: ClockedCluster, target: Target) -> None:
    await cluster.run(note_folder(cluster.store.view, target))
    await take_backup(cluster.store.view, cluster.client, target, "one")


async def restore(cluster: ClockedCluster, target: Target) -> None:
    cluster.change_topology(cluster_id=cluster.folder.name)
    await restore_backup(
        cluster.store.view, cluster.client, cluster, target, find_backup(target, "one"), settings=QUICK
    )
    await asyncio.sleep(1)


@pytest.mark.parametrize("retention", ["set later", "in the backup", "just removed"])
def test_nothing_matches_of_a_reader_who_saw_fewer_items(tmp_path: Path, retention: str) -> None:
    target, seen = Target.of(str(tmp_path / "backups")), list[int]()

    async def expire(cluster: ClockedCluster) -> None:
        cluster.change_policy(retention=10 * DAY_US)
        await cluster.sink()
        assert await cluster.values("ann") == [b"new"]
        seen.append((await cluster.table.timeline("ann")).version)

    async def original(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([("ann", NOW_US - 20 * DAY_US, b"old"), ("ann", NOW_US, b"new")])
        if retention != "set later":
            cluster.change_policy(retention=100 * DAY_US)
            await cluster.sink()
        if retention == "just removed":
            cluster.change_policy(retention=0)
        await back_up(cluster, target)
        await expire(cluster)

    async def restored(cluster: ClockedCluster) -> None:
        await restore(cluster, target)
        assert await cluster.values("ann") == [b"old", b"new"]
        for version in seen:
            with pytest.raises(VersionConflict):
                await cluster.table.delete_timeline("ann", if_version=version)
            async with cluster.table.watch("ann", after=version, timeout_s=60) as changes:
                assert (await anext(changes)).kind == "restart"
        await expire(cluster)

    play(tmp_path / "first", original, replicas=1)
    for name in ("second", "third"):
        play(tmp_path / name, restored, replicas=1)


def test_new_versions_change_neither_work_nor_keys(tmp_path: Path) -> None:
    target, before = Target.of(str(tmp_path / "backups")), dict[str, Any]()

    async def do_work(cluster: ClockedCluster, *, is_done: bool = True) -> list[tuple[Any, ...]]:
        found = []
        async with cluster.table.consume("g", drain=True, timeout_s=60) as consumer:
            async for work in consumer:
                assert work.changes
                found += [(work.owner, one.kind, one.version, str(work.key(one))) for one in work.changes]
                if not is_done:
                    break
                await work.done()
        return found

    async def original(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([(owner, NOW_US + at, b"done") for owner in ("ann", "bob") for at in range(150)])
        await cluster.table.put_many([(owner, NOW_US, b"done") for owner in ("cy", "erased")])
        await cluster.table.delete("cy", NOW_US)
        await cluster.store.erase_owner("erased")
        await do_work(cluster)
        before["answer"] = await cluster.table.append("bob", b"waits", idempotency_key="once")
        before["work"] = await do_work(cluster, is_done=False)
        await back_up(cluster, target)

    async def restored(cluster: ClockedCluster) -> None:
        await restore(cluster, target)
        page = await cluster.table.timeline("bob", limit=1)
        assert page.items[0].version == 2 < page.version
        assert await cluster.table.append("bob", b"waits", idempotency_key="once") == before["answer"]
        (lag,) = await cluster.run(measure_groups(cluster.store.view))
        assert lag["lost_owners"] == 0
        assert await do_work(cluster) == before["work"] != []
        version = await cluster.table.put(
            "ann", NOW_US, b"later", if_version=(await cluster.table.timeline("ann")).version
        )
        assert [one[:3] for one in await do_work(cluster)] == [("ann", "put", version)]

    play(tmp_path / "first", original, replicas=1, retention=10 * DAY_US)
    play(tmp_path / "second", restored, replicas=1, retention=10 * DAY_US)


def test_an_erased_timeline_stays_as_its_erasure_has_left_it(tmp_path: Path) -> None:
    """Or later backups would never drop the owner's name. This one has it for a group that is behind."""
    target = Target.of(str(tmp_path / "backups"))

    async def original(cluster: ClockedCluster) -> None:
        await cluster.table.put("ann", NOW_US, b"")
        async with cluster.table.consume("g") as consumer:
            await (await anext(consumer)).done()
        await cluster.store.erase_owner("ann")
        await back_up(cluster, target)

    async def restored(cluster: ClockedCluster) -> None:
        await restore(cluster, target)
        assert (await cluster.table.timeline("ann")).version == 2

    play(tmp_path / "first", original, replicas=1, retention=10 * DAY_US)
    play(tmp_path / "second", restored, replicas=1, retention=10 * DAY_US)
