"""A version that a program has kept of a lost cluster names the same state in a restored one, or none."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from clusters.scripted_cluster import QUICK, ScriptedCluster
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from timetier import Batch, VersionConflict
from timetier.cluster.access.consumers.lag import measure_groups
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup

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
        AsyncStore(cluster.network.transport("user"), cluster.topology, FixedSource(), settings=PATIENT) as store,
    ):
        table = store.table("t")
        if backup:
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


def conditional_writes(table: AsyncTable, owner: str) -> list[Callable[..., Awaitable[object]]]:
    return [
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


async def versions_in(table: AsyncTable) -> list[int]:
    return [page.version for page in await table.timelines(OWNERS)]


@pytest.mark.medium
def test_what_was_kept_of_the_lost_cluster_leads_to_a_restart(tmp_path: Path) -> None:
    async def main() -> None:
        lost = await lose(tmp_path)
        async with opened(tmp_path, "restored", "first") as (_, table):
            for count in (0, 1, 1, 2):
                await write(table, f"new {(await table.timeline(OWNERS[0])).version}", count)
                for after in (lost.versions, lost.marks):
                    again = await follow(table, lost, after)
                    assert again.restarts == set(OWNERS)
            await write(table, "later", 1)
            for after in (again.versions, again.marks):
                assert not (await follow(table, again, after)).restarts

    virtual_time.run(main())


@pytest.mark.medium
def test_watches_and_consumers_go_on_from_the_versions_of_the_backup(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path, "lost") as (cluster, table):
            await write(table, "saved", 2, OWNERS[:1])
            async for work in table.consume("g", drain=True):
                await work.done()
            await back_up(cluster, tmp_path, "first")
            saved = await follow(table, None, 0)
        async with opened(tmp_path, "restored", "first") as (cluster, table), table.watch(OWNERS[0]) as running:
            assert await versions_in(table) == [2, 0]
            assert not [work async for work in table.consume("g", drain=True)]
            await write(table, "new", 2)
            assert not (await follow(table, saved, saved.versions)).restarts
            version = await table.delete(OWNERS[0], 0, id="saved")
            told = [await anext(running) for _ in range(3)]
            assert [(one.kind, version - one.version) for one in told] == [("put", 2), ("put", 1), ("delete", 0)]
            (lag,) = await drive(measure_groups(cluster.view), cluster.client)
            assert (lag["owners"], lag["versions"], lag["is_exact"]) == (2, 5, True)
            done = {}
            async for work in table.consume("g", drain=True):
                assert not work.missed_deletions
                done[work.owner] = [change.kind for change in work.changes]
                await work.done()
            assert done == {OWNERS[0]: ["put", "put", "delete"], OWNERS[1]: ["put", "put"]}

    virtual_time.run(main())


@pytest.mark.medium
def test_no_restore_gives_a_version_that_another_cluster_has_given(tmp_path: Path) -> None:
    async def main() -> None:
        await lose(tmp_path)
        highest = 4
        for name, backup in (("second", "first"), ("third", "second"), ("again", "second"), ("older", "first")):
            async with opened(tmp_path, name, backup) as (cluster, table):
                await write(table, name, 1)
                assert min(await versions_in(table)) > highest
                await back_up(cluster, tmp_path, name)
                await write(table, "lost again", 1)
                highest = max(await versions_in(table))
                assert highest < 2**53

    virtual_time.run(main())


@pytest.mark.medium
def test_only_the_versions_of_the_backup_match_after_a_restore(tmp_path: Path) -> None:
    async def main() -> None:
        lost = await lose(tmp_path)
        async with opened(tmp_path, "restored", "first") as (_, table):
            for owner, saved in zip(OWNERS, (2, 0), strict=True):
                version = saved
                for call in conditional_writes(table, owner):
                    for stale in {*range(lost.versions[owner] + 1), lost.marks[owner]} - {version}:
                        with pytest.raises(VersionConflict):
                            await call(if_version=stale)
                    await call(if_version=version)
                    before, version = version, (await table.timeline(owner)).version
                    assert version == before + 1 or (before == saved and version > lost.versions[owner])

    virtual_time.run(main())
