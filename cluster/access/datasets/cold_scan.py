"""Reads the live blocks of a table as a stream of batches, with its large values.

A fragment of some MB may hold the heads of many GB, so it can't be joined into one file as in `dataset.py`. Parts sink
at their own pace, and are read from whichever tier has them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import pyarrow as pa

from ...errors import Unavailable
from ...model.blocks.link import may_overlap
from ...model.keys import owner_text
from .dataset import fragment_file
from .large_values import has_heads, with_large_values
from .live_blocks import Fragment, LiveBlock
from .whole_table import Selection, TableScan


def selected_blocks(fragments: Sequence[Fragment], selection: Selection) -> Iterator[Fragment]:
    """Yield the fragments without the blocks that lie outside a selection's spans of time."""

    def overlaps(rows: Fragment | LiveBlock) -> bool:
        return selection.oldest <= rows.newest and rows.oldest <= selection.newest

    for fragment in filter(overlaps, fragments):
        if blocks := [
            one for one in fragment.blocks() if overlaps(one) and may_overlap(one.written, selection.written)
        ]:
            yield Fragment.of(blocks)


class ColdScan:
    """The live rows of some fragments. `table`: reads their blocks, and the parts of large values."""

    def __init__(self, table: TableScan, fragments: Sequence[Fragment]) -> None:
        self.name = table.name
        self.schema = table.schema
        self._table = table
        self._fragments = fragments

    def stored(self, selection: Selection) -> Iterator[pa.RecordBatch]:
        """Yield the rows of the blocks that reach into a selection's spans of time, with heads."""
        for fragment in selected_blocks(self._fragments, selection):
            with pa.ipc.open_file(fragment_file(fragment, self._table.shape, self._table.source.read)) as reader:
                yield from reader.read_all().combine_chunks().to_batches()

    def joined(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Yield the same rows with whole values. Raises Unavailable if one is gone: cold datasets never change."""

        def read_unchanged(owner: bytes, key: bytes) -> pa.RecordBatch:
            row = self._table.read_item(owner, key)
            if row is None or not has_heads(row) or row.column("value")[0] not in batch.column("value"):
                raise Unavailable(
                    f"a large value of {owner_text(owner)} was replaced or deleted after this dataset was created, "
                    "and then removed: create it again",
                    reason="replaced",
                )
            return row

        return with_large_values(batch, self._table.read_parts, read_unchanged)
