"""What the storage engine takes for damage, and what it tries again."""

from __future__ import annotations

import contextlib
import os
import resource
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from fakes.small_disk import small_disk
from support.seeds import seeded
from timetier.cluster.errors import Corrupt, TimeTierError
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.nodes.replica.state.engine import EngineDamaged, EngineFailed
from timetier.cluster.nodes.storage.rocksdb.engine import VERSION_FILE, RocksEngine, indicates_damage, record_version

DAMAGE = [
    "Corruption: checksum mismatch",
    "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in /d/000015.sst offset 20368 size 160",
    "Corruption: Sst file size mismatch: /d/000015.sst. Expected 40889, actual size 0",
    "Corruption: CURRENT file does not end with newline",
    "Corruption: Corruption: IO error: No such file or directory: While open a file for random read: /d/000015.sst: "
    "No such file or directory  The file /d/MANIFEST-000005 may be corrupted.",
    "IO error: No such file or directory: While opening a file for sequentially reading: /d/MANIFEST-000005: No such "
    "file or directory",
]
PASSING = [
    "Invalid argument: Found options incompatible with filesystem: IO error: While open a file for random read: "
    "/d/CURRENT: Too many open files",
    "Too many open files (os error 24)",
    "No space left on device (os error 28)",
    "IO error: No space left on device: While appending to file: /d/000021.log: No space left on device",
    "Corruption: Can't access /000015.sst: IO error: While open a file for random read: /d/000015.sst: Too many open "
    "files",
    "IO error: lock hold by current process, acquire time 1 acquiring thread 2: /d/LOCK: No locks available",
    "IO error: No such file or directory: While opendir: /d: No such file or directory",
    "IO error: While pread offset 0 len 16: /d/000015.sst: Input/output error",
    "Operation timed out",
    "",
]


@pytest.mark.parametrize("text", DAMAGE)
def test_named_texts_are_damage(text: str) -> None:
    assert indicates_damage(text)


@pytest.mark.parametrize("text", PASSING)
def test_all_other_errors_may_pass(text: str) -> None:
    assert not indicates_damage(text)


def opened(folder: Path) -> RocksEngine:
    return RocksEngine(folder, create=False, cache_mb=8, write_buffer_mb=4)


def stored(folder: Path) -> Path:
    """A database with rows in files and in its log."""
    engine = RocksEngine(folder, create=True, cache_mb=8, write_buffer_mb=4)
    for number in range(500):
        engine.put(b"%06d" % number, seeded.randbytes(100))
        if number == 400:
            engine.commit()
            engine._db.flush()
    engine.close()
    return folder


def outcome_of(work: Callable[[], object]) -> str:
    """What comes of something that is done in a process of its own: a name of an error, "" if there is none."""
    reads, writes = os.pipe()
    child = os.fork()
    if not child:
        told = ""
        try:
            work()
        except BaseException as error:
            told = type(error).__name__
        os.write(writes, told.encode())
        os._exit(0)
    os.close(writes)
    with os.fdopen(reads, "rb") as answer:
        found = answer.read().decode()
    os.waitpid(child, 0)
    return found


@pytest.mark.medium
def test_no_shortage_of_open_files_is_ever_taken_for_damage(tmp_path: Path) -> None:
    """Wherever it strikes in the midst of opening, and whatever RocksDB and rocksdict make of it."""
    folder = stored(tmp_path / "engine")

    def open_with(files: int) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
        opened(folder)

    outcomes = []
    for files in range(200):
        outcomes.append(outcome_of(lambda files=files: open_with(files)))  # type: ignore[misc]
        if not outcomes[-1]:
            break
    assert len(outcomes) > 8
    assert outcomes == ["EngineFailed"] * (len(outcomes) - 1) + [""]


@pytest.mark.long
def test_no_full_disk_is_ever_taken_for_damage(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 8 << 20) as disk:
        folder = stored(disk.folder / "engine")
        outcomes = set()
        for leave_bytes in range(0, 200_000, 10_000):
            disk.fill(leave_bytes)
            outcomes.add(outcome_of(lambda: opened(folder)))
            disk.make_room()
        print(disk.mounted, outcomes)
        assert outcomes <= {"EngineFailed", ""}
        engine = opened(folder)
        assert len(list(engine.scan(b"0", b"1"))) == 500
        engine.close()


def test_a_missing_file_is_damage_and_so_is_a_missing_current_beside_files(tmp_path: Path) -> None:
    folder = stored(tmp_path / "engine")
    for name in ("CURRENT", "MANIFEST-*", "*.sst"):
        shutil.copytree(folder, tmp_path / "copy")
        for path in (tmp_path / "copy").glob(name):
            path.unlink()
        with pytest.raises(Corrupt):
            opened(tmp_path / "copy")
        shutil.rmtree(tmp_path / "copy")


def with_damaged_block(folder: Path) -> RocksEngine:
    """An engine with 5,000 rows in one file, in the midst of which a bit has changed."""
    engine = RocksEngine(folder, create=True, cache_mb=8, write_buffer_mb=4)
    for number in range(5_000):
        engine.put(b"%06d" % number, seeded.randbytes(100))
    engine.commit()
    engine._db.flush()
    engine.close()
    (table,) = folder.glob("*.sst")
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 1
    table.write_bytes(content)
    return opened(folder)


@pytest.mark.long
def test_a_block_that_is_found_damaged_while_files_are_merged_is_damage_too(tmp_path: Path) -> None:
    """RocksDB then refuses all writes, again after each restart, though nobody reads the block."""
    engine = with_damaged_block(tmp_path / "engine")
    deadline = time.monotonic() + 60
    with pytest.raises(EngineDamaged, match="failed to write") as caught:
        while time.monotonic() < deadline:
            engine.put(b"000001", b"x")
            engine.commit()
            with contextlib.suppress(Exception):  # it fails as the next write will
                engine._db.flush()
    assert caught.value.rows is not None
    engine.abandon()
    engine = opened(tmp_path / "engine")
    with pytest.raises(EngineDamaged):
        list(engine.scan(*caught.value.rows))
    engine.abandon()


def test_an_error_of_a_damaged_row_says_where_to_look_again(tmp_path: Path) -> None:
    engine = with_damaged_block(tmp_path / "engine")
    names = [b"%06d" % number for number in range(5_000)]
    reads: list[Callable[[], object]] = [
        lambda: [engine.get(name) for name in names],
        lambda: engine.get_many(names),
        lambda: list(engine.scan(names[0], names[-1])),
        lambda: list(engine.scan(names[0], names[-1], reverse=True)),
    ]
    for read in reads:
        with pytest.raises(EngineDamaged) as caught:
            read()
        assert caught.value.rows is not None
        with pytest.raises(EngineDamaged):
            for reverse in (False, True):
                list(engine.scan(*caught.value.rows, reverse=reverse))
    engine.close()


def test_an_older_engine_is_refused_by_name_and_touches_nothing(tmp_path: Path) -> None:
    folder = stored(tmp_path / "engine")
    record_version(folder, "0.3.100")
    before = {path.name: path.stat().st_mtime_ns for path in folder.iterdir()}
    with pytest.raises(Refused, match=r"written by rocksdict 0\.3\.100.*install rocksdict 0\.3\.100") as caught:
        opened(folder)
    assert isinstance(caught.value, TimeTierError)
    assert not isinstance(caught.value, Corrupt | EngineFailed)
    assert {path.name: path.stat().st_mtime_ns for path in folder.iterdir()} == before
    (folder / VERSION_FILE).unlink()  # as an earlier release left it
    opened(folder).close()
    noted = (folder / VERSION_FILE).read_text()
    record_version(folder, "0.3.100")
    record_version(folder, "0.4.1")
    assert noted.startswith("0.")
    with pytest.raises(Refused):
        record_version(folder, "0.3.100")
