"""The commands restore the right backup, notice a folder that has lost its backups, and keep erased owners out."""

from __future__ import annotations

import json
import shutil
from itertools import islice
from pathlib import Path
from typing import NoReturn

import pytest
import timetier
from support.commands_in_this_process import opened, run, terminal, values  # noqa: F401  (a fixture)
from timetier.cluster.operations.backup.restore import restore

pytestmark = pytest.mark.medium


def test_a_restore_asks_which_cluster_is_meant_unless_the_last_has_replaced_the_others() -> None:
    with opened("lost") as lost:
        lost.table("chats").append("alice", b"saved")
        run("backup b --name real", "lost")
    with opened("failed") as failed:
        failed.table("chats").append_many([("alice", b"probe")])  # the same owner, at the same version
        run("backup b --name probe", "failed")
        assert "backup probe in b is intact" in run("backup b --verify", "failed").replace(f"{Path.cwd()}/", "")
    with opened("new") as new:
        run("backup b --name empty", "new")
        for line in ("restore b --replace", "restore b --table chats", "backup b --verify"):
            said = run(line, "new", status=1)
            assert "2 clusters" in said and "backup real of" in said and "backup probe of" in said
        shutil.rmtree("b/probe")
        assert "using backup real of cluster" in run("restore b --replace", "new")
        new.table("chats").append("alice", b"later")
        run("backup b --name successor", "new")
    with opened("third") as third:
        assert "using backup successor" in run("restore b --replace", "third")
        assert values(third, "alice") == [b"later", b"saved"]
    assert "has replaced this one" in run("backup b --name returned", "lost", status=1)


def test_a_backup_that_lacks_the_writes_of_an_earlier_one_is_not_taken_in_silence() -> None:
    with opened("a") as store:
        store.table("chats").append("alice", b"first")
    shutil.copytree("a", "copy")
    with opened("a") as store:
        run("backup b --name old", "a")
        store.table("chats").append("alice", b"second")
        run("backup b --name full", "a")
    run("backup b --name stale", "copy")
    assert "lacks writes that the earlier backup full has" in run("backup b --verify", "nowhere")
    shutil.rmtree("b/stale")
    with opened("new"):
        run("restore b --name old --replace", "new")
        run("backup b", "new")
    assert "lacks writes that the earlier backup full has: it descends from another" in run(
        "backup b --verify", "nowhere"
    )


def test_a_folder_that_has_lost_its_backups_is_reported_until_they_are_back_or_given_up() -> None:
    lost = "has lost its earlier backups"
    with opened("a") as store:
        store.table("chats").append("alice", b"hello")
        assert lost not in run("backup mnt/b --keep 1", "a") + run("backup mnt/b --keep 1", "a")
        Path("mnt").rename("share")
        for _ in range(2):
            assert lost in run("backup mnt/b/ --keep 1", "a")
        Path("mnt").rename("local")
        Path("share").rename("mnt")
        assert lost not in run("backup mnt/b --keep 1", "a") + run("backup other", "a")
        shutil.rmtree("mnt")
        assert lost not in run("backup mnt/b --start-anew", "a") + run("backup mnt/b", "a")
    with opened("new"):
        run("restore mnt/b --replace", "new")
        shutil.rmtree("mnt")
        assert lost in run("backup mnt/b", "new")


def test_no_restore_of_a_table_brings_an_erased_owner_back_unasked() -> None:
    with opened("a") as store:
        store.table("chats").append_many([("erin", b"secret"), ("bob", b"hello")])
        run("backup b --name before", "a")
        run("erase erin --yes --no-purge", "a")
        store.table("chats").append("erin", b"new account")
        for options, status in {"--as copy": 0, "--undelete --overwrite": 0, "--owner erin --overwrite": 1}.items():
            said = run(f"restore b --table chats {options}", "a", status=status)
            assert "kept out 1 owner erased since the backup: 'erin'" in said
        assert (values(store, "erin"), values(store, "erin", "copy")) == ([b"new account"], [])
        assert values(store, "bob", "copy") == [b"hello"]

        run("backup b --name after", "a")
        assert json.loads(run("restore b --name after --table chats --as later --json", "a"))["erased"] == 0
        assert values(store, "erin", "later") == [b"new account"]
        said = run("restore b --name before --table chats --as wanted --include-erased", "a")
        assert "'erin'" in said and values(store, "erin", "wanted") == [b"secret"]
    with opened("other") as other:  # it has no record, but the later backup has
        assert "kept out 1 owner" in run("restore b --name before --table chats", "other")
        assert (values(other, "erin"), values(other, "bob")) == ([], [b"hello"])


def test_a_full_restore_erases_again_whom_a_later_backup_of_its_history_knows_as_erased(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def interrupted(*_: object) -> NoReturn:
        raise timetier.Unavailable("interrupted")

    for folder, erased in {"lost": "erin", "unrelated": "bob"}.items():
        with opened(folder) as store:
            store.table("chats").append_many([("erin", b"secret"), ("bob", b"hello")])
            with store.table("chats").consume("search"):
                run(f"backup b --name {folder}-before", folder)
            run(f"erase {erased} --yes --no-purge", folder)
            run(f"backup b --name {folder}-after", folder)
    with opened("new") as new:
        with monkeypatch.context() as patches:
            patches.setattr(restore, "write_role", interrupted)
            run("restore b --name lost-before --replace", "new", status=1)
        assert "erased again 1 owner erased since the backup: 'erin'" in run(
            "restore b --name lost-before --replace", "new"
        )
        assert (values(new, "erin"), values(new, "bob")) == ([], [b"hello"])
        with new.table("chats").consume("search", timeout_s=60) as consumer:
            given = {work.owner: [change.value for change in work.changes] for work in islice(consumer, 2)}
        assert given["bob"] == [b"hello"] and b"secret" not in given["erin"]
        new.table("chats").append("erin", b"new account")
        assert "is not empty" in run("restore b --name lost-before --replace", "new", status=1)
        assert values(new, "erin") == [b"new account"]
    with opened("whole") as whole:
        assert "'erin'" in run("restore b --name lost-before --include-erased --replace", "whole")
        assert values(whole, "erin") == [b"secret"]
