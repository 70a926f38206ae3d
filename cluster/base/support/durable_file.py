"""Renames and small files that survive a crash: a change is atomic, and is undone after an error.

After an OSError the caller continues with its previous state, so the disk has to be restored to that state too.
Otherwise the next start would find a change that was reported as failed.
"""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from . import system_calls

TEMPORARY_SUFFIX = ".tmp"
FORMER_SUFFIX = ".former.part"  # a cold node removes files with this suffix when it starts

_NO_LINKS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK})


class NameOperations(Protocol):
    """File system operations on names. All methods raise OSError."""

    def link(self, source: Path, target: Path) -> None:
        """Give a file a second name. Raises FileExistsError, FileNotFoundError."""

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file, replacing an existing target. Durable after `sync_folder`."""

    def remove(self, path: Path) -> None:
        """Remove a file; no error if it does not exist. Durable after `sync_folder`."""

    def sync_folder(self, folder: Path) -> None:
        """Make the names in a folder durable."""


class SystemNameOperations:
    """`NameOperations` of the operating system."""

    def link(self, source: Path, target: Path) -> None:
        try:
            os.link(source, target)
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            _copy(source, target)  # a file system without hard links

    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def sync_folder(self, folder: Path) -> None:
        sync_folder(folder)


def rename_durably(source: Path, target: Path, names: NameOperations | None = None) -> None:
    """Rename a file within its folder, replacing an existing target; durable when this returns.

    Raises OSError; then `target` is the file that it was before, or none, unless the disk rejects the roll-back too.
    `names`: None for those of the operating system.
    """
    names = names or SystemNameOperations()
    former = target.with_name(target.name + FORMER_SUFFIX)
    replaces = _keep(target, former, names)
    try:
        names.rename(source, target)
        names.sync_folder(target.parent)
    except OSError:
        with suppress(OSError):
            names.rename(*(former, target) if replaces else (target, source))
            names.sync_folder(target.parent)
        _forget(former, names, replaces)  # it still exists if nothing was renamed
        raise
    _forget(former, names, replaces)


def write_durably(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace the file at `path` by one that holds `data`; durable when this returns.

    After a crash at any point the file holds either its old bytes or `data`, after an OSError its old bytes. The folder
    must exist. `mode`: the file's permissions.
    """
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    temporary.unlink(missing_ok=True)  # a leftover of a crash may have other permissions
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            system_calls.sync(file.fileno())
        rename_durably(temporary, path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def private_opener(path: str, flags: int) -> int:
    """Opener for `open(..., opener=...)` that creates files readable by their owner only, whatever the umask."""
    return os.open(path, flags, 0o600)


def sync_folder(folder: Path) -> None:
    """Make the names in `folder` durable. Raises OSError."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        system_calls.sync(descriptor)
    finally:
        os.close(descriptor)


def make_folder_durably(folder: Path, *, mode: int = 0o700) -> None:
    """Create `folder` and its missing parents, so that they survive a crash. Raises OSError."""
    for step in missing_folders(folder) or [folder]:
        try:
            step.mkdir(mode=mode)
            is_new = True
        except FileExistsError:
            if not step.is_dir():
                raise
            is_new = False
        try:
            sync_folder(step.parent)
        except OSError:
            if is_new:  # else the next call would assume that it is durable
                with suppress(OSError):
                    step.rmdir()
            raise


def entries_of(folder: Path) -> list[Path]:
    """Return the sorted entries of a folder, none if it is missing. Raises OSError.

    Unlike `glob`, this does not take a folder that can't be read for an empty one.
    """
    try:
        return sorted(folder.iterdir())
    except FileNotFoundError:
        return []


def missing_folders(folder: Path) -> list[Path]:
    """Return the missing ones of a folder and its parents, outermost first."""
    missing = [step for step in (folder, *folder.parents) if not step.exists()]
    return missing[::-1]


def _keep(path: Path, former: Path, names: NameOperations) -> bool:
    """Link a file to a second name. Return False if the file does not exist."""
    try:
        try:
            names.link(path, former)
        except FileExistsError:  # left over from a crash
            names.remove(former)
            names.link(path, former)
    except FileNotFoundError:
        return False
    return True


def _forget(former: Path, names: NameOperations, is_there: bool) -> None:
    if is_there:
        with suppress(OSError):  # the next change removes it
            names.remove(former)


def _copy(source: Path, target: Path) -> None:
    with source.open("rb") as given:
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as taken:
            shutil.copyfileobj(given, taken)
            taken.flush()
            system_calls.sync(taken.fileno())
