"""Local copies of cold files, which are too large to be held in memory. All of it blocks.

They are in files without names, so a process that is killed leaves no items where erasure would not find them.
"""

from __future__ import annotations

import mmap
import os
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress

from ....errors import Corrupt, Unavailable

_PIECE_BYTES = 2 << 20


class Spool:
    """A temporary file, which several threads may use. Its methods raise OSError."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(prefix="timetier-backup-", buffering=0)  # noqa: SIM115  (see `close`)
        self._lock = threading.Lock()

    def close(self) -> None:
        with self._lock:
            self._file.close()

    def clear(self) -> None:
        with self._lock:
            self._file.truncate(0)

    def append(self, pieces: Iterable[bytes]) -> int:
        """Add pieces at the end, and return the offset of the first."""
        with self._lock:
            offset = self._file.seek(0, os.SEEK_END)
            for piece in pieces:
                rest = memoryview(piece)
                while rest:
                    rest = rest[self._file.write(rest) :]
            return offset

    def read(self, offset: int, length: int) -> bytes:
        with self._lock:
            self._file.seek(offset)
            return self._file.read(length)

    def pieces(self) -> Iterator[bytes]:
        """Yield the whole content."""
        offset = 0
        while piece := self.read(offset, _PIECE_BYTES):
            offset += len(piece)
            yield piece

    def reader(self) -> mmap.mmap:
        """Return a file object with the content, for the caller to close. Raises Corrupt if there is none."""
        with self._lock, suppress(ValueError):
            return mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
        raise Corrupt("this is not a cold file: it is empty", reason="content")


@contextmanager
def spool_file() -> Iterator[Spool]:
    """Provide a spool. Raises Unavailable for errors of the disk while it is used."""
    try:
        with closing(Spool()) as spool:
            yield spool
    except OSError as error:
        folder = tempfile.gettempdir()
        reason = f"can't buffer a cold file in {folder}: {error.strerror} (set TMPDIR to use another folder)"
        raise Unavailable(reason) from error
