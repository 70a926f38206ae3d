"""A change keeps its version, and so its `work.key`, through a restore."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest
from clusters.clocked_cluster import play
from clusters.scripted_cluster import QUICK
from timetier.cluster.infra.scripting.effects import Sleep
from timetier.cluster.model.messages import Chosen, ChosenAll, Entries, PeerBatch
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take import cut_dump
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.medium


def lose_notices(node, message):
    if isinstance(message, PeerBatch):
        message.messages = [one for one in message.messages if not isinstance(one, Chosen | ChosenAll | Entries)]


def test_a_write_that_only_its_stopped_proposer_knew_to_be_chosen_keeps_its_key(tmp_path: Path) -> None:
    """The second cluster was restored, so the entry of its write jumps."""
    target, keys = Target.of(str(tmp_path / "backups")), dict[str, list[str]]()

    async def keys_of_waiting_work(cluster):
        async with cluster.table.consume("g", concurrency=2) as consumer:
            works = [await anext(consumer) for _ in owners]
            return {work.owner: [str(work.key(change)) for change in work.changes] for work in works}

    async def steps(cluster):
        if owners:
            backup = find_backup(target, owners[-1])
            await restore_backup(cluster.store.view, cluster.client, cluster, target, backup, settings=QUICK)
            await asyncio.sleep(1)
            assert await keys_of_waiting_work(cluster) == keys
        if len(owners) < 2:
            owners.append(owner := f"owner-{len(owners)}")
            cluster.intercept = lose_notices
            await cluster.table.append(owner, b"pay")
            keys.update(await keys_of_waiting_work(cluster))
            await cluster.stop_nodes(cluster.names[cluster.first_replica(owner)])
            await take_backup(cluster.store.view, cluster.client, target, owner)

    owners: list[str] = []
    for name in ("first", "second", "third"):
        play(tmp_path / name, steps)


def test_such_a_write_keeps_its_version_although_the_logs_move_on_during_the_backup(tmp_path: Path) -> None:
    """Its work is done. The second cluster was restored, so the entry of its write jumps."""
    target, versions = Target.of(str(tmp_path / "backups")), dict[str, int]()
    rank = cut_dump.CutDump._rank

    async def back_up_slowly(cluster, owner):
        async def write_on():
            cluster.intercept = lambda *_: None
            for _ in range(3):
                await cluster.table.put(owner, 0, b"after the cut")
            await cluster.table.delete_timeline(owner)
            cluster.passed_us += 3_600_000_000
            await asyncio.sleep(20)

        def rank_late(dump, cursor):
            writing[:] = writing or [asyncio.ensure_future(write_on())]
            while not writing[0].done():
                yield Sleep(1)
            yield from rank(dump, cursor)

        writing: list[asyncio.Future[None]] = []
        with patch.object(cut_dump.CutDump, "_rank", rank_late):
            await take_backup(cluster.store.view, cluster.client, target, owner)
        await writing[0]

    async def steps(cluster):
        if versions:
            backup = find_backup(target, max(versions))
            await restore_backup(cluster.store.view, cluster.client, cluster, target, backup, settings=QUICK)
            await asyncio.sleep(1)
            assert {owner: (await cluster.table.get(owner, 1)).version for owner in versions} == versions
            assert [work async for work in cluster.table.consume("g", drain=True, timeout_s=60)] == []
        if len(versions) < 2:
            owner, cluster.intercept = f"owner-{len(versions)}", lose_notices
            versions[owner] = await cluster.table.put(owner, 1, b"pay")
            async with cluster.table.consume("g") as consumer:
                await (await anext(consumer)).done()
            await cluster.stop_nodes(cluster.names[cluster.first_replica(owner)])
            await back_up_slowly(cluster, owner)

    for name in ("first", "second", "third"):
        play(tmp_path / name, steps)
