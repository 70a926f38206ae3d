"""The anchor (`support/own_folder.py`) by which RocksDB knows its folder.

RocksDB creates and deletes files by path until its last iterator is gone, which may be long after it was closed. Until
then the anchor's descriptor must stay open, or its number could come to name another store's folder. And all openers of
a folder share one anchor, because RocksDB keeps out a second opener in the same process by comparing paths.
"""

from __future__ import annotations

import os
import re
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ....base.support.own_folder import DESCRIPTORS, anchor_of, open_folder
from ....errors import TimeTierError

_Inode = tuple[int, int]

_lock = threading.Lock()
_descriptors: dict[_Inode, int] = {}
_names: dict[_Inode, tuple[str, str]] = {}  # anchor and real path
_users: Counter[_Inode] = Counter()


class EngineFolder:
    """The open folder of an engine. `path`: its real path; `way`: a path that leads to it now. Raises OSError."""

    def __init__(self, path: Path, way: Path) -> None:
        opened = open_folder(way)
        try:
            inode = _inode_of(opened)
            with _lock:
                if inode not in _descriptors:
                    _descriptors[inode] = os.dup(opened)
                self.anchor = anchor_of(_descriptors[inode], path)
                _users[inode] += 1
                _names[inode] = str(self.anchor), str(path)
        finally:
            os.close(opened)
        self._inode: _Inode | None = inode

    def release(self) -> None:
        """Close this folder, and those that were released earlier, as far as RocksDB has let go of them."""
        with _lock:
            if self._inode is None:
                return
            _users[self._inode] -= 1
            self._inode = None
            with suppress(OSError):  # too many open files: the next release does it
                in_use = _open_otherwise()
                for inode in [one for one in _descriptors if not _users[one] and one not in in_use]:
                    del _users[inode]
                    _names.pop(inode, None)
                    os.close(_descriptors.pop(inode))


def with_real_paths(text: str) -> str:
    """Return a text of RocksDB with real paths in the place of anchors."""
    for anchor, path in list(_names.values()):
        text = path.join(re.split(rf"{re.escape(anchor)}(?!\d)", text))
    return text


@contextmanager
def naming_real_paths() -> Iterator[None]:
    """Apply `with_real_paths` to the errors of the block."""
    try:
        yield
    except TimeTierError as error:
        raise type(error)(with_real_paths(error.message)) from None


def _open_otherwise() -> set[_Inode]:
    """Return what this process has open, apart from the anchors. A database keeps its folder open to its very end."""
    found = set()
    if DESCRIPTORS.exists():  # other anchors contain no descriptor
        for descriptor in {int(path.name) for path in DESCRIPTORS.iterdir()} - set(_descriptors.values()):
            with suppress(OSError):  # closed meanwhile
                found.add(_inode_of(descriptor))
    return found


def _inode_of(descriptor: int) -> _Inode:
    facts = os.fstat(descriptor)
    return facts.st_dev, facts.st_ino
