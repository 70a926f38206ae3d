"""The ids of rows that have none, or that repeat one.

Without `--id` a row is known by its owner, exact time and value, and by how many equal rows precede it in its file.
The table needs as many items with that value as the file that has most of them. So equal rows of one file all stay,
while files that overlap, or one that has grown or was loaded in part, add only what is missing (`stored_rows.py`).
Files that are parts of one export count as one file (`shared_rows.py`).

The id only keeps the rows of one timestamp apart and in order. It is empty for the first, and 0x1F `#000002` for the
second. A time that is finer than the table's unit puts the nanoseconds that were cut off in front: 0x1F `.250000000`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from ...cluster.model.keys import MAX_ID_BYTES
from .key_memory import KeyMemory, combined, key_digests, with_numbers
from .rejects import Rejects
from .report import shown_item
from .rows import ItemBatch
from .shared_rows import SharedRows
from .stored_rows import StoredRows, cut_off_id, numbered_ids
from .writes import selected


class RowIds:
    """Gives the rows of one pass their ids, and leaves out those that need no item.

    `duplicates`: rows that an earlier file has too. `unchanged`: rows that the table has. `is_first_pass`: the table is
    read for `stored`; a later pass gets the same ids from what that has found. `shared`: None if the
    files count as one.
    """

    def __init__(self, stored: StoredRows, shared: SharedRows | None, *, is_first_pass: bool) -> None:
        self.duplicates = self.unchanged = 0
        self._stored = stored
        self._is_first_pass = is_first_pass
        self._shared = shared
        self._in_file = KeyMemory()
        self._positions = KeyMemory()  # of rows among those of their time
        self._added = KeyMemory()  # rows behind the stored ones of their time

    def begin_file(self) -> None:
        if self._shared is not None:
            self._in_file = KeyMemory()

    def missing(self, batch: ItemBatch) -> ItemBatch:
        """Return the rows of the next batch that need an item, with their ids."""
        if batch.cut_ns is not None:
            batch = replace(batch, ids=list(map(cut_off_id, batch.cut_ns.tolist())))
        times = key_digests(batch.owners, batch.timestamps, batch.ids)
        if self._shared is not None or self._stored.is_read:
            rows = combined(times, batch.values)
            repeats = self._in_file.count(rows)
        if self._shared is not None:
            new = np.flatnonzero(self._shared.are_new(batch, with_numbers(rows, repeats)))
            self.duplicates += len(batch) - len(new)
            batch, times, rows, repeats = selected(batch, new), times[new], rows[new], repeats[new]
        numbers = self._positions.count(times)
        if self._is_first_pass:
            self._stored.read(batch, numbers)
        if self._stored.is_read:  # also before any item is found, so that `_added` has all rows of a time
            is_stored = self._stored.has(batch, rows, repeats)
            if self._is_first_pass:
                self._stored.note_matches(batch, times, is_stored)
            new = np.flatnonzero(~is_stored)
            self.unchanged += len(batch) - len(new)
            batch, times, numbers = selected(batch, new), times[new], numbers[new]
            # A row keeps its own number if that is a gap, so a resumed load ends with the order of the file.
            last = self._stored.last_numbers(times)
            behind = (numbers > last) | self._stored.is_taken(times, numbers)
            numbers[behind] = last[behind] + self._added.count(times[behind])
        return replace(batch, ids=numbered_ids(batch.ids, numbers))


def numbered_repeats(batches: Iterator[ItemBatch], rejects: Rejects, memory: KeyMemory) -> Iterator[ItemBatch]:
    """Yield the batches of one file, with another id for each row that repeats a key: `--id` with `--repeats keep`.

    `memory`: the keys of the files that count as one with it.
    """
    for batch in batches:
        counts = memory.count(key_digests(batch.owners, batch.timestamps, batch.ids))
        ids, fits = numbered_ids(batch.ids, counts), np.ones(len(batch), dtype=bool)
        for at in np.flatnonzero(counts > 1).tolist():
            if len(ids[at]) > MAX_ID_BYTES:
                fits[at] = False
                reason = f"id is longer than {MAX_ID_BYTES} bytes with the number of its repeat"
                rejects.add(int(batch.rows[at]), reason, shown_item(batch, at))
        if fits.any():
            yield selected(replace(batch, ids=ids), np.flatnonzero(fits))
