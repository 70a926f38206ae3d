"""Tells whether other programs read a closed store's folder, as they do to copy it. Only Linux can: by inotify."""

from __future__ import annotations

import contextlib
import ctypes
import os
from pathlib import Path
from struct import Struct

_ACCESS, _CLOSE, _OPEN = 0x01, 0x08 | 0x10, 0x20
_EVENT = Struct("iIII")  # the watch, what has happened, a cookie, and the length of the name that follows
_READ_BYTES = 1 << 16


class Readers:
    """Watches a folder with all its subfolders, until `close`. Raises OSError where that is not possible."""

    def __init__(self, folder: Path, ignored: str) -> None:
        """`ignored`: the name of a file that does not count."""
        libc = ctypes.CDLL(None, use_errno=True)
        if not hasattr(libc, "inotify_init1"):
            raise OSError("this system has no inotify")
        self._ignored = os.fsencode(ignored)
        self._open: set[tuple[int, bytes]] = set()
        folders = [path for path, _, _ in os.walk(folder)]
        self._events = _checked(libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
        try:
            for path in folders:
                _checked(libc.inotify_add_watch(self._events, os.fsencode(path), _ACCESS | _CLOSE | _OPEN))
        except OSError:
            self.close()
            raise

    def are_at_work(self) -> bool:
        """Return whether a file or folder is open, or was used since the last call."""
        was_used = False
        with contextlib.suppress(BlockingIOError):
            while events := os.read(self._events, _READ_BYTES):
                at = 0
                while at < len(events):
                    watch, mask, _, length = _EVENT.unpack_from(events, at)
                    at += _EVENT.size + length
                    name = events[at - length : at].rstrip(b"\0")
                    if name != self._ignored:
                        was_used = True
                        if mask & _OPEN:
                            self._open.add((watch, name))
                        elif mask & _CLOSE:
                            self._open.discard((watch, name))
        return was_used or bool(self._open)

    def close(self) -> None:
        os.close(self._events)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result
