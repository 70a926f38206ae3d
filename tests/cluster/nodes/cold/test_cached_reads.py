"""Reads that never wait for a disk."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from timetier.cluster.base.support import cached_reads
from timetier.cluster.base.support.cached_reads import CachedReads

read_cached = CachedReads(16_384).read


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "file"
    path.write_bytes(bytes(range(256)) * 64)
    return path


def cached(file: Path, first: int, end: int) -> bytes | None:
    """What a read must return: some kernels and file systems have no reads without waiting, and return nothing."""
    return None if read_cached(file, 1, 0) is None else file.read_bytes()[first:end]


def test_what_the_page_cache_has_is_returned(file: Path) -> None:
    assert read_cached(file, 300, 5_000) == cached(file, 5_000, 5_300)
    assert read_cached(file, 16_384, 0) == cached(file, 0, 16_384)


def test_all_else_is_left_to_others(file: Path) -> None:
    link = file.with_name("link")
    link.symlink_to(file)
    for path, length, offset in [
        (file, 16_385, 0),
        (file, 100, 16_300),
        (file, 1, 20_000),
        (link, 1, 0),
        (file.parent, 1, 0),
        (file / "below", 1, 0),
        (file.with_name("missing"), 1, 0),
    ]:
        assert read_cached(path, length, offset) is None, path


def test_no_descriptor_stays_open(file: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
    for offset in range(100):
        read_cached(file, 1, 1_000 * offset)
    assert len(os.listdir("/proc/self/fd")) == before  # noqa: PTH208


def test_what_is_on_the_disk_only_is_not_waited_for(file: Path) -> None:
    descriptor = os.open(file, os.O_RDONLY)
    os.fsync(descriptor)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    os.close(descriptor)
    found = read_cached(file, 16_384, 0)  # a file system in memory has nothing on a disk
    assert found is None or found == file.read_bytes()
    file.read_bytes()
    assert read_cached(file, 16_384, 0) == cached(file, 0, 16_384)


def test_a_python_without_flags_for_reads_gives_the_same(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That of conda is one."""
    expected = cached(file, 5_000, 5_300)
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    assert read_cached(file, 300, 5_000) == expected
    assert read_cached(file, 100, 16_300) is None
    assert read_cached(file.parent, 1, 0) is None
    assert not read_cached(file, 0, 0)
    monkeypatch.setattr(cached_reads, "_preadv2", None)  # nor has the C library
    assert read_cached(file, 300, 5_000) is None


def test_another_system_has_no_such_reads(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cached_reads, "_syscall", None)
    assert read_cached(file, 1, 0) is None
