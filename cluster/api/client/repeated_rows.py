"""Rows of a `write` that have no id, and share owner and time: `RepeatCheck` finds them, `id_of_value` keeps all."""

from __future__ import annotations

import marshal
import tempfile
import weakref
from array import array
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from hashlib import blake2b
from itertools import product
from typing import IO, Literal, get_args

from ...errors import InvalidRequest, Unavailable
from ...model.keys import owner_text

Repeats = Literal["all", "last"]
"""Which of the different values under one owner and time are kept."""

MEMORY_KEYS = 100_000  # twice as many are in memory at most: about 25 MB
ADVICE = "pass repeats='all' to keep all of them, or repeats='last' to keep the last, or give the rows ids"

_SHARES = 127

_Contents = dict[int, int]  # by the timestamp, followed by 64 bits of the owner's hash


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


def different_rows(owner: bytes | None, timestamp: int) -> InvalidRequest:
    """Return the refusal of a call that has such rows."""
    which = "" if owner is None else f" ({owner_text(owner)})"
    return InvalidRequest(
        f"rows without an id differ, but have one owner{which} and timestamp ({timestamp}), so that one would replace "
        f"the other: {ADVICE}"
    )


class RepeatCheck:
    """Compares each row with those of at least the last `MEMORY_KEYS` owners and times.

    `has_end`: the rows will end, so older keys are kept for `first_difference`, in a temporary file without a name.
    There they are spread over shares, which are compared one at a time. A database would cost several times as much.
    """

    def __init__(self, *, has_end: bool) -> None:
        self._has_end = has_end
        self._recent: _Contents = {}
        self._before: _Contents = {}
        self._file: IO[bytes] | None = None
        self._offsets = array("q", [0])  # of each share of each `_keep`, and of the end
        self._files = ExitStack()
        self.close = weakref.finalize(self, self._files.close)

    def differs(self, owner: bytes, timestamp: int, content: int) -> bool:
        """Add a row, by a hash of its `content`. Return whether an earlier one has another. Raises Unavailable."""
        recent, key = self._recent, (timestamp << 64) + hash(owner)
        if recent.setdefault(key, content) != content or self._before.get(key, content) != content:
            return True
        if len(recent) >= MEMORY_KEYS:
            if self._has_end and self._before:
                self._keep(self._before)
            self._before, self._recent = recent, {}
        return False

    def first_difference(self) -> int | None:
        """After the last row, return the timestamp of different rows that were too far apart. Raises Unavailable."""
        if self._file is None:
            return None
        self._keep(self._before)
        self._keep(self._recent)
        self._before, self._recent = {}, {}
        turns = 1 + len(self._offsets) // (4 * _SHARES * _SHARES)  # of each share, so that it fits into memory
        for share, turn in product(range(_SHARES), range(turns)):
            known: _Contents = {}
            for contents in self._kept(self._file, share):
                if turns > 1:
                    contents = {key: one for key, one in contents.items() if key // _SHARES % turns == turn}
                for key in known.keys() & contents.keys():
                    if known[key] != contents[key]:
                        return (key + (1 << 63)) >> 64
                known |= contents
        return None

    def _keep(self, contents: _Contents) -> None:
        shares: list[_Contents] = [{} for _ in range(_SHARES)]
        for key, content in contents.items():
            shares[key % _SHARES][key] = content
        with _reporting_failures():
            self._file = self._file or self._files.enter_context(tempfile.TemporaryFile(buffering=0))  # noqa: SIM115
            for share in shares:
                data = memoryview(marshal.dumps(share))
                self._offsets.append(self._offsets[-1] + len(data))
                while data:
                    data = data[self._file.write(data) :]

    def _kept(self, file: IO[bytes], share: int) -> Iterator[_Contents]:
        for at in range(share, len(self._offsets) - 1, _SHARES):
            with _reporting_failures():
                file.seek(self._offsets[at])
                data = file.read(self._offsets[at + 1] - self._offsets[at])
            yield marshal.loads(data)


@contextmanager
def _reporting_failures() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Unavailable(f"can't keep the keys of the rows in a temporary file: {error} (set TMPDIR)") from None
