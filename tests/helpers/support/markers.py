"""Values that can be found in files, for tests that deleted data is gone; and the size of a folder."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator
from pathlib import Path

_PART_BYTES = 16


def marker(seed: int, size: int = 64) -> bytes:
    """Return random bytes. LZ4 and Zstandard can't shorten them, so a block has at least one copy as it is."""
    return random.Random(f"marker {seed}").randbytes(size)


def files_with(folder: Path, value: bytes) -> list[Path]:
    """Return the files below a folder that have the beginning or the end of a marker: a log may split it in two."""
    parts = value[:_PART_BYTES], value[-_PART_BYTES:]
    found = []
    for path in _files(folder):
        with contextlib.suppress(FileNotFoundError):  # removed since it was listed
            content = b"" if path.is_socket() else path.read_bytes()
            if any(part in content for part in parts):
                found.append(path)
    return found


def disk_bytes(folder: Path) -> int:
    """Return the bytes that the files below a folder take, as `du` counts: with space that is only reserved."""
    size = 0
    for path in _files(folder):
        with contextlib.suppress(FileNotFoundError):
            size += 512 * path.stat().st_blocks
    return size


def _files(folder: Path) -> Iterator[Path]:
    return (Path(root) / name for root, _, names in os.walk(folder) for name in sorted(names))
