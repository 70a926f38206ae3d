"""Commands that could look successful where nothing happened. They run against a local store."""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from random import Random

import pytest
import timetier
from support.local_stores import local_in_this_process
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.local_store.router import LocalRouter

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
    monkeypatch.setattr("timetier.actors.runtime.store_choice.is_connected", lambda: False)
    monkeypatch.setattr("timetier.jobs.commands.common.is_connected", lambda: False)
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
    (tmp_path / "b/failed/items-00001.arrow").touch()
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
        assert "nothing was deleted" in run(f"delete --table t {what} --must-exist", 1)
        assert store.table("t").timeline(what.split()[0]).version == before
        assert "nothing was deleted" in run(f"delete --table t {what}")
    for what, said in {"6": "1 item", "--keep-last 3": "2 items", "--all": "3 items"}.items():
        assert f"deleted {said} version" in run(f"delete --table t alice {what} --must-exist")
    store.table("t").put_many([("alice", at, b"x") for at in (1, 2, "2098-01-15", "2099-01-15")])
    assert "deleted 1 item version" in run("delete --table t alice --keep-last 1 --must-exist")
    assert "nothing was deleted" in run("delete --table t alice --keep-last 1 --must-exist", 1)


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


def files_with(folder: Path, *parts: bytes) -> list[str]:
    paths = [path for path in folder.rglob("*") if path.suffix in (".sst", ".log", ".arrow")]
    return [path.name for path in paths if any(part in path.read_bytes() for part in parts)]


@pytest.mark.medium
@pytest.mark.parametrize("is_dropped", [False, True])
def test_an_erasure_takes_the_ids_too_whatever_has_become_of_the_table(
    store: timetier.LocalStore, run: Run, is_dropped: bool
) -> None:
    table, ids = store.table("t"), [Random(seed).randbytes(24) for seed in range(5)]
    table.put("alice", 1, b"in the archive of the log", id=ids[0])
    for number in range(0 if is_dropped else 520):
        table.put("alice", 2, b"%d" % number)
    table.put("alice", 3, bytes(2 << 20), id=ids[1])
    table.put("alice", 4, b"bounds a deleted span", id=ids[2], idempotency_key="key")
    table.put_many([("alice", 5, b"x"), ("alice", 6, b"x")])
    table.delete_range("alice", keep_last=2)
    table.delete("alice", 7, id=ids[3])
    table.put("alice", 8, b"plain", id=ids[4])
    run("backup b --name one")
    if is_dropped:
        store.drop_table("t")
    assert all(files_with(store.folder, one) for one in ids)
    for _ in range(2):  # the second run finds a table without any row
        said = run("erase alice --yes --backups b")
        assert "no file of the cluster has" in said and said.endswith("may still have them: one")
        assert not files_with(store.folder, *ids)


@pytest.mark.medium
def test_an_erasure_clears_only_backups_that_it_has_read(store: timetier.LocalStore, run: Run, tmp_path: Path) -> None:
    def erase(place: str, status: int = 0) -> str:
        said = run(f"erase alice --yes --no-purge --backups {place}", status)
        assert not (status and "has this owner" in said)
        return said

    store.table("t").put("bob", "2024-01-15", b"x")
    run("backup all/b --name before")
    store.table("t").put("alice", "2024-01-15", b"x")
    run("sink --by-event-time --before 2025-01-01")
    run("backup all/b --name after")
    folder = tmp_path / "all/b"
    (tmp_path / "unmounted").mkdir()
    for place in ("misspelt", "unmounted"):
        assert "there is no backup" in erase(place, 1)
    known = f"backups in {folder} that may still have them: after"
    assert erase("all/b/after").endswith(f"them: after {known}") and erase("all").endswith(f"them: b/after {known}")
    (folder / "after").rename(folder / "renamed")
    assert erase("all/b").endswith("them: renamed")
    (folder / "renamed/timelines-00001.arrow").write_bytes(b"damaged")
    assert "is damaged" in erase("all/b", 1)
    (folder / "renamed/manifest.json").unlink()
    assert "backup renamed: it has no manifest" in erase("all/b", 1)
    shutil.rmtree(folder / "renamed")
    assert "may still have them: cold/" in erase("all/b")
    shutil.rmtree(folder / "cold")
    assert erase("all/b").endswith("has this owner (1 backup read)")
    (folder / "old.tar.gz").write_bytes(b"anything")
    assert "old.tar.gz is no part of a backup" in erase("all/b", 1)


@pytest.mark.medium
def test_an_erasure_names_an_owner_that_only_a_backup_has_or_that_is_written_meanwhile(
    store: timetier.LocalStore, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with timetier.local(tmp_path / "other") as other:
        other.table("t").put("alice", 1, b"x")
        assert run_command(commands, ["backup", "b", "--name", "theirs", "--data-dir", str(other.folder)]) == 0
    assert "may still have them: theirs" in run("erase alice --yes --backups b")
    store.table("t").put("alice", 1, b"x")
    monkeypatch.setattr("timetier.jobs.commands.erase._purge", lambda *_: store.table("new").put("alice", 1, b"x"))
    assert "written again, and has 1 item in table new" in run("erase alice --yes", 1)
    status = LocalRouter.status

    async def with_an_outdated_folder(router: LocalRouter) -> dict[str, object]:
        return await status(router) | {"outdated_folders": {"another machine": ["storage-0-1"]}}

    monkeypatch.setattr(LocalRouter, "status", wraps(status)(with_an_outdated_folder))
    store.close()
    with local_in_this_process(store.folder):
        assert "outdated folders of storage-0-1" in run("erase alice --yes --no-purge", 1)


@pytest.mark.medium
def test_an_erasure_reaches_a_table_that_is_no_longer_configured(
    store: timetier.LocalStore, run: Run, tmp_path: Path
) -> None:
    secret = Random(1).randbytes(40)
    store.table("gone").put("alice", "2024-01-15", secret)
    run("sink --by-event-time --before 2025-01-01")
    store.table("gone").put("alice", "2024-01-16", secret)
    store.close()
    (tmp_path / "config.yaml").write_text("{default_table: null, tables: {other: {}}}")
    with timetier.local(store.folder, config=tmp_path / "config.yaml"):
        assert "uncounted items in table gone no file of the cluster" in run("erase alice --yes")
    assert not files_with(store.folder, secret)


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
