"""Heads: pages without items, which only say that a timeline has nothing from some key on (*pure*).

That is all that a feed has to know of most of its timelines. A head is revalidated, updated and evicted like any page.
"""

from __future__ import annotations

from .page import CachedPage
from .page_columns import NO_PAGE

_HEAD_BYTES = 290  # the object and its label, without the bytes of its low; all heads share their empty columns


def head_of(version: int, low: bytes, high: bytes, horizon: int) -> CachedPage:
    """Return a page that has no items in [low, high)."""
    return CachedPage(version, low, high, horizon, NO_PAGE.keys, b"", NO_PAGE.starts, _HEAD_BYTES + len(low))


def is_head(page: CachedPage) -> bool:
    """Return whether a page comes from `head_of`. A fetched one may be empty too: then its items have sunk."""
    return page.keys is NO_PAGE.keys
