"""Backups and purges wait for a timeline that is healing, and end at once for one that needs an operator."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path

import pytest
from clusters.bad_blocks import alarm_of, damage_value, fill
from clusters.clocked_cluster import ClockedCluster, play
from clusters.lost_links import lose_links
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.messages import AskAccepted, AskLosses, Message
from timetier.cluster.operations.admin.lasting_losses import CONFIRMED_S, lasting_loss
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.held_up import unless_held_up
from timetier.cluster.operations.backup.take.take import take_backup

pytestmark = pytest.mark.long

A, B, C = REPLICAS = [f"storage-0-{number}" for number in range(3)]
ADVICE = "backup --from-survivors.*repair --accept-loss --dry-run"


def test_a_backup_that_meets_the_damage_itself_names_the_timeline_and_the_way_out(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=3, items=40)
        damage_value(cluster, A, truth["o001"][20])
        view, began_us = cluster.store.view, cluster.now_us()
        backup = take_backup(view, cluster.client, Target.of(str(tmp_path / "backups")), "night")
        with pytest.raises(Unavailable, match=f"owner 'o001' in table 't' in a damaged block.*{ADVICE}"):
            await unless_held_up(backup, view, cluster.client)
        assert cluster.now_us() - began_us < 15e6

    play(tmp_path / "cluster", steps, replicas=1)


def test_a_purge_that_meets_the_damage_itself_does_not_wait_for_its_time_out(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        truth = await fill(cluster, owners=3, items=40)
        damage_value(cluster, A, truth["o001"][20])
        await cluster.table.delete_timeline("o000")
        report = await cluster.sink(purge=True, erase_within_s=86_400.0)
        assert not report.purged
        assert "--accept-loss" in report.errors[-1]
        assert report.seconds < 120

    play(tmp_path, steps, replicas=1)


def is_slow(_: str, message: Message) -> None:
    if isinstance(message, AskAccepted):
        raise Unavailable("not yet")


def test_a_purge_waits_for_a_loss_that_heals_slowly(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster, owners=4, items=1)
        await cluster.sink(before=10)
        cluster.intercept = is_slow
        await lose_links(cluster, 1, node=A)
        purge = asyncio.create_task(cluster.sink(purge=True, erase_within_s=86_400.0))
        await asyncio.sleep(2 * CONFIRMED_S)
        assert alarm_of(cluster, A) and not purge.done()
        cluster.intercept = lambda _node, _message: None
        assert (await purge).errors == []

    play(tmp_path, steps)


def test_a_loss_counts_only_when_all_peers_were_asked_in_vain(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster, owners=4, items=1)
        await cluster.sink(before=10)
        cluster.intercept = is_slow
        for node in (A, B):
            await lose_links(cluster, 1, node=node)
        assert alarm_of(cluster, A) and alarm_of(cluster, B)
        assert await cluster.run(lasting_loss(cluster.topology)) == "", "the third replica is whole"

        await lose_links(cluster, 1, node=C)
        cluster.intercept = lambda _node, _message: None
        await asyncio.sleep(12.0)
        assert "the links to the cold files of bucket 1" in await cluster.run(lasting_loss(cluster.topology))

        asked = itertools.count()

        def misses_some(_: str, message: Message) -> None:
            if isinstance(message, AskLosses) and next(asked) % 15 >= 12:
                raise Unavailable("no answer")

        cluster.intercept = misses_some
        assert "bucket 1" in await cluster.run(lasting_loss(cluster.topology)), "a missed answer ends no loss"

    play(tmp_path, steps)
