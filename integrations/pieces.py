"""Cuts a value into *pieces*, so that similar values have most of them in common (*pure*).

The cuts follow the structure of MessagePack: a message is the same piece in every state, input and output that has it.
Any bytes are joined to what they were; the structure only decides how much is shared.

A value that was cut is stored as `_FORMAT_2` and a list of parts, each some bytes or a `Reference`. Stretches of a long
list become pieces in turn (*lists*). Their content decides where they end, so a change makes few new ones. A value
needs every byte of its pieces: what was removed from a state does not live on in a piece that is still in use.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

Key = tuple[int, bytes]  # timestamp and id of an item


class Reference(NamedTuple):
    key: Key
    is_list: bool


Part = bytes | Reference
Keep = Callable[[bytes], Key | None]  # returns where a piece is stored; None leaves its bytes in the value

WHOLE_BYTES = 4_096  # nothing shorter is cut
_FORMAT_2 = b"\xc1\x02"  # no MessagePack begins so. Format 1 is the value itself
_LEAST_PIECE_BYTES = 160
_LEAST_MEAN_BYTES = 32  # of elements that are worth a step of Python each
_STRIDES = (512 << 10, 64 << 10, 8 << 10)
_MEAN_LIST, _LONGEST_LIST = 16, 64
_DEEPEST = 16

# By the first byte of an element: the length of its header
_CONTAINERS = {**dict.fromkeys(range(0x80, 0xA0), 1), 0xDC: 3, 0xDD: 5, 0xDE: 3, 0xDF: 5}
_ENVELOPES = {0xC5: 3, 0xC6: 5, 0xC8: 4, 0xC9: 6}  # bytes and extensions, which may hold MessagePack
_TEXTS = {0xDA: 3, 0xDB: 5}

_encode = msgspec.msgpack.encode
_decode_parts = msgspec.msgpack.Decoder(list[Part]).decode
_decode_elements = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def cut(value: bytes, keep: Keep) -> bytes:
    """Return what to store for a value."""
    return _FORMAT_2 + _encode(_parts(value, keep, _DEEPEST))


def is_cut(stored: bytes) -> bool:
    return stored.startswith(_FORMAT_2)


def join(stored: bytes, pieces: Mapping[Key, bytes]) -> tuple[bytes | None, set[Key]]:
    """Return the value, None if pieces are missing, and the keys of all its pieces as far as they are known."""
    found: list[bytes] = []
    keys: set[Key] = set()

    def add(parts: bytes) -> None:
        for part in _decode_parts(parts):
            if isinstance(part, bytes):
                found.append(part)
                continue
            keys.add(part.key)
            if (piece := pieces.get(part.key)) is not None:
                (add if part.is_list else found.append)(piece)

    add(stored[len(_FORMAT_2) :])
    return b"".join(found) if keys <= pieces.keys() else None, keys


def _parts(value: bytes, keep: Keep, depth: int) -> list[Part]:
    if len(value) < WHOLE_BYTES:
        return [_piece(value, keep)]
    # The header stays apart, as it has the length, which changes whenever the rest grows.
    first = value[0]
    start = _CONTAINERS.get(first) or _ENVELOPES.get(first) or _TEXTS.get(first, 0)
    header, body = value[:start], value[start:]
    if depth and first in _ENVELOPES:
        return [header, *_parts(body, keep, depth - 1)]
    if depth and first in _CONTAINERS and (elements := _elements(header, body)):
        parts = [part for element in elements for part in _parts(bytes(element), keep, depth - 1)]
    else:
        parts = [_piece(stride, keep) for stride in _strides(body)]
    return [header, *_shortened(parts, keep)]


def _piece(value: bytes, keep: Keep) -> Part:
    key = keep(value) if len(value) >= _LEAST_PIECE_BYTES else None
    return value if key is None else Reference(key, False)


def _elements(header: bytes, body: bytes) -> list[msgspec.Raw]:
    """Return the elements of an array, or the keys and values of a map. None of them if they are tiny, or no such."""
    count = int.from_bytes(header[1:]) if header[1:] else header[0] & 0x0F
    count *= 2 if header[0] < 0x90 or header[0] >= 0xDE else 1
    if count * _LEAST_MEAN_BYTES > len(body):
        return []
    try:
        return _decode_elements(b"\xdd" + count.to_bytes(4) + body)
    except (msgspec.DecodeError, RecursionError):
        return []


def _strides(value: bytes) -> Iterator[bytes]:
    """Cut bytes without a structure: into few pieces, of which only the short last ones change if they grow."""
    start = 0
    for stride in _STRIDES:
        while len(value) - start >= stride:
            yield value[start : start + stride]
            start += stride
    yield value[start:]


def _shortened(parts: list[Part], keep: Keep) -> list[Part]:
    """Replace stretches of many parts by lists. The last stretch stays, as that is where a state grows."""
    if len(parts) <= 2 * _MEAN_LIST:
        return parts
    *stretches, last = _stretches(parts)
    lists: list[Part] = []
    for stretch in stretches:
        key = keep(_encode(stretch))
        lists += stretch if key is None else [Reference(key, True)]
    return (_shortened(lists, keep) if len(lists) == len(stretches) else lists) + last


def _stretches(parts: Iterable[Part]) -> Iterator[list[Part]]:
    stretch: list[Part] = []
    for part in parts:
        stretch.append(part)
        ends = zlib.crc32(part if isinstance(part, bytes) else part.key[1]) % _MEAN_LIST == 0
        if len(stretch) == _LONGEST_LIST or (ends and len(stretch) > 1):
            yield stretch
            stretch = []
    yield stretch
