"""The files of a disk cache, and the threads that wait for them.

The files have no name, so they end with the process: a cache node may start on another machine next time, and must
leave nothing where no erasure looks.
"""

from __future__ import annotations

import fcntl
import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import IO

from ....base.support.cached_reads import read_at_once
from ....base.support.read_threads import ReadThreads

_READERS = 32
_FREE_SHARE = 0.1  # of the disk: compactions of a storage node need room in proportion to its data


class SegmentFiles:
    """Numbered files in a folder. Only `read_if_cached` may run on the event loop. Only `writer` changes them."""

    def __init__(self, folder: Path, keep_free_bytes: int) -> None:
        self.folder = folder
        self.readers, self.writer = ReadThreads("disk-cache-read", _READERS), ReadThreads("disk-cache-write", 1)
        self._keep_free_bytes = keep_free_bytes
        self._files: dict[int, IO[bytes]] = {}

    def spare_bytes(self) -> int:
        """Return how much more of the disk the files may take; below 0, what they must give up. Raises OSError."""
        some = next(iter(self._files.values()), None)  # another disk may have been mounted at the folder
        disk = os.statvfs(self.folder if some is None else some.fileno())
        return int((disk.f_bavail - _FREE_SHARE * disk.f_blocks) * disk.f_frsize) - self._keep_free_bytes

    def write(self, number: int, offset: int, data: bytes) -> None:
        """Write to a file, which is created if necessary. Raises OSError."""
        if number not in self._files:
            file = self._files[number] = tempfile.TemporaryFile(dir=self.folder, buffering=0)  # noqa: SIM115
            if sys.platform == "linux":
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
                fcntl.fcntl(file, fcntl.F_SETFL, os.O_NOATIME)  # else a cached read may have to write to the disk
        if os.pwrite(self._files[number].fileno(), data, offset) < len(data):
            raise OSError("the disk has taken only a part of a write")

    def remove(self, number: int) -> None:
        """Remove a file, if it exists."""
        if (file := self._files.pop(number, None)) is not None:
            with suppress(OSError), file:
                file.truncate(0)  # a read that hangs, or a forked child, would keep its bytes

    def read(self, number: int, offset: int, size: int) -> bytes:
        """Return bytes of a file; none if it was removed. Raises OSError."""
        try:
            return os.pread(self._files[number].fileno(), size, offset)
        except (KeyError, ValueError):
            return b""

    def read_if_cached(self, number: int, offset: int, into: memoryview) -> bool:
        """Fill a buffer if the kernel can do so without waiting for the disk. Return whether it has."""
        try:
            return read_at_once(self._files[number].fileno(), into, offset) == len(into)
        except (OSError, KeyError, ValueError):
            return False
