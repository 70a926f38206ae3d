"""Backups and data go where people put them: the root of a disk, a bucket with lifecycle rules or Object Lock."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import timetier
from servers.minio_server import Minio
from servers.object_store import ObjectStore, object_store
from support.commands_in_this_process import opened, run, terminal, values  # noqa: F401  (a fixture)
from support.unprivileged import AS_USER, as_user
from timetier.actors.router.copy_files import CopyFiles
from timetier.actors.runtime.folder_search import own_disk
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.folders.folder_identity import nodes_with_data, open_identity
from timetier.cluster.infra.object_stores.upload import PART_BYTES
from timetier.cluster.operations.backup.archive.reader import complete_backups, find_backup
from timetier.cluster.operations.backup.archive.target import BackupFile, Target
from timetier.cluster.operations.backup.take.cold_copies import ColdCopier
from timetier.cluster.operations.backup.upkeep.contents import list_backups
from timetier.cluster.operations.backup.upkeep.prune import prune_backups

pytestmark = pytest.mark.medium

REMAIN = "locked and old versions of removed backups remain"


@pytest.fixture
def store() -> Iterator[timetier.LocalStore]:
    """A store in the folder `a`, with a cold file."""
    with opened("a") as found:
        for owner in ("erin", "bob"):
            found.table("chats").put(owner, "2024-01-15", b"hello")
        run("sink --by-event-time", "a")
        yield found


@pytest.fixture
def bucket() -> Iterator[ObjectStore]:
    with object_store() as found:
        yield found


def restored(uri: str) -> list[str]:
    """Return the owners who have items after a restore into a new store."""
    with opened("restored") as store:
        run(f"restore {uri} --drill", "restored")
        return [owner for owner in ("bob", "erin") if values(store, owner)]


def root_of_a_disk(name: str) -> Path:
    disk = Path(name).absolute()
    (disk / "lost+found").mkdir(0, parents=True)
    (disk / ".Trash-1000").mkdir(0)
    return disk


@pytest.mark.usefixtures("store")
def test_foreign_entries_beside_backups_are_passed_over_and_stay() -> None:
    disk = root_of_a_disk("disk")
    (disk / "photos/private").mkdir(0, parents=True)
    (disk / "photos/cat.arrow").write_text("mine")
    (disk / "photos/manifest.json").write_text("{}")
    (disk / "link").symlink_to("lost+found/file")
    (disk / "circle").symlink_to("circle")
    if sys.platform == "linux":
        (disk / os.fsdecode(b"caf\xe9")).touch()
    if os.geteuid() == 0:
        (disk / "mysql").mkdir(0o700)
        os.chown(disk / "mysql", 999, 999)
    foreign = set(disk.iterdir()) | set((disk / "photos").iterdir())
    for name in ("one", "two"):
        run(f"backup disk --name {name}", "a")
    target = Target.of("disk")
    with as_user():
        with pytest.raises(PermissionError):
            list((disk / "lost+found").iterdir())
        assert [one.name for one in list_backups(target)] == ["one", "two"]
        report = prune_backups(target, find_backup(target, None).cluster_id, 1)
        assert (report.removed, report.warnings) == (["one"], [])
        (disk / "photos/private").chmod(0o700)
        assert target.find()["cat.arrow"] == ("photos/cat.arrow", 4)
    assert all(map(os.path.lexists, foreign))


@pytest.mark.usefixtures("store")
def test_a_backup_that_can_not_be_read_is_not_taken_for_foreign() -> None:
    for name in ("one", "two"):
        run(f"backup b --name {name}", "a")
    Path("b/two").chmod(0)
    target = Target.of("b")
    with as_user():
        (one,) = complete_backups(target, leave_out_damaged=True)
        assert [(found.name, found.state) for found in list_backups(target)] == [("two", "damaged"), ("one", "whole")]
        with pytest.raises(Corrupt, match=r"may not read two .* pass --name"):
            find_backup(target, None)
        with pytest.raises(Unavailable, match="can't list two"):
            prune_backups(target, one.cluster_id, 1)


def test_the_root_of_a_disk_is_an_empty_folder_for_a_cluster_and_for_a_node() -> None:
    data = root_of_a_disk("data")
    node = root_of_a_disk("data/storage-0-0")
    with as_user():
        assert CopyFiles(str(data), False).scan().nodes == []
        assert own_disk(data)["storage-0-0"].is_chosen
        open_identity(node, "cluster", "storage-0-0", may_format=True).close()
        assert nodes_with_data(data) == ["storage-0-0"]
        node.chmod(0)
        with pytest.raises(PermissionError):  # no new cluster may begin on data that it can't see
            nodes_with_data(data)


@pytest.mark.full
def test_an_ordinary_user_has_a_store_and_its_backups_in_the_roots_of_disks() -> None:
    disks = root_of_a_disk("data"), root_of_a_disk("backups")
    program = """
import timetier
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

with timetier.local("data") as store:
    store.table("chats").append("bob", b"hello")
    for line in ("backup backups", "backup backups --keep 1", "restore backups --table chats --as copy"):
        assert run_command(commands, [*line.split(), "--data-dir", "data"]) == 0
    assert [item.value for item in store.table("copy").iterate("bob")] == [b"hello"]
"""
    subprocess.run([*AS_USER, sys.executable, "-c", program], check=True, timeout=120)
    assert len(list_backups(Target.of("backups"))) == 1
    assert all((disk / "lost+found").is_dir() for disk in disks)


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("rule", ["removes cold files", "archives cold files", "archives all"])
def test_a_backup_copies_again_what_a_lifecycle_rule_has_taken(bucket: ObjectStore, rule: str) -> None:
    uri = bucket.uri("b")
    run(f"backup {uri} --name one", "a")
    old = {key for key in bucket.objects if key.startswith("b/cold/") or rule == "archives all"}
    if rule == "removes cold files":
        bucket.objects = {key: data for key, data in bucket.objects.items() if key not in old}
    else:
        bucket.archived = old
        assert "is archived" in run(f"backup {uri} --verify", "a", status=1)
    said = run(f"backup {uri} --name two", "a")
    assert " 0 kept" in said and "nothing is pruned" not in said
    assert "is intact" in run(f"backup {uri} --verify --name two", "a")


@pytest.mark.usefixtures("store")
def test_a_backup_fails_if_a_shared_file_goes_after_its_check(monkeypatch: pytest.MonkeyPatch) -> None:
    def expires_after_its_check(_: ColdCopier, stored: BackupFile) -> bool:
        Path("b", stored.name).unlink()
        return True

    run("backup b --name one", "a")
    monkeypatch.setattr(ColdCopier, "_is_intact", expires_after_its_check)
    assert "is not whole" in run("backup b --name two", "a", status=1)


def test_an_archived_record_of_erasures_is_not_taken_for_a_lost_one(bucket: ObjectStore) -> None:
    target = Target.of(bucket.uri())
    record = target.write("_erased/record.arrow", [b"erin"])
    bucket.archived.add(record.name)
    with pytest.raises(Unavailable, match="is archived"):
        target.read(record)


def test_uploads_have_the_checksum_that_aws_demands_with_object_lock(
    bucket: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket.is_locked = True
    Target.of(bucket.uri()).write("a", [b"a"])
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
    with pytest.raises(Unavailable, match=r"has Object Lock .* unset AWS_REQUEST_CHECKSUM_CALCULATION"):
        Target.of(bucket.uri()).write("b", [b"b"])


@pytest.mark.usefixtures("store")
def test_a_bucket_with_object_lock_takes_backups_and_says_what_remains(minio: Minio) -> None:
    url = minio.new_locked_url()
    uri = minio.address(f"{url}/b")
    assert REMAIN not in run(f"backup {uri} --name one --keep 1", "a")
    said = run(f"backup {uri} --name two --keep 1", "a")
    assert "removed 1 backup" in said and " 0 copied" in said and REMAIN in said
    assert [one["name"] for one in json.loads(run(f"backup list {uri} --json", "a"))["backups"]] == ["two"]
    assert REMAIN in run(f"erase erin --yes --no-purge --backups {uri}", "a")
    assert restored(uri) == ["bob"]
    large = Target.of(minio.address(url))
    assert large.size(large.write("in-parts", [bytes(PART_BYTES + 1)]).name) == PART_BYTES + 1
