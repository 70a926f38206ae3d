"""The latest retention horizon of each table in each bucket, with the horizon hashes that vouch for it (*pure*).

A horizon that moves changes the replicas' hashes, so no cached page can be revalidated any more, but it changes no
version. The hashes in a label say only that there was no later horizon *for that table and bucket*. So what one strong
read has learnt holds for all pages there: they are cut by the horizon, get its hashes, and can be revalidated again.
"""

from __future__ import annotations

from typing import NamedTuple

from .labels import ALL_HORIZON_HASHES
from .page import CachedPage

_MOST_PLACES = 100_000  # about 250 bytes each


class _Known(NamedTuple):
    """A table's latest `horizon` in a bucket, and the part of a label that stands for it."""

    horizon: int
    hashes: bytes


class KnownHorizons:
    """By the beginning of a timeline's key, which has its bucket and table."""

    def __init__(self) -> None:
        self._known: dict[bytes, _Known] = {}

    def learn(self, timeline: bytes, page: CachedPage) -> None:
        """Take horizon and hashes of a page that a strong read has just labelled."""
        if len(self._known) >= _MOST_PLACES:
            self._known.clear()
        self._known[timeline[: 5 + timeline[4]]] = _Known(page.horizon, page.label[ALL_HORIZON_HASHES])

    def applied(self, timeline: bytes, page: CachedPage) -> CachedPage:
        """Return a labelled page as of the latest horizon; the same object if nothing newer is known."""
        known = self._known.get(timeline[: 5 + timeline[4]])
        if known is None or known.hashes == page.label[ALL_HORIZON_HASHES] or known.horizon < page.horizon:
            return page
        # A copy even if nothing expires: a revalidation that is under way has asked by the old label.
        cut = page.expire(known.horizon)
        cut = CachedPage(cut.version, cut.low, cut.high, cut.horizon, cut.keys, cut.packed, cut.starts)
        cut.label = page.label[: ALL_HORIZON_HASHES.start] + known.hashes + page.label[ALL_HORIZON_HASHES.stop :]
        return cut
