"""Open files that a forked child gives up at once, if its fork runs Python's hooks.

A lock or a socket stays open until every process that has inherited it has closed it. So an idle child, such as the
worker of a pool, would keep the locks of a parent that was killed, and its peers would not see it end.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from contextlib import suppress

_descriptors: dict[int, int] = {}  # the pid of the process that has opened each


def open_unshared(opener: Callable[[], int]) -> int:
    """Return the descriptor that `opener` opens. Close it by `close_unshared`."""
    descriptor = opener()
    _descriptors[descriptor] = os.getpid()
    return descriptor


def close_unshared(descriptor: int, *, unlocks: bool = True) -> None:
    """`unlocks`: end its lock even if another process has a copy, as a child may."""
    if _descriptors.pop(descriptor, None) == os.getpid() and unlocks:
        with suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def _give_up_in_child() -> None:
    if _descriptors:
        # The numbers stay taken, since the parent's objects may yet close them.
        nothing = os.open(os.devnull, os.O_RDONLY)
        for descriptor in _descriptors:
            os.dup2(nothing, descriptor, inheritable=False)
        os.close(nothing)
        _descriptors.clear()


os.register_at_fork(after_in_child=_give_up_in_child)
