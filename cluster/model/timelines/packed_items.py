"""Encoding of items on their way from a cache node's memory to a client (*pure*).

A packed item is the MessagePack array `[timestamp, value, id, version, written_us]`. Nodes join and split packed items
without decoding them; a client's decoder creates an `Item` from each, in C. So a response with many items is a join of
slices for the node, and one pass over the frame for the client.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

import msgspec

from ...base.support.public_names import public
from ..keys import split_item_key, split_item_keys

# The value type defaults to bytes. Type checkers take that from `default`, and msgspec takes it from `bound`.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=bytes)
else:
    from typing import TypeVar

    V = TypeVar("V", bound=bytes)


@public
class Item(NamedTuple, Generic[V]):
    """One item. `timestamp`: in the table's unit. `version`: of the timeline, when the item was written.

    `written_us`: time at which it was written, microseconds since 1970.
    """

    timestamp: int
    value: V
    id: bytes
    version: int
    written_us: int


NO_ITEM = b"\xc0"  # MessagePack's nil, in place of a missing item

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(list[Item])


def pack_item(key: bytes, value: bytes, version: int, written: int) -> bytes:
    """Pack one item. `key`: its item key."""
    timestamp, item_id = split_item_key(key)
    return _encode((timestamp, value, item_id, version, written))


def pack_items(
    keys: Sequence[bytes], values: Sequence[bytes], versions: Sequence[int], written: Sequence[int]
) -> list[bytes]:
    """Pack items given as parallel columns. `keys`: item keys."""
    timestamps, ids = split_item_keys(keys)
    return list(map(_encode, zip(timestamps, values, ids, versions, written, strict=True)))


def pack_fields(*columns: Sequence[Any]) -> list[bytes]:
    """Pack items given as a column for each field of `Item`."""
    return list(map(_encode, zip(*columns, strict=True)))


def unpack_items(packed: bytes, count: int) -> list[Item]:
    """Decode `count` consecutive packed items."""
    return _decoder.decode(array_head(count) + packed)


def unpack_array(packed: bytes) -> list[Item]:
    """Decode a MessagePack array of packed items."""
    return _decoder.decode(packed)


def _array_head(count: int) -> bytes:
    if count < 16:
        return bytes((0x90 | count,))
    return b"\xdc" + count.to_bytes(2, "big") if count < 1 << 16 else b"\xdd" + count.to_bytes(4, "big")


_HEADS = [_array_head(count) for count in range(1_025)]


def array_head(count: int) -> bytes:
    """Return the header of a MessagePack array of `count` elements."""
    return _HEADS[count] if count < len(_HEADS) else _array_head(count)


def packed_array(parts: list[bytes], count: int) -> Any:
    """Join `count` packed elements into a pre-encoded list, for use as a field of a message.

    `parts` may be split anywhere. The result can be read as a list only after the message is encoded and decoded.
    """
    return msgspec.Raw(b"".join([array_head(count), *parts]))
