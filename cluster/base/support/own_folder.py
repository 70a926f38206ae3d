"""Folders that a process keeps open, so that it never writes into another one that takes their path.

A path leads elsewhere once a folder is removed and made anew, renamed, or mounted over, or a symbolic link is changed.
A check before each write would leave a gap, and RocksDB's threads make none. So writes go through an *anchor*, a path
that names the open folder itself: `/proc/self/fd/N` on Linux, `/.vol/DEVICE/INODE` on macOS. Where neither works, as
on a network volume of macOS, the anchor is the plain path, and only the check is left.

Anchors are for system calls within the folder: they have no parent. Messages, and other processes, get the real path.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from .durable_file import make_folder_durably, private_opener
from .unshared_files import close_unshared, open_unshared

DESCRIPTORS = Path("/proc/self/fd")
_VOLUMES = Path("/.vol")


class FolderLost(OSError):
    """A folder in use is no longer at its path."""

    @classmethod
    def at(cls, path: Path) -> Self:
        return cls(errno.ESTALE, f"the folder {path} was removed, replaced or unmounted while it was in use")

    def __str__(self) -> str:
        return str(self.strerror)


class OwnFolder:
    """The folder that is at `path` when `open` first succeeds. Any thread may call it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.Lock()
        self._descriptor = -1
        self._close: weakref.finalize[[int], OwnFolder] | None = None

    def open(self, *, create: bool = False) -> Self:
        """Open the folder, unless that was done before: one that is gone is never made again. Raises OSError."""
        with self._lock:
            if self._close is None:
                if create:
                    make_folder_durably(self.path)
                self._descriptor = open_folder(self.path)
                self._close = weakref.finalize(self, os.close, self._descriptor)
                self._close.atexit = False  # exit handlers still write
        return self

    @contextmanager
    def entered(self) -> Iterator[Path]:
        """Yield an anchor that is valid within the block. Raises FolderLost unless the folder is in its place."""
        with self._lock:
            if self._descriptor < 0:
                raise OSError(errno.EBADF, f"the folder {self.path} is not open")
            descriptor = os.dup(self._descriptor)  # after a `close`, its number could name any other folder
        with anchored(descriptor, self.path) as anchor:
            if not is_at(self.path, os.fstat(descriptor)):
                raise FolderLost.at(self.path)
            yield anchor

    def close(self) -> None:
        """Close the folder for good; else the garbage collector does."""
        with self._lock:
            self._descriptor = -1
            if self._close is not None:
                self._close()


def open_folder(path: Path) -> int:
    """Return a descriptor of a folder. Raises OSError."""
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def is_at(path: Path, opened: os.stat_result) -> bool:
    """Return whether a path leads to an open file or folder. Raises OSError if that can't be told."""
    try:
        return os.path.samestat(path.stat(), opened)
    except (FileNotFoundError, NotADirectoryError):
        return False


def anchor_of(descriptor: int, path: Path) -> Path:
    """Return the anchor of the open folder at `path`. It is valid while the descriptor is open. Raises OSError."""
    opened = os.fstat(descriptor)
    for anchor in (DESCRIPTORS / str(descriptor), _VOLUMES / str(opened.st_dev) / str(opened.st_ino)):
        with suppress(OSError):
            if is_at(anchor, opened):
                return anchor
    return path


@contextmanager
def anchored(descriptor: int, path: Path) -> Iterator[Path]:
    """Yield the anchor of an open folder, and then close it. An OSError of the block names files by `path`."""
    anchor = path
    try:
        anchor = anchor_of(descriptor, path)
        yield anchor
    except OSError as error:
        for field in ("filename", "filename2"):
            name = getattr(error, field)
            if isinstance(name, str | Path) and Path(name).is_relative_to(anchor):
                setattr(error, field, str(path / Path(name).relative_to(anchor)))
        raise
    finally:
        os.close(descriptor)


class FolderLock:
    """Keeps other openers out of a folder until `release`, or until the process ends, however it ends.

    The lock is on the folder itself, since people delete lock files. The `file` in it is locked too, for earlier
    releases and for file systems that can't lock folders. Raises BlockingIOError if either is locked, and OSError.
    """

    def __init__(self, folder: Path, file: str) -> None:
        self.descriptors = [open_unshared(lambda: open_folder(folder))]
        try:
            _lock_if_possible(self.descriptors[0], fcntl.LOCK_EX)
            self.descriptors.append(open_unshared(lambda: private_opener(str(folder / file), os.O_RDWR | os.O_CREAT)))
            fcntl.flock(self.descriptors[1], fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException:
            self.release()
            raise

    def release(self) -> None:
        while self.descriptors:
            close_unshared(self.descriptors.pop())

    def leave_to_copies(self) -> None:
        """Close the descriptors after another process was sent copies. The lock lasts until those are closed."""
        while self.descriptors:
            close_unshared(self.descriptors.pop(), unlocks=False)


def is_locked(folder: Path, file: str) -> bool:
    """Return whether somebody holds a `FolderLock`. Raises OSError."""
    for path in (folder, folder / file):
        with suppress(FileNotFoundError):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                _lock_if_possible(descriptor, fcntl.LOCK_SH)
            except BlockingIOError:
                return True
            finally:
                os.close(descriptor)
    return False


def _lock_if_possible(descriptor: int, kind: int) -> None:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError:
        pass  # not all file systems can lock folders
