"""System calls as on macOS: the names that it lacks are taken away, and its own are added. This is not a real Mac."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import numpy as np
import pytest
from support.processors import usable_cpus
from timetier.cluster.base.support import system_calls
from timetier.cluster.base.support.durable_file import write_durably
from timetier.cluster.nodes.cold.file_system import SystemFiles
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.flush_watermark import FlushWatermark, read_watermark
from timetier.jobs.loading import key_memory

F_NOCACHE, F_FULLFSYNC = 48, 51
LACKING = ("fdatasync", "posix_fadvise", "POSIX_FADV_DONTNEED", "posix_fallocate", "waitid", "sched_getaffinity")


@pytest.fixture
def commands(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Play macOS; the list gets each command of `fcntl`."""
    given: list[int] = []
    for name in LACKING:
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.setattr(fcntl, "F_NOCACHE", F_NOCACHE, raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, command, argument=0: given.append(command))
    return given


def test_a_cold_file_is_flushed_to_the_medium_and_read_past_the_cache(tmp_path: Path, commands: list[int]) -> None:
    with SystemFiles().open(tmp_path / "file", create=True) as opened:
        opened.write(b"rows", 0)
        opened.sync()
        opened.forget()
        assert opened.read(4, 0) == b"rows"
    assert commands == [F_FULLFSYNC, F_NOCACHE]


def test_a_small_file_and_its_folder_are_flushed_to_the_medium(tmp_path: Path, commands: list[int]) -> None:
    write_durably(tmp_path / "file", b"state")
    assert commands == [F_FULLFSYNC, F_FULLFSYNC]


def test_the_log_of_rocksdb_is_flushed_to_the_medium(tmp_path: Path, commands: list[int]) -> None:
    engine = RocksEngine(tmp_path / "rocks", create=True, cache_mb=1, write_buffer_mb=1)
    try:
        engine.put(b"key", b"value")
        engine.commit()
        commands.clear()
        engine.sync()
        assert F_FULLFSYNC in commands
    finally:
        engine.close()


def test_the_watermark_is_flushed_to_the_medium(tmp_path: Path, commands: list[int]) -> None:
    watermark = FlushWatermark(tmp_path, clock=iter([0.0, 60.0, 60.0]).__next__)
    commands.clear()
    watermark.note(7)
    watermark.close()
    assert (commands, read_watermark(tmp_path)) == ([F_FULLFSYNC], 7)


@pytest.mark.parametrize(("number", "falls_back"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_only_a_file_system_without_full_flushes_gets_a_plain_one(
    commands: list[int], monkeypatch: pytest.MonkeyPatch, number: int, falls_back: bool
) -> None:
    def refuse(descriptor: int, command: int) -> None:
        raise OSError(number, os.strerror(number))

    flushed: list[int] = []
    monkeypatch.setattr(fcntl, "fcntl", refuse)
    monkeypatch.setattr(os, "fsync", flushed.append)
    if falls_back:
        system_calls.sync(5)
    else:
        with pytest.raises(OSError, match="Input/output"):
            system_calls.sync(5)
    assert flushed == [5] * falls_back


@pytest.mark.usefixtures("commands")
@pytest.mark.parametrize("size", [1, 1 << 20, (2 << 20) + 3])
def test_a_reserved_file_has_no_holes(tmp_path: Path, size: int) -> None:
    with (tmp_path / "file").open("wb") as file:
        system_calls.reserve(file.fileno(), size)
        os.fsync(file.fileno())
        assert os.fstat(file.fileno()).st_blocks * 512 >= size
    assert (tmp_path / "file").read_bytes() == bytes(size)


@pytest.mark.usefixtures("commands")
def test_a_large_load_maps_its_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_memory, "MAPPED_BYTES", 4096)
    zeros = key_memory._zeros((4096,), np.uint8)
    assert isinstance(zeros, np.memmap) and not zeros.any()


@pytest.mark.usefixtures("commands")
def test_the_processors_are_counted() -> None:
    assert usable_cpus() == os.cpu_count()
