"""The stamp of a node's folder, by which a cluster knows that it runs on a copy; see `sink/ownership.py`.

The stamp is the fingerprint of the folder's first lock file. Since people delete lock files, it is kept in `STAMP`,
beside the fingerprint of the empty file `ORIGIN`: in a copy that one differs, and the kept stamp does not count.
"""

from __future__ import annotations

import ctypes
import os
import struct
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from ...base.support.durable_file import private_opener
from ...errors import Unavailable

LOCK_FILE = "LOCK"
STAMP_FILE, ORIGIN_FILE = "STAMP", "ORIGIN"

_STATX = struct.Struct("=I76xqI164x")  # of `struct statx`: which fields are valid, and the time of birth
_STATX_BTIME = 0x800
_AT_FDCWD = -100


def folder_stamp(folder: Path) -> str:
    """Return what no copy of the folder has in common with it. Raises Unavailable."""
    try:
        return _kept_stamp(folder) or _fingerprint(folder / LOCK_FILE)
    except OSError as error:
        raise Unavailable(f"can't inspect {folder}: {error.strerror}") from None


def keep_stamp(folder: Path, anchor: Path) -> None:
    """Make the stamp outlast the lock file. After an error or a crash the next start does it, so it needs no fsync."""
    with suppress(OSError):
        if not _kept_stamp(folder):
            os.close(private_opener(str(anchor / ORIGIN_FILE), os.O_RDONLY | os.O_CREAT))
            text = " ".join(_fingerprint(folder / name) for name in (LOCK_FILE, ORIGIN_FILE))
            (anchor / STAMP_FILE).unlink(missing_ok=True)  # in a copy it may be a hard link to the original's
            with open(anchor / STAMP_FILE, "w", opener=private_opener) as file:
                file.write(text)


def _kept_stamp(folder: Path) -> str:
    try:
        stamp, _, origin = (folder / STAMP_FILE).read_text(errors="replace").partition(" ")
        return stamp if origin == _fingerprint(folder / ORIGIN_FILE) else ""
    except FileNotFoundError:
        return ""


def _fingerprint(file: Path) -> str:
    """Return a digest of what no copy of a file keeps: its path, inode and birth. Raises OSError.

    The path tells a snapshot that is mounted beside its original. The device is left out: its number changes at boots.
    Where the birth is unknown, or is kept by copies as on macOS, the last change of the inode takes its place: the
    file is never written, but `chown` and `chmod` count as a change.
    """
    path = file.resolve()
    facts = path.stat()
    made_ns = birth_ns(path) or facts.st_ctime_ns
    return blake2b(b"%b %d %d" % (bytes(path), facts.st_ino, made_ns), digest_size=12).hexdigest()


def birth_ns(path: Path, *, to_write: bool = False) -> int:
    """Return when a file or folder was created; 0 unless it exists, and Linux and the file system tell.

    `to_write`: touch it first, since the first write to a folder of a container's image creates that folder anew.
    """
    if to_write:
        with suppress(OSError):
            os.utime(path)
    statx, found = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, found):
        return 0
    valid, seconds, nanoseconds = _STATX.unpack(found.raw)
    return int(seconds * 10**9 + nanoseconds) if valid & _STATX_BTIME else 0
