"""Notices when the table's unit would make one item of two rows of a `write` whose times differ.

Rows may come in any order, so every key is remembered until the call ends: the latest in memory, the others in a
temporary file without a name. Most calls lose nothing of any time, so these are only indexed once one has.
"""

from __future__ import annotations

import sqlite3
import tempfile
import weakref
from array import array
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain, repeat
from typing import IO

from ...errors import Unavailable

MEMORY_KEYS = 50_000

_Key = tuple[int, int]  # the timestamp, and the hash of owner and id


@dataclass(slots=True)
class RoundedTime:
    """A time from a column of a frame, in the table's unit, and the nanoseconds that were cut off."""

    timestamp: int
    cut_ns: int


class RoundedTimes:
    """The keys of one call, each with the nanoseconds that were cut off its time."""

    def __init__(self) -> None:
        self._recent: dict[_Key, int] = {}
        self._is_any_cut = False
        self._uncut: IO[bytes] | None = None  # earlier keys, as long as nothing was cut off
        self._index: sqlite3.Connection | None = None
        self._least, self._greatest = 1 << 63, -1 << 63  # of the timestamps in the index
        self._files = ExitStack()
        self.close = weakref.finalize(self, self._files.close)

    def collides(self, owner: bytes, timestamp: int, item_id: bytes, cut_ns: int) -> bool:
        """Add a row; return whether an earlier one has its key, but another time. Raises Unavailable."""
        key = timestamp, hash((owner, item_id))
        if self._recent.setdefault(key, cut_ns) != cut_ns:
            return True
        try:
            if cut_ns and not self._is_any_cut:
                self._is_any_cut = True
                self._index_uncut()
            if self._index is not None and self._least <= timestamp <= self._greatest:
                found = self._index.execute("select cut from keys where time = ? and hash = ?", key).fetchone()
                if found is not None and found[0] != cut_ns:
                    return True
            if len(self._recent) >= MEMORY_KEYS:
                self._spill()
        except (OSError, sqlite3.Error) as error:
            raise Unavailable(f"can't keep the times of the rows in a temporary file: {error} (set TMPDIR)") from None
        return False

    def _spill(self) -> None:
        if self._is_any_cut:
            self._add_to_index([(*key, cut_ns) for key, cut_ns in self._recent.items()])
        else:
            self._uncut = self._uncut or self._files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            self._uncut.write(array("q", chain.from_iterable(self._recent)))
        self._recent = {}

    def _index_uncut(self) -> None:
        if self._uncut is not None:
            self._uncut.seek(0)
            while numbers := array("q", self._uncut.read(16 * MEMORY_KEYS)):
                self._add_to_index(list(zip(numbers[::2], numbers[1::2], repeat(0))))

    def _add_to_index(self, rows: list[tuple[int, int, int]]) -> None:
        if self._index is None:
            self._index = sqlite3.connect("", check_same_thread=False)  # under asyncio, threads take turns
            self._files.callback(self._index.close)
            self._index.execute("create table keys (time, hash, cut, primary key (time, hash)) without rowid")
        rows.sort()
        self._index.executemany("insert or ignore into keys values (?, ?, ?)", rows)
        self._least, self._greatest = min(self._least, rows[0][0]), max(self._greatest, rows[-1][0])
