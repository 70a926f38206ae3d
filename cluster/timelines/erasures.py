"""Deleted spans of a timeline (*pure*).

Deleting a span is one log entry, however many items it has. It leaves an *erasure*: the span's rows up to a version are
deleted. They are hidden at once in every tier, and removed in the background: from the storage tier by each replica,
from blocks by the next run of the sink. The erasure stays, since a block that was made earlier may still arrive.

The erasures of a timeline are disjoint and sorted. A later erasure has a greater version, so it replaces whatever it
overlaps. Repeatedly deleting "everything before now" therefore leaves a single erasure.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ..keys import MAX_ID_BYTES, MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, split_item_key

MAX_ERASURES = 1_000  # of a timeline
MAX_BATCH_SPANS = 32  # per request, because each span is compared with all erasures and all of the request's items
MANY_ERASURES = 50  # once a timeline has this many erasures, those of expired spans are dropped
MAX_BOUND_BYTES = 8 + 2 * 255 + 3  # an item key of the greatest length, and one byte to sort above it
_TIMESTAMP_BYTES = 8
_LENGTH_BYTES = 2
_END = item_key(0)[_TIMESTAMP_BYTES:]
_LEAST_KEY, _GREATEST_KEY = item_key(MIN_TIMESTAMP), item_key(MAX_TIMESTAMP, b"\xff" * MAX_ID_BYTES)


class Erasure(NamedTuple):
    """Rows with low <= item key < high (b"" = no bound) of a version up to `version` are deleted."""

    low: bytes
    high: bytes
    version: int

    def covers(self, key: bytes) -> bool:
        """Return whether an item key lies in the span."""
        return self.low <= key and (not self.high or key < self.high)

    @property
    def instants(self) -> tuple[int, int]:
        """The first and last timestamp that an item in the span can have. Both fit 64 bits, even for an empty span."""
        low, high = bound_position(self.low), bound_position(self.high)
        last = MAX_TIMESTAMP if high is None else high[0] if high[1] else max(high[0] - 1, MIN_TIMESTAMP)
        return MIN_TIMESTAMP if low is None else low[0], last

    @property
    def is_beyond_items(self) -> bool:
        """Whether the span lies entirely outside the range of valid item keys."""
        return not self.meets(_LEAST_KEY, _GREATEST_KEY + b"\x00")

    def covers_all(self, low: bytes, high: bytes) -> bool:
        """Return whether [low, high) lies in the span."""
        return self.low <= low and (not self.high or (bool(high) and high <= self.high))

    def meets(self, low: bytes, high: bytes) -> bool:
        """Return whether the span overlaps [low, high)."""
        return (not high or self.low < high) and (not self.high or low < self.high)


Erasures = tuple[Erasure, ...]

_low_of = attrgetter("low")
_version_of = attrgetter("version")


def is_erased(erasures: Erasures, key: bytes, version: int) -> bool:
    """Return whether a row is deleted, given its item key and version."""
    at = bisect_right(erasures, key, key=_low_of) - 1
    return at >= 0 and version <= erasures[at].version and erasures[at].covers(key)


def is_deleted(wiped: int, erasures: Erasures, key: bytes, version: int) -> bool:
    """Return whether a row was deleted together with others: wiped with its timeline, or in a span."""
    return version <= wiped or (bool(erasures) and is_erased(erasures, key, version))


def erases_any(erasures: Erasures, keys: Sequence[bytes]) -> bool:
    """Return whether any of the item keys may be erased. The keys must be sorted, ascending or descending."""
    if not erasures or not keys:
        return False
    low, high = min(keys[0], keys[-1]), max(keys[0], keys[-1])
    return any(one.low <= high and (not one.high or low < one.high) for one in erasures)


def with_erasure(erasures: Erasures, later: Erasure) -> Erasures:
    """Return the erasures with `later` added. Its version must not be lower than any of theirs."""
    found = [later]
    for one in erasures:
        if not one.meets(later.low, later.high):
            found.append(one)
            continue
        if one.low < later.low:
            found.append(one._replace(high=later.low))
        if later.high and (not one.high or one.high > later.high):
            found.append(one._replace(low=later.high))
    return tuple(sorted(found))


def without_expired(erasures: Erasures, floor: bytes) -> Erasures:
    """Drop the erasures that end at or below `floor`, the item key below which everything has expired."""
    return tuple(one for one in erasures if not one.high or one.high > floor)


def joined(erasures: Erasures, others: Erasures) -> Erasures:
    """Return the union of two sets of erasures of one timeline."""
    if erasures == others or not others:
        return erasures
    found: Erasures = ()
    for one in sorted({*erasures, *others}, key=_version_of):
        found = with_erasure(found, one)
    return found


def last_version(erasures: Iterable[Erasure]) -> int:
    """Return the greatest version that an erasure deletes, 0 for none."""
    return max(map(_version_of, erasures), default=0)


def bound_position(bound: bytes) -> tuple[int, bytes] | None:
    """Return a bound as the timestamp and id of the first item that is not below it; None for no bound."""
    if not bound:
        return None
    if len(bound) == _TIMESTAMP_BYTES:
        return split_item_key(bound + _END)
    if bound.endswith(_END):
        return split_item_key(bound)
    timestamp, item_id = split_item_key(bound[:-1])  # right above an item
    return timestamp, item_id + b"\x00"


# ---- the key of a mutation of kind `ERASE`, which has no item


def span_key(low: bytes, high: bytes) -> bytes:
    """Return the key that names a span in a log entry."""
    return len(low).to_bytes(_LENGTH_BYTES, "big") + low + high


def span_of(key: bytes) -> tuple[bytes, bytes]:
    """Return the span that a key names."""
    end = _LENGTH_BYTES + int.from_bytes(key[:_LENGTH_BYTES], "big")
    return key[_LENGTH_BYTES:end], key[end:]


def is_span_key(key: bytes) -> bool:
    """Return whether bytes name a span that is not empty, between bounds that can be compared with item keys."""
    low, high = span_of(key)
    return (
        len(key) >= _LENGTH_BYTES + len(low)
        and span_key(low, high) == key
        and all(not bound or _TIMESTAMP_BYTES <= len(bound) <= MAX_BOUND_BYTES for bound in (low, high))
        and (not high or low < high)
    )


# ---- on disk

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Erasures)


def encode_erasures(erasures: Erasures) -> bytes:
    """Encode erasures; b"" for none."""
    return _encoder.encode(erasures) if erasures else b""


def decode_erasures(encoded: bytes) -> Erasures:
    """Decode the result of `encode_erasures`."""
    return _decoder.decode(encoded) if encoded else ()
