"""What a load reports: rows by outcome, times, notes, and examples of rows that could not be loaded as they are."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from .options import Repeats
from .rows import ItemBatch

MAX_EXAMPLES = 20  # conflicting rows, and replaced items, listed in the report
MAX_SAMPLE = 3  # items shown by a dry run
MAX_NOTES = 20
MAX_FIELDS = 5  # differing fields named for a conflicting row

_FILE_SHIFT = 40  # bits of a row number below the number of its file


@dataclass
class LoadReport:
    """Rows by outcome: rows = loaded + unchanged + duplicates + overwritten + expired + rejected.

    * `file`: the file, or all names that were given; `files`: number of files read.
    * `dry_run`: nothing was written; `loaded` counts the items that a load would write, `sample` has the first ones.
    * `replaced`: loaded rows that gave a stored item another value. `replacements` lists the first of them, with the
      fields that differ.
    * `unchanged`: already in the table with the same value.
    * `duplicates`: equal to an earlier row of the files; without ids, to one of an earlier file.
    * `merged`: rows with the key of an earlier row of the same file. They are among duplicates and overwritten rows.
    * `overwritten`: replaced by a later row with the same key and another value. `conflicting_keys` is the number of
      such keys. `conflicts` lists the first rows that replaced another: which row, and the fields that differ.
    * `expired`: older than the table's retention, i.e. before `expired_before` (in the table's unit; None without
      retention).
    * `reasons`: rejected rows by reason; `examples`: the first row of each reason.
    * `timelines`: number of distinct owners.
    * `first_time`, `last_time`: span of the times of all valid rows, in the table's unit.
    * `notes`: what was recognised or assumed about the files.
    """

    file: str
    files: int = 1
    dry_run: bool = False
    rows: int = 0
    loaded: int = 0
    unchanged: int = 0
    duplicates: int = 0
    overwritten: int = 0
    conflicting_keys: int = 0
    expired: int = 0
    expired_before: int | None = None
    rejected: int = 0
    timelines: int = 0
    first_time: int | None = None
    last_time: int | None = None
    seconds: float = 0.0
    rows_per_s: float = 0.0
    reasons: dict[str, int] = field(default_factory=dict)
    examples: list[dict[str, Any]] = field(default_factory=list)
    conflicts: list[dict[str, Any]] = field(default_factory=list)
    sample: list[dict[str, Any]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    merged: int = 0
    replaced: int = 0
    replacements: list[dict[str, Any]] = field(default_factory=list)

    @property
    def left_out(self) -> int:
        """The number of rows of the files that are missing from the table."""
        return self.rejected + self.overwritten + self.expired

    def fails_strictly(self, repeats: Repeats | None) -> bool:
        """Return whether a strict load refuses the files: equal rows may be separate events, unless the user says."""
        return self.left_out > 0 or (self.merged > 0 and repeats is None)

    def note_times(self, timestamps: list[int]) -> None:
        """Extend the span of times."""
        first, last = min(timestamps), max(timestamps)
        self.first_time = first if self.first_time is None else min(first, self.first_time)
        self.last_time = last if self.last_time is None else max(last, self.last_time)


class FileNames:
    """Names of the files of one load. Row numbers carry the number of their file, so that batches can be joined."""

    def __init__(self, names: list[str]) -> None:
        self._names = names

    def with_file(self, rows: npt.NDArray[np.int64], file: int) -> npt.NDArray[np.int64]:
        """Add the number of their file to the numbers of rows."""
        return rows + (file << _FILE_SHIFT) if file else rows

    def file_of(self, row: int) -> int:
        """Return the number of the file in a result of `with_file`."""
        return row >> _FILE_SHIFT

    def name(self, file: int) -> dict[str, str]:
        """Return `{"file": ..}` if there are several files, else nothing."""
        return {"file": self._names[file]} if len(self._names) > 1 else {}

    def place(self, row: int) -> dict[str, Any]:
        """Return the file (of several) and the row number of a result of `with_file`."""
        return {**self.name(row >> _FILE_SHIFT), "row": row & ((1 << _FILE_SHIFT) - 1)}


def shown_item(batch: ItemBatch, at: int) -> dict[str, Any]:
    """Return the key of an item as text."""
    return {
        "owner": batch.owners[at].decode(errors="backslashreplace"),
        "timestamp": batch.timestamps[at],
        "id": batch.ids[at].decode(errors="backslashreplace"),
    }


def shown_row(batch: ItemBatch, at: int) -> dict[str, Any]:
    """Return the key and the value of an item as text."""
    return {**shown_item(batch, at), "value": batch.values[at].decode(errors="backslashreplace")}


class Conflicts:
    """The first rows that replaced another value of their key.

    The first pass finds them (`note`). The second one finds the rows that they replaced (`explain`), which the first
    can't know, as it keeps only hashes of earlier rows.
    """

    def __init__(self, files: FileNames) -> None:
        self.examples: list[dict[str, Any]] = []
        self._files = files
        self._waiting: dict[int, dict[str, Any]] = {}  # by row, with its file
        self._hashes: npt.NDArray[np.uint64] = np.zeros(0, dtype=np.uint64)
        self._last: dict[tuple[bytes, int, bytes], tuple[int, bytes]] = {}

    def note(self, batch: ItemBatch, digests: npt.NDArray[np.uint64], replacing: list[int]) -> None:
        """Add rows of a batch that replaced another value. `digests`: those of the batch's keys."""
        for at in replacing[: MAX_EXAMPLES - len(self.examples)]:
            row = int(batch.rows[at])
            entry = {**self._files.place(row), **shown_item(batch, at)}
            self.examples.append(entry)
            self._waiting[row] = entry
            self._hashes = np.append(self._hashes, digests[at, 0])

    def explain(self, batch: ItemBatch, digests: npt.NDArray[np.uint64]) -> None:
        """Look for the replaced rows in a batch; batches come in the same order as in the first pass."""
        if not self._waiting:
            return
        for at in np.flatnonzero(np.isin(digests[:, 0], self._hashes)).tolist():
            key, row = (batch.owners[at], batch.timestamps[at], batch.ids[at]), int(batch.rows[at])
            entry = self._waiting.pop(row, None)
            if entry is not None and key in self._last:
                replaced, value = self._last[key]
                entry["replaced"] = self._files.place(replaced)
                entry["differs_in"] = ["time"] if value == batch.values[at] else _differences(value, batch.values[at])
            self._last[key] = row, batch.values[at]


class Replacements:
    """The first rows that replaced a stored item. Batches may come in any order."""

    def __init__(self, files: FileNames) -> None:
        self._files = files
        self._first: dict[int, dict[str, Any]] = {}  # by row, with its file

    @property
    def examples(self) -> list[dict[str, Any]]:
        """In the order of the files."""
        return [self._first[row] for row in sorted(self._first)]

    def note(self, batch: ItemBatch, stored: dict[int, bytes]) -> None:
        """Add rows of a batch. `stored`: by their index, the values that they replaced."""
        indices = dict(zip(batch.rows[list(stored)].tolist(), stored, strict=True))
        first = heapq.nsmallest(MAX_EXAMPLES, [*self._first, *indices])
        for row in indices.keys() & first:
            at = indices[row]
            differs_in = _differences(stored[at], batch.values[at])
            self._first[row] = {**self._files.place(row), **shown_item(batch, at), "differs_in": differs_in}
        self._first = {row: self._first[row] for row in first}


def _differences(before: bytes, after: bytes) -> list[str]:
    """Return the names of the fields in which two values differ, at most `MAX_FIELDS`."""
    try:
        old, new = (msgspec.json.decode(value, type=dict[str, Any]) for value in (before, after))
    except (msgspec.MsgspecError, ValueError, RecursionError):  # of --value
        return ["value"]
    missing = object()
    names = [name for name in {**old, **new} if old.get(name, missing) != new.get(name, missing)]
    return names[:MAX_FIELDS] or ["value"]


class Notes:
    """What was assumed about files: each sentence once, with the file if it does not hold for all of them."""

    def __init__(self, files: int) -> None:
        self._files = files
        self._found: dict[str, tuple[str, int]] = {}  # the first file of each sentence, and the number of files
        self._left_out = 0

    def add(self, file: str, notes: Iterable[str]) -> None:
        """Add the notes about one file."""
        for note in dict.fromkeys(notes):
            if note in self._found or len(self._found) < MAX_NOTES:
                first, count = self._found.get(note, (file, 0))
                self._found[note] = first, count + 1
            else:
                self._left_out += 1

    def sentences(self) -> list[str]:
        """Return all notes."""
        found = [self._sentence(note, first, count) for note, (first, count) in self._found.items()]
        return [*found, f"{self._left_out:,} more notes about files"] if self._left_out else found

    def _sentence(self, note: str, first: str, count: int) -> str:
        if count == self._files:
            return note
        return f"{first}: {note}" if count == 1 else f"{first} and {count - 1:,} more: {note}"
