"""A block as a cold node keeps it, for readers of single owners (*pure*).

It is read without Arrow's objects, which take longer to create than a stripe takes to decompress.
"""

from __future__ import annotations

import operator
import struct
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import msgspec
import pyarrow as pa

from ...errors import Corrupt
from ..messages import RowColumns
from .block import DecodedBlock, decode_block
from .link import FORMAT
from .stripes import Plain, Stripes, open_message

_MALFORMED = (
    pa.ArrowException,
    msgspec.MsgspecError,
    struct.error,
    OSError,
    ValueError,
    TypeError,
    LookupError,
    OverflowError,
)
_OBJECT_BYTES = 2_000  # about what the objects around the data take


class OpenBlock:
    """A block whose checksum is right. If it has stripes it stays compressed, else it is decompressed now.

    `decompressed`: bytes so far, a measure of the work done. All methods raise Corrupt if the block is malformed.
    """

    __slots__ = ("_source", "decompressed", "nbytes")

    def __init__(self, data: bytes, format: int = FORMAT) -> None:
        try:
            opened = (open_message(data) if format == FORMAT else None) or decode_block(data, format)
            source = self._source = _block_of([opened]) if isinstance(opened, Plain) else opened
        except _MALFORMED as error:
            raise _malformed(error) from None
        self.decompressed = 0 if isinstance(source, Stripes) else source.nbytes
        self.nbytes = (self.decompressed or len(data)) + _OBJECT_BYTES

    def columns_of(self, owner: bytes) -> bytes:
        """As in `DecodedBlock`."""
        if isinstance(source := self._source, DecodedBlock):
            return source.columns_of(owner)
        try:
            return _block_of(list(self._newest_first(source, owner))[::-1]).columns_of(owner)
        except _MALFORMED as error:
            raise _malformed(error) from None

    def newest_rows(self, owner: bytes, limit: int, before: bytes = b"") -> RowColumns:
        """Return the newest `limit` rows of an owner, at least 1, as `DecodedBlock.rows_of` does."""
        if isinstance(source := self._source, DecodedBlock):
            return source.rows_of(owner, before=before, limit=limit)
        found: RowColumns = [], [], [], []
        try:
            for plain in self._newest_first(source, owner):
                older = _block_of([plain]).rows_of(owner, before=before, limit=limit - len(found[0]))
                found = found[0] + older[0], found[1] + older[1], found[2] + older[2], found[3] + older[3]
                if len(found[0]) >= limit:
                    break
        except _MALFORMED as error:
            raise _malformed(error) from None
        return found

    def _newest_first(self, source: Stripes, owner: bytes) -> Iterator[Plain]:
        """Yield the stripes that may have rows of an owner, each decompressed when it is wanted."""
        for stripe in reversed(source.of_owner(owner)):
            plain = source.rows(stripe)
            self.decompressed += len(plain.data)
            yield plain


def _block_of(stripes: Sequence[Plain]) -> DecodedBlock:
    """Return the rows of consecutive stripes."""
    buffers = _buffers(stripes[0])
    if len(stripes) > 1:
        buffers = [memoryview(b"".join(parts)) for parts in zip(*map(_buffers, stripes), strict=True)]
    return DecodedBlock.of_buffers(buffers, stripes[-1].end)


def _buffers(plain: Plain) -> list[memoryview]:
    data = memoryview(plain.data)
    return [data[low:high] for low, high in pairwise(accumulate(map(operator.sub, plain.end, plain.first), initial=0))]


def _malformed(error: Exception) -> Corrupt:
    return Corrupt(f"this is not a block: {error}", reason="content")
