"""Labels: the data needed to ask whether cached pages are current, and the columns made of them (*pure*).

The replicas that are asked about a page are its *voters*. `voters[order]` has a bit for each of them, for pages of that
order of priority.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from .page import CachedPage

MAX_REPLICAS = 3
_LABEL = struct.Struct(f"<16sq{MAX_REPLICAS}qq")
_WORDS = _LABEL.size // 8  # of a label: two of the digest, the version, the horizon hashes, the order
QUESTION, ALL_HORIZON_HASHES = slice(24), slice(24, _LABEL.size - 8)  # the former is digest and version

pack_label = _LABEL.pack
"""Does what `Label.packed` does, given digest, version, each horizon hash and order."""

Vote = tuple[int, list[int]]
"""A replica's horizon hash (see `messages.Same`), and the indices of the pages in its query that it did not confirm."""


class Label(NamedTuple):
    """The data needed to ask whether a page is current, packed into `CachedPage.label`: one column for many pages.

    `digest`, `order`: the timeline's `timeline_digest` and `priority_index`. `version`: of the page. `horizon_hashes`:
    by replica, a horizon hash at which it knew of no later horizon than the page's (see `messages.Same`), 0 for none.
    """

    digest: bytes
    version: int
    horizon_hashes: tuple[int, ...]
    order: int

    @classmethod
    def of(cls, page: CachedPage) -> Label:
        digest, version, *horizon_hashes, order = _LABEL.unpack(page.label)
        return cls(digest, version, tuple(horizon_hashes), order)

    def packed(self) -> bytes:
        return _LABEL.pack(self.digest, self.version, *self.horizon_hashes, self.order)


def questions(pages: Sequence[CachedPage], voters: bytes, replicas: int) -> list[tuple[bytes, bytes]]:
    """Return the query for each replica: digests and versions of the pages that it votes on, in their order."""
    count, labels = len(pages), _words_of(pages)
    buffer = bytearray(24 * count)  # digests, then versions
    words = memoryview(buffer).cast("q")
    found = []
    for replica in range(replicas):
        asked = 0
        for index in range(count):
            at = index * _WORDS
            if voters[labels[at + _WORDS - 1]] >> replica & 1:
                words[2 * asked], words[2 * asked + 1] = labels[at], labels[at + 1]
                words[2 * count + asked] = labels[at + 2]
                asked += 1
        found.append((bytes(buffer[: 16 * asked]), bytes(buffer[16 * count : 16 * count + 8 * asked])))
    return found


def unconfirmed(pages: Sequence[CachedPage], voters: bytes, votes: Sequence[Vote | None]) -> list[int]:
    """Return the indices of the pages that not all of their voters confirmed.

    `votes`: by replica, None without a valid response.
    """
    labels = _words_of(pages)
    refused: set[int] = set()
    for replica, vote in enumerate(votes):
        horizon_hash, others = (0, set()) if vote is None else (vote[0], set(vote[1]))
        asked = 0
        for index in range(len(pages)):
            at = index * _WORDS
            if voters[labels[at + _WORDS - 1]] >> replica & 1:
                if vote is None or labels[at + 3 + replica] != horizon_hash or (others and asked in others):
                    refused.add(index)
                asked += 1
    return sorted(refused)


def _words_of(pages: Sequence[CachedPage]) -> memoryview:
    return memoryview(b"".join([page.label for page in pages])).cast("q")
