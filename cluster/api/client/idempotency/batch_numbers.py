"""Counts how many batches of a keyed `Table.write` each owner has had.

A key writes once to a timeline, but `write` may come to an owner in many batches. The first of these has the
caller's key in its tag, as any other call would, and each later one the key and its number (`keyed_writes.py`). So a
call that returns with other rows for an owner, or with its rows in other batches, meets the receipts of the first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Set
from typing import TYPE_CHECKING

from xxhash import xxh3_128_digest

from ....errors import Unavailable

if TYPE_CHECKING:
    import sqlite3

OWNERS_IN_MEMORY = 500_000  # about 60 MB


class BatchNumbers:
    """The counts of one call. Beyond `OWNERS_IN_MEMORY`, hashes of the owners go to a temporary file without a name."""

    def __init__(self) -> None:
        self._counts: Counter[bytes] = Counter()
        self._file: sqlite3.Connection | None = None

    def take(self, owners: Set[bytes]) -> dict[bytes, int]:
        """Count a batch. Return how many came before it, for those of its owners that had any. Raises Unavailable."""
        counts = self._counts
        batch_numbers = {owner: counts[owner] for owner in counts.keys() & owners}
        if self._file is None and len(counts) < OWNERS_IN_MEMORY:
            counts.update(owners)
            return batch_numbers
        counts.update(batch_numbers.keys())
        return batch_numbers | self._take_from_file(owners - batch_numbers.keys())

    def _take_from_file(self, owners: Set[bytes]) -> dict[bytes, int]:
        import sqlite3  # few calls get here, and each program would pay for the import

        count = "INSERT INTO turns VALUES (?, 0) ON CONFLICT (owner) DO UPDATE SET turn = turn + 1"
        read = "SELECT turn FROM turns WHERE owner = ?"
        hashes = {owner: (xxh3_128_digest(owner),) for owner in owners}
        try:
            if self._file is None:
                self._file = sqlite3.connect("", check_same_thread=False)
                self._file.execute("PRAGMA journal_mode = OFF")
                self._file.execute("CREATE TABLE turns (owner BLOB PRIMARY KEY, turn INTEGER) WITHOUT ROWID")
            with self._file as file:
                file.executemany(count, hashes.values())
                return {
                    owner: batch_number
                    for owner, one in hashes.items()
                    if (batch_number := file.execute(read, one).fetchone()[0])
                }
        except sqlite3.Error as error:
            raise Unavailable(f"can't count the owners in a temporary file ({error}): set TMPDIR") from None

    def close(self) -> None:
        """Remove the file."""
        if self._file is not None:
            self._file.close()
