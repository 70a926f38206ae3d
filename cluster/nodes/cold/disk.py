"""One disk of a cold node: its folder, its state, and when it is taken out of service.

A disk that fails to read or write is taken out at once and as a whole, whatever the operation was: its peers have the
same files, and a failing disk must not be tried for each of them. A full disk has not failed, nor has one with a
damaged block, nor is the disk at fault if the process has too many open files.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from ...errors import Unavailable
from ...model.messages.cold import DISK_ABSENT, DISK_FAILED, DISK_REASON, DISK_REPLACING, DISK_SERVES
from .disk_markers import DiskMarker, require_marker
from .file_system import FileSystem

STATES = {DISK_SERVES: "serving", DISK_FAILED: "failed", DISK_ABSENT: "absent", DISK_REPLACING: "replacing"}
"""Names of the states, as `status` shows them."""

OPENING = "it is being opened"
"""Reason of a disk that is absent only until its files are listed."""

IS_FILLING = "filling"
"""Extra field of the Unavailable error of a disk that is being filled: it has nothing that the other replicas lack."""

RETRY_AFTER_S = 1.0  # after a transient error
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
_NOT_THE_DISK = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EINTR, errno.EAGAIN, errno.EISDIR, errno.ELOOP}
)

logger = logging.getLogger(__name__)


class StoredFile(NamedTuple):
    """A file of this node. `disk`: ordinal; `modified`: seconds since 1970."""

    disk: int
    size: int
    modified: float


@dataclass(slots=True)
class PartialFile:
    """A file that is being written. `touched`: monotonic seconds."""

    disk: int
    size: int
    touched: float


class Disk:
    """A disk and its state. `on_failure(disk)`: called once when it is taken out.

    `state`: one of `STATES`; `reason`: why it does not serve, "" if it does. `away`: names of files that are on it, or
    should be, and can't be read; None if unknown. `parts`: files being written, guarded by `writing`. `free_bytes`,
    `size_bytes`: as last measured.
    """

    def __init__(self, ordinal: int, folder: Path, files: FileSystem, on_failure: Callable[[Disk], None]) -> None:
        self.ordinal = ordinal
        self.folder = folder
        self.state = DISK_ABSENT
        self.reason = OPENING
        self.marker: DiskMarker | None = None
        self.files = 0
        self.nbytes = 0
        self.free_bytes = 0
        self.size_bytes = 0
        self.away: set[str] | None = None
        self.writing = threading.Lock()  # one writer at a time: the pieces of a file arrive in order
        self.parts: dict[str, PartialFile] = {}
        self._system = files
        self._on_failure = on_failure
        self._failing = threading.Lock()

    @property
    def readable(self) -> bool:
        """Whether files on the disk may be read."""
        return self.state in (DISK_SERVES, DISK_REPLACING)

    def set_state(self, state: int, reason: str = "") -> None:
        """Set the state, and the reason for it."""
        self.state, self.reason = state, reason

    def out(self) -> Unavailable:
        """Return the error for callers that need this disk while it does not serve."""
        filling = {IS_FILLING: 1} if self.state == DISK_REPLACING else {}
        return Unavailable(f"disk {self.ordinal} is {STATES[self.state]}: {self.reason}", reason=DISK_REASON, **filling)

    def require(self, *, filling: bool = False) -> None:
        """Raise Unavailable unless the disk accepts files. `filling`: also accept a disk that is being filled."""
        if self.state != DISK_SERVES and not (filling and self.state == DISK_REPLACING):
            raise self.out()

    def measure(self) -> None:
        """Measure the free space and the size. Raises OSError."""
        self.free_bytes = self._system.free_bytes(self.folder)
        self.size_bytes = self._system.disk_bytes(self.folder)

    def check_mounted(self) -> None:
        """Raise OSError (ENODEV) unless the disk's own marker is there: else nothing may be written to the folder."""
        require_marker(self._system, self.folder, "" if self.marker is None else self.marker.disk_id)

    def fail(self, reason: str) -> None:
        """Take the disk out of service."""
        with self._failing:
            if self.state == DISK_FAILED:
                return
            self.set_state(DISK_FAILED, reason)
        logger.error("disk %d (%s) is taken out of service: %s", self.ordinal, self.folder, reason)
        self._on_failure(self)

    @contextmanager
    def work(self, what: str, *, may_miss: bool = False) -> Iterator[None]:
        """Convert an OSError of the enclosed work to Unavailable, and take the disk out if the disk caused it.

        `what`: the work, in words that follow "can't". `may_miss`: pass on a FileNotFoundError if the disk is mounted.
        """
        if not self.readable:
            raise self.out()
        try:
            yield
        except OSError as error:
            cause = self._cause(error)
            if not isinstance(cause, FileNotFoundError):
                raise self._classify_error(what, cause) from error
            if may_miss:
                raise
            raise Unavailable(f"can't {what}: {cause.strerror}", retry_after_s=RETRY_AFTER_S) from error

    def _cause(self, error: OSError) -> OSError:
        """Return the same error, or for a missing file the error of a disk that is no longer mounted."""
        if isinstance(error, FileNotFoundError):
            try:
                self.check_mounted()
            except OSError as vanished:
                return vanished
        return error

    def _classify_error(self, what: str, error: OSError) -> Unavailable:
        cause = error.strerror or str(error)
        if error.errno in _FULL:
            reason = f"can't {what} in {self.folder}: the disk is full: free some space or add disks"
            return Unavailable(reason, retry_after_s=RETRY_AFTER_S)
        if error.errno in _NOT_THE_DISK:
            return Unavailable(f"can't {what} in {self.folder}: {cause}", retry_after_s=RETRY_AFTER_S)
        self.fail(f"I/O error: {cause} (while trying to {what})")
        return self.out()
