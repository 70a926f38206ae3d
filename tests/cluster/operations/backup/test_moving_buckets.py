"""Backups and restores while buckets move between storage groups."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from clusters.rebalancing_cluster import HookedTransport, RebalancingCluster
from clusters.scripted_cluster import QUICK, Items, ScriptedCluster
from support import virtual_time
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import AskCutRanks, BeginCut, DumpCut, Message
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.sink.settings import SinkSettings

OWNERS = [b"owner-%d" % number for number in range(200)]
SMALL = BackupSettings(part_bytes=1 << 13, calls=SinkSettings(scan_bytes=2 << 10, call_timeout_s=5))


async def load(cluster: RebalancingCluster) -> list[bytes]:
    timelines = [cluster.key("t", owner) for owner in OWNERS]
    items: Items = {item_key(at): b"value %d" % at for at in range(0, 300, 50)}
    await asyncio.gather(*(cluster.put(timeline, items) for timeline in timelines))
    return timelines


@pytest.mark.full
@pytest.mark.parametrize(("kind", "every"), [(DumpCut, 7), (AskCutRanks, 3), (BeginCut, 20)])
def test_a_backup_has_every_timeline_once_whenever_its_bucket_moves(
    tmp_path: Path, kind: type[Message], every: int
) -> None:
    """Move a batch before every so many messages of a kind: out of the group that is being read, and back."""

    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with RebalancingCluster(tmp_path / "a", batch=12) as cluster:
            timelines = await load(cluster)
            expected = await cluster.pages(timelines)
            names = ("there", "back")
            for name, to in zip(names, (2, 1), strict=True):
                seen: Counter[type[Message]] = Counter()

                async def before(_node: str, message: Message, to: int = to) -> None:
                    seen[type(message)] += 1  # noqa: B023
                    if type(message) is kind and seen[kind] % every == 1:  # noqa: B023
                        await cluster.move(to, batches=1)

                transport = HookedTransport(cluster, before)
                report: BackupReport = await take_backup(cluster.view, transport, target, name, settings=SMALL)
                assert report.timelines == len(timelines)
                await cluster.move(to)
        for name in names:
            async with ScriptedCluster(tmp_path / name, name=name) as new:
                await restore_backup(new.view, new.client, new, target, find_backup(target, name), settings=QUICK)
                assert await new.pages(timelines) == expected

    virtual_time.run(body())


@pytest.mark.long
def test_a_restore_is_refused_while_buckets_move_and_follows_the_number_of_groups_after_that(tmp_path: Path) -> None:
    async def body() -> None:
        target = Target.of(str(tmp_path / "backups"))
        async with RebalancingCluster(tmp_path / "a", name="a") as old:
            timelines = await load(old)
            expected = await old.pages(timelines)
            await take_backup(old.view, old.client, target, "one", settings=SMALL)
        async with RebalancingCluster(tmp_path / "b", name="b") as new:
            new.hears = False
            await new.move(2, batches=1)
            manifest = find_backup(target, "one")
            with pytest.raises(InvalidRequest, match="number of storage groups is changing"):
                await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            assert new.topology.restoring is None
            new.hears = True
            await new.move(2)
            await restore_backup(new.view, new.client, new, target, manifest, settings=QUICK)
            assert await new.pages(timelines) == expected
            assert new.view.routing.storage_groups(timelines).count(1) > 50

    virtual_time.run(body())
