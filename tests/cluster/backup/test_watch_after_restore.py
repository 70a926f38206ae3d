"""A restored cluster gives versions again. A follower's copy ends right whatever it has kept of the lost one."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from clusters.scripted_cluster import QUICK, ScriptedCluster
from fakes.client_model import PATIENT, FixedSource
from timetier import Batch, VersionConflict
from timetier.cluster.backup.reader import find_backup
from timetier.cluster.backup.restore import restore_backup, trust_versions
from timetier.cluster.backup.take import take_backup
from timetier.cluster.backup.target import Target
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.client.table import AsyncTable

OWNERS = ["saved", "not in the backup"]


class Followed(NamedTuple):
    """A follower's copy, the owners that came anew, and what it may keep to go on from, read back from JSON."""

    items: dict[str, set[bytes]]
    restarts: set[str]
    marks: Any
    versions: Any


@asynccontextmanager
async def opened(tmp_path: Path, name: str, backup: str = "") -> AsyncIterator[tuple[ScriptedCluster, AsyncTable]]:
    """Start a cluster, and restore a backup to it after the client has connected."""
    async with (
        ScriptedCluster(tmp_path / name, name=name) as cluster,
        AsyncStore(cluster.network.carrier("user"), cluster.topology, FixedSource(), settings=PATIENT) as store,
    ):
        table = store.table("t")
        if backup:
            assert (await anext(table.watch(OWNERS[0], after=1))).kind == "restart"  # this must not make it trust
            target = Target.of(str(tmp_path / "backups"))
            manifest = find_backup(target, backup)
            await restore_backup(cluster.view, cluster.client, cluster, target, manifest, settings=QUICK)
            store.view.update(cluster.topology)
        yield cluster, table


async def back_up(cluster: ScriptedCluster, tmp_path: Path, name: str) -> None:
    await take_backup(cluster.view, cluster.client, Target.of(str(tmp_path / "backups")), name)


async def write(table: AsyncTable, name: str, count: int, owners: list[str] = OWNERS) -> None:
    for number in range(count):
        await table.put_many([(owner, number, f"{name} {number}".encode(), name) for owner in owners])


async def follow(table: AsyncTable, before: Followed | None, after: Any) -> Followed:
    """Bring a copy up to date, and check it."""
    items = {owner: set(before.items[owner]) if before else set() for owner in OWNERS}
    pages = dict(zip(OWNERS, await table.timelines(OWNERS, limit=100), strict=True))
    restarts = set()
    async with table.watch(OWNERS, after=after) as changes:
        while changes.marks != {owner: table.mark(page.version) for owner, page in pages.items()}:
            change = await anext(changes)
            assert isinstance(change.owner, str)
            if change.kind == "restart":
                restarts.add(change.owner)
                items[change.owner].clear()
            else:
                items[change.owner].add(change.value)
    assert items == {owner: {item.value for item in page.items} for owner, page in pages.items()}
    return Followed(items, restarts, *json.loads(json.dumps([changes.marks, changes.versions])))


async def lose(tmp_path: Path) -> Followed:
    """Take a backup, write on, and return a follower that has seen it all."""
    async with opened(tmp_path, "lost") as (cluster, table):
        await write(table, "saved", 2, OWNERS[:1])
        await back_up(cluster, tmp_path, "first")
        await write(table, "lost", 2)
        return await follow(table, None, 0)


@pytest.mark.medium
def test_what_was_kept_of_the_lost_cluster_leads_to_a_restart(tmp_path: Path) -> None:
    async def main() -> None:
        lost = await lose(tmp_path)
        async with opened(tmp_path, "restored", "first") as (cluster, table):
            for count in (1, 1, 2):  # the marks are ahead of the timelines, level with them, and behind
                await write(table, f"new {(await table.timeline(OWNERS[0])).version}", count)
                for after in (lost.versions, lost.marks):
                    again = await follow(table, lost, after)
                    assert again.restarts == set(OWNERS)
            await write(table, "later", 1)
            assert not (await follow(table, again, again.marks)).restarts
            assert (await follow(table, again, again.versions)).restarts == set(OWNERS)
            await trust_versions(cluster.view, cluster.client)
            assert not (await follow(table, again, again.versions)).restarts
            assert (await follow(table, lost, lost.marks)).restarts == set(OWNERS)

    asyncio.run(main())


@pytest.mark.medium
def test_each_restore_begins_another_history(tmp_path: Path) -> None:
    async def main() -> None:
        await lose(tmp_path)
        async with opened(tmp_path, "restored", "first") as (cluster, table):
            await trust_versions(cluster.view, cluster.client)
            await write(table, "new", 1)
            await back_up(cluster, tmp_path, "second")
            await write(table, "lost again", 1)
            lost = await follow(table, None, 0)
        for backup in ("first", "second"):
            async with opened(tmp_path, f"from-{backup}", backup) as (_, table):
                await write(table, "newer", 3)
                for after in (lost.versions, lost.marks):
                    assert (await follow(table, lost, after)).restarts == set(OWNERS)

    asyncio.run(main())


@pytest.mark.medium
def test_no_write_takes_a_mark_of_the_lost_cluster_for_the_version_that_is_given_again(tmp_path: Path) -> None:
    async def main() -> None:
        lost = await lose(tmp_path)
        async with opened(tmp_path, "restored", "first") as (_, table):
            await write(table, "new", 2)
            for owner in OWNERS:
                version = lost.versions[owner]
                assert (await table.timeline(owner)).version == version
                writes: list[Callable[..., Awaitable[object]]] = [
                    partial(table.put, owner, 1, b"x"),
                    partial(table.put_many, [(owner, 1, b"x")]),
                    partial(table.append, owner, b"x"),
                    partial(table.append_many, [(owner, b"x")]),
                    partial(table.delete, owner, 1, id=b""),
                    partial(table.delete_many, [(owner, 1, b"")]),
                    partial(table.delete_range, owner, before=1),
                    partial(table.apply, owner, Batch().append(b"x")),
                    partial(table.delete_timeline, owner),
                ]
                for call in writes:
                    with pytest.raises(VersionConflict, match="of another cluster"):
                        await call(if_version=lost.marks[owner])
                for done, call in enumerate(writes):
                    await call(if_version=table.mark(version + done))

    asyncio.run(main())
