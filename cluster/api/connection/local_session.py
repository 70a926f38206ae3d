"""The *session* of a local store: from the first opening of its folder until the last process has closed it or died.

Each of these processes has a shared lock on one file. Whoever gets the exclusive lock is therefore alone: it clears
what an earlier session has left in the file, and may replace the configuration before it admits others. No data depend
on this file; the folder's own lock keeps a second set of nodes out.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from typing import Any, NamedTuple

from ...base.support.durable_file import private_opener
from ...base.support.unshared_files import close_unshared, open_unshared

SESSION_FILE = "local-store.session"
OPEN_FILE = "local-store.open"
_SESSION_RECORD = Struct("<dQQH?")


class SessionState(NamedTuple):
    """What a process needs to take the store over, beside its data."""

    ahead_s: float = 0.0  # of the store's clock
    last_advance: int = 0  # the id of the call that has moved it last
    temporary: int = 0  # `path_hash` of a folder that ends with the session; a copy of it has another one
    gateway_port: int = 0  # 0 without a gateway
    has_schedule: bool = False


def path_hash(folder: Path) -> int:
    return int.from_bytes(blake2b(bytes(folder), digest_size=8).digest())


class Session:
    """The file of a folder's session. Only who is alone, or runs the nodes, writes to it. All calls raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._file = open_unshared(lambda: private_opener(str(folder / SESSION_FILE), os.O_RDWR | os.O_CREAT))

    def try_alone(self, *, keeps_state: bool = False) -> bool:
        """Take the exclusive lock, if no other process is in the session. A shared lock is given up either way."""
        self.leave()
        is_alone = self._try(fcntl.LOCK_EX)
        if is_alone and not keeps_state:
            self.change(**SessionState()._asdict())
        return is_alone

    def try_join(self) -> bool:
        """Take the shared lock, unless another process is alone."""
        return self._try(fcntl.LOCK_SH)

    def leave(self) -> None:
        fcntl.flock(self._file, fcntl.LOCK_UN)

    def read(self) -> SessionState:
        size = _SESSION_RECORD.size
        return SessionState(*_SESSION_RECORD.unpack(os.pread(self._file, size, 0).ljust(size, b"\0")))

    def change(self, **fields: Any) -> None:
        known = self.read()
        if (state := known._replace(**fields)) != known:
            os.pwrite(self._file, _SESSION_RECORD.pack(*state), 0)

    def close(self) -> None:
        close_unshared(self._file)

    def _try(self, kind: int) -> bool:
        try:
            fcntl.flock(self._file, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


class MappedSession:
    """Shows each change of a session's state at once, and without a system call. Raises OSError, ValueError."""

    def __init__(self, folder: Path) -> None:
        with (folder / SESSION_FILE).open("rb") as file:
            self._memory = mmap.mmap(file.fileno(), _SESSION_RECORD.size, access=mmap.ACCESS_READ)

    def read(self) -> SessionState:
        return SessionState(*_SESSION_RECORD.unpack(self._memory))


def mark_open(folder: Path) -> int:
    """Make `is_open` return True until the descriptor is passed to `close_unshared`. Raises OSError.

    It has a file of its own, since commands have a folder open without being in its session.
    """
    file = open_unshared(lambda: private_opener(str(folder / OPEN_FILE), os.O_RDWR | os.O_CREAT))
    fcntl.flock(file, fcntl.LOCK_SH)  # only `is_open` can be in its way
    return file


def is_open(folder: Path) -> bool:
    """Return whether a process has the folder open, so that its store runs or is about to."""
    try:
        with contextlib.ExitStack() as stack:
            stack.callback(close_unshared, file := open_unshared(lambda: os.open(folder / OPEN_FILE, os.O_RDWR)))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
