"""Stripes: parts of a block that can be decompressed alone (*pure*).

A reader of one timeline needs a few rows of a block's thousands. Smaller blocks would multiply the links' memory and
the requests to an object store. So each buffer is compressed as several zstd frames instead, all cut at the same rows.
Consecutive frames are valid zstd data (RFC 8878, 3.1), whereas Arrow allows only one frame of LZ4. The *index* of the
cuts lies after the last buffer of the message, where no reader of Arrow looks. To all others, earlier releases
included, it is a block like any.

Each stripe has a checksum of the index and of its own rows, so a wrong index can't yield other rows.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import cache
from itertools import pairwise
from struct import Struct
from typing import Any, NamedTuple

import google_crc32c
import msgspec
import pyarrow as pa

from .ipc_file import LEVEL, message_of

_CODEC = pa.Codec("zstd", LEVEL)
_ZSTD = 1  # `CompressionType` of Message.fbs
_I16 = Struct("<h")
_I32 = Struct("<i")
_U32 = Struct("<I")
_I64 = Struct("<q")
_NODES = Struct("<12q")  # of a record batch: rows and nulls of each column
_PLACES = Struct("<30q")  # and offset in the body and length of each buffer
_ALL_BUFFERS = 15
_FILLED = (1, 2, 4, 6, 7, 9, 10, 12, 14)  # among them: the others are for nulls
_BUFFERS = len(_FILLED)
_WIDTHS = (4, 0, 8, 4, 0, 4, 0, 8, 8)  # bytes for a row in each of these; 0: as the offsets before it say
_STARTS = Struct(f"<{2 * _BUFFERS}i")
_MAX_PLAIN_BYTES = 1 << 30  # more than any block has: a wrong size must not take all memory


class Plain(NamedTuple):
    """Consecutive rows. `data`: their parts of the nine buffers, joined. `first`, `end`: of each part in its buffer."""

    data: bytes
    first: Sequence[int]
    end: Sequence[int]


class StripeIndex(msgspec.Struct, array_like=True):
    """`first_owners`, `last_owners`: of each stripe.

    `starts`: int32, for each stripe and for the end of the last: where it begins in each of the nine buffers, first in
    the message's body, then after decompression.
    """

    first_owners: list[bytes]
    last_owners: list[bytes]
    starts: bytes


_decoder = msgspec.msgpack.Decoder(StripeIndex)


class _Layout(NamedTuple):
    """Where a message has its body, and the fields of `Message` and `RecordBatch` in Arrow's Message.fbs."""

    body: int
    body_length: int
    batch: int
    places: int
    is_zstd: bool


# ---------------------------------------------------------------- writing


def striped(batch: Any, cuts: Sequence[int], owners: Sequence[bytes]) -> bytes:
    """Return the message of a block with stripes. `cuts`: the first row of each, and the number of rows."""
    plain = [memoryview(buffer or b"").cast("B") for column in batch.columns for buffer in column.buffers()[1:]]
    ends = [
        [width * row if width else plain[number - 1].cast("i")[row] for row in cuts[:-1]] + [len(buffer)]
        for number, (buffer, width) in enumerate(zip(plain, _WIDTHS, strict=True))
    ]
    parts = [[buffer[low:high] for low, high in pairwise(its)] for buffer, its in zip(plain, ends, strict=True)]
    frames = [[_compressed(part) for part in its] for its in parts]
    body, places, starts = _body(frames, [len(buffer) for buffer in plain])
    table = b"".join(map(_STARTS.pack, *starts, *ends))
    firsts, lasts = [owners[at] for at in cuts[:-1]], [owners[at - 1] for at in cuts[1:]]
    index = msgspec.msgpack.encode(StripeIndex(firsts, lasts, table))
    seed = google_crc32c.value(index)
    body += _I32.pack(len(index)) + index
    for stripe in zip(*parts, strict=True):
        body += _U32.pack(google_crc32c.extend(seed, b"".join(stripe)))
    body += bytes(-len(body) % 8)
    return _head(batch, len(body), places) + body


def _compressed(data: memoryview) -> bytes:
    frame: bytes = _CODEC.compress(data, asbytes=True) if data else b""
    return frame


def _body(frames: list[list[bytes]], sizes: list[int]) -> tuple[bytearray, list[int], list[list[int]]]:
    """Return the buffers, offset and length of each, and where the frames of the filled ones begin and end."""
    body, places, starts = bytearray(), list[int](), []
    filled = dict(zip(_FILLED, zip(frames, sizes, strict=True), strict=True))
    for number in range(_ALL_BUFFERS):
        began = len(body)
        if number in filled:
            its_frames, size = filled[number]
            body += _I64.pack(size) if size else b""
            starts.append([len(body)])
            for frame in its_frames:
                body += frame
                starts[-1].append(len(body))
        places += began, len(body) - began
        body += bytes(-len(body) % 8)
    return body, places, starts


def _head(batch: Any, body_length: int, places: list[int]) -> bytes:
    """Return a message's metadata: Arrow's own for another batch, in which numbers of a fixed size are replaced."""
    sample, layout = _sample_head(batch.schema)
    head = bytearray(sample)
    _I64.pack_into(head, layout.body_length, body_length)
    _I64.pack_into(head, _field(sample, layout.batch, 0), batch.num_rows)
    _NODES.pack_into(head, _follow(sample, _field(sample, layout.batch, 1)) + 4, *[batch.num_rows, 0] * 6)
    _PLACES.pack_into(head, layout.places, *places)
    return bytes(head)


@cache
def _sample_head(schema: Any) -> tuple[bytes, _Layout]:
    zeros = pa.py_buffer(bytes(8))
    columns = [pa.Array.from_buffers(one.type, 1, [None] + [zeros] * (one.type.num_buffers - 1)) for one in schema]
    options = pa.ipc.IpcWriteOptions(compression=_CODEC, use_threads=False)
    message = message_of(pa.record_batch(columns, schema=schema), options)
    layout = _layout(message)
    return message[: layout.body], layout


# ---------------------------------------------------------------- reading


class Stripes:
    """The stripes of a block. Like all here, it raises ValueError, LookupError or the errors of struct and zstd."""

    __slots__ = ("_body", "_checksums_at", "_index", "_seed")

    def __init__(self, body: memoryview, index_at: int) -> None:
        self._body = body
        self._checksums_at = index_at + 4 + _I32.unpack_from(body, index_at)[0]
        encoded = bytes(body[index_at + 4 : self._checksums_at])
        self._index, self._seed = _decoder.decode(encoded), google_crc32c.value(encoded)

    def __len__(self) -> int:
        return len(self._index.first_owners)

    def of_owner(self, owner: bytes) -> range:
        """Return the stripes that may have rows of an owner: at least one, since only its checksum proves the index."""
        index = self._index
        return range(bisect_left(index.last_owners, owner), bisect_right(index.first_owners, owner)) or range(1)

    def rows(self, stripe: int) -> Plain:
        """Return the rows of a stripe, checked."""
        first = _STARTS.unpack_from(self._index.starts, _STARTS.size * stripe)
        end = _STARTS.unpack_from(self._index.starts, _STARTS.size * (stripe + 1))
        plain = _decompressed(self._body, first, end)
        if (
            google_crc32c.extend(self._seed, plain.data)
            != _U32.unpack_from(self._body, self._checksums_at + 4 * stripe)[0]
        ):
            raise ValueError(f"stripe {stripe} does not match the index")
        return plain


def open_message(message: bytes) -> Stripes | Plain | None:
    """Return the stripes of a block, or all its rows if it has none. None unless it is all in zstd, without nulls."""
    layout = _layout(message)
    if not layout.is_zstd or _I32.unpack_from(message, layout.places - 4)[0] != _ALL_BUFFERS:
        return None
    body, places = memoryview(message)[layout.body :], _PLACES.unpack_from(message, layout.places)
    if len(body) != _I64.unpack_from(message, layout.body_length)[0]:
        raise ValueError("it is not as long as it says")
    end = places[-2] + places[-1]
    if (index_at := end + -end % 8) < len(body):
        return Stripes(body, index_at)
    spans = [places[2 * number : 2 * number + 2] for number in _FILLED]
    sizes = [_I64.unpack_from(body, at)[0] if length else 0 for at, length in spans]
    if min(sizes) < 0 or sum(places[1::2]) > sum(length for _, length in spans):
        return None
    first = [at + min(length, 8) for at, length in spans] + [0] * _BUFFERS
    return _decompressed(body, first, [at + length for at, length in spans] + sizes)


def _decompressed(body: memoryview, first: Sequence[int], end: Sequence[int]) -> Plain:
    """`first`, `end`: as in `StripeIndex.starts`. One call takes all frames: it costs as much as 10 kB do."""
    frames = b"".join(map(body.__getitem__, map(slice, first[:_BUFFERS], end)))
    first, end = first[_BUFFERS:], end[_BUFFERS:]
    if not 0 < (size := sum(end) - sum(first)) <= _MAX_PLAIN_BYTES:
        raise ValueError(f"its rows can't have {size} bytes")
    return Plain(_CODEC.decompress(frames, size, asbytes=True), first, end)


# ---------------------------------------------------------------- flatbuffers


def _layout(message: bytes) -> _Layout:
    root = _follow(message, 8)
    batch = _follow(message, _field(message, root, 2))
    compression = _field(message, batch, 3)
    codec = compression and _field(message, _follow(message, compression), 0)
    places = _follow(message, _field(message, batch, 2)) + 4
    body = 8 + _I32.unpack_from(message, 4)[0]
    return _Layout(body, _field(message, root, 3), batch, places, bool(codec) and message[codec] == _ZSTD)


def _follow(flat: bytes, at: int) -> int:
    target: int = at + _I32.unpack_from(flat, at)[0]
    return target


def _field(flat: bytes, table: int, number: int) -> int:
    """Return where a field of a table is, 0 if it is absent."""
    fields = table - _I32.unpack_from(flat, table)[0]
    if 4 + 2 * number >= _I16.unpack_from(flat, fields)[0]:
        return 0
    at: int = _I16.unpack_from(flat, fields + 4 + 2 * number)[0]
    return at and table + at
