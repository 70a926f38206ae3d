"""A backup that reuses timelines of the one before has what a first backup would have, and needs no other."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.storage_cluster import DAY_US
from support.backup_checks import check_backup
from timetier.cluster.model.messages import DumpCut, Message, TimelineState
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER
from timetier.cluster.operations.backup.archive.reader import find_backup, read_part
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.backup.upkeep.prune import prune_backups
from timetier.cluster.operations.sink.settings import SinkSettings

pytestmark = pytest.mark.long

OWNERS = [f"owner-{number}" for number in range(30)]
USUAL = BackupSettings()
SMALL = replace(USUAL, part_bytes=6_000, calls=SinkSettings(scan_bytes=1_000))


def states_in(target: Target) -> list[TimelineState]:
    manifest = find_backup(target, None)
    assert check_backup(target, manifest).errors == []
    return [state for part in manifest.parts for state in read_part(target, part, manifest.buckets)]


async def back_up(cluster: ClockedCluster, name: str, settings: BackupSettings = USUAL) -> BackupReport:
    """Take a backup, prune all others, and compare it with one in an empty folder."""
    await asyncio.sleep(1.0)
    target, empty = (Target.of(str(cluster.folder.parent / folder)) for folder in ("backups", f"only-{name}"))
    report = await take_backup(cluster.store.view, cluster.client, target, name, settings=settings)
    first = await take_backup(cluster.store.view, cluster.client, empty, name, settings=settings)
    prune_backups(target, cluster.topology.cluster_id, 1)
    assert states_in(target) == states_in(empty)
    assert report.storage_bytes == first.storage_bytes
    return report


async def fill(cluster: ClockedCluster, value: bytes = b"value") -> int:
    now_us = cluster.now_us()
    await cluster.table.put_many([(owner, now_us + at, value + owner.encode()) for owner in OWNERS for at in range(3)])
    return now_us


def has_bytes(folder: Path, wanted: bytes) -> bool:
    """Search the buffers of all items, also what lies between and behind their values."""
    chunks = [chunk for path in folder.glob("*/items-*") for chunk in pa.ipc.open_file(path).read_all()["value"].chunks]
    return any(wanted in chunk.buffers()[2].to_pybytes() for chunk in chunks)


@pytest.mark.parametrize("settings", [USUAL, SMALL])
def test_only_what_has_changed_is_read_again(tmp_path: Path, settings: BackupSettings) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        now_us, table = await fill(cluster), cluster.table
        await table.put_many([(owner, now_us + 9, b"secret") for owner in OWNERS[:4]])
        assert (await back_up(cluster, "1", settings)).timelines_reused == 0
        assert has_bytes(tmp_path / "backups", b"secret")
        await table.delete(OWNERS[0], now_us + 9)
        await table.delete_timeline(OWNERS[1])
        await table.delete_range(OWNERS[2], before=now_us + 10)
        await table.put(OWNERS[3], now_us + 9, MARKER.ljust(HEAD_BYTES))
        await table.put("new", now_us, b"x")
        assert (await back_up(cluster, "2", settings)).timelines_reused == len(OWNERS) - 4
        assert not has_bytes(tmp_path / "backups", b"secret")
        await cluster.stop_nodes("storage-0-0")
        third = await back_up(cluster, "3", settings)
        spare = 2 if settings is SMALL else 0  # two subtasks read what three have written: a page may span three parts
        assert third.timelines_reused >= third.timelines - spare, "of another replica, and the large value too"
        await cluster.start()
        await cluster.add_group()
        assert (await back_up(cluster, "4", settings)).timelines_reused
        await cluster.store.drop_table("t")
        await back_up(cluster, "5", settings)
        assert not has_bytes(tmp_path / "backups", b"value")

    play(tmp_path / "cluster", steps, buckets=128)


def test_rows_that_sink_or_expire_leave_the_backup_though_versions_stay(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        now_us = await fill(cluster)
        await cluster.table.put(OWNERS[0], now_us - 400 * DAY_US, b"expired")
        await cluster.table.put(OWNERS[1], now_us - 50 * DAY_US, b"sunk")
        await back_up(cluster, "1")
        cluster.change_policy(retention=100 * DAY_US)
        await cluster.sink(before=now_us - DAY_US)
        assert (await back_up(cluster, "2")).timelines_reused == len(OWNERS) - 2
        assert not has_bytes(tmp_path / "backups", b"expired") and not has_bytes(tmp_path / "backups", b"sunk")

    play(tmp_path / "cluster", steps)


def test_equal_versions_of_another_history_are_not_reused(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster, cluster.folder.name.encode())
        assert (await back_up(cluster, cluster.folder.name)).timelines_reused == 0

    play(tmp_path / "one", steps, replicas=1)
    play(tmp_path / "two", steps, replicas=1)


def test_an_earlier_backup_that_is_damaged_or_pruned_and_an_earlier_release_cost_only_time(tmp_path: Path) -> None:
    def prune(_: str, message: Message) -> None:
        if isinstance(message, DumpCut):
            shutil.rmtree(tmp_path / "backups" / "3", ignore_errors=True)

    def drop_field(_: str, message: Message) -> None:
        if isinstance(message, DumpCut):
            message.dump.known = None

    async def steps(cluster: ClockedCluster) -> None:
        await fill(cluster)
        await back_up(cluster, "1", SMALL)
        for number, kind in enumerate(["items", "timelines"], 1):
            path = tmp_path / "backups" / str(number) / f"{kind}-00002.arrow"
            path.write_bytes(path.read_bytes().replace(b"owner", b"ownes"))
            report = await back_up(cluster, str(number + 1), SMALL)
            assert 0 < report.timelines_reused < len(OWNERS) and path.name in report.warnings[0]
        cluster.intercept = prune
        assert (await back_up(cluster, "4", SMALL)).warnings == []
        cluster.intercept = drop_field
        assert (await back_up(cluster, "5", SMALL)).timelines_reused == 0

    play(tmp_path / "cluster", steps, replicas=1)
