"""Finding and pruning backups: on each kind of file system, beside backups and restores, and killed at any step."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pyarrow.fs
import pytest
from clusters.scripted_cluster import ScriptedCluster
from fakes.memory_files import MemoryFiles
from servers.google_storage import BUCKET, google_storage
from servers.object_store import object_store
from support import virtual_time
from support.backup_checks import check_backup
from support.waiting import until, wait_for
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.model.keys import item_key
from timetier.cluster.operations.backup.archive import leases
from timetier.cluster.operations.backup.archive.format import MANIFEST, REFERENCED, encode_manifest, read_cold_files
from timetier.cluster.operations.backup.archive.leases import BACKUP, PRUNE, Lease, kept_for_restore
from timetier.cluster.operations.backup.archive.reader import complete_backups, find_backup
from timetier.cluster.operations.backup.archive.target import BackupFile, Target
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.backup.upkeep.prune import prune_backups
from timetier.jobs.loading.places import _matching

pytestmark = pytest.mark.long
OURS = "cluster-a"
NAMES = ["one", "two", "three"]


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three backups that share some cold files and not others; before them one of another cluster."""
    folder = tmp_path_factory.mktemp("prune")
    target = Target.of(str(folder / "backups"))

    async def body() -> None:
        for cluster_name, names in (("b", ["other"]), ("a", NAMES)):
            async with ScriptedCluster(folder / cluster_name, name=cluster_name) as cluster:
                await cluster.put(cluster.key("u", b"alice"), {item_key(at): b"stays" for at in range(20)})
                await cluster.sink("u", 100, f"u-{cluster_name}")
                for name in names:
                    await cluster.put(cluster.key("t", b"alice"), {item_key(at): name.encode() for at in range(20)})
                    await cluster.sink("t", 100, name)
                    await take_backup(cluster.view, cluster.client, target, name)

    virtual_time.run(asyncio.wait_for(body(), 300))
    return folder / "backups"


def copied(backups: Path, target: Target) -> Target:
    for path in sorted(backups.rglob("*")):
        if path.is_file():
            target.write(str(path.relative_to(backups)), [path.read_bytes()])
    return target


def in_memory(backups: Path, kind: type[Target] = Target) -> Target:
    return copied(backups, kind(pyarrow.fs.PyFileSystem(MemoryFiles()), "backups"))


def intact(target: Target) -> list[str]:
    """The names of all backups that have a manifest, latest first, after a check of all their bytes."""
    found = complete_backups(target)
    assert [check_backup(target, manifest).errors for manifest in found] == [[]] * len(found)
    return [manifest.name for manifest in found]


def unneeded(target: Target) -> set[str]:
    needed = {file.name for manifest in complete_backups(target) for file in read_cold_files(target, manifest)}
    return set(target.entries("cold")[1]) - needed


@pytest.fixture(params=["folder", "s3", "gs", "remote folders"])
def place(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Target]:
    """Each kind of place. The last has real folders and is not local, like HDFS."""
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, "/dev/null")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with ExitStack() as stack:
        if request.param == "s3":
            yield Target.of(stack.enter_context(object_store()).uri("mine"))
        elif request.param == "gs":
            yield Target(stack.enter_context(google_storage())[0], f"{BUCKET}/mine")
        elif request.param == "folder":
            yield Target.of(str(tmp_path / "mine"))
        else:
            yield Target(pyarrow.fs.SubTreeFileSystem(str(tmp_path), pyarrow.fs.LocalFileSystem()), "mine")


def test_backups_are_found_and_pruned_on_each_file_system(backups: Path, place: Target) -> None:
    target = copied(backups, place)
    with pytest.raises(InvalidRequest, match="has backups of 2 clusters"):  # with the same owners, whose rows have sunk
        find_backup(target, None)
    assert find_backup(target, None, "cluster-a").name == "three"
    assert find_backup(target, None, "cluster-b").name == "other"
    report = prune_backups(target, OURS, 1)
    assert (report.removed, report.cold_files_removed, report.warnings) == (["one", "two"], 2, [])
    assert intact(target) == ["three", "other"]
    assert unneeded(target) == set()
    assert target.entries() == (["cold", "other", "three"], {})


def test_a_pattern_of_the_loader_finds_files_in_folders_on_gs() -> None:
    with google_storage() as (filesystem, objects):
        objects["events/day=1/part.csv"] = b"a,b\n1,2\n"
        assert list(_matching(filesystem, f"{BUCKET}/events", ["*", "*.csv"])) == [f"{BUCKET}/events/day=1/part.csv"]


class Killed(BaseException):
    pass


class Mortal(Target):
    """Changes nothing more after some steps."""

    steps = 10**9

    def _step(self) -> None:
        self.steps -= 1
        if self.steps < 0:
            raise Killed

    def write(self, name: str, pieces: Iterable[bytes], *, is_shared: bool = False) -> BackupFile:
        self._step()
        return super().write(name, pieces)

    def remove_all(self, folder: str, files: Sequence[str], before_each: Callable[[], None] = lambda: None) -> None:
        for file in reversed(files):  # they go in any order
            self._step()
            super().remove_all(folder, [file], before_each)

    def remove(self, name: str) -> None:
        self._step()
        super().remove(name)


def test_pruning_that_is_killed_at_any_step_leaves_whole_backups_and_the_next_one_ends_it(
    backups: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for steps in itertools.count():
        shutil.copytree(backups, tmp_path / str(steps))
        target = Mortal(pyarrow.fs.LocalFileSystem(), str(tmp_path / str(steps)))
        target.steps = steps
        try:
            prune_backups(target, OURS, 1)
            break
        except Killed:
            target.steps = Mortal.steps
        assert {"three", "other"} <= set(intact(target))
        with monkeypatch.context() as patch:
            later_s = time.time() + 2 * 86_400
            patch.setattr(time, "time", lambda at=later_s: at)
            prune_backups(target, OURS, 1)
        assert (intact(target), unneeded(target)) == (["three", "other"], set())
        assert target.entries() == (["cold", "other", "three"], {})
    assert steps > 15


def test_a_backup_that_is_not_whole_or_lacks_its_cold_files_does_not_replace_the_last_good_one(backups: Path) -> None:
    target = in_memory(backups)
    target.remove("three/items-00001.arrow")
    named = msgspec.structs.replace(find_backup(target, "two"), cold=REFERENCED)
    target.write(f"two/{MANIFEST}", [encode_manifest(named)])
    assert prune_backups(target, OURS, 1).removed == []
    assert check_backup(target, find_backup(target, "one")).ok


def test_no_cold_file_goes_while_a_manifest_is_damaged(backups: Path) -> None:
    target = in_memory(backups)
    target.write(f"other/{MANIFEST}", [b"{"])
    report = prune_backups(target, OURS, 1)
    assert (report.removed, report.cold_files_removed) == (["one", "two"], 0)
    assert "remove the folder other" in report.warnings[0]


def test_what_failed_backups_left_is_removed_but_nothing_foreign(backups: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(backups, tmp_path / "copy")
    target = Target.of(str(folder))
    for name in ("three", "other"):
        target.remove(f"{name}/{MANIFEST}")
    target.write(f"two/{MANIFEST}", [])  # killed while it wrote that
    target.write("two/notes.txt", [b"mine"])
    target.write("photos/cat.arrow", [b"mine"])
    assert prune_backups(target, OURS, 5).cold_files_removed == 0, "they may be of an earlier release's running backup"
    for path in (folder / "cold").iterdir():
        os.utime(path, (0, 0))
    assert prune_backups(target, OURS, 5).cold_files_removed > 0
    assert (intact(target), unneeded(target)) == (["one"], set())
    assert target.entries()[0] == ["cold", "one", "other", "photos", "two"]
    assert list(target.entries("two")[1]) == ["notes.txt"]


def test_a_running_backup_keeps_all_cold_files_and_a_restore_its_backup(backups: Path) -> None:
    target = in_memory(backups)
    running = Lease(target, "four", BACKUP, "cluster-b")
    running.begin()
    with pytest.raises(Killed), kept_for_restore(target, "one", "cluster-c"):
        raise Killed
    with kept_for_restore(target, "two", "cluster-c") as is_kept:
        assert (is_kept, prune_backups(target, OURS, 1).removed) == (True, [])
    report = prune_backups(target, OURS, 1)
    running.end()
    assert (report.removed, report.cold_files_removed) == (["two"], 0)
    assert intact(target) == ["three", "one", "other"], "an interrupted restore will be resumed"


def test_a_lease_is_renewed_and_not_trusted_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    target = Target(pyarrow.fs.PyFileSystem(MemoryFiles()), "backups")
    clock = [1e9]
    monkeypatch.setattr(time, "time", lambda: clock[0])
    monkeypatch.setattr(leases, "_RENEWALS", 60_000)
    lease = Lease(target, "", PRUNE, OURS)
    lease.begin()
    for _ in range(4):
        clock[0] += 200
        until(lambda: lease._trusted_until_s == clock[0] + 300, "it is renewed")
        assert leases.is_being_pruned(target)
    clock[0] += 301
    with pytest.raises(Unavailable, match="could not renew its lease"):
        lease.check()
    lease.end()
    assert not leases.is_being_pruned(target)


def test_a_backup_waits_for_pruning_and_checks_that_it_is_found_as_the_latest(backups: Path, tmp_path: Path) -> None:
    class Watched(Target):
        looks = 0
        hides_folders = False

        def entries(self, folder: str = "") -> tuple[list[str], dict[str, int]]:
            self.looks += not folder
            folders, files = super().entries(folder)
            return [] if self.hides_folders else folders, files

    async def body() -> None:
        target = in_memory(backups, Watched)
        assert isinstance(target, Watched)
        async with ScriptedCluster(tmp_path) as cluster:
            pruning = Lease(target, "", PRUNE, "cluster-b")
            pruning.begin()
            backup = asyncio.create_task(take_backup(cluster.view, cluster.client, target, "four"))
            await wait_for(lambda: target.looks >= 2)
            assert all(map(leases.is_lease, target.entries("four")[1]))
            pruning.end()
            await backup
            target.hides_folders = True
            with pytest.raises(Unavailable, match="is not found by listing"):
                await take_backup(cluster.view, cluster.client, target, "five")
            target.hides_folders = False
            ahead = msgspec.structs.replace(find_backup(target, "one"), began_us=1 << 60)
            target.write(f"one/{MANIFEST}", [encode_manifest(ahead)])
            with pytest.raises(Unavailable, match="one counts as the latest"):
                await take_backup(cluster.view, cluster.client, target, "six")
            with google_storage() as (filesystem, _):
                on_gs = Target(filesystem, f"{BUCKET}/mine")
                await take_backup(cluster.view, cluster.client, on_gs, "seven")
                assert intact(on_gs) == ["seven"]

    virtual_time.run(asyncio.wait_for(body(), 300), real_threads=True)  # the mock of Google's server has some
