"""The system calls that Linux has and macOS lacks, each with what replaces it there. All raise OSError.

A call is looked up by its name when it is used, so that a test on Linux can take the name away.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import sys
import time
from pathlib import Path
from typing import Any

_os: Any = os  # which names these modules have depends on the system
_fcntl: Any = fcntl

_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY})
_ZEROS_BYTES = 1 << 20
_SECTOR_BYTES = 4 << 10  # direct reads begin and end at multiples of the disk's, which divides this
# conda's Python is built for kernels so old that it lacks the name.
_UNNAMED = getattr(os, "O_TMPFILE", 0o20000000 | os.O_DIRECTORY if sys.platform == "linux" else 0)


def fsync_reaches_the_medium() -> bool:
    """Return False on macOS, where `fsync` leaves data in the drive's cache, which a power failure empties."""
    return not hasattr(fcntl, "F_FULLFSYNC")


def sync(descriptor: int) -> None:
    """Make a file or folder durable. On macOS this also flushes what earlier calls of `fsync` left in the drive."""
    if not fsync_reaches_the_medium():
        try:
            fcntl.fcntl(descriptor, _fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # by a network file system, say, where `fsync` is all there is
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the content of a file durable, but not necessarily its times."""
    if hasattr(os, "fdatasync") and fsync_reaches_the_medium():
        _os.fdatasync(descriptor)
    else:
        sync(descriptor)


def drop_cached_pages(descriptor: int) -> None:
    """Make later reads of a file come from the disk. macOS only stops caching it, and may still use what it has."""
    if hasattr(os, "posix_fadvise"):
        _os.posix_fadvise(descriptor, 0, 0, _os.POSIX_FADV_DONTNEED)
    elif hasattr(fcntl, "F_NOCACHE"):
        fcntl.fcntl(descriptor, _fcntl.F_NOCACHE, 1)


def read_from_disk(path: Path, start: int = 0, end: int | None = None) -> bytes:
    """Return a file, or its bytes from `start` up to `end`, as the disk has them.

    Where it can, it leaves the kernel's cache as it is: that may have the last good copy, and what others read often.
    """
    if end is None:
        end = path.stat().st_size
    if end <= start:
        return b""
    if hasattr(os, "O_DIRECT"):
        try:
            return _read_directly(path, start, end)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    with path.open("rb", buffering=0) as file:
        drop_cached_pages(file.fileno())
        return os.pread(file.fileno(), end - start, start)


def _read_directly(path: Path, start: int, end: int) -> bytes:
    first = start - start % _SECTOR_BYTES
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | _os.O_DIRECT)
    try:
        with mmap.mmap(-1, end + -end % _SECTOR_BYTES - first) as aligned:
            size = os.preadv(descriptor, [aligned], first)
            return aligned[start - first : min(size, end - first)]
    finally:
        os.close(descriptor)


def open_unnamed(folder: str) -> int:
    """Return a new file on the disk of a folder, which never has a name. macOS has nothing to replace this."""
    if not _UNNAMED:
        raise OSError(errno.ENOTSUP, "this system has no files without names")
    return os.open(folder, os.O_RDWR | _UNNAMED, 0o600)


def reserve(descriptor: int, size: int) -> None:
    """Fill an empty file with `size` zeros that have their place on the disk, so that it is safe to map it."""
    if hasattr(os, "posix_fallocate"):
        _os.posix_fallocate(descriptor, 0, size)
        return
    zeros, offset = memoryview(bytes(min(size, _ZEROS_BYTES))), 0
    while offset < size:
        offset += os.pwrite(descriptor, zeros[: size - offset], offset)


def has_lost_a_child() -> bool:
    """Return whether a child process has ended. Without `waitid`, its exit status is lost to others."""
    try:
        if hasattr(os, "waitid"):
            return _os.waitid(_os.P_ALL, 0, _os.WEXITED | os.WNOHANG | _os.WNOWAIT) is not None
        return os.waitpid(-1, os.WNOHANG)[0] != 0
    except ChildProcessError:
        return True


def uptime_s() -> float:
    """Return the seconds of a clock that nobody can set, and that goes on while the machine sleeps."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
