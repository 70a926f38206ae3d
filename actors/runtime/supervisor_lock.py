"""Two file locks by which other processes deal with the supervisor of a data folder (`jobs/supervisor.py`).

The supervisor holds `ray/supervisor` as long as it may restart anything. Whoever ends the cluster on purpose holds
`ray/ending`, and waits until the supervisor has seen that and let go. Locks end with their process, and are not copied
with the folder.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from ...cluster.base.support.durable_file import private_opener
from ...cluster.errors import Unavailable
from .processes import send_signal, start_time, wait_for_exit

_POLL_S = 0.05
_TAKE_ATTEMPTS = 10  # a process that only looks at a lock holds it for a moment
_LET_GO_S = 180.0  # it may have to interrupt a start first
_EXIT_S = 30.0


class Supervisor(msgspec.Struct, frozen=True):
    """The process that holds the lock, and the Ray namespace of its cluster; empty until it has signed."""

    pid: int = 0
    started: str = ""
    namespace: str = ""


def take_lock(data_dir: Path) -> int | None:
    """Return a descriptor that holds the supervisor's lock until it is closed; None if there is a supervisor."""
    lock = private_opener(str(_lock_path(data_dir)), os.O_RDWR | os.O_CREAT)
    for _ in range(_TAKE_ATTEMPTS):
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(lock, 0)
            return lock
        time.sleep(_POLL_S)
    os.close(lock)
    return None


def sign(lock: int, pid: int, namespace: str) -> None:
    """Record which process is the supervisor."""
    os.pwrite(lock, msgspec.json.encode(Supervisor(pid, start_time(pid), namespace)), 0)


def find_supervisor(data_dir: Path) -> Supervisor | None:
    """Return the supervisor of a data folder, None if it has none."""
    if not _is_locked(_lock_path(data_dir), fcntl.LOCK_SH):
        return None
    try:
        return msgspec.json.decode(_lock_path(data_dir).read_bytes(), type=Supervisor)
    except (FileNotFoundError, msgspec.MsgspecError):
        return Supervisor()


def is_in_place(data_dir: Path, lock: int) -> bool:
    """Return whether the lock is still that of the data folder, which may have been moved or removed."""
    try:
        return os.path.samestat(_lock_path(data_dir).stat(), os.fstat(lock))
    except (FileNotFoundError, NotADirectoryError):
        return False


def is_ending(data_dir: Path) -> bool:
    """Return whether some process is within `supervisor_dismissed`."""
    return _is_locked(_ending_path(data_dir), fcntl.LOCK_EX)


@contextlib.contextmanager
def supervisor_dismissed(data_dir: Path) -> Iterator[None]:
    """Nothing is restarted from the beginning of the block on, and the supervisor exits at its end.

    It stays that long because systemd kills all processes of a service whose main process has exited. Raises
    Unavailable when it neither lets go nor can be killed.
    """
    if not _lock_path(data_dir).exists():
        yield
        return
    with open(_ending_path(data_dir), "a", opener=private_opener) as ending:
        found = find_supervisor(data_dir)
        fcntl.flock(ending, fcntl.LOCK_SH)
        deadline = time.monotonic() + _LET_GO_S
        while (holder := find_supervisor(data_dir)) is not None:
            found = holder
            if time.monotonic() > deadline + _EXIT_S:
                raise Unavailable(f"the supervisor of {data_dir} (process {found.pid}) does not end: kill it manually")
            if time.monotonic() > deadline:
                send_signal({found.pid: found.started}, signal.SIGKILL)
            time.sleep(_POLL_S)
        yield
    if found is not None:
        wait_for_exit({found.pid: found.started}, _EXIT_S)


def _is_locked(path: Path, against: int) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.flock(file, against | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except (FileNotFoundError, NotADirectoryError):
        pass
    return False


def _lock_path(data_dir: Path) -> Path:
    return data_dir / "ray" / "supervisor"


def _ending_path(data_dir: Path) -> Path:
    return data_dir / "ray" / "ending"
