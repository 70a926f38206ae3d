"""The stamp of a node's folder, by which a cluster knows that it runs on a copy; see `sink/ownership.py`."""

from __future__ import annotations

import ctypes
import os
import struct
from hashlib import blake2b
from pathlib import Path

from ..errors import Unavailable
from ..identity.folder_identity import LOCK_FILE

_STATX = struct.Struct("=I76xqI164x")  # of `struct statx`: which fields are valid, and the time of birth
_STATX_BTIME = 0x800
_AT_FDCWD = -100


def folder_stamp(folder: Path) -> str:
    """Return a digest of what no copy of the folder keeps: path, inode and birth of its lock file. Raises Unavailable.

    The path tells a snapshot that is mounted beside its original. The device is left out: its number changes at boots.
    Where the birth is unknown, or is kept by copies as on macOS, the last change of the inode takes its place: the
    file is never written, but `chown` and `chmod` count as a change.
    """
    try:
        path = (folder / LOCK_FILE).resolve()
        facts = path.stat()
    except OSError as error:
        raise Unavailable(f"can't inspect {folder}: {error.strerror}") from None
    made_ns = _birth_ns(path) or facts.st_ctime_ns
    return blake2b(b"%b %d %d" % (bytes(path), facts.st_ino, made_ns), digest_size=12).hexdigest()


def _birth_ns(path: Path) -> int:
    """Return when a file was created; 0 unless Linux and the file system tell."""
    statx, found = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, found):
        return 0
    valid, seconds, nanoseconds = _STATX.unpack(found.raw)
    return int(seconds * 10**9 + nanoseconds) if valid & _STATX_BTIME else 0
