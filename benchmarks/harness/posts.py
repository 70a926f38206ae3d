"""Values that compress about as text does, and the files of a folder on their disk."""

from __future__ import annotations

import contextlib
import os
from functools import cache
from pathlib import Path
from random import Random

_WORDS = 5_000
_TEXT_WORDS = 600_000
_STRIDE = 1_000_003  # a prime, so that neighbouring items share no text
_LETTERS = "eeeeeetttttaaaaooooiiiinnnnssshhhrrrddllcumwfgypbvk"


@cache
def _text() -> bytes:
    choose = Random(1)
    words = ["".join(choose.choices(_LETTERS, k=min(2 + rank.bit_length() // 2, 9))) for rank in range(_WORDS)]
    weights = [1 / rank for rank in range(1, _WORDS + 1)]
    return " ".join(choose.choices(words, weights, k=_TEXT_WORDS)).encode()


def post(number: int, size: int) -> bytes:
    """Return the value that has this number: invented words, as frequent as those of a language (Zipf)."""
    text = _text()
    start = number * _STRIDE % (len(text) - size)
    return text[start : start + size]


def disk_bytes(folder: Path) -> int:
    """Return the size of a folder as `du` counts it; files may come and go meanwhile."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in [".", *names]:
            with contextlib.suppress(FileNotFoundError):
                total += os.lstat(Path(parent, name)).st_blocks * 512
    return total


def drop_from_page_cache(folder: Path) -> None:
    """Have the files of a folder be read from the disk. The kernel drops only what it has written there."""
    os.sync()
    for path in filter(Path.is_file, folder.rglob("*")):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:  # its system is running
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
