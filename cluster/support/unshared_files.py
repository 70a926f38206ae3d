"""Open files that a forked child gives up at once.

A lock, a pipe or a socket stays open until every process that has inherited it has closed it. So an idle child, such as
the worker of a pool, would keep the locks of a parent that was killed, and its peers would not see it end.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

_forking = threading.RLock()  # no fork between opening a file and listing it
_descriptors: set[int] = set()

served_addresses: set[Callable[[Any], bool]] = set()
"""A child also gives up each socket, listening or accepted, for whose own address one of these returns True."""


def open_unshared(opener: Callable[[], int]) -> int:
    """Return the descriptor that `opener` opens. Close it by `close_unshared`."""
    with _forking:
        _descriptors.add(descriptor := opener())
    return descriptor


def close_unshared(descriptor: int) -> None:
    with _forking:
        _descriptors.discard(descriptor)
        os.close(descriptor)


def _served_sockets() -> list[int]:
    found, timeout = [], socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # else looking at a socket would make it non-blocking, in the parent too
    for path in list(Path("/dev/fd").glob("*")):
        with suppress(OSError):
            sock = socket.socket(fileno=int(path.name))
            try:
                if any(is_served(sock.getsockname()) for is_served in served_addresses):
                    found.append(sock.fileno())
            finally:
                sock.detach()
    socket.setdefaulttimeout(timeout)
    return found


def _give_up_in_child() -> None:
    _forking.release()
    # Sockets first: whoever gets the locks of a killed parent binds its port next.
    if inherited := [*(_served_sockets() if served_addresses else ()), *_descriptors]:
        # The numbers stay taken, since the parent's objects may yet close them.
        nothing = os.open(os.devnull, os.O_RDONLY)
        for descriptor in inherited:
            os.dup2(nothing, descriptor, inheritable=False)
        os.close(nothing)
    _descriptors.clear()
    served_addresses.clear()


os.register_at_fork(before=_forking.acquire, after_in_parent=_forking.release, after_in_child=_give_up_in_child)
