"""Where a slice of work on rows ends: after `slice_rows` rows or `slice_bytes` bytes, whichever is first (*pure*)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from .engine import VALUE
from .settings import ReplicaSettings


class SliceBudget:
    """Counts the rows that are read, over one slice after the other."""

    def __init__(self, settings: ReplicaSettings) -> None:
        self._settings = settings
        self._rows = self._bytes = 0

    def ends_with(self, row: bytes) -> bool:
        """Count a row, and return whether it is the last of its slice."""
        self._rows += 1
        self._bytes += len(row)
        if self._rows < self._settings.slice_rows and self._bytes < self._settings.slice_bytes:
            return False
        self._rows = self._bytes = 0
        return True


def take_slice(
    scan: Iterable[tuple[bytes, bytes]], settings: ReplicaSettings
) -> tuple[list[tuple[bytes, bytes]], bool]:
    """Return the first slice of a scan, and whether it is full: then more rows may follow."""
    rows, room = [], settings.slice_bytes
    for row in islice(scan, settings.slice_rows):
        rows.append(row)
        room -= len(row[VALUE])
        if room <= 0:
            return rows, True
    return rows, len(rows) == settings.slice_rows
