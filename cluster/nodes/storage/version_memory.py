"""Memory for a storage node's version cache: shared memory that outlives the process, or private memory.

`SharedVersions` maps a file, by default in /dev/shm: its content survives when the process is killed, but not when the
machine restarts. A file that did survive a restart of the machine could hold pages of different ages, so the machine's
boot ID is part of the owner's name. The file's blocks are reserved when it is created: a store into a mapping for which
its file system has no space would kill the process. A lock keeps a second process out; the kernel releases it when its
holder ends, for whatever reason.

A node that stops normally removes its file. Files of nodes that were killed and never restarted are removed by others:
each file names its data folder, and the next node that starts removes the file if that folder is gone.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import mmap
import os
import re
import stat
from pathlib import Path
from typing import Protocol

from ...base.support.own_folder import is_at
from ...base.support.system_calls import reserve
from ...infra.folders.folder_identity import Identity, has_identity
from ..replica.state.version_cache import HEADER_BYTES, CacheOwner, VersionCache

logger = logging.getLogger(__name__)

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
PREFIX, SUFFIX = "timetier-", ".versions"
FOLDER_AT = 1024  # offset in the header's page: the data folder's path, preceded by its length in two bytes
FOLDER_BYTES = HEADER_BYTES - FOLDER_AT - 2
MAX_SWEPT = 1_000
OPEN_TRIES = 3


class VersionMemory(Protocol):
    """Memory for the version cache of one node."""

    where: str
    """Location of the memory, as text for users."""

    def open(self, owner: CacheOwner) -> VersionCache:
        """Return the cache for a boot of the node. The cache of the previous boot must not be used any more."""

    def remove(self) -> None:
        """Remove everything that would outlive the node, which stops."""


def owner_of(identity: Identity, buckets: int, owned: list[int], seed: int) -> CacheOwner:
    """Return the owner of a cache: this boot of this folder, with the buckets `owned` out of `buckets`."""
    facts = (identity.cluster_id, identity.node, identity.incarnation, buckets, owned)
    name = hashlib.blake2b(repr(facts).encode(), digest_size=32).digest()
    return CacheOwner(name, identity.boot_number, identity.past[-1] if identity.past else None, seed)


class PrivateVersions:
    """Private memory of the process."""

    def __init__(self, size_bytes: int) -> None:
        self.where = "private memory"
        self._memory = mmap.mmap(-1, size_bytes)  # unlike a bytearray, it allocates only the pages that are used

    def open(self, owner: CacheOwner) -> VersionCache:
        return VersionCache(memoryview(self._memory), owner)

    def remove(self) -> None:
        """Do nothing: private memory does not outlive the process."""


class SharedVersions:
    """A mapped file. Raises OSError when it is not available: there is no space, or another process uses it."""

    def __init__(self, path: Path, data_folder: Path, size_bytes: int) -> None:
        self.where = str(path)
        self._path = path
        try:
            self._boot = BOOT_ID.read_bytes()
        except OSError as error:
            raise OSError(f"can't read the boot id of this machine: {error}") from None
        self._file = _open_locked(path, create=True)
        try:
            if os.fstat(self._file).st_size != size_bytes:
                os.ftruncate(self._file, 0)
                reserve(self._file, size_bytes)
            self._memory = mmap.mmap(self._file, size_bytes)
        except OSError:
            self.remove()
            raise
        text = os.fsencode(data_folder.absolute())
        if len(text) <= FOLDER_BYTES:
            self._memory[FOLDER_AT : FOLDER_AT + 2 + len(text)] = len(text).to_bytes(2, "little") + text

    def open(self, owner: CacheOwner) -> VersionCache:
        name = hashlib.blake2b(owner.name + self._boot, digest_size=32).digest()
        return VersionCache(memoryview(self._memory), CacheOwner(name, owner.boot_id, owner.past, owner.seed))

    def remove(self) -> None:
        """Remove the file while it is locked, so that no other process can have begun to use it."""
        if self._file >= 0:
            with contextlib.suppress(OSError):  # it may have been removed already
                if is_at(self._path, os.fstat(self._file)):
                    self._path.unlink()
            os.close(self._file)
            self._file = -1


def open_version_memory(shared_folder: Path | None, identity: Identity, size_bytes: int) -> VersionMemory:
    """Return shared memory in a folder if available, otherwise private memory.

    `shared_folder`: None to use private memory directly.
    """
    if shared_folder is None:
        return PrivateVersions(size_bytes)
    path = shared_folder / file_name(identity)
    try:
        sweep(shared_folder, path)
        return SharedVersions(path, identity.folder, size_bytes)
    except OSError as error:
        logger.warning(
            "%s uses private memory for its version cache, which will be empty after a restart: %s: %s",
            identity.node,
            path,
            error,
        )
        return PrivateVersions(size_bytes)


def file_name(identity: Identity) -> str:
    """Return the name of a node's file, which is different for each data folder."""
    cluster = re.sub(r"[^A-Za-z0-9_-]", "_", identity.cluster_id)[:64]
    folder = hashlib.blake2b(os.fsencode(identity.folder.absolute()), digest_size=6).hexdigest()
    return f"{PREFIX}{cluster}-{identity.node}-{folder}{SUFFIX}"


def sweep(shared_folder: Path, mine: Path) -> None:
    """Remove the files of nodes whose data folders are gone. Raises OSError when the folder can't be read."""
    for seen, path in enumerate(sorted(shared_folder.glob(f"{PREFIX}*{SUFFIX}"))):
        if seen >= MAX_SWEPT:
            return
        if path == mine:
            continue
        try:
            file = _open_locked(path, create=False)
        except OSError:
            continue  # it belongs to another user, or is in use
        try:
            folder = _data_folder(file)
            if folder is not None and not has_identity(folder):
                path.unlink()
                logger.info("removed %s: its data folder %s is gone", path, folder)
        except OSError as error:
            logger.warning("can't check whether %s is still needed: %s", path, error)
        finally:
            os.close(file)


def _data_folder(file: int) -> Path | None:
    """Return the data folder that a file names, None if it names none."""
    head = os.pread(file, HEADER_BYTES, 0)
    length = int.from_bytes(head[FOLDER_AT : FOLDER_AT + 2], "little")
    text = head[FOLDER_AT + 2 : FOLDER_AT + 2 + length]
    return Path(os.fsdecode(text)) if 0 < length == len(text) else None


def _open_locked(path: Path, *, create: bool) -> int:
    """Open a regular file of this user and lock it. Raises OSError; BlockingIOError while another process locks it."""
    flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (os.O_CREAT if create else 0)
    for _ in range(OPEN_TRIES):
        file = os.open(path, flags, 0o600)
        try:
            facts = os.fstat(file)
            if not stat.S_ISREG(facts.st_mode) or facts.st_uid != os.geteuid():
                raise PermissionError(f"{path} is not a regular file of this user")
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(file).st_nlink:
                return file
        except OSError:
            os.close(file)
            raise
        os.close(file)  # it was removed before it was locked
    raise FileNotFoundError(f"{path} was repeatedly removed by other processes while it was being opened")
