"""Rows that several files of a load have, where equal rows of one file are separate events.

If the files are overlapping views of one history, such as two bank statements, such a row is one event. If they are
parts of one export, it is two. Views agree on all rows of the span of time that both cover, so files that agree are
taken as views. For any others the user has to say which they are.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ...cluster.errors import InvalidRequest, Unavailable
from ...cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP
from .key_memory import MAPPED_BYTES, Digests, KeyMemory
from .report import FileNames
from .rows import ItemBatch

_ROW_BYTES = 16  # a timestamp, and 64 bits of the row's hash
_PIECE_BYTES = _ROW_BYTES << 16


@dataclass
class _File:
    """`start`, `end`: where its rows are kept. `first`, `last`: the span of their times."""

    number: int
    start: int
    end: int
    first: int = MAX_TIMESTAMP
    last: int = MIN_TIMESTAMP


class SharedRows:
    """Finds the rows of one pass that an earlier file has too. Close it afterwards.

    `must_agree`: refuse files that share a row, but differ in their common span.
    """

    def __init__(self, names: FileNames, *, must_agree: bool) -> None:
        self._names = names
        self._must_agree = must_agree
        self._file: _File | None = None
        self._kept = tempfile.SpooledTemporaryFile(MAPPED_BYTES)  # noqa: SIM115  (see `close`)
        # Each row has the number of the set of files that have it. A set is an earlier one with one file more.
        self._set_of_row = KeyMemory()
        self._sets: list[tuple[int, _File | None]] = [(0, None)]
        self._with_file: dict[int, int] = {}  # by earlier set: that set with the present file
        self._examples: dict[int, int] = {}  # by earlier set: a row of the present file that is in it

    def are_new(self, batch: ItemBatch, rows: Digests) -> npt.NDArray[np.bool_]:
        """Return which rows no earlier file has. `rows`: their hashes, which differ for equal rows of one file.

        Raises InvalidRequest for the file before, and Unavailable.
        """
        number = self._names.file_of(int(batch.rows[0]))
        if self._file is None or number != self._file.number:
            self.end_file()
            start = 0 if self._file is None else self._file.end
            self._file = _File(number, start, start)
        earlier = self._set_of_row.get(rows)
        sets, firsts, places = np.unique(earlier, return_index=True, return_inverse=True)
        for known, at in zip(sets.tolist(), firsts.tolist(), strict=True):
            if known not in self._with_file:
                self._with_file[known], self._examples[known] = len(self._sets), int(batch.rows[at])
                self._sets.append((known, self._file))
        grown = np.array([self._with_file[known] for known in sets.tolist()], dtype=np.uint64)
        self._set_of_row.raise_to(rows, grown[places])
        if self._must_agree:
            self._keep(self._file, np.array(batch.timestamps, dtype=np.int64), rows)
        return np.asarray(earlier == 0)

    def end_file(self) -> None:
        """Compare the last file with those that it shares a row with. Raises InvalidRequest and Unavailable."""
        examples, self._examples, self._with_file = self._examples, {}, {}
        if self._file is None or not self._must_agree:
            return
        compared = set()
        for known, row in examples.items():
            while (other := self._sets[known][1]) is not None:
                known = self._sets[known][0]
                if other.number not in compared and not self._agree(other, self._file):
                    raise self._refusal(other, row)
                compared.add(other.number)

    def close(self) -> None:
        self._kept.close()

    def _keep(self, file: _File, times: npt.NDArray[np.int64], rows: Digests) -> None:
        file.first, file.last = min(file.first, int(times.min())), max(file.last, int(times.max()))
        with _reporting_failures():
            self._kept.seek(file.end)
            file.end += self._kept.write(np.stack([times, rows[:, 0].astype(np.int64)], axis=1).tobytes())
            self._kept.flush()

    def _agree(self, one: _File, other: _File) -> bool:
        span = max(one.first, other.first), min(one.last, other.last)
        return self._sum_within(one, *span) == self._sum_within(other, *span)

    def _sum_within(self, file: _File, first: int, last: int) -> int:
        """Return a hash of the rows of a span that does not depend on their order."""
        total = 0
        with _reporting_failures():
            self._kept.seek(file.start)
            for start in range(file.start, file.end, _PIECE_BYTES):
                piece = self._kept.read(min(_PIECE_BYTES, file.end - start))
                times, hashes = np.frombuffer(piece, dtype=np.int64).reshape(-1, 2).T
                total += int(hashes[(times >= first) & (times <= last)].sum())
        return total % (1 << 64)

    def _refusal(self, other: _File, row: int) -> InvalidRequest:
        place = self._names.place(row)
        return InvalidRequest(
            f"row {place['row']} of {place['file']} is also in {self._names.name(other.number)['file']}, but these "
            "files differ in other rows of the time that both cover. Nothing was written. Pass --files parts if each "
            "row is an event of its own, or --files overlaps if a row that two files have is one event"
        )


@contextmanager
def _reporting_failures() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Unavailable(f"no temporary file to compare the files ({error.strerror}): set TMPDIR") from None
