"""Deleted spans of a timeline (*pure*).

Deleting a span is one log entry, however many items it has. It leaves a *deleted span*: its rows up to a version are
deleted. They are hidden at once in every tier, and removed in the background: from the storage tier by each replica,
from blocks by the next run of the sink. The span stays, since a block that was made earlier may still arrive.

The spans of a timeline are disjoint and sorted. A later span has a greater version, so it replaces whatever it
overlaps. Repeatedly deleting "everything before now" therefore leaves a single span.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ..keys import MAX_ID_BYTES, MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, split_item_key, timestamp_floor

MAX_DELETED_SPANS = 1_000  # of a timeline
MAX_BATCH_SPANS = 32  # per request, because each span is compared with all spans and all of the request's items
MANY_DELETED_SPANS = 50  # once a timeline has this many, the expired ones are dropped
MAX_BOUND_BYTES = 8 + 2 * 255 + 3  # an item key of the greatest length, and one byte to sort above it
_TIMESTAMP_BYTES = 8
_LENGTH_BYTES = 2
_END = item_key(0)[_TIMESTAMP_BYTES:]
_LEAST_KEY, _GREATEST_KEY = item_key(MIN_TIMESTAMP), item_key(MAX_TIMESTAMP, b"\xff" * MAX_ID_BYTES)


class DeletedSpan(NamedTuple):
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


DeletedSpans = tuple[DeletedSpan, ...]

_low_of = attrgetter("low")
_version_of = attrgetter("version")


def is_erased(deleted_spans: DeletedSpans, key: bytes, version: int) -> bool:
    """Return whether a row is deleted, given its item key and version."""
    at = bisect_right(deleted_spans, key, key=_low_of) - 1
    return at >= 0 and version <= deleted_spans[at].version and deleted_spans[at].covers(key)


def is_deleted(wiped: int, deleted_spans: DeletedSpans, key: bytes, version: int) -> bool:
    """Return whether a row was deleted together with others: wiped with its timeline, or in a span."""
    return version <= wiped or (bool(deleted_spans) and is_erased(deleted_spans, key, version))


def erases_any(deleted_spans: DeletedSpans, keys: Sequence[bytes]) -> bool:
    """Return whether any of the item keys may be erased. The keys must be sorted, ascending or descending."""
    if not deleted_spans or not keys:
        return False
    low, high = min(keys[0], keys[-1]), max(keys[0], keys[-1])
    return any(span.low <= high and (not span.high or low < span.high) for span in deleted_spans)


def with_span(deleted_spans: DeletedSpans, later: DeletedSpan) -> DeletedSpans:
    """Return the spans with `later` added. Its version must not be lower than any of theirs."""
    found = [later]
    for span in deleted_spans:
        if not span.meets(later.low, later.high):
            found.append(span)
            continue
        if span.low < later.low:
            found.append(span._replace(high=later.low))
        if later.high and (not span.high or span.high > later.high):
            found.append(span._replace(low=later.high))
    return tuple(sorted(found))


def counted_spans(deleted_spans: DeletedSpans) -> int:
    """Return how many count towards the limit: half of them at least.

    A lowered horizon leaves a span without a lower bound, which later ones may divide. So neither such a span counts,
    nor one that begins where a later one ends.
    """
    own = sum(one.high != after.low or one.version <= after.version for one, after in pairwise(deleted_spans))
    return max(own + bool(deleted_spans and deleted_spans[0].low), len(deleted_spans) // 2)


def without_expired(deleted_spans: DeletedSpans, floor: bytes) -> DeletedSpans:
    """Drop the spans that end at or below `floor`, the item key below which everything has expired."""
    return tuple(span for span in deleted_spans if not span.high or span.high > floor)


def joined(deleted_spans: DeletedSpans, others: DeletedSpans) -> DeletedSpans:
    """Return the union of two sets of spans of one timeline."""
    if deleted_spans == others or not others:
        return deleted_spans
    found: DeletedSpans = ()
    for span in sorted({*deleted_spans, *others}, key=_version_of):
        found = with_span(found, span)
    return found


def last_version(deleted_spans: Iterable[DeletedSpan]) -> int:
    """Return the greatest version that a span deletes, 0 for none."""
    return max(map(_version_of, deleted_spans), default=0)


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

NO_SPAN = b"", timestamp_floor(MIN_TIMESTAMP)  # holds no item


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
_decoder = msgspec.msgpack.Decoder(DeletedSpans)


def encode_spans(deleted_spans: DeletedSpans) -> bytes:
    """Encode spans; b"" for none."""
    return _encoder.encode(deleted_spans) if deleted_spans else b""


def decode_spans(encoded: bytes) -> DeletedSpans:
    return _decoder.decode(encoded) if encoded else ()
