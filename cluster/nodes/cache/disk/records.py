"""A page as a record of the disk cache, and the index of these records (*pure*).

No record outlives its process, so there is no format to keep.
"""

from __future__ import annotations

from array import array

import msgspec
from xxhash import xxh3_64_digest, xxh3_64_intdigest

from ..pages.heads import head_of
from ..pages.page import CachedPage

_CHECKSUM_BYTES = 8
_WAYS = 8  # entries among which a timeline has its place in the index
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[bytes, bytes, int, int, bytes, int, list[bytes], bytes, bytes]).decode


def encode_page(timeline: bytes, page: CachedPage, seed: int) -> bytes:
    """Return the record of a labelled page. `seed`: of its checksum, so that no other cache's record passes."""
    head = timeline, page.label, page.nbytes, page.version, page.low, page.horizon
    body = _encode((*head, page.keys, page.packed, page.starts.tobytes()))
    return xxh3_64_digest(body, seed) + body


def decode_page(record: memoryview, seed: int) -> tuple[bytes, CachedPage] | None:
    """Return the timeline and the page of a record; None if it is damaged."""
    body = record[_CHECKSUM_BYTES:]
    if xxh3_64_digest(body, seed) != record[:_CHECKSUM_BYTES]:
        return None
    timeline, label, nbytes, version, low, horizon, keys, packed, starts = _decode(body)
    if keys:
        page = CachedPage(version, low, b"", horizon, keys, packed, array("q", starts), nbytes)
    else:
        page = head_of(version, low, b"", horizon)
    page.label = label
    return timeline, page


class RecordIndex:
    """Where the last record of each timeline probably is. A new entry displaces the oldest of its row."""

    def __init__(self, entries: int, seed: int) -> None:
        self._rows = max(1, entries // _WAYS)
        self._seed = seed
        self._tags, self._sizes, self._positions = (array(code, [0]) * (self._rows * _WAYS) for code in "HIQ")

    def find(self, timeline: bytes) -> tuple[int, int]:
        """Return position and size of a record; zeros for none."""
        hashed = xxh3_64_intdigest(timeline, self._seed)
        first = hashed % self._rows * _WAYS
        try:
            at = self._tags.index(hashed >> 48, first, first + _WAYS)
        except ValueError:
            return 0, 0
        return self._positions[at], self._sizes[at]

    def add(self, timeline: bytes, position: int, size: int) -> None:
        """Record a place. Positions only grow."""
        hashed = xxh3_64_intdigest(timeline, self._seed)
        first = hashed % self._rows * _WAYS
        try:
            at = self._tags.index(hashed >> 48, first, first + _WAYS)
        except ValueError:
            at = min(range(first, first + _WAYS), key=self._positions.__getitem__)
        self._tags[at], self._positions[at], self._sizes[at] = hashed >> 48, position, size
