"""The parts of a node write only into their own folders."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from clusters.storage_cluster import StorageCluster, topology
from support import virtual_time
from support.folders import contents
from timetier.cluster.base.support import own_folder
from timetier.cluster.base.support.own_folder import FolderLost, OwnFolder
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.folders.folder_identity import FolderLocked, is_in_use, open_identity
from timetier.cluster.model.blocks.block import checksum
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.nodes.cold.damage_record import DamageRecord
from timetier.cluster.nodes.cold.fence import EPOCH_FILE
from timetier.cluster.nodes.cold.file_store import FileStore
from timetier.cluster.nodes.cold.file_system import SystemFiles, replace_file
from timetier.cluster.nodes.cold.own_files import OwnFiles
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange
from timetier.cluster.nodes.storage.service import StorageService


def engine_in(folder: Path, *keys: bytes) -> RocksEngine:
    engine = RocksEngine(folder, create=True, cache_mb=1, write_buffer_mb=1)
    engine.put_all(keys, keys)
    engine.commit()
    return engine


def swap(folder: Path, other: Path) -> Path:
    aside = folder.rename(folder.with_name("aside"))
    other.rename(folder)
    return aside


def test_a_folder_that_is_swapped_after_the_check_gets_nothing(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    own = OwnFolder(tmp_path / "own").open(create=True)
    with pytest.raises(FileNotFoundError, match=f"{own.path}/missing"), own.entered() as anchor:
        aside = swap(own.path, tmp_path / "other")
        own.close()
        (anchor / "file").touch()
        (anchor / "missing").read_bytes()
    assert (aside / "file").exists() and not contents(own.path)


def test_without_anchors_the_check_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DESCRIPTORS", "_VOLUMES"):
        monkeypatch.setattr(own_folder, name, tmp_path / "none")
    with closing(open_identity(tmp_path / "node", "c", "storage-0-0", may_format=True)) as identity:
        engine_in(identity.folder / "engine", b"a").close()
        swap(identity.folder, shutil.copytree(identity.folder, tmp_path / "copy"))
        with pytest.raises(FolderLost):
            identity.begin_boot()


def test_rocksdb_flushes_compacts_and_closes_in_its_own_folder(tmp_path: Path) -> None:
    engine_in(tmp_path / "other", b"theirs").close()
    before = contents(tmp_path / "other")
    with closing(engine_in(tmp_path / "engine", b"a")) as engine:
        assert engine.is_in_place()
        aside = swap(engine.folder, tmp_path / "other")
        assert not engine.is_in_place()
        engine.space.compact(KeyRange(b"", END))
        engine.loader.seek_many([b"a"])
        engine.put(b"b", b"b")
    assert contents(engine.folder) == before
    with closing(engine_in(aside)) as engine:
        assert engine.get_many([b"a", b"b"]) == [b"a", b"b"]
    assert not any(b"/proc/" in path.read_bytes() for path in aside.glob("OPTIONS-*"))
    (aside / "CURRENT").write_text("MANIFEST-999999\n")
    with pytest.raises(Corrupt, match=f"{aside}/MANIFEST"):
        engine_in(aside)


def test_a_database_that_outlives_its_engine_keeps_its_folder_and_its_lock(tmp_path: Path) -> None:
    engine = engine_in(tmp_path / "engine", b"a", b"b")
    anchor, scan = engine._own.anchor, engine.scan(b"", END)
    next(scan)
    engine.close()
    with closing(engine_in(tmp_path / "other")):
        assert anchor.samefile(engine.folder)
    with pytest.raises(EngineFailed, match="lock"):
        engine_in(engine.folder)
    del scan
    engine_in(engine.folder).close()
    assert os.path.realpath(anchor) != str(engine.folder)


@pytest.mark.medium
def test_no_write_is_acknowledged_into_removed_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unwatched(self: StorageService) -> float:
        return 1.0

    async def run() -> None:
        async with StorageCluster(tmp_path) as cluster:
            for name in cluster.storage:
                shutil.rmtree(tmp_path / name / "engine")
            with pytest.raises(AssertionError, match=r"OutcomeUnknown.*was removed"):
                await cluster.put(0, timeline_key(b"t", b"a", topology().buckets), bytes(16), [(item_key(1), b"x")])

    monkeypatch.setattr(StorageService, "_monitor", unwatched)
    virtual_time.run(run())


def test_an_identity_stays_locked_without_its_lock_file_and_overwrites_no_other(tmp_path: Path) -> None:
    open_identity(tmp_path / "other", "theirs", "storage-0-0", may_format=True).close()
    with closing(open_identity(tmp_path / "node", "c", "storage-0-0", may_format=True)) as identity:
        (identity.folder / "LOCK").unlink()
        assert is_in_use(identity.folder)
        with pytest.raises(FolderLocked):
            open_identity(identity.folder, "c", "storage-0-0", may_format=False)
        shutil.copytree(tmp_path / "other", identity.folder, dirs_exist_ok=True)
        with pytest.raises(FolderLost):
            identity.begin_boot()
    assert contents(identity.folder) == contents(tmp_path / "other")


@pytest.mark.parametrize("work", ["remove", "restore", "finish"])
@pytest.mark.parametrize("swapped", ["node", "disk"])
def test_a_cold_node_changes_no_files_but_its_own(tmp_path: Path, swapped: str, work: str) -> None:
    with closing(open_identity(tmp_path / "node", "c", "cold-0-0", may_format=True)) as identity:
        files = OwnFiles(SystemFiles(), identity)
        (tmp_path / "mount").mkdir()
        places = [tmp_path / "mount"] if swapped == "disk" else None
        store, other = FileStore(identity.folder, 1, disk_dirs=places, files=files), FileStore(tmp_path / "other", 1)
        for one in (store, other):
            one.open().write_piece("whole", 0, 0, b"ab", last=True, crc=checksum(b"ab"))
            one.write_piece("half", 0, 0, b"a", last=False, crc=0)
        folder = store.disk(0).folder if places else store.folder
        swap(folder, other.disk(0).folder if places else shutil.copytree(folder, tmp_path / "copy"))
        before = contents(folder)
        with pytest.raises(Unavailable, match="another disk" if places else "replaced.*restart cold-0-0"):
            {
                "remove": lambda: store.remove("whole"),
                "restore": lambda: store.restore("whole", 0, b"x"),
                "finish": lambda: store.write_piece("half", 0, 1, b"b", last=True, crc=checksum(b"ab")),
            }[work]()
        assert contents(folder) == before
        if places:
            shutil.rmtree(folder)
            store.end_rebuild(store.replace_disk(0, erase=False))
            assert store.write_piece("new", 0, 0, b"ab", last=True, crc=checksum(b"ab"))[0] == 2
        else:
            with pytest.raises(FolderLost):
                replace_file(files, folder / EPOCH_FILE, b"1")


def test_a_node_of_an_object_store_records_damage_only_in_its_own_folder(tmp_path: Path) -> None:
    (tmp_path / "node").mkdir()
    record = DamageRecord("cold-0-0", tmp_path / "node")
    (tmp_path / "node").rmdir()
    record.note({("file", 0): "checksum"})
    assert not contents(tmp_path)
