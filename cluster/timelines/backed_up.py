"""Which timelines a backup has (*pure*)."""

from __future__ import annotations

from ..keys import is_internal, split_timeline

_OF_KEYS = b"batches", b"drops"  # see `client/idempotency/batch_sizes.py` and `catalog/drop_record.py`


def is_backed_up(timeline: bytes, *, with_receipts: bool = True) -> bool:
    """Return False for the store's own timelines, which describe one cluster, except those of idempotency keys."""
    _, table, owner = split_timeline(timeline)
    return not is_internal(table) or (with_receipts and table == b"_timetier" and owner.partition(b"-")[0] in _OF_KEYS)
