"""Rows of a `write` that have no id, and share owner and time: `RepeatCheck` finds them, `id_of_value` keeps all."""

from __future__ import annotations

import sqlite3
import weakref
from contextlib import ExitStack
from hashlib import blake2b
from typing import Literal, get_args

from ..errors import InvalidRequest, Unavailable
from ..keys import owner_text

Repeats = Literal["all", "last"]
"""Which of the different values under one owner and time are kept."""

MEMORY_KEYS = 100_000  # twice as many are in memory at most: about 40 MB
ADVICE = "pass repeats='all' to keep all of them, or repeats='last' to keep the last, or give the rows ids"

_Key = tuple[bytes, int]


def checked_repeats(repeats: Repeats | None) -> Repeats | None:
    """Return the argument. Raises InvalidRequest."""
    if repeats is not None and repeats not in get_args(Repeats):
        raise InvalidRequest(f"repeats={repeats!r}: pass 'all' or 'last'")
    return repeats


def id_of_value(value: bytes, cut_ns: int) -> bytes:
    """Return an id that depends on nothing but its row. It is stored, so it must stay the same in later releases.

    `cut_ns`: what the table's unit has cut off the row's time. The ids of one timestamp sort by that.
    """
    digest = blake2b(value, digest_size=12).hexdigest().encode()
    return b"~%09d-%b" % (cut_ns, digest) if cut_ns else digest


def different_rows(owner: bytes, timestamp: int) -> InvalidRequest:
    """Return the refusal of a call that has such rows."""
    return InvalidRequest(
        f"rows without an id differ, but have one owner ({owner_text(owner)}) and timestamp ({timestamp}), so that "
        f"one would replace the other: {ADVICE}"
    )


class RepeatCheck:
    """Compares each row with those of at least the last `MEMORY_KEYS` owners and times.

    `has_end`: the rows will end, so older keys are kept for `first_difference`, in a temporary file without a name.
    """

    def __init__(self, *, has_end: bool) -> None:
        self._has_end = has_end
        self._recent: dict[_Key, int] = {}
        self._before: dict[_Key, int] = {}
        self._file: sqlite3.Connection | None = None
        self._files = ExitStack()
        self.close = weakref.finalize(self, self._files.close)

    def differs(self, key: _Key, content: int) -> bool:
        """Add a row, by a hash of its `content`. Return whether an earlier one has another. Raises Unavailable."""
        recent = self._recent
        if recent.setdefault(key, content) != content or self._before.get(key, content) != content:
            return True
        if len(recent) >= MEMORY_KEYS:
            if self._has_end and self._before:
                self._keep(self._before)
            self._before, self._recent = recent, {}
        return False

    def first_difference(self) -> _Key | None:
        """After the last row, return a key of different rows that were too far apart. Raises Unavailable."""
        if self._file is None:
            return None
        self._keep(self._before)
        self._keep(self._recent)
        query = "select owner, time from rows group by time, owner having min(content) != max(content) limit 1"
        try:
            found: _Key | None = self._file.execute(query).fetchone()
        except sqlite3.Error as error:
            raise _no_room(error) from None
        return found

    def _keep(self, contents: dict[_Key, int]) -> None:
        try:
            if self._file is None:
                self._file = sqlite3.connect("", check_same_thread=False)  # under asyncio, threads take turns
                self._files.callback(self._file.close)
                self._file.execute("create table rows (owner, time, content)")  # an index would cost more than one sort
            self._file.executemany("insert into rows values (?, ?, ?)", [(*key, one) for key, one in contents.items()])
        except sqlite3.Error as error:
            raise _no_room(error) from None


def _no_room(error: sqlite3.Error) -> Unavailable:
    return Unavailable(f"can't keep the keys of the rows in a temporary file: {error} (set TMPDIR)")
