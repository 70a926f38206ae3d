"""Reads the parts of large values. *Pure* (scripts, see `effects.py`).

Parts never change, so whoever finds all those of a head has the value that the item had when the head was read. They
are deleted only after the item has lost that head: a reader that misses one reads the item again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from io import BytesIO
from typing import NamedTuple

import xxhash

from ...errors import Corrupt, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import main_timeline, parts_timeline, split_item_key
from ...model.timelines.heads import PART_BYTES, Head, head_of
from ..requests.batch import describe_timeline
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import read_items
from ..requests.single_calls import read_stored

READ_BYTES = 2 << 20  # of the parts in one request: other reads wait while a node sends them


class _Part(NamedTuple):
    """A part to read. `value`: the index of its value. `size`: in bytes."""

    value: int
    timeline: bytes
    key: bytes
    size: int


def read_values(view: View, heads: Sequence[tuple[bytes, Head]], timeout_s: float) -> Script[list[bytes | None]]:
    """Return the value of each head, given with its item's timeline; None if its parts are gone.

    Raises Corrupt, or Unavailable with the field `timeline`.
    """
    buffers = {index: (BytesIO(), xxhash.xxh3_128()) for index in range(len(heads))}
    for parts in _requests([part for index, one in enumerate(heads) for part in _parts_of(index, *one)]):
        for part, data in zip(parts, (yield from _read(view, parts, timeout_s)), strict=True):
            if data is None:
                buffers.pop(part.value, None)
            elif part.value in buffers:
                buffer, checksum = buffers[part.value]
                buffer.write(data)
                checksum.update(data)
    values: list[bytes | None] = [None] * len(heads)
    for index, (buffer, checksum) in buffers.items():
        timeline, head = heads[index]
        if checksum.digest() != head.checksum:
            raise Corrupt(f"{describe_timeline(timeline)}: the parts of a large value don't match its checksum")
        values[index] = buffer.getvalue()  # without a copy
    return values


def read_value(
    view: View, timeline: bytes, head: Head, timeout_s: float, start: int = 0, stop: int | None = None
) -> Script[bytes | None]:
    """Return `value[start:stop]` of one head, reading only the parts for that. See `read_values`."""
    stop = head.length if stop is None else min(stop, head.length)
    if (start, stop) == (0, head.length):
        return (yield from read_values(view, [(timeline, head)], timeout_s))[0]
    first, found = start // PART_BYTES, list[bytes]()
    for parts in _requests(_parts_of(0, timeline, head)[first : -(-stop // PART_BYTES)]):
        for data in (yield from _read(view, parts, timeout_s)):
            if data is None:
                return None
            found.append(data)
    return b"".join(found)[start - first * PART_BYTES : stop - first * PART_BYTES]


def require_changed(view: View, timeline: bytes, key: bytes, head: Head, timeout_s: float) -> Script[None]:
    """Raise Corrupt if an item still has a head whose parts are gone: reading it again would never end."""
    (item,) = (yield from read_stored(view, [timeline], [key], timeout_s)).items
    if item is not None and head_of(item.value) == head:
        timestamp, item_id = split_item_key(key)
        raise Corrupt(
            f"{describe_timeline(timeline)}: the large value with timestamp={timestamp} and id={item_id!r} lacks parts"
        )


def _parts_of(index: int, timeline: bytes, head: Head) -> list[_Part]:
    where = parts_timeline(timeline)
    return [
        _Part(index, where, key, min(PART_BYTES, head.length - number * PART_BYTES))
        for number, key in enumerate(head.part_keys())
    ]


def _requests(parts: list[_Part]) -> Iterator[list[_Part]]:
    start = size = 0
    for end, part in enumerate(parts, 1):
        size += part.size
        if size >= READ_BYTES or end == len(parts):
            yield parts[start:end]
            start, size = end, 0


def _read(view: View, parts: list[_Part], timeout_s: float) -> Script[list[bytes | None]]:
    queries = ReadQueries([part.timeline for part in parts], [part.key for part in parts])
    found = yield from read_items(view, queries, timeout_s, own=True)
    if found.errors:
        error = found.errors[first := min(found.errors)]
        if isinstance(error, Unavailable):
            raise Unavailable(error.message, **error.fields, timeline=main_timeline(parts[first].timeline))
        raise error
    return [None if item is None else item.value for item in found.items]
