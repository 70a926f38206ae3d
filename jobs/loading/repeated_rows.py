"""Keep rows of one file apart that have the same owner, time and id, such as two equal payments of one day.

The first keeps its id, and the others get their number among those rows. That depends on nothing else in the file, so
loading it again, or another that overlaps it, makes the same items. But a file with other rows of that time gets the
same ids too: see `is_keyed_by_number`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from ...cluster.keys import MAX_ID_BYTES
from .item_fields import ID_SEPARATOR
from .key_memory import KeyMemory, key_digests
from .options import Repeats
from .rejects import Rejects
from .report import shown_item
from .rows import Columns, ItemBatch
from .writes import selected


def is_keyed_by_number(columns: Columns, repeats: Repeats | None) -> bool:
    """Return whether only their numbers tell rows of one owner and time apart.

    A stored item with a row's key and another value is then likely to be another event, so a load must not replace it.
    """
    return repeats == "keep" and not columns.id


def numbered_repeats(batches: Iterator[ItemBatch], rejects: Rejects) -> Iterator[ItemBatch]:
    """Yield the batches of one file, with another id for each row that repeats a key."""
    memory = KeyMemory()
    for batch in batches:
        counts = memory.count(key_digests(batch.owners, batch.timestamps, batch.ids))
        ids, fits = list(batch.ids), np.ones(len(batch), dtype=bool)
        for at in np.flatnonzero(counts > 1).tolist():
            ids[at] += ID_SEPARATOR + b"#%06d" % counts[at]  # with zeros, so that they sort in the file's order
            if len(ids[at]) > MAX_ID_BYTES:
                fits[at] = False
                reason = f"id is longer than {MAX_ID_BYTES} bytes with the number of its repeat"
                rejects.add(int(batch.rows[at]), reason, shown_item(batch, at))
        if fits.any():
            yield selected(replace(batch, ids=ids), np.flatnonzero(fits))
