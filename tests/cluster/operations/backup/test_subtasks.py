"""Backups, restores, checks and comparisons in subtasks: all nodes take part, and no lost or old task does harm."""

from __future__ import annotations

import asyncio
import os
import pickle
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from clusters.many_groups import ManyGroups, play
from clusters.scripted_cluster import QUICK
from fakes.pickled_tasks import PickledTasks
from support.markers import marker
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.object_stores.access import UriAccess
from timetier.cluster.model.messages import DumpCut, FileRead, FileWrite, Message, Restore
from timetier.cluster.model.placement.topology import BEGINNING, Restoring
from timetier.cluster.operations.admin.verify import VerifySettings, verify_in_subtasks
from timetier.cluster.operations.backup.archive import leases
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.cluster.operations.backup.archive.reader import complete_backups, find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import RestoreReport, restore_backup
from timetier.cluster.operations.backup.take import copying
from timetier.cluster.operations.backup.take.cut import end_cut
from timetier.cluster.operations.backup.take.held_up import require_groups
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.cluster.operations.backup.take.take import BackupReport, take_backup
from timetier.cluster.operations.backup.upkeep.check import check_in_subtasks

OWNERS = [f"u{number}" for number in range(48)]
THREE_REPLICAS: dict[str, Any] = {"storage_groups": 2, "storage_replicas": 3, "cold_groups": 1, "cold_replicas": 3}

pytestmark = pytest.mark.long


async def fill(cluster: ManyGroups, sinks: int = 1) -> None:
    """Give each owner a cold item and one of the storage tier, and two owners a large value."""
    for at in range(sinks):
        await cluster.table.put_many([(one, 1, marker(int(one[1:]))) for one in OWNERS[at::sinks]])
        await cluster.sink()
    await cluster.table.put_many([(one, 5_000, b"hot") for one in OWNERS])
    await cluster.table.put_many([(one, 6_000, b"large" * 250_000) for one in OWNERS[:2]])
    await cluster.agree()


async def contents(cluster: ManyGroups) -> list[list[bytes]]:
    return [[item.value for item in page.items] for page in await cluster.connect().table("t").timelines(OWNERS)]


async def take(cluster: ManyGroups, target: Target, name: str, tasks: PickledTasks, **settings: Any) -> BackupReport:
    view, settled = cluster.store.view, BackupSettings(**settings)
    return await take_backup(view, cluster.client, target, name, settings=settled, runner=tasks)


async def restore(cluster: ManyGroups, target: Target, manifest: Manifest, tasks: PickledTasks) -> RestoreReport:
    class Control:
        async def raise_version_base(self, table: str, base: int) -> None:
            cluster.change_topology(version_bases={table: base})

        async def set_restoring(self, restore: str, phase: str) -> None:
            if phase == BEGINNING and cluster.topology.restoring:  # it is resumed
                return
            cluster.change_topology(restoring=Restoring(restore, phase) if phase else None)

    view = cluster.store.view
    return await restore_backup(view, cluster.client, Control(), target, manifest, settings=QUICK, runner=tasks)


def test_all_replicas_and_cold_nodes_give_their_share_and_each_file_is_read_once(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        await fill(cluster, sinks=6)
        target, asked, reads = Target.of(str(tmp_path / "backups")), set[str](), Counter[str]()

        def seen(node: str, message: Message) -> None:
            if isinstance(message, DumpCut | FileRead):
                asked.add(node)
                reads[getattr(message, "file", "")] += 1

        cluster.seen = seen
        first = await take(cluster, target, "first", PickledTasks(cluster))
        assert asked == {name for name in cluster.topology.node_names() if not name.startswith("cache")}
        assert first.files == first.files_copied == len(reads) - 1 and {reads[name] for name in reads if name} == {1}
        second = await take(cluster, target, "second", PickledTasks(cluster))
        assert (second.files_kept, second.timelines) == (first.files, first.timelines)
        assert second.timelines_reused >= len(OWNERS)
        checked = await check_in_subtasks(tasks := PickledTasks(cluster), target, find_backup(target, "second"))
        assert checked.ok and (checked.large_values, checked.files, len(tasks.names)) == (2, first.files, 6)
        seconds, limited = await cluster.timed(take(cluster, target, "slow", PickledTasks(cluster), bytes_per_s=1e5))
        assert seconds > 0.9 * limited.storage_bytes / 1e5, "the limit is for all shares together"

    play(tmp_path / "cluster", steps, **THREE_REPLICAS)


def test_a_lost_task_is_repeated_and_cannot_harm_the_backup_when_it_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "_LOOK_EVERY_S", 0.0)  # by the real clock
    monkeypatch.setattr(copying, "end_cut", lambda _: end_cut({}))  # or the task could not even read

    async def steps(cluster: ManyGroups) -> None:
        await fill(cluster)
        for victim, kind in (("backup of storage-1-0", DumpCut), ("backup of cold-1-0", FileRead)):
            folder = tmp_path / victim
            target = Target.of(str(folder))
            tasks = PickledTasks(cluster, victim, lambda message, kind=kind: isinstance(message, kind))  # type: ignore[misc]
            await take(cluster, target, "one", tasks)
            files = {path: path.stat().st_mtime_ns for path in folder.rglob("*.arrow")}
            assert "its backup in" in str(await tasks.wake())
            assert {path: path.stat().st_mtime_ns for path in folder.rglob("*.arrow")} == files
            assert (await check_in_subtasks(PickledTasks(cluster), target, find_backup(target, "one"))).ok

    play(tmp_path / "cluster", steps)


@pytest.mark.parametrize("down", ["storage group 3", "cold group 1"])
@pytest.mark.parametrize("fault", ["gone", "answers pings"])
def test_a_backup_without_a_group_says_so_within_a_minute(tmp_path: Path, down: str, fault: str) -> None:
    async def steps(cluster: ManyGroups) -> None:
        await fill(cluster)
        target = Target.of(str(tmp_path / "backups"))
        with cluster.down(down, fault):
            seconds, error = await cluster.timed(take(cluster, target, "one", PickledTasks(cluster)))
        assert isinstance(error, Unavailable) and down in error.message and seconds < 60
        assert not complete_backups(target)

    play(tmp_path / "cluster", steps)


def test_a_slow_group_and_one_that_restarts_are_not_absent(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        cluster.slow_down("storage group 0", 12.0)
        with cluster.down("storage group 1", "gone"):
            check = asyncio.create_task(require_groups(cluster.store.view, cluster.client, range(4)))
            await asyncio.sleep(10)
        await check

    play(tmp_path, steps)


@pytest.mark.parametrize(("storage", "cold"), [(4, 2), (3, 1)])
def test_a_restore_goes_on_beside_a_lost_task_and_a_group_that_fails(tmp_path: Path, storage: int, cold: int) -> None:
    target, expected = Target.of(str(tmp_path / "backups")), []

    async def back_up(cluster: ManyGroups) -> None:
        await fill(cluster)
        await take(cluster, target, "one", PickledTasks(cluster))
        expected.extend(await contents(cluster))

    async def steps(cluster: ManyGroups) -> None:
        manifest, outage, sent_to = find_backup(target, "one"), cluster.down("storage group 2", "gone"), set[str]()

        def seen(node: str, message: Message) -> None:
            if isinstance(message, Restore | FileWrite) and not sent_to:
                outage.__enter__()
            if isinstance(message, Restore | FileWrite):
                sent_to.add(node)

        cluster.seen = seen
        with pytest.raises(Unavailable, match="storage-2-0 is required"):
            await restore(cluster, target, manifest, tasks := PickledTasks(cluster))
        assert sum(name.startswith("reading back") for name in tasks.names) == storage - 1
        outage.__exit__(None, None, None)
        tasks = PickledTasks(cluster, "restore of storage group 2", lambda message: isinstance(message, Restore))
        assert (await restore(cluster, target, manifest, tasks)).items == manifest.items
        await cluster.connect().table("t").delete_many([(one, 5_000) for one in OWNERS])
        assert isinstance(await tasks.wake(), Exception)
        assert await contents(cluster) == [[value for value in values if value != b"hot"] for values in expected]

    play(tmp_path / "old", back_up)
    play(tmp_path / "new", steps, storage_groups=storage, cold_groups=cold, cluster_id="another")


def test_all_groups_are_compared_at_once_and_one_that_is_down_is_named(tmp_path: Path) -> None:
    async def steps(cluster: ManyGroups) -> None:
        await cluster.table.put_many([(one, 1, b"x") for one in OWNERS])
        await cluster.agree()
        view, slow = cluster.store.view, VerifySettings(timelines_per_s=2.0)
        each = await verify_in_subtasks(PickledTasks(cluster), view, settings=slow)
        together = await verify_in_subtasks(PickledTasks(cluster), view, settings=replace(slow, limits_all_groups=True))
        assert each.ok and together.ok and each.timelines == together.timelines == len(OWNERS)
        assert each.seconds < 0.7 * len(OWNERS) / 2 and together.seconds >= len(OWNERS) / 2
        with cluster.down("storage group 0", "gone"):
            report = await verify_in_subtasks(PickledTasks(cluster), view)
        assert not report.ok and {one.group for one in report.not_compared} == {0}
        assert (report.buckets_done, report.equal) == (128, len(cluster.split(OWNERS, "storage group 0")[0]))

    play(tmp_path, steps, **THREE_REPLICAS)


def test_a_task_takes_no_copy_of_a_folder_for_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    target = Target.of(str(tmp_path / "backups"))
    target.write("one/file", [b"bytes"])
    need = pickle.dumps(target.same_as_here("one/file"))
    pickle.loads(need)()
    with monkeypatch.context() as patch, pytest.raises(Unavailable, match="as another user"):
        patch.setattr(os, "geteuid", lambda: 12_345)
        pickle.loads(need)()
    (tmp_path / "backups").rename(tmp_path / "elsewhere")
    with pytest.raises(Unavailable, match="not the same folder there"):
        pickle.loads(need)()
    made_ns = (tmp_path / "elsewhere/one/file").stat().st_ctime_ns
    while not (copy := tmp_path / "backups/one/file").exists() or copy.stat().st_ctime_ns == made_ns:
        shutil.copytree(tmp_path / "elsewhere", tmp_path / "backups", dirs_exist_ok=True)
    with pytest.raises(Unavailable, match="not the same folder there"):
        pickle.loads(need)()


def test_a_task_opens_no_bucket_on_another_server_or_without_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_") and name != "AWS_EC2_METADATA_DISABLED"]:
        monkeypatch.delenv(name)
    settings = {"AWS_ENDPOINT_URL": "http://127.0.0.1:9", "AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
    for name, value in (settings | {"AWS_REGION": "test-1"}).items():
        monkeypatch.setenv(name, value)
    pickled = pickle.dumps(Target.of("s3://bucket/backups"))  # opening sends no request
    assert pickle.loads(pickled).uri == "s3://bucket/backups" and b"secret" not in pickled
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(Unavailable, match="other credentials or encryption for s3://bucket/backups: AWS_ACCESS_KEY_ID"):
        pickle.loads(pickled)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:10")
    with pytest.raises(Unavailable, match="another server"):
        pickle.loads(pickled)


@pytest.mark.parametrize(
    ("uri", "name", "matters"),
    [
        ("s3://bucket/b", "AWS_SSE_KMS_KEY_ID", True),
        ("s3://bucket/b", "AWS_SERVER_SIDE_ENCRYPTION", True),
        ("s3://bucket/b", "AWS_ACCESS_KEY_ID", True),
        ("s3://bucket/b", "AWS_ROLE_ARN", True),
        ("s3://bucket/b", "AWS_PAGER", False),
        ("s3://key:secret@bucket/b", "AWS_SSE_CUSTOMER_KEY_BASE64", True),
        ("s3://key:secret@bucket/b", "AWS_ACCESS_KEY_ID", False),
        ("gs://bucket/b", "GOOGLE_SERVICE_ACCOUNT_KEY", True),
        ("az://bucket/b", "AZURE_CLIENT_ID", True),
        ("abfs://bucket/b", "AZURE_CLIENT_ID", True),
        ("/a/folder", "AWS_ACCESS_KEY_ID", False),
    ],
)
def test_a_task_needs_the_identity_and_the_encryption_of_its_command(
    monkeypatch: pytest.MonkeyPatch, uri: str, name: str, matters: bool
) -> None:
    for of_command, of_task in (("one", ""), ("one", "two"), ("", "two"), ("one", "one")):
        monkeypatch.setenv(name, of_command)
        access = UriAccess.to(uri)
        monkeypatch.setenv(name, of_task)
        assert (name in UriAccess.to(uri, access.salt).differences(access)) == (matters and of_command != of_task)


@pytest.mark.parametrize(
    ("uri", "name"), [("s3://bucket/b", "AWS_SHARED_CREDENTIALS_FILE"), ("gs://b/b", "GOOGLE_APPLICATION_CREDENTIALS")]
)
def test_a_file_with_other_credentials_is_another_identity(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uri: str, name: str
) -> None:
    for known in [known for known in os.environ if known.startswith("AWS_") and "METADATA" not in known]:
        monkeypatch.delenv(known)
    monkeypatch.setenv(name, str(file := tmp_path / "credentials"))
    file.write_text("[default]\naws_access_key_id = one")
    access = UriAccess.to(uri)
    assert not UriAccess.to(uri, access.salt).differences(access)
    file.write_text("[default]\naws_access_key_id = two")
    assert UriAccess.to(uri, access.salt).differences(access)
