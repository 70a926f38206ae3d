"""A running local store leaves alone whatever takes the place of its folder."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest
import timetier
from programs.python_prompt import python_prompt
from support.folders import contents
from support.local_stores import host_of
from support.waiting import until
from timetier.cluster.api.connection.local_stores import find_local_store, is_local_folder

pytestmark = pytest.mark.medium

SMALL = {"buckets": 64}
IMPATIENT = {**SMALL, "client": {"timeout_s": 3}}


def values(folder: Path) -> list[bytes]:
    with timetier.local(folder) as store:
        return [item.value for item in store.table("t").iterate("a", oldest_first=True)]


def fill(folder: Path, value: bytes) -> None:
    with timetier.local(folder, config=SMALL) as store:
        store.table("t").append("a", value)


@pytest.mark.parametrize("how", ["moved in", "older copy", "content", "content of each part", "link"])
def test_a_folder_in_its_place_keeps_every_byte(tmp_path: Path, how: str) -> None:
    data, other = tmp_path / "data", tmp_path / "other"
    fill(other, b"kept")
    if how == "older copy":
        shutil.copytree(other, data)
    before = contents(other)
    with timetier.local(data, config=SMALL) as old:
        old.table("t").append("a", b"in its write buffer")
        data.rename(tmp_path / "aside")
        if how == "link":
            data.symlink_to(other)
        elif how.startswith("content"):
            (tmp_path / "aside").rename(data)
            for number, path in enumerate([*data.glob("*" if how == "content" else "*/*")]):
                path.rename(tmp_path / str(number))
            (data / "local-store.json").unlink(missing_ok=True)
            shutil.copytree(other, data, dirs_exist_ok=True)
        else:
            other.rename(data)
        until(lambda: "replaced" in old.status()["nodes"]["storage-0-0"]["reason"], "it says so")
        # With all its files swapped, sockets and locks too, the folder looks like that of a closed store.
        with pytest.raises(timetier.Unavailable, match="has ended" if how == "content" else "replaced"):
            old.run(old._twin.router_call("set_table", "t", {"keep_last": 1}, False))
    assert contents(data) == before
    assert values(data) == [b"kept"]


def test_a_cell_that_runs_again_gets_a_store_of_its_own(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with contextlib.closing(timetier.local(data, config=IMPATIENT)) as old:
        table = old.table("t")
        data.rename(tmp_path / "aside")
        shutil.rmtree(tmp_path / "aside", ignore_errors=True)
        with timetier.local(data, config=SMALL) as new:
            new.table("t").append("a", b"1")
            with pytest.raises(timetier.TimeTierError, match="was removed, replaced or unmounted"):
                table.append("a", b"into the void")
            old.close()
            assert find_local_store(data) is not None
            new.table("t").append("a", b"2")
    assert values(data) == [b"1", b"2"]


def test_a_temporary_store_removes_only_its_own_folder(tmp_path: Path) -> None:
    with timetier.local(config=SMALL) as store:
        aside = store.folder.rename(store.folder.with_suffix(".aside"))
        (store.folder / "precious").mkdir(parents=True)
    shutil.rmtree(aside)
    shutil.move(store.folder, tmp_path / "found")
    assert (tmp_path / "found" / "precious").exists()


def test_deleting_lock_files_changes_nothing(tmp_path: Path) -> None:
    with timetier.local(tmp_path, config=SMALL) as store:
        host = host_of(tmp_path)
        for path in [*tmp_path.rglob("LOCK"), *tmp_path.glob("local-store.[los]*")]:
            path.unlink()
        assert is_local_folder(tmp_path)
        with python_prompt(FOLDER=tmp_path) as other:
            assert "another configuration" in other(f"timetier.local(os.environ['FOLDER'], config={IMPATIENT})")
            assert other("timetier.local(os.environ['FOLDER']).status()['nodes']['storage-0-0']['pid']") == host
        store.table("t").append("a", b"1")
    assert values(tmp_path) == [b"1"]
