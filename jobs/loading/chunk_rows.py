"""Migration: makes one item of the rows that a large value has in an old export (`cluster/access/chunks/layout.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ...cluster.access.chunks.joining import LACKS_CHUNKS, ChunkJoiner
from ...cluster.model.keys import MAX_ID_BYTES
from ...cluster.model.timelines.heads import REFERENCE, REFERENCE_BYTES, is_in_chunks
from .rejects import Rejects
from .report import shown_item
from .rows import ItemBatch
from .writes import selected


class _Row(NamedTuple):
    """A row, with the batch of it alone, and its file as `Rejects` names it."""

    batch: ItemBatch
    file: dict[str, str]


class ChunkRows:
    """Joins such rows within all files of one pass. Close it afterwards."""

    def __init__(self, rejects: Rejects) -> None:
        self._rejects = rejects
        self._joiner = ChunkJoiner[_Row]()

    def joined(self, batches: Iterator[ItemBatch]) -> Iterator[ItemBatch]:
        """Yield the batches of a file. A large value is an item of the row that completes it."""
        for batch in batches:
            if not (old := _in_chunks(batch)):
                yield batch
                continue
            if len(old) < len(batch):
                yield selected(batch, np.setdiff1d(np.arange(len(batch)), old))
            for at in old:
                row = _Row(selected(batch, [at]), self._rejects.file)
                found = self._joiner.add(batch.owners[at], batch.timestamps[at], batch.ids[at], batch.values[at], row)
                if found is not None:
                    item, value = found[0].batch, found[1]
                    yield ItemBatch(item.owners, item.timestamps, item.ids, [value], row.batch.rows)

    def reject_incomplete(self) -> None:
        """Call this after the last file."""
        for batch, file in self._joiner.incomplete:
            self._rejects.file = file
            self._rejects.add(int(batch.rows[0]), LACKS_CHUNKS, shown_item(batch, 0))

    def close(self) -> None:
        self._joiner.close()


def _in_chunks(batch: ItemBatch) -> list[int]:
    sizes = (len(REFERENCE), REFERENCE_BYTES)
    if MAX_ID_BYTES not in map(len, batch.ids) and set(map(len, batch.values)).isdisjoint(sizes):
        return []
    return [at for at, is_old in enumerate(map(is_in_chunks, batch.ids, batch.values)) if is_old]
