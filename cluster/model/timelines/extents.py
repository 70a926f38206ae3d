"""The *extent* of a write under a `work.key`: the number of its items for one timeline, and a hash of them (*pure*).

It stays in the write's hold (`holds.py`). A replica gives it to a repetition that differs, whose sender can then tell
which of its items are further ones (`requests/further_items.py`). So its bytes must stay the same in later releases.
"""

from __future__ import annotations

from xxhash import xxh32_digest

from ..gates import Gate

EXTENTS = Gate(8)
EXTENT_BYTES = 6  # fewer than any encoded item, which travels in the same field


def extent_of(items: int, content: bytes) -> bytes:
    """Return the extent of so many items, which are encoded in `content`."""
    return items.to_bytes(2) + xxh32_digest(content)


def items_in(extent: bytes) -> int:
    """Return the number of items in an extent; 0 for anything else."""
    return int.from_bytes(extent[:2]) if len(extent) == EXTENT_BYTES else 0
