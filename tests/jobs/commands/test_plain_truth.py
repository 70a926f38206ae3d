"""Commands that could look successful where nothing happened. They run against a local store."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import timetier
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

Run = Callable[..., str]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[timetier.LocalStore]:
    with timetier.local(tmp_path / "data") as local:
        yield local


@pytest.fixture
def run(
    store: timetier.LocalStore, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Run:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("timetier.actors.runtime.local_stores.is_connected", lambda: False)
    monkeypatch.chdir(tmp_path)

    def command(line: str, status: int = 0) -> str:
        found = run_command(commands, [*line.split(), "--data-dir", str(store.folder)])
        out, errors = capsys.readouterr()
        assert found == status, out + errors
        return out if "--json" in line else " ".join((errors + out).split())

    return command


@pytest.mark.medium
def test_a_restore_of_nothing_fails_and_names_the_backup_that_has_the_items(
    store: timetier.LocalStore, run: Run, tmp_path: Path
) -> None:
    for table in ("moments", "sunk", "other"):
        store.table(table).put("alice", "2024-01-15", b"hello")
    store.table("other").put("bob", "2024-01-15", b"hello")
    assert "1 row left" in run("sink --table sunk --by-event-time --before 2025-01-01")
    run("backup b --name first")
    run("tables drop moments --yes")
    store.table("other").delete("bob", "2024-01-15")
    run("backup b --name second")
    run("backup b --name third")
    for choice in ("moments", "other --owner bob"):
        said = run(f"restore b --undelete --overwrite --table {choice}", 1)
        assert "backup third has no item" in said and "pass --name first" in said
    assert "restored 1 timeline" in run("restore b --undelete --table moments --name first")

    (tmp_path / "b/failed").mkdir()
    (tmp_path / "b/third/items-00001.arrow").unlink()
    listed = json.loads(run("backup --json --namespace timetier list b"))["backups"]
    assert [(one["name"], one["state"], one["tables"]) for one in listed] == [
        ("failed", "incomplete", []),
        ("first", "whole", ["moments", "other", "sunk"]),
        ("second", "whole", ["other", "sunk"]),
        ("third", "damaged", []),
    ]
    assert "items-00001.arrow of the backup is missing" in run("backup list b")
    assert "there is no backup" in run("backup list none", 1)


def test_a_small_backup_is_not_reported_as_empty(store: timetier.LocalStore, run: Run) -> None:
    store.table("t").put("alice", "2024-01-15", b"hello")
    assert re.search(r": [1-9][\d.]* k?B of the storage tier", run("backup b"))


def test_a_folder_named_list_still_gets_its_backup(run: Run, tmp_path: Path) -> None:
    (tmp_path / "list").mkdir()
    run("backup list --name one")
    assert (tmp_path / "list/one/manifest.json").exists()


@pytest.mark.medium
def test_a_deletion_says_each_time_what_was_there(store: timetier.LocalStore, run: Run) -> None:
    store.table("t").put_many([("alice", at, b"x") for at in range(1, 7)])
    for what in ("Alice --all", "Alice --all", "alice 9", "alice --before 1", "alice --keep-last 6"):
        before = store.table("t").timeline(what.split()[0]).version
        assert "nothing was deleted" in run(f"delete --table t {what} --must-exist --yes", 1)
        assert store.table("t").timeline(what.split()[0]).version == before
        assert "nothing was deleted" in run(f"delete --table t {what} --yes")
    for what, said in {"6": "1 item", "--keep-last 3": "2 items", "--all": "3 items"}.items():
        assert f"deleted {said} version" in run(f"delete --table t alice {what} --must-exist")


@pytest.mark.medium
def test_an_erasure_ends_with_where_the_data_are_gone_and_where_not(store: timetier.LocalStore, run: Run) -> None:
    secret = b"a secret of Alice's"
    store.table("without").put("bob", 1, b"x")
    run("backup b --name before")
    for table in ("notes", "posts"):
        store.table(table).put_many([("alice", "2024-01-15", secret), ("bob", "2024-01-15", b"stays")])
    run("sink --table posts --by-event-time --before 2025-01-01")
    run("backup b --name after")
    assert "requires --yes" in run("erase alice", 2)
    assert "nothing was erased" in run("erase Alice --yes", 1)
    assert "files keep them until" in run("erase alice --yes --no-purge")
    store.table("notes").put("alice", "2024-01-16", secret)
    said = run("erase alice --yes --backups b")
    assert "1 item in table notes, 0 items in table posts no file of the cluster has these items" in said
    assert said.endswith("that may still have them: after")
    assert [store.table(name).count(owner) for name in ("notes", "posts") for owner in ("alice", "bob")] == [0, 1, 0, 1]
    assert store.table("without").timeline("alice").version == 0, "her name is in no further table"
    assert not [path for path in store.folder.rglob("*") if path.is_file() and secret in path.read_bytes()]
    assert "sink --purge" not in run("explain posts alice")


@pytest.mark.medium
def test_a_short_retention_needs_no_second_option_and_the_sink_tells_of_expiry(
    store: timetier.LocalStore, run: Run
) -> None:
    store.table("t").put_many([("a", "2020-01-01", b"old"), ("a", time.time_ns() // 1_000, b"new")])
    assert "cold_after = 15 days (was 30 days), retention = 30 days" in run("tables set t --retention 30d --yes")
    assert "is not longer than cold_after" in run("tables set t --retention 9d --cold-after 9d", 1)
    assert "retention" in run("tables set t --retention soon", 1)
    assert "table t: items from before 20" in run("sink")
    assert store.table("t").count("a") == 1
