"""How a process finds a local store (`local_store/`) that runs in another one, and how a folder shows that it is one's.

A running local store leaves a note with its socket in its folder. `timetier dev` leaves one in the default data folder
too, unless that has data of its own: a program that is meant for those must never write to another store instead.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec

from ...base.support.durable_file import write_durably
from ...base.support.own_folder import OwnFolder, is_locked

NAMESPACE = "timetier"
LOCK_FILE = "local-store.lock"
START_S = 60.0  # how long an opener waits for the store that another process starts
_NOTE_FILE = "local-store.json"


class RunningStore(msgspec.Struct, frozen=True):
    """`socket`: of its Router. `folder`: of its data. `noted_in`: where this note belongs, unlike a copy of it."""

    socket: str
    folder: str
    pid: int
    noted_in: str


def new_session() -> str:
    """Return what a local store has in the place of a Ray session's name. No name of Ray has this form."""
    return secrets.token_hex(8)


def is_local_folder(folder: Path) -> bool:
    """Return whether a folder is a local store's. The Router's state tells; the lock file counts only without one."""
    try:
        session = json.loads((folder / "router" / "state.json").read_bytes())["state"]["ray_session"]
        return re.fullmatch("[0-9a-f]{16}", session) is not None
    except (OSError, ValueError, LookupError, TypeError):
        return (folder / LOCK_FILE).exists()


def has_data(folder: Path) -> bool:
    """Return whether a cluster or a local store was created in a folder, or is being created."""
    # The Ray that `timetier up` starts holds this lock before there is a Router (`actors/runtime/local_ray.py`).
    return (folder / "router" / "state.json").exists() or is_locked(folder / "ray", "running")


def find_local_store(folder: Path) -> RunningStore | None:
    """Return the running local store that a folder has a note of."""
    try:
        found = _read_note(folder)
        if found.noted_in != str(folder.resolve()) or (found.folder != found.noted_in and has_data(folder)):
            return None
        if found.folder != found.noted_in:  # each start of the nodes brings another socket
            found = msgspec.structs.replace(found, socket=_read_note(Path(found.folder)).socket)
        check_own_socket(found.socket)
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(BlockingIOError):  # it has a long queue
            probe.setblocking(False)
            probe.connect(found.socket)
    except (OSError, msgspec.MsgspecError):
        return None
    return found


def _read_note(folder: Path) -> RunningStore:
    return msgspec.json.decode((folder / _NOTE_FILE).read_bytes(), type=RunningStore)


def check_own_socket(path: str) -> None:
    """Raise OSError unless a socket is this user's. Outside a store's folder, anybody can take its path."""
    if Path(path).stat().st_uid != os.geteuid():
        raise PermissionError(f"{path} belongs to another user")


def remark_on_host(folder: Path) -> str:
    """Return the end of an error text that names the process of a store that does not respond; "" if there is none."""
    try:
        return remark_on_process(_read_note(folder).pid)
    except (OSError, msgspec.MsgspecError):
        return ""


def remark_on_process(pid: int) -> str:
    state = process_state(pid)
    if state == "suspended":
        return f"; the store runs in process {pid}, which is suspended: resume it by `kill -CONT {pid}`"
    return "" if state == "ended" else f"; the store runs in process {pid}"


def process_state(pid: int) -> Literal["running", "suspended", "ended"]:
    import psutil  # slow to import, and seldom needed

    with contextlib.suppress(OSError, psutil.Error):  # it has ended, or the system hides the processes of other users
        status = psutil.Process(pid).status()
        return "suspended" if status == "stopped" else "ended" if status in ("zombie", "dead") else "running"
    with contextlib.suppress(ProcessLookupError):
        with contextlib.suppress(PermissionError):
            os.kill(pid, 0)
        return "running"
    return "ended"


@contextlib.contextmanager
def noted_in(place: Path, folder: Path, socket_path: Path) -> Iterator[None]:
    """Keep a note of this process's store in the folder `place` during the block. Raises OSError."""
    note = RunningStore(str(socket_path), str(folder.resolve()), os.getpid(), str(place.resolve()))
    text = msgspec.json.encode(note)
    with contextlib.closing(OwnFolder(place).open(create=True)) as own:
        with own.entered() as anchor:
            write_durably(anchor / _NOTE_FILE, text)
        try:
            yield
        finally:
            with contextlib.suppress(OSError), own.entered() as anchor:
                if (anchor / _NOTE_FILE).read_bytes() == text:
                    (anchor / _NOTE_FILE).unlink()
