"""Memory that is in use moves into huge pages; other memory is left alone, and so is a system that wants none."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import mmap
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import virtual_time
from timetier.cluster.support import huge_pages
from timetier.cluster.support.huge_pages import (
    CHECK_S,
    GROWTH_MB,
    HUGE_BYTES,
    are_allowed,
    collapse,
    keep_in_huge_pages,
)
from timetier.cluster.support.task_runner import TaskRunner

PIECES = 4


class Library:
    """The C library, which records the pieces that are to be collapsed. `error`: fails each such call with it."""

    def __init__(self) -> None:
        self.real = ctypes.CDLL(None, use_errno=True)
        self.mincore = self.real.mincore
        self.asked: list[int] = []
        self.error = 0

    def madvise(self, start: ctypes.c_void_p, size: ctypes.c_size_t, advice: int) -> int:
        self.asked.append(start.value or 0)
        if self.error:
            ctypes.set_errno(self.error)
            return -1
        return int(self.real.madvise(start, size, advice))


@pytest.fixture
def library(monkeypatch: pytest.MonkeyPatch) -> Library:
    found = Library()
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: found)
    return found


class Pieces:
    """Aligned pieces of new memory."""

    def __init__(self, flags: int = mmap.MAP_PRIVATE) -> None:
        self.memory = mmap.mmap(-1, (PIECES + 1) * HUGE_BYTES, flags)
        address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.low = -address % HUGE_BYTES
        self.starts = [address + self.low + piece * HUGE_BYTES for piece in range(PIECES)]

    def use(self, piece: int, size: int) -> None:
        """Have exactly the first `size` bytes of a piece resident, and filled with its number."""
        low = self.low + piece * HUGE_BYTES
        self.memory[low : low + size] = bytes([piece + 1]) * size
        if size < HUGE_BYTES:
            self.memory.madvise(mmap.MADV_DONTNEED, low + size, HUGE_BYTES - size)

    def content(self, piece: int) -> bytes:
        return self.memory[self.low + piece * HUGE_BYTES :][:HUGE_BYTES]


@pytest.fixture
def pieces() -> Iterator[Pieces]:
    found = Pieces()
    yield found
    found.memory.close()


@pytest.mark.long
def test_only_pieces_that_are_in_use_are_collapsed_and_their_content_stays(
    library: Library, pieces: Pieces, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(huge_pages, "_REST_S", 0)  # it goes through all memory of this process
    sizes = [HUGE_BYTES, HUGE_BYTES // 2, HUGE_BYTES - (64 << 10), 0]
    for piece, size in enumerate(sizes):
        pieces.use(piece, size)
    library.error = errno.EINVAL  # as on a kernel before 6.1: so no shortage of huge pages ends the search
    asyncio.run(collapse())
    assert [start in library.asked for start in pieces.starts] == [True, False, True, False]
    library.error = 0
    asyncio.run(collapse())
    for piece, size in enumerate(sizes):
        assert pieces.content(piece) == bytes([piece + 1]) * size + bytes(HUGE_BYTES - size)


def test_shared_memory_is_left_alone(library: Library) -> None:
    shared = Pieces(mmap.MAP_SHARED)
    shared.use(0, HUGE_BYTES)
    library.error = errno.EINVAL
    asyncio.run(collapse())
    assert shared.starts[0] not in library.asked


@pytest.mark.parametrize("error", [errno.ENOMEM, errno.EBUSY])
def test_a_kernel_without_a_free_huge_page_is_asked_once(library: Library, pieces: Pieces, error: int) -> None:
    for piece in range(PIECES):
        pieces.use(piece, HUGE_BYTES)
    library.error = error
    asyncio.run(collapse())
    assert len(library.asked) == 1


@pytest.mark.parametrize(
    ("size", "mode", "expected"),
    [
        (HUGE_BYTES, "always [madvise] never", True),
        (HUGE_BYTES, "[always] madvise never", True),
        (HUGE_BYTES, "always madvise [never]", False),
        (512 << 20, "[always] madvise never", False),
    ],
)
def test_the_settings_of_the_system_count(tmp_path: Path, size: int, mode: str, expected: bool) -> None:
    assert not are_allowed(tmp_path), "a kernel without huge pages has no such files"
    (tmp_path / "hpage_pmd_size").write_text(f"{size}\n")
    (tmp_path / "enabled").write_text(f"{mode}\n")
    assert are_allowed(tmp_path) is expected


def test_memory_is_collapsed_at_the_start_and_after_it_has_grown_if_allowed(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = [100, 100, 99 + GROWTH_MB, 100 + GROWTH_MB, 50, 50 + GROWTH_MB, 3_200, 3_299, 3_300]
    looks: list[int] = []
    collapsed: list[int] = []

    def resident_mb() -> int:
        looks.append(sizes[len(looks)])
        return looks[-1]

    async def record() -> None:
        collapsed.append(looks[-1])

    async def scenario() -> None:
        keep_in_huge_pages(tasks := TaskRunner("node"))
        await asyncio.sleep(CHECK_S * (len(sizes) + 0.5))
        await tasks.stop()

    monkeypatch.setattr(huge_pages, "are_allowed", lambda: looks[-1] != 3_200)
    monkeypatch.setattr(huge_pages, "resident_mb", resident_mb)
    monkeypatch.setattr(huge_pages, "collapse", record)
    virtual_time.run(scenario())
    assert collapsed == [100, 100 + GROWTH_MB, 50 + GROWTH_MB, 3_300]
