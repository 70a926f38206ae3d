"""Keeps out of a local store's folder those whom its locks and permissions don't: other mounts, and root.

A folder that is shared with a virtual machine, or mounted through FUSE, has separate locks on each side. So the process
that runs the nodes also leaves a *claim*, a file that says where it runs. It writes its own before it reads the others,
so of two that start together at least one refuses. A claim never expires, since its process may only be suspended.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import secrets
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from ...base.support.durable_file import write_durably
from ...base.support.own_folder import OwnFolder
from ...errors import ConfigError
from ...infra.transports.connection import host_id
from .local_stores import process_state

_CLAIM_FILES = "local-store.*.claim"
# Matches the type and the options of a mount.
_OWN_LOCKS = re.compile(
    r"^(fuse|9p|virtiofs|fakeowner|drvfs|vboxsf|vmhgfs|prl_fs)\b|\b(nolock|nobrl|localflock|local_lock=(all|flock))\b"
)


class Claim(msgspec.Struct, frozen=True):
    """Where a process runs, and how it sees the folder."""

    hostname: str
    machine_id: str  # outlasts a reboot; "" if the system has none
    boot: str  # see `host_id`
    pid_namespace: str
    pid: int
    device: int  # with `boot` it identifies who keeps the locks
    has_own_locks: bool  # whether its mount may keep them from other mounts

    def may_be_hidden_from(self, own: Claim) -> bool:
        """Return whether its process may still run although the one of `own` gets the folder's lock."""
        if not (self.has_own_locks or own.has_own_locks) or (self.boot, self.device) == (own.boot, own.device):
            return False
        if (self.boot, self.pid_namespace) == (own.boot, own.pid_namespace):
            return process_state(self.pid) != "ended"
        is_same_machine = bool(own.machine_id) and (self.hostname, self.machine_id) == (own.hostname, own.machine_id)
        return not (is_same_machine and self.boot != own.boot)


@contextlib.contextmanager
def claimed(folder: OwnFolder) -> Iterator[None]:
    """Keep a claim during the block, and remove those of ended processes. The caller has the folder's lock.

    Raises ConfigError, OSError.
    """
    name = _CLAIM_FILES.replace("*", secrets.token_hex(8))
    try:
        with folder.entered() as anchor:
            write_durably(anchor / name, msgspec.json.encode(_own_claim(anchor)))
            for other in _checked_claims(folder.path):
                if other != name:
                    (anchor / other).unlink(missing_ok=True)
        yield
    finally:
        with contextlib.suppress(OSError), folder.entered() as anchor:
            (anchor / name).unlink()


def check_access(folder: Path) -> None:
    """Raise ConfigError if writing to a folder would harm the store in it. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # it has no store yet
        _check_user(folder, _owner_of(folder))
    _checked_claims(folder)


def _owner_of(folder: Path) -> int:
    for path in (folder / "router" / "state.json", folder / "router"):
        with contextlib.suppress(PermissionError):  # then the folder that hides it tells
            return path.stat().st_uid
    return folder.stat().st_uid


def _check_user(folder: Path, owner: int) -> None:
    if owner == os.geteuid():
        return
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as probe:
        if os.fstat(probe.fileno()).st_uid == owner:  # the mount gives all files to one user
            return
    try:
        user = pwd.getpwuid(owner).pw_name
    except KeyError:
        user = f"'#{owner}'"
    raise ConfigError(
        f"the local store in {folder} belongs to the user {user}, who could not use the files that this process would "
        f"write: run it as that user, as by `sudo -u {user} ...`"
    )


def _checked_claims(folder: Path) -> list[str]:
    """Return the names of a folder's claims. Raises ConfigError for one whose locks may not reach this process."""
    paths = list(folder.glob(_CLAIM_FILES))
    for path in paths:
        try:
            claim = msgspec.json.decode(path.read_bytes(), type=Claim)
        except (FileNotFoundError, msgspec.MsgspecError):  # just removed, or damaged by a crash
            continue
        if claim.may_be_hidden_from(_own_claim(folder)):
            raise ConfigError(
                f"the local store in {folder} is open in process {claim.pid} on {claim.hostname!r}, through a mount "
                f"that shares no locks with this one: use it from there, or close it first. If that process has "
                f"ended, remove {path}"
            )
    return [path.name for path in paths]


def _own_claim(folder: Path) -> Claim:
    device = folder.stat().st_dev
    namespace = Path("/proc/self/ns/pid")
    return Claim(
        hostname=socket.gethostname(),
        machine_id=_read_if_there("/etc/machine-id").strip(),
        boot=host_id(),
        pid_namespace=str(namespace.readlink()) if namespace.exists() else "",
        pid=os.getpid(),
        device=device,
        has_own_locks=has_own_locks(device, _read_if_there("/proc/self/mountinfo")),
    )


def has_own_locks(device: int, mountinfo: str) -> bool:
    for line in mountinfo.splitlines():
        mount, _, file_system = line.partition(" - ")
        if mount.split()[2:3] == [f"{os.major(device)}:{os.minor(device)}"]:
            kind, *_, options = file_system.split()
            return _OWN_LOCKS.search(f"{kind} {options}") is not None
    return False


def _read_if_there(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""
