"""An erasure outlasts its cluster: the record reaches the folders of backups, and binds only whom it should."""

from __future__ import annotations

import json
import logging
import os
import shutil
import threading
import time
from collections import Counter
from pathlib import Path

import msgspec
import pytest
import timetier
from servers.object_store import SECRET, object_store
from support.commands_in_this_process import opened, run, terminal, values  # noqa: F401  (a fixture)
from support.waiting import until
from timetier.cluster.backup import erasure_files, erasure_folders
from timetier.cluster.backup.format import MANIFEST, decode_manifest, encode_manifest
from timetier.cluster.backup.leases import cluster_tag
from timetier.cluster.backup.target import Target
from timetier.cluster.catalog.erasure_records import erased_timeline
from timetier.cluster.router import erasure_keeper
from timetier.cluster.router.erasure_keeper import ErasureKeeper
from timetier.cluster.transport.write_requests import wipe_of

pytestmark = pytest.mark.medium

LACKS = "has not got the record"


def filled(folder: str) -> timetier.LocalStore:
    store = opened(folder)
    store.table("chats").append_many([("erin", b"secret"), ("bob", b"hello")])
    return store


def restored(line: str, status: int = 0) -> tuple[list[str], str]:
    """The owners that have items after a restore into a new store, and what the command has said."""
    with opened("restored") as store:
        said = run(f"restore {line}", "restored", status=status)
        owners = [owner for owner in ("bob", "erin") if values(store, owner)]
    shutil.rmtree("restored")
    return owners, said


def records_in(folder: str) -> list[Path]:
    return sorted(Path(folder, "_erased").glob("*.arrow"))


def wait_for_records(folder: str) -> None:
    ends_s = time.monotonic() + 60
    while not records_in(folder):
        assert time.monotonic() < ends_s
        time.sleep(0.02)


def make_older(backup: str, days: int) -> None:
    path, back_us = Path(backup, MANIFEST), days * 86_400_000_000
    old = decode_manifest(path.read_bytes(), backup)
    older = msgspec.structs.replace(old, began_us=old.began_us - back_us, ended_us=old.ended_us - back_us)
    path.write_bytes(encode_manifest(older))


@pytest.mark.parametrize("by", ["command", "client", "gateway"])
def test_an_erasure_after_the_last_backup_binds_the_backups_in_each_folder(by: str) -> None:
    with filled("lost") as store:
        run("backup daily", "lost")
        run("backup weekly", "lost")
        if by == "command":
            assert json.loads(run("erase erin --yes --no-purge --json", "lost"))["unrecorded"] == {}
        elif by == "client":
            store.erase_owner("erin")
        else:
            with timetier.connect(store.gateway().url, token=store.gateway().token) as remote:
                remote.erase_owner("erin")
        assert records_in("daily") and records_in("weekly"), "before the erasure returns"
    shutil.rmtree("lost")
    assert not any(b"erin" in path.read_bytes() or "erin" in path.name for path in records_in("daily"))
    assert restored("daily")[0] == ["bob"]
    if by == "command":
        assert restored("weekly --table chats --undelete")[0] == ["bob"]
        assert restored("weekly --table chats --owner erin", status=1)[0] == []
        assert "_erased" not in run("backup list daily", "lost")


def test_a_folder_that_is_away_is_named_and_gets_the_record_later(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(erasure_keeper, "RETRY_S", 0.1)
    with filled("a") as store:
        run("backup first/b", "a")
        run("backup second/b", "a")
        for share in ("first", "second"):
            Path(share).rename(f"{share}-away")
        said = run("erase erin --yes --no-purge", "a")
        assert f"{Path('first/b').absolute()} {LACKS}" in said and "is its disk mounted?" in said
        with timetier.connect(store.gateway().url, token=store.gateway().token) as remote:
            for client in (store, remote):
                caplog.clear()
                with caplog.at_level(logging.WARNING):
                    assert client.erase_owner("erin") == {"chats": 0}
                assert LACKS in caplog.text
        assert not Path("first").exists(), "nothing is written to the disk below a mount point"
        Path("first-away").rename("first")
        wait_for_records("first/b")
    Path("second-away").rename("second")
    monkeypatch.setattr(erasure_keeper, "RETRY_S", 3_600.0)
    with opened("a"):
        wait_for_records("second/b")
    assert restored("second/b")[0] == ["bob"]


def test_a_folder_that_hangs_holds_up_no_erasure_and_no_other_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    is_back, listed, hung = threading.Event(), erasure_files.record_files, []

    def hanging(target):
        if target.path.endswith("hangs"):
            hung.append(target)
            is_back.wait(60)
        return listed(target)

    with filled("a") as store:
        run("backup hangs", "a")
        run("backup works", "a")
        monkeypatch.setattr(erasure_folders, "record_files", hanging)
        monkeypatch.setattr(ErasureKeeper.spread, "__defaults__", (1.0,))
        store.erase_owner("erin")
        store.erase_owner("bob")
        assert (len(records_in("works")), records_in("hangs"), len(hung)) == (2, [], 1)
        is_back.set()
        store.erase_owner("bob")
    assert restored("hangs")[0] == []


def test_the_command_reaches_a_bucket_whose_credentials_the_router_lacks(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(Path.cwd()))  # without a profile
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with object_store() as bucket:
        uri = bucket.uri("b")
        with filled("a") as store:
            run(f"backup {uri}", "a")
            store.erase_owner("erin")
            assert "has no credentials" in caplog.text and SECRET not in caplog.text
            assert LACKS not in run(f"erase erin --yes --no-purge --backups {uri}", "a")
        assert restored(uri)[0] == ["bob"]


def test_a_record_that_the_cluster_has_lost_does_not_bind_what_was_written_after_the_erasure() -> None:
    with filled("a") as store:
        run("backup b --name before", "a")
        store.erase_owner("erin")
        store.table("chats").append("erin", b"new account")
        client = store._store
        store.run(client.write_one(wipe_of(erased_timeline(client.view), -1)))
        run("backup b --name after", "a")
    assert [restored(f"b --name {name}")[0] for name in ("before", "after")] == [["bob"], ["bob", "erin"]]


def test_an_erasure_in_a_drill_never_binds_production() -> None:
    with filled("production") as production:
        run("backup b --name first", "production")
        with opened("drill") as drill:
            run("restore b", "drill")
            drill.erase_owner("erin")
            owners, said = restored("b")
            assert owners == ["bob", "erin"] and "counts as a drill" in said and "'erin'" in said
            run("backup b --name of-the-drill", "drill")
        production.table("chats").delete_timeline("erin")
        run("restore b --name first --table chats --undelete", "production")
        assert values(production, "erin") == [b"secret"]
        run("backup b --name second", "production")
    for name in ("first", "second"):
        owners, said = restored(f"b --name {name}")
        assert owners == ["bob", "erin"] and "drill" not in said


@pytest.mark.parametrize("has_records", [False, True])
def test_a_drill_with_backups_in_productions_folder_binds_nothing_before_productions_next_backup(
    has_records: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def signs_of_life() -> list[erasure_files.RecordFile]:
        files = erasure_files.record_files(Target.of("b")).get(tag, [])
        return [file for file in files if file.written_us > restored_us]

    def look(target: Target, cluster_id: str) -> bool:
        looks[cluster_tag(cluster_id)] += 1
        return erasure_files.seems_replaced(target, cluster_id)

    looks: Counter[str] = Counter()
    monkeypatch.setattr(erasure_folders, "seems_replaced", look)
    monkeypatch.setattr(erasure_keeper, "RETRY_S", 0.1)
    monkeypatch.setattr(erasure_keeper, "LOOK_AGAIN_S", 0.0)
    with filled("production") as production, opened("drill") as drill:
        if has_records:
            production.table("chats").append("gone", b"secret")
            production.erase_owner("gone")
        run("backup b --name first", "production")
        tag = cluster_tag(decode_manifest(Path("b/first", MANIFEST).read_bytes(), "first").cluster_id)
        run("restore b", "drill")
        run("backup b --name of-the-drill", "drill")
        # Not the present time: production may have answered the restore before that has returned.
        of_the_drill = decode_manifest(Path("b/of-the-drill", MANIFEST).read_bytes(), "of-the-drill").cluster_id
        restored_us = erasure_files.read_origins(Target.of("b"), cluster_tag(of_the_drill))[0].restored_us
        drill.erase_owner("erin")
        until(signs_of_life)
        before = looks[tag]
        until(lambda: looks[tag] >= before + 2)  # the first of these has ended
        assert len(signs_of_life()) == 1
        assert "choose one with --name" in restored("b", status=1)[1], "the drill's backup is the latest"
        assert restored("b --name first")[0] == ["bob", "erin"]


def test_a_drill_with_backups_beside_those_of_a_stopped_production_costs_no_owner_for_good() -> None:
    """Nothing tells this drill from a successor. So a restore names whom it keeps out, and can bring them back."""
    with filled("production"):
        run("backup b --name first", "production")
    with opened("drill") as drill:
        run("restore b", "drill")
        run("backup b --name of-the-drill", "drill")
        drill.erase_owner("erin")
    owners, said = restored("b --name first")
    assert owners == ["bob"] and "'erin'" in said
    assert restored("b --name first --include-erased")[0] == ["bob", "erin"]


def test_a_successor_whose_predecessor_ran_on_for_a_while_has_its_erased_owners_named() -> None:
    with filled("old"), opened("new") as new:
        run("backup b --name first", "old")
        run("restore b", "new")
        run("backup b --name last", "old")
        run("backup b --name of-the-new", "new")
        new.erase_owner("erin")
    said = restored("b --name first")[1]
    assert "If it was no drill" in said and "'erin'" in said


def test_an_erasure_in_a_copy_of_the_data_folder_does_not_bind_the_original() -> None:
    with filled("production"):
        run("backup b", "production")
    shutil.copytree("production", "copy")
    assert "another copy of this cluster" in run("erase erin --yes --no-purge --backups b", "copy")
    assert restored("b")[0] == ["bob", "erin"]


def test_a_successor_binds_its_predecessors_backups_and_prunes_them_after_a_week() -> None:
    def backups() -> list[str]:
        return sorted(path.parent.name for path in Path("b").glob(f"*/{MANIFEST}"))

    for folder in ("unrelated", "lost"):
        with filled(folder):
            run(f"backup b --name {folder}", folder)
    make_older("b/unrelated", 30)
    make_older("b/lost", 6)
    with opened("new") as new:
        run("restore b --name lost", "new")
        run("backup b --name 1 --keep 2", "new")
        new.erase_owner("erin")
        assert restored("b --name lost")[0] == ["bob"]
        assert restored("b --name unrelated")[0] == ["bob", "erin"]
        run("backup b --name 2 --keep 2", "new")
        assert backups() == ["1", "2", "lost", "unrelated"], "it may still run"
        make_older("b/lost", 2)
        run("backup b --name 3 --keep 4", "new")
        assert "lost" in backups(), "the successor has too few"
        run("backup b --name 4 --keep 2", "new")
        assert backups() == ["3", "4", "unrelated"]


def test_what_a_lost_cluster_has_erased_does_not_bind_its_successors_new_owner() -> None:
    with opened("lost") as lost:
        lost.table("chats").append("bob", b"hello")
        run("backup b", "lost")
        lost.table("chats").append("erin", b"secret")
        lost.erase_owner("erin")
    with opened("new") as new:
        run("restore b", "new")
        new.table("chats").append("erin", b"new account")
        run("backup b", "new")
    assert restored("b")[0] == ["bob", "erin"]


def test_a_backup_from_survivors_gets_the_records_from_the_router() -> None:
    with filled("a"):
        pass
    shutil.copytree("a/storage-0-0", "lagging")
    with opened("a") as store:
        store.erase_owner("erin")
    shutil.rmtree("a/storage-0-0")  # it becomes a survivor that has neither the deletion nor its record
    shutil.copytree("lagging", "a/storage-0-0")
    with opened("a") as store:
        assert values(store, "erin") == [b"secret"]
        run("backup b --from-survivors", "a")
    assert restored("b")[0] == ["bob"]
