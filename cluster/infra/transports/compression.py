"""Large frames between machines, compressed with LZ4. Pure: bytes in, bytes out.

    header with `COMPRESSED` in its kind, and the length of the plain payload | piece | piece | ...
    piece:  u32 size | that many bytes | padding

Each piece holds `PIECE_BYTES` of the payload, the last one the rest: as an LZ4 block, or as it is if `size` is that
length. So neither side works on a huge frame at once, and the receiver knows each decoded size before it takes memory.
A piece is padded to a `MAX_RATIO`th of its plain length, which bounds what one read from a socket can decode to.
"""

from __future__ import annotations

import struct

import lz4.block

from ...base.support.counters import Counters
from .framing import HEADER, HEADER_BYTES, ONE_WAY, FrameError, FrameParser

COMPRESSED = 0x80  # flag in the kind of a frame
MIN_BYTES = 1 << 10  # a smaller payload saves no packet, and few bytes
PIECE_BYTES = 256 << 10  # a third of a millisecond; larger pieces shrink no better
MAX_RATIO = 32
MAX_SKIPPED = 30  # pieces between two attempts on data that does not shrink
PIECE_SIZE = struct.Struct("<I")

_LEAST_SAVING = 8  # a piece has to shrink by an eighth


class Compressor:
    """Compresses what one connection sends, and makes ever fewer attempts while that does not shrink.

    Counters: uncompressed_bytes, compressed_bytes: payloads of at least `MIN_BYTES` before and after, shrunk or not.
    """

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._to_skip = 0  # pieces until the next attempt
        self._pause = 0  # pieces to skip if that fails

    def split(self, payload: bytes) -> list[memoryview]:
        """Return the pieces of a payload, for `encode`; none if it is to be sent as a plain frame."""
        starts = range(0, len(payload), PIECE_BYTES)
        if self._to_skip >= len(starts):
            self._to_skip -= len(starts)
            self._count(len(payload), len(payload))
            return []
        whole = memoryview(payload)
        return [whole[start : start + PIECE_BYTES] for start in starts]

    def encode(self, piece: memoryview, *, as_it_is: bool = False) -> bytes:
        """Return a piece as it is sent."""
        block = piece if as_it_is else self._shrunk(piece)
        encoded = b"".join((PIECE_SIZE.pack(len(block)), block, bytes(_padding(len(block), len(piece)))))
        self._count(len(piece), len(encoded))
        return encoded

    def _shrunk(self, piece: memoryview) -> bytes | memoryview:
        if len(piece) < MIN_BYTES:  # the end of a frame, which says nothing about the data
            return piece
        if self._to_skip:
            self._to_skip -= 1
            return piece
        block: bytes = lz4.block.compress(piece, store_size=False)
        if len(block) <= len(piece) - len(piece) // _LEAST_SAVING:
            self._pause = 0
            return block
        self._to_skip, self._pause = self._pause, min(2 * self._pause + 1, MAX_SKIPPED)
        return piece

    def _count(self, before: int, after: int) -> None:
        self._counters.add("uncompressed_bytes", before)
        self._counters.add("compressed_bytes", after)


class DecompressingParser(FrameParser):
    """A parser that takes compressed frames, too. Of an incomplete one it holds the decoded pieces, and one more."""

    def __init__(self, max_frame_bytes: int) -> None:
        super().__init__(max_frame_bytes)
        self._header: tuple[int, int, int] | None = None  # of an incomplete compressed frame
        self._decoded = bytearray()

    def sole(self, data: bytes) -> tuple[int, int, bytes] | None:
        return super().sole(data) if self._header is None else None

    def next(self) -> tuple[int, int, bytes | memoryview] | None:
        if self._header is None:
            if self.held_bytes < self._wanted or (header := self._peek(HEADER_BYTES)) is None:
                return None
            length, call_id, kind = HEADER.unpack(header)
            if not kind & COMPRESSED:
                return super().next()
            kind ^= COMPRESSED
            if kind > ONE_WAY or (call_id == 0) != (kind == ONE_WAY) or not length:
                raise _damaged(f"kind {kind}, call id {call_id}, {length} bytes")
            if length > self._max_frame_bytes:
                raise FrameError("oversized_frames", f"frame of {length} bytes exceeds {self._max_frame_bytes}")
            self._skip(HEADER_BYTES)
            self._header = length, call_id, kind
        length, call_id, kind = self._header
        while left := length - len(self._decoded):
            if (piece := self._next_piece(min(left, PIECE_BYTES))) is None:
                return None
            self._decoded += piece
        payload, self._decoded, self._header = self._decoded, bytearray(), None
        self._wanted = HEADER_BYTES
        return call_id, kind, memoryview(payload) if length >= self._small_bytes else bytes(payload)

    def _next_piece(self, length: int) -> bytes | memoryview | None:
        """Return the next piece, of `length` bytes; None until it is complete. Raises FrameError."""
        if self.held_bytes < self._wanted or (start := self._peek(PIECE_SIZE.size)) is None:
            return None
        (size,) = PIECE_SIZE.unpack(start)
        if not 0 < size <= length:
            raise _damaged(f"a piece of {length} bytes is said to take {size}")
        if (encoded := self._peek(PIECE_SIZE.size + size + _padding(size, length))) is None:
            return None
        self._skip(len(encoded))
        block = encoded[PIECE_SIZE.size : PIECE_SIZE.size + size]
        if size == length:
            return block
        try:
            piece: bytes = lz4.block.decompress(block, uncompressed_size=length)
        except lz4.block.LZ4BlockError:
            raise _damaged(f"a piece is no LZ4 block of {length} bytes") from None
        if len(piece) != length:  # for LZ4 the size is only a limit
            raise _damaged(f"a piece has {len(piece)} bytes instead of {length}")
        return piece

    def _peek(self, size: int) -> memoryview | None:
        """Return the next bytes of the stream without taking them; None until all have arrived."""
        self._wanted = size
        if self.held_bytes < size:
            return None
        if self._tail:
            self._buffer, self._at, self._tail = self._tail, 0, bytearray()
        return memoryview(self._buffer)[self._at : self._at + size]

    def _skip(self, size: int) -> None:
        self._at += size
        self.held_bytes -= size
        self._wanted = 0
        if not self.held_bytes:
            self._buffer, self._at = b"", 0


def _padding(size: int, length: int) -> int:
    return max(length // MAX_RATIO - size, 0)


def _damaged(reason: str) -> FrameError:
    return FrameError("malformed_frames", f"damaged compressed frame: {reason}")
