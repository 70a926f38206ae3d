"""Where the sockets of a local store are: in its own folder, which all its clients see, and no other user can take."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from ..cluster.base.support.own_folder import OwnFolder
from .nodes import STORAGE

# The rest is random, so that no client of this store reaches another one that has taken the folder's path.
_PREFIX = ".sockets-"


@contextlib.contextmanager
def socket_folder(folder: OwnFolder) -> Iterator[Path]:
    """Yield a private folder for the sockets of one start. The caller has the store's lock. Raises OSError."""
    with folder.entered() as anchor:
        for left in anchor.glob(f"{_PREFIX}*"):  # by a process that was killed
            shutil.rmtree(left, ignore_errors=True)
        name = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=anchor)).name
        short = Path(str(anchor).replace("/proc/self/", f"/proc/{os.getpid()}/"))  # a socket's path has 107 bytes
        try:
            if usable := next(filter(_takes_sockets, (folder.path / name, short / name)), None):
                yield usable
            else:  # the file system has none
                with tempfile.TemporaryDirectory(prefix="timetier-", dir="/tmp", ignore_cleanup_errors=True) as other:
                    yield Path(other)
        finally:
            shutil.rmtree(anchor / name, ignore_errors=True)


def _takes_sockets(folder: Path) -> bool:
    longest = folder / f"{STORAGE}.sock"
    try:
        with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
            server.bind(str(longest))
            longest.chmod(0o600)
            server.listen()
            client.connect(str(longest))
        longest.unlink()
    except OSError:
        return False
    return folder.stat().st_uid == os.geteuid() and not folder.stat().st_mode & 0o077
