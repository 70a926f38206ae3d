"""The operating system calls that a cold node makes for its disks, and small files that are replaced atomically.

The calls are behind an interface so that the simulator can replace them by a disk that loses what was not fsync'd,
flips bits and fills up.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple, Protocol

from ...base.support import system_calls
from ...base.support.durable_file import NameOperations, SystemNameOperations, missing_folders, rename_durably

PART = ".part"
"""Suffix of a half-written file."""

_KEPT_SHARE = 5 / 8  # of the reserve of storage nodes, which take the sink's links down to half of it
_RECORD_BYTES = 4 << 10  # markers and notes are always written


class FileStat(NamedTuple):
    """Size in bytes, and time of the last write in nanoseconds since 1970."""

    size: int
    modified_ns: int


class OpenFile(Protocol):
    """An open file. All methods raise OSError."""

    def facts(self) -> FileStat:
        """Return size and time of the last write."""

    def read(self, length: int, offset: int) -> bytes:
        """Return up to `length` bytes at `offset`; fewer only at the end of the file."""

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`. Durable after `sync`."""

    def sync(self) -> None:
        """Make what was written durable."""

    def forget(self) -> None:
        """Drop the file from the page cache, so that later reads come from the disk."""

    def set_modified(self, modified_ns: int) -> None:
        """Set the time of the last write."""


class FileSystem(NameOperations, Protocol):
    """Folders and files. All methods raise OSError, including FileNotFoundError where a file must exist."""

    def claim_disk(self, folder: Path, disk_id: str) -> None:
        """Declare that changes in `folder` are meant for the disk that is there now. `disk_id`: "" if not yet known."""

    def make_folder(self, folder: Path) -> None:
        """Create a folder and missing parents, accessible only to the owner."""

    def list_files(self, folder: Path) -> list[str]:
        """Return the names of the regular files in a folder, sorted."""

    def facts(self, path: Path) -> FileStat:
        """Return size and time of the last write."""

    def exists(self, path: Path) -> bool:
        """Return whether a file or folder with this name exists."""

    def open(self, path: Path, *, write: bool = False, create: bool = False, empty: bool = False) -> Opened:
        """Open a file. `create`: create it if it does not exist; `empty`: truncate it. Both imply `write`."""

    def free_bytes(self, folder: Path) -> int:
        """Return the free space for files in a folder."""

    def disk_bytes(self, folder: Path) -> int:
        """Return the size of the disk of a folder."""


Opened = AbstractContextManager[OpenFile]


class _SystemFile:
    """Implements `OpenFile` on a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def facts(self) -> FileStat:
        found = os.fstat(self._descriptor)
        return FileStat(found.st_size, found.st_mtime_ns)

    def read(self, length: int, offset: int) -> bytes:
        return os.pread(self._descriptor, length, offset)

    def write(self, data: bytes, offset: int) -> None:
        view = memoryview(data)
        while view:
            count = os.pwrite(self._descriptor, view, offset)
            view, offset = view[count:], offset + count

    def sync(self) -> None:
        system_calls.sync(self._descriptor)

    def forget(self) -> None:
        system_calls.drop_cached_pages(self._descriptor)

    def set_modified(self, modified_ns: int) -> None:
        os.utime(self._descriptor, ns=(os.fstat(self._descriptor).st_atime_ns, modified_ns))


class SystemFiles(SystemNameOperations):
    """Implements `FileSystem` with the operating system."""

    def claim_disk(self, folder: Path, disk_id: str) -> None:
        """Do nothing: these calls go by path. A node makes them through `OwnFiles`."""

    def make_folder(self, folder: Path) -> None:
        for step in missing_folders(folder):
            step.mkdir(mode=0o700, exist_ok=True)

    def list_files(self, folder: Path) -> list[str]:
        return sorted(path.name for path in folder.iterdir() if path.is_file())

    def facts(self, path: Path) -> FileStat:
        found = path.stat()
        return FileStat(found.st_size, found.st_mtime_ns)

    def exists(self, path: Path) -> bool:
        return path.exists()

    @contextmanager
    def open(
        self, path: Path, *, write: bool = False, create: bool = False, empty: bool = False
    ) -> Iterator[_SystemFile]:
        flags = os.O_RDWR if write or create or empty else os.O_RDONLY
        flags |= (os.O_CREAT if create else 0) | (os.O_TRUNC if empty else 0)
        descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            yield _SystemFile(descriptor)
        finally:
            os.close(descriptor)

    def free_bytes(self, folder: Path) -> int:
        found = os.statvfs(folder)
        return found.f_bavail * found.f_frsize

    def disk_bytes(self, folder: Path) -> int:
        found = os.statvfs(folder)
        return found.f_blocks * found.f_frsize


class _FileBesideStorage(_SystemFile):
    def __init__(self, opened: _SystemFile, device: int, keep_free_bytes: int) -> None:
        super().__init__(opened._descriptor)
        self._device = device
        self._keep_free_bytes = keep_free_bytes

    def write(self, data: bytes, offset: int) -> None:
        if len(data) > _RECORD_BYTES and os.fstat(self._descriptor).st_dev == self._device:
            disk = os.fstatvfs(self._descriptor)
            if disk.f_bavail * disk.f_frsize - len(data) < self._keep_free_bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().write(data, offset)


class FilesBesideStorage(SystemFiles):
    """Takes the disk of `data_dir` for full while storage nodes on it still have enough of their reserve to delete."""

    def __init__(self, data_dir: Path, reserve_bytes: int) -> None:
        self._device = data_dir.stat().st_dev
        self._keep_free_bytes = int(reserve_bytes * _KEPT_SHARE)

    @contextmanager
    def open(
        self, path: Path, *, write: bool = False, create: bool = False, empty: bool = False
    ) -> Iterator[_SystemFile]:
        with super().open(path, write=write, create=create, empty=empty) as opened:
            yield _FileBesideStorage(opened, self._device, self._keep_free_bytes)


def replace_file(files: FileSystem, path: Path, data: bytes) -> None:
    """Replace the content of a small file, durably. Raises OSError.

    After a crash the file has the old or the new content, never a mixture; after an error the old one.
    """
    part = path.with_name(path.name + PART)
    with files.open(part, create=True, empty=True) as opened:
        opened.write(data, 0)
        opened.sync()
    rename_durably(part, path, files)


def read_file(files: FileSystem, path: Path, most_bytes: int) -> bytes:
    """Return the content of a file, at most `most_bytes` of it; b"" if it does not exist. Raises OSError."""
    try:
        with files.open(path) as opened:
            return opened.read(min(opened.facts().size, most_bytes), 0)
    except FileNotFoundError:
        return b""
