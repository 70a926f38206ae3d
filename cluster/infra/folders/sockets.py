"""Where the Unix sockets of nodes are: in a short path that only this user can reach."""

from __future__ import annotations

import contextlib
import os
import stat
import tempfile
from hashlib import blake2b
from pathlib import Path

from .folder_identity import Refused

_LONGEST_BASE_BYTES = 48  # a socket's path is limited to 107 bytes


def socket_path(key: bytes, node: str) -> Path:
    """Return the path of the socket of `node`, and create its folder. Raises Refused when another user owns the folder.

    `key`: such as the cluster's secret. Unlike the cluster's id, it must differ in a copy on the same machine.
    """
    base = Path(tempfile.gettempdir())
    if len(os.fsencode(base)) > _LONGEST_BASE_BYTES:
        base = Path("/tmp")
    folder = base / f"timetier-{blake2b(key, digest_size=4).hexdigest()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise Refused(f"{folder} belongs to another user: remove it, or set TMPDIR to a folder of your own")
    if stat.S_IMODE(found.st_mode) != 0o700:
        folder.chmod(0o700)
    return folder / f"{node}.sock"


def remove_socket_folder(path: Path) -> None:
    """Remove the folder of a socket, if it was the last one in it."""
    with contextlib.suppress(OSError):  # other nodes still use it, or it is gone already
        path.parent.rmdir()
