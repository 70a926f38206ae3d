"""A copy of a cluster leaves the original's backups alone, and the original stays their writer."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest
from clusters.prefix_cluster import PrefixCluster, new_stores
from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from timetier.cluster.errors import Corrupt, Rejected
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.subtasks import Connection, Runner
from timetier.cluster.model.config.model import BackupConfig, Config
from timetier.cluster.model.keys import item_key
from timetier.cluster.operations.backup.archive.reader import complete_backups
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink.ownership import follow_folders
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs import backup

pytestmark = pytest.mark.long


def started(folder: Path) -> ScriptedCluster:
    return PrefixCluster(folder, new_stores(), url="")  # on disks; a second start repeats no request ids


def store_of(cluster: ScriptedCluster, config: Config) -> SimpleNamespace:
    runner = AsyncMock(return_value=Runner(Connection(cluster.view, cluster.client)))
    return SimpleNamespace(config=config, view=cluster.view, transport=cluster.client, is_in_ray=False, runner=runner)


def test_only_one_copy_of_a_cluster_takes_scheduled_backups_and_prunes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = MagicMock()  # there is no Router
    reports.return_value.__aenter__.return_value = MagicMock()
    monkeypatch.setattr(backup, "BackupReports", reports)
    original, copy, uri = tmp_path / "a", tmp_path / "b", str(tmp_path / "backups")

    async def take(cluster: ScriptedCluster, name: str, to: str = uri, **options: Any) -> list[str]:
        config = Config(backup=BackupConfig(uri=to, keep=1))
        store: Any = store_of(cluster, config)
        report = await backup.run_backup(store, None, name=name, **options)
        assert report is not None
        return report.warnings

    def names() -> list[str]:
        return [manifest.name for manifest in complete_backups(Target.of(uri))]

    async def body() -> None:
        async with started(original) as cluster:
            await cluster.put(cluster.key("t", b"o"), {item_key(1): b"value"})
            assert await take(cluster, "one", run="r") == []
        shutil.copytree(original, copy)
        async with started(copy) as cluster:
            with pytest.raises(Rejected, match=r"another backup\.uri.*--take-over"):
                await take(cluster, "scheduled", run="r")
            assert "nothing is pruned" in (await take(cluster, "by-hand"))[0]
            assert names() == ["by-hand", "one"]
            assert await take(cluster, "own", str(tmp_path / "other"), run="r") == []
        async with started(original) as cluster:
            for replica in range(3):
                await cluster.stop_nodes(f"storage-0-{replica}")
                shutil.rmtree(original / f"storage-0-{replica}")
                await cluster.start_storage(0, replica, lost=True)
                await cluster.ready()
                assert await drive(follow_folders(cluster.view, SinkSettings()), cluster.client)
            assert (await take(cluster, "two", run="r"), names()) == ([], ["two"])
        async with started(copy) as cluster:
            assert await take(cluster, "three", take_over=True) == []
            assert (await take(cluster, "four", run="r"), names()) == ([], ["four"])
        async with started(original) as cluster:
            with pytest.raises(Rejected):
                await take(cluster, "five", run="r")

    virtual_time.run(asyncio.wait_for(body(), 300))


def test_a_scheduled_backup_that_fails_its_check_prunes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = MagicMock()
    reports.return_value.__aenter__.return_value = MagicMock()
    monkeypatch.setattr(backup, "BackupReports", reports)
    config = Config(backup=BackupConfig(uri=str(tmp_path / "backups"), keep=1, verify=True))

    async def take_and_damage(*arguments: Any, **options: Any) -> Any:
        report = await take_backup(*arguments, **options)
        for part in (tmp_path / "backups/two").glob("items-*"):
            part.write_bytes(b"?" + part.read_bytes()[1:])
        return report

    async def body() -> None:
        async with started(tmp_path / "a") as cluster:
            await cluster.put(cluster.key("t", b"o"), {item_key(1): b"value"})
            store: Any = store_of(cluster, config)
            await backup.run_backup(store, None, name="one", run="r")
            with pytest.raises(Corrupt, match="two fails its check"):
                await backup.run_backup(store, None, name="two", run="r")

    monkeypatch.setattr(backup, "take_backup", take_and_damage)
    virtual_time.run(body())
    assert "one" in [manifest.name for manifest in complete_backups(Target.of(str(tmp_path / "backups")))]


def test_the_configured_folder_is_not_made_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reports = MagicMock()
    reports.return_value.__aenter__.return_value = MagicMock()
    monkeypatch.setattr(backup, "BackupReports", reports)
    folder, router = tmp_path / "mnt" / "backups", AsyncMock(return_value={"backup": {"last_at": 1.0}})

    async def body() -> None:
        async with started(tmp_path / "a") as cluster:
            await cluster.put(cluster.key("t", b"o"), {item_key(1): b"value"})
            config = Config(backup=BackupConfig(uri=str(folder)))
            store: Any = SimpleNamespace(
                config=config,
                view=cluster.view,
                transport=cluster.client,
                is_in_ray=True,
                runner=store_of(cluster, config).runner,
                router_call=router,
            )
            for _ in ("only the Router knows of a backup, as after an upgrade", "the cluster has recorded one"):
                for uri, run in [(None, "scheduled"), (None, ""), (f"file://{folder}/", "")]:
                    with pytest.raises(Rejected, match="lost its earlier backups"):
                        await backup.run_backup(store, uri, run=run)
                    assert not folder.parent.exists()
                await backup.run_backup(store, None, start_anew=True)
                report = await backup.run_backup(store, None, run="scheduled")
                assert report is not None and report.warnings == []
                shutil.rmtree(folder.parent)
                router.return_value = {}

    virtual_time.run(body())
