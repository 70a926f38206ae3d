"""Files, folders and identities that are changed durably, on disks that refuse in between."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from timetier.cluster.base.support.durable_file import FORMER_SUFFIX, make_folder_durably, write_durably
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.folders.folder_identity import open_identity
from timetier.cluster.model.blocks.block import checksum
from timetier.cluster.nodes.cold.fence import EpochFence
from timetier.cluster.nodes.cold.file_store import FileStore
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.operations.router.state.router_state import RouterState

NAMESPACE = "n"


@contextmanager
def folders_that_can_t_be_synced(monkeypatch: pytest.MonkeyPatch, *, times: int = 1_000) -> Iterator[list[Path]]:
    """An fsync of a folder fails, so many times; which ones did."""
    fsync, failed = os.fsync, list[Path]()

    def failing(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode) and len(failed) < times:
            failed.append(Path(f"/proc/self/fd/{descriptor}").readlink())
            raise OSError(errno.EIO, "Input/output error")
        fsync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", failing)
        yield failed


def test_a_file_whose_new_name_could_not_be_made_durable_is_the_old_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "state"
    with folders_that_can_t_be_synced(monkeypatch), pytest.raises(OSError):
        write_durably(path, b"first")
    assert list(tmp_path.iterdir()) == []
    write_durably(path, b"old")
    with folders_that_can_t_be_synced(monkeypatch), pytest.raises(OSError):
        write_durably(path, b"new")
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


def test_what_a_crash_has_left_beside_a_file_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "state"
    write_durably(path, b"old")
    (tmp_path / f"state{FORMER_SUFFIX}").write_bytes(b"older")
    write_durably(path, b"new")
    assert path.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [path]


def test_a_file_system_without_links_goes_back_to_the_old_file_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(source: Path, target: Path) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refused)
    path = tmp_path / "state"
    write_durably(path, b"old")
    with folders_that_can_t_be_synced(monkeypatch), pytest.raises(OSError):
        write_durably(path, b"new")
    assert path.read_bytes() == b"old"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    write_durably(path, b"new")
    assert path.read_bytes() == b"new"


def test_a_folder_is_not_taken_for_durable_when_it_is_made_once_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for failures in (1, 2):
        with folders_that_can_t_be_synced(monkeypatch, times=failures) as failed:
            while not (tmp_path / "a" / "b" / "c").exists():
                with suppress(OSError):
                    make_folder_durably(tmp_path / "a" / "b" / "c")
        assert failed == [tmp_path] * failures, "each step was tried until it was durable"
        for folder in ("a/b/c", "a/b", "a"):
            (tmp_path / folder).rmdir()


CHANGES: dict[str, Callable[[RouterState], object]] = {
    "lift epoch": lambda state: state.lift_epoch(100),
    "may format": lambda state: state.nodes.may_format("storage-0-1"),
    "restoring": lambda state: state.set_restoring("one", "beginning"),
    "cache nodes": lambda state: state.scaling.publish_cache_nodes(2),
    "run": lambda state: state.sink.report_run({"run": "r", "state": "running"}),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_the_router_goes_by_what_its_next_start_finds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[RouterState], object]
) -> None:
    state = RouterState.open(tmp_path, NAMESPACE, None)
    with folders_that_can_t_be_synced(monkeypatch), pytest.raises(Unavailable):
        change(state)
    again = RouterState.open(tmp_path, NAMESPACE, None)
    assert again.topology() == state.topology()
    assert (again.nodes.folders, again.sink.runs) == (state.nodes.folders, state.sink.runs)
    change(state)
    again = RouterState.open(tmp_path, NAMESPACE, None)
    assert again.topology() == state.topology()


def test_an_identity_is_what_its_folder_says_also_after_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    identity = open_identity(tmp_path, "c1", "storage-0-1", may_format=True)
    identity.begin_boot()
    before = {name: value for name, value in vars(identity).items() if not name.startswith("_")}
    with folders_that_can_t_be_synced(monkeypatch):
        for _ in range(50):  # as a node tries again and again while its disk is full
            for change in (identity.begin_boot, identity.mark_formatted, identity.lose_data):
                with pytest.raises(OSError):
                    change()
            with pytest.raises(OSError):
                identity.begin_incarnation(7)
    assert {name: value for name, value in vars(identity).items() if not name.startswith("_")} == before
    identity.mark_formatted()
    last = identity.boot_number
    identity.close()
    again = open_identity(tmp_path, "c1", "storage-0-1", may_format=False)
    assert (again.boot, again.formatted, again.past[-1]) == (identity.boot + 1, True, last)
    again.close()


def test_an_epoch_that_could_not_be_written_down_is_written_by_the_next_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fence = EpochFence(SystemFiles(), tmp_path)
    with fence.admitted(3):
        pass
    with folders_that_can_t_be_synced(monkeypatch), pytest.raises(Unavailable), fence.admitted(4):
        raise AssertionError("it was not admitted")
    assert EpochFence(SystemFiles(), tmp_path).epoch == fence.epoch == 3
    with fence.admitted(4):
        assert EpochFence(SystemFiles(), tmp_path).epoch == 4


def put(store: FileStore, file: str) -> None:
    store.write_piece(file, 0, 0, b"four", last=True, crc=checksum(b"four"))


def test_a_disk_that_could_not_be_replaced_keeps_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What was refused must not be done by the next start."""
    store = FileStore(tmp_path, 2).open()
    put(store, "a")
    with folders_that_can_t_be_synced(monkeypatch), pytest.raises(Unavailable):
        store.replace_disk(store.find("a").disk, erase=True)
    assert FileStore(tmp_path, 2).open().find("a").size == 4


def test_a_cold_file_that_could_not_get_its_name_is_not_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Busy(SystemFiles):
        """Of a process with too many open files: the disk itself is well."""

        def sync_folder(self, folder: Path) -> None:
            if is_busy:
                raise OSError(errno.EMFILE, "Too many open files")
            super().sync_folder(folder)

    is_busy = False
    store = FileStore(tmp_path, 1, files=Busy()).open()
    is_busy = True
    with pytest.raises(Unavailable, match="Too many open files"):
        put(store, "a")
    is_busy = False
    assert store.list_files()[0] == []
    assert not (tmp_path / "disk-0" / "a").exists(), "nobody would ever remove it"
    put(store, "a")
    assert store.find("a").size == 4
