"""What requests write, in the forms from which the ids, tags and extents of keyed writes are made (*pure*)."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ...model.keys import MAX_VALUE_BYTES
from ...model.messages import PUT
from ...model.timelines.extents import extent_of
from ...model.timelines.heads import HEAD_BYTES, Head, checksum_of, fingerprint
from ...model.timelines.times import MICROSECONDS
from .write_requests import WriteRequest, mutations_in, timelines_in

_USUAL_UNIT = MICROSECONDS.to_bytes(4, "big")  # the key of an append without a time
_encode = msgspec.msgpack.Encoder().encode


def has_other_unit(request: WriteRequest) -> bool:
    return any(len(key) == len(_USUAL_UNIT) and key != _USUAL_UNIT for key in request.keys)


def content_of(requests: Sequence[WriteRequest]) -> object:
    """Return all that a call writes. Ids made from it are on disk, so it must stay the same in later releases."""
    first = requests[0]
    columns: Sequence[object]
    if len(requests) == 1:
        columns, values = (first.timeline, first.if_version, first.kinds, first.keys), first.values
    else:
        conditions, counts, kinds, keys, values = mutations_in(requests, range(len(requests)))
        columns = timelines_in(requests), conditions, counts, kinds, keys
    return columns, shortened_all(values), first.keep_last, first.by_item


def content_for_timeline(request: WriteRequest) -> bytes:
    """Return what a tag is made from, which must stay the same too. A version as a condition is no part of it."""
    values, asks_for_item = shortened_all(request.values), request.by_item and request.if_version < 0
    if request.kinds == bytes((PUT,)) and not asks_for_item:
        return request.keys[0] + values[0]
    return _encode((request.kinds, in_usual_unit(request.keys), values, request.keep_last, asks_for_item))


def extent_of_first(request: WriteRequest, items: int) -> bytes:
    """Return the extent of the first so many items of a request, which must stay the same too."""
    keys, values = in_usual_unit(request.keys[:items]), shortened_all(request.values[:items])
    return extent_of(len(keys), _encode((request.kinds[:items], keys, values, request.keep_last)))


def in_usual_unit(keys: list[bytes]) -> list[bytes]:
    return [_USUAL_UNIT if len(key) == len(_USUAL_UNIT) else key for key in keys]


def shortened_all(values: list[bytes]) -> list[bytes]:
    for value in values:
        if len(value) == HEAD_BYTES or len(value) > MAX_VALUE_BYTES:
            return [shortened(one) if len(one) == HEAD_BYTES or len(one) > MAX_VALUE_BYTES else one for one in values]
    return values


def shortened(value: bytes) -> bytes:
    """Return the same bytes for a large value and for the head of any upload of it."""
    is_large = len(value) > MAX_VALUE_BYTES
    return fingerprint(Head(b"", 0, 0, len(value), checksum_of(value)).encode() if is_large else value)
