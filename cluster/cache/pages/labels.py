"""Labels: the data needed to ask whether cached pages are current, and the columns made of them (*pure*).

`native.py` has `questions` and `unproven` in C, too; this code specifies them. The replicas that are asked about a page
are its *voters*. `voters[order]` has a bit for each of them, for pages of that order of priority.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from .page import CachedPage

MAX_REPLICAS = 3
_FEW = 256  # pages; array operations are faster above that, since they start with cold CPU caches
_LABELS = np.dtype(
    [("digest", "V16"), ("version", "<i8"), ("horizon_hashes", "<i8", (MAX_REPLICAS,)), ("order", "<i8")]
)
_LABEL = struct.Struct(f"<16sq{MAX_REPLICAS}qq")
_DIGEST, _VERSION, _ORDER_AT = slice(16), slice(16, 24), 24 + 8 * MAX_REPLICAS
_HORIZON_HASHES = [slice(24 + 8 * replica, 32 + 8 * replica) for replica in range(MAX_REPLICAS)]
QUESTION, ALL_HORIZON_HASHES = slice(24), slice(24, _ORDER_AT)  # the former is digest and version
_MASK = (1 << 64) - 1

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
    if len(pages) > _FEW:
        columns = _columns(pages)
        bits = _voters_of(columns, voters)
        found = []
        for replica in range(replicas):
            places = np.flatnonzero(bits & (1 << replica))
            found.append((columns["digest"][places].tobytes(), columns["version"][places].tobytes()))
        return found
    labels = [page.label for page in pages]
    by_replica = [[label for label in labels if voters[label[_ORDER_AT]] >> replica & 1] for replica in range(replicas)]
    return [
        (b"".join([label[_DIGEST] for label in asked]), b"".join([label[_VERSION] for label in asked]))
        for asked in by_replica
    ]


def unproven(pages: Sequence[CachedPage], voters: bytes, votes: Sequence[Vote | None]) -> list[int]:
    """Return the indices of the pages that not all of their voters confirmed.

    `votes`: by replica, None without a valid response.
    """
    if len(pages) > _FEW:
        return _unproven_of_many(pages, voters, votes)
    labels = [page.label for page in pages]
    refused: set[int] = set()
    for replica, vote in enumerate(votes):
        places = [place for place, label in enumerate(labels) if voters[label[_ORDER_AT]] >> replica & 1]
        if vote is None:
            refused.update(places)
            continue
        horizon_hash, others = vote
        if others:
            refused.update([places[at] for at in others])
        known, cut = (horizon_hash & _MASK).to_bytes(8, "little"), _HORIZON_HASHES[replica]
        refused.update([place for place in places if labels[place][cut] != known])
    return sorted(refused)


def _unproven_of_many(pages: Sequence[CachedPage], voters: bytes, votes: Sequence[Vote | None]) -> list[int]:
    columns = _columns(pages)
    bits = _voters_of(columns, voters)
    refused = np.zeros(len(pages), dtype=np.bool_)
    for replica, vote in enumerate(votes):
        is_asked = (bits & (1 << replica)).astype(np.bool_)
        if vote is None:
            refused |= is_asked
            continue
        horizon_hash, others = vote
        refused |= is_asked & (columns["horizon_hashes"][:, replica] != horizon_hash)
        if others:
            refused[np.flatnonzero(is_asked)[others]] = True
    found: list[int] = np.flatnonzero(refused).tolist()
    return found


def _columns(pages: Sequence[CachedPage]) -> npt.NDArray[np.void]:
    return np.frombuffer(b"".join([page.label for page in pages]), dtype=_LABELS)


def _voters_of(columns: npt.NDArray[np.void], voters: bytes) -> npt.NDArray[np.uint8]:
    """Return the voters of each page, as a bit mask."""
    found: npt.NDArray[np.uint8] = np.frombuffer(voters, dtype=np.uint8)[columns["order"]]
    return found
