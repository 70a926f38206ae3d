"""A spare copy of a replica's facts, in the file `FACTS` beside its database.

The facts are a few rows in one block, without which the replica can't vote on any timeline. The copy is written with
the flush that makes a change of them durable, and read only when that block is damaged (`excision.py`). It also has
the names of the redirects, without which nobody could tell which timelines their loss concerns.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Iterable
from pathlib import Path
from struct import Struct

import msgspec

from ....base.support import system_calls
from ...replica.state.copy_record import COPY_KEY
from ...replica.state.journal import JOURNAL_KEY, compared_key
from ...replica.state.lost_timelines import LOST_KEY, also_lost, decode_lost
from ...replica.state.row_kinds import FACT, REDIRECT
from ...replica.state.rows import LEARNING_KEY
from ...replica.state.trim_queue import SWEPT_KEY

SPARE_FILE = "FACTS"
SPARE_KINDS = (FACT, REDIRECT)

# These change all the time. The first are not needed, and of the others any earlier value will do.
_LEFT_OUT = (JOURNAL_KEY, compared_key(0)[:-1], SWEPT_KEY, LEARNING_KEY)
_FIRST_VALUE = (COPY_KEY, REDIRECT)
# Length and checksum of what follows.
_HEAD = Struct("<II")


class SpareFacts:
    """The copy of one open database. `rows`: None while neither the database nor the file can tell them."""

    def __init__(self, folder: Path, stored: Iterable[tuple[bytes, bytes]] | None) -> None:
        """`stored`: the rows of `SPARE_KINDS` in the database, None if they can't be read."""
        self._path = folder / SPARE_FILE
        self._saved = _read(self._path)
        self.rows = self._saved and _with_unflushed_losses(self._saved)
        if stored is not None:
            self.rows = {name: row for name, row in stored if not name.startswith(_LEFT_OUT)}
        self.committed = self.rows

    def note(self, name: bytes, row: bytes | None) -> None:
        """Take a write of the pending batch; None deletes. It makes a new object: a flush may be saving the old one."""
        if self.rows is None or name.startswith(_LEFT_OUT) or self.rows.get(name) == row:
            return
        if row is None:
            self.rows = {other: kept for other, kept in self.rows.items() if other != name}
        elif name not in self.rows or not name.startswith(_FIRST_VALUE):
            self.rows = self.rows | {name: row}

    def save(self, rows: dict[bytes, bytes] | None) -> None:
        """Save what was `committed` before a flush. If the disk refuses, there is no copy until the next one."""
        if rows is None or rows == self._saved:
            return
        content, self._saved = msgspec.msgpack.encode(rows), None
        try:
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)  # in place, for a full disk
            try:
                os.write(file, _HEAD.pack(len(content), zlib.crc32(content)) + content)
                os.ftruncate(file, _HEAD.size + len(content))
                system_calls.sync(file)
            finally:
                os.close(file)
        except OSError:
            with contextlib.suppress(OSError):
                self._path.unlink()
        else:
            self._saved = rows

    def save_again(self) -> None:
        """Write the file anew, since it is damaged."""
        rows = self._saved
        self._saved = None
        self.save(rows)


def _with_unflushed_losses(rows: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Allow for what came after the last flush: a replica deletes the log of a lost timeline that it relearns."""
    if not (lost := decode_lost(rows.get(LOST_KEY))):
        return rows
    return rows | {LOST_KEY: msgspec.msgpack.encode(also_lost(lost, names=lost.items))}


def _read(path: Path) -> dict[bytes, bytes] | None:
    try:
        return decode_spare(path.read_bytes())
    except OSError:
        return None


def decode_spare(stored: bytes) -> dict[bytes, bytes] | None:
    """Return the rows in the content of the file; None if it is damaged."""
    with contextlib.suppress(msgspec.MsgspecError):
        stored = stored.ljust(_HEAD.size, b"\0")
        length, checksum = _HEAD.unpack_from(stored)
        if zlib.crc32(content := stored[_HEAD.size :][:length]) == checksum:
            return msgspec.msgpack.decode(content, type=dict[bytes, bytes])
    return None
