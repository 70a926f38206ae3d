"""Which timelines a backup has (*pure*)."""

from __future__ import annotations

from ..keys import is_internal, table_in
from .internal import Internal, kind_of

_OF_KEYS = Internal.BATCHES, Internal.DROPS


def is_backed_up(timeline: bytes) -> bool:
    """Return False for the store's own timelines, which describe one cluster, except those of idempotency keys."""
    return not is_internal(table_in(timeline)) or kind_of(timeline) in _OF_KEYS
