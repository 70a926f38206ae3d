"""The stamp of a folder stays with it, and no copy has it."""

from __future__ import annotations

import os
import shutil
import time
from pathlib import Path

import pytest
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.folders import folder_stamp as module
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.infra.folders.folder_stamp import LOCK_FILE, ORIGIN_FILE, STAMP_FILE, folder_stamp


def start(folder: Path) -> str:
    open_identity(folder, "cluster", "storage-0-0", may_format=True).close()
    return folder_stamp(folder)


@pytest.mark.parametrize("knows_births", [True, False])
def test_only_the_original_has_its_stamp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, knows_births: bool) -> None:
    if not knows_births:
        monkeypatch.setattr(module, "birth_ns", lambda path: 0)
    folder, copy = tmp_path / "a", tmp_path / "copy"
    stamp = start(folder)
    (tmp_path / "link").symlink_to(folder)
    assert start(folder) == start(tmp_path / "link") == stamp
    assert start(shutil.copytree(folder, tmp_path / "linked", copy_function=os.link)) != stamp  # as in a snapshot
    time.sleep(0.02)  # the clock of file systems is coarse
    shutil.copytree(folder, copy)
    shutil.rmtree(folder)
    shutil.rmtree(tmp_path / "linked")
    assert start(shutil.copytree(copy, folder)) != stamp  # at the same path, and perhaps in the same inode


def test_a_change_of_permissions_keeps_it_where_births_are_known(tmp_path: Path) -> None:
    """Kubernetes changes those of a volume at each mount."""
    stamp = start(tmp_path)
    if not module.birth_ns(tmp_path):
        pytest.skip("this file system does not tell when a file was created")
    time.sleep(0.02)
    for path in tmp_path.iterdir():
        path.chmod(0o660)
    assert folder_stamp(tmp_path) == stamp


def test_a_folder_that_is_gone_has_none(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="can't inspect"):
        folder_stamp(tmp_path / "gone")


def test_it_outlasts_an_upgrade_and_then_the_lock_file(tmp_path: Path) -> None:
    start(tmp_path)
    for name in (STAMP_FILE, ORIGIN_FILE):  # earlier releases have neither
        (tmp_path / name).unlink()
    stamp = folder_stamp(tmp_path)
    assert start(tmp_path) == stamp
    (tmp_path / LOCK_FILE).unlink()
    assert folder_stamp(tmp_path) == start(tmp_path) == stamp
