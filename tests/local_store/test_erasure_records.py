"""An erasure outlasts its cluster: the record reaches the folders of backups, and binds only whom it should."""

from __future__ import annotations

import io
import json
import logging
import os
import shutil
import threading
import time
from pathlib import Path

import pytest
import timetier
from servers.object_store import SECRET, object_store
from support.commands_in_this_process import opened, run, terminal, values  # noqa: F401  (a fixture)
from timetier.cluster.operations.backup.archive import erasure_files, erasure_folders
from timetier.cluster.operations.backup.archive.format import MANIFEST
from timetier.cluster.operations.router import erasure_keeper
from timetier.cluster.operations.router.erasure_keeper import ErasureKeeper

pytestmark = pytest.mark.medium

LACKS = "has not got the record"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def filled(folder: str) -> timetier.LocalStore:
    store = opened(folder)
    store.table("chats").append_many([("erin", b"secret"), ("bob", b"hello")])
    return store


def restored(line: str, status: int = 0) -> tuple[list[str], str]:
    """The owners that have items after a restore into a new store, and what the command has said."""
    with opened("restored") as store:
        said = run(f"restore {line} {'' if '--table' in line else '--drill'}", "restored", status=status)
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


def test_a_whole_restore_has_to_be_told_what_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    with filled("production"), opened("new") as new:
        run("backup b", "production")
        assert "pass --replace or --drill" in run("restore b", "new", status=2)
        for options in ("--replace --drill", "--drill --table chats"):
            assert "pass one of" in run(f"restore b {options}", "new", status=2)
        assert values(new, "bob") == [] and not list(Path("b").glob("*/lease.restore.*"))
        monkeypatch.setattr("sys.stdin", Terminal("\ndrill\n"))
        assert "what is this restore?" in run("restore b", "new")
        assert "as a drill" in run("backup b", "new", status=1)
        assert "as a drill" in run("backup b --from-survivors", "new", status=1)
        run("backup its-own", "new")


def test_a_take_over_names_the_erasures_of_both_sides_and_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    with filled("production") as production, opened("drill") as drill:
        run("backup b", "production")
        run("restore b --drill", "drill")
        production.erase_owner("erin")
        drill.erase_owner("bob")
        said = run("backup b --take-over", "drill", status=2)
        assert "will bring back: 'bob'" in said and "have erased: 'erin'" in said and "requires --yes" in said
        monkeypatch.setattr("sys.stdin", Terminal("n\ny\n"))
        assert "take over?" in run("backup b --take-over", "drill", status=130)
        assert values(drill, "erin") == [b"secret"] and restored("b")[0] == ["bob"]
        run("backup b --take-over", "drill")
        assert values(drill, "erin") == [] and restored("b")[0] == []
        assert "has replaced this one" in run("backup b", "production", status=1)


def test_the_command_searches_all_known_folders_and_erases_an_owner_that_only_they_have() -> None:
    with opened("lost") as lost:
        lost.table("chats").append("bob", b"hello")
        run("backup b --name older", "lost")
        for table in ("chats", "notes"):
            lost.table(table).append("erin", b"secret")
        run("backup b --name newer", "lost")
    with opened("new"):
        run("restore b --name older --replace", "new")
        run("backup moved", "new")
        assert "Check the name" in run("erase erni --yes", "new", status=1)
        assert "no table 'nots'" in run("erase erin --table nots --yes", "new", status=1)
        assert "may still have them: newer" in run("erase erin --table notes --yes", "new")
        assert restored("b --name newer")[0] == ["bob", "erin"]
        shutil.rmtree("moved")
        assert "not checked in" in run("erase erni --yes", "new", status=1)
        assert "not checked in" in run("erase erin --yes", "new")
    assert restored("b --name newer")[0] == ["bob"]


def test_an_erasure_in_a_copy_of_the_data_folder_does_not_bind_the_original() -> None:
    with filled("production"):
        run("backup b --name first", "production")
    shutil.copytree("production", "copy")
    assert "another copy of this cluster" in run("erase erin --yes --no-purge --backups b", "copy")
    assert restored("b")[0] == ["bob", "erin"]
    run("backup b --take-over --yes", "copy")
    assert restored("b --name first")[0] == ["bob"]


def test_an_erasure_does_not_bind_the_backups_of_an_unrelated_cluster() -> None:
    for folder in ("unrelated", "lost"):
        with filled(folder):
            run(f"backup b --name {folder}", folder)
    with opened("new") as new:
        run("restore b --name lost --replace", "new")
        new.erase_owner("erin")
        assert [restored(f"b --name {name}")[0] for name in ("lost", "unrelated")] == [["bob"], ["bob", "erin"]]
        run("backup b --name own --keep 1", "new")
    assert sorted(path.parent.name for path in Path("b").glob(f"*/{MANIFEST}")) == ["own", "unrelated"]


def test_what_a_lost_cluster_has_erased_does_not_bind_its_successors_new_owner() -> None:
    with opened("lost") as lost:
        lost.table("chats").append("bob", b"hello")
        run("backup b", "lost")
        lost.table("chats").append("erin", b"secret")
        lost.erase_owner("erin")
    with opened("new") as new:
        run("restore b --replace", "new")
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
