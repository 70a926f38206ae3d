"""Frames on a byte stream. Pure: bytes in, frames out.

    u32 length of the payload | u64 call id | u8 kind | payload        (little-endian)

The length is checked as soon as the header is complete, before any of the payload is buffered.
"""

from __future__ import annotations

import struct

from ...model.messages import MAX_FRAME_BYTES

HEADER = struct.Struct("<IQB")
HEADER_BYTES = HEADER.size

_VIEW_BYTES = 64 << 10  # larger payloads are not copied before decoding

REQUEST, REPLY, ONE_WAY = 0, 1, 2
"""Kinds of frames. A one-way frame has call id 0 and gets no reply."""


class FrameError(Exception):
    """The stream can't be parsed further. `counter`: name of the counter for this error."""

    def __init__(self, counter: str, reason: str) -> None:
        super().__init__(reason)
        self.counter = counter


class FrameParser:
    """Splits a stream into frames of at most `max_frame_bytes` of payload.

    It buffers data that was fed and not yet taken: one incomplete frame plus the last piece fed, if the owner takes all
    complete frames before it feeds the next piece.
    """

    def __init__(self, max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
        self.held_bytes = 0  # fed and not yet taken
        self._max_frame_bytes = max_frame_bytes
        self._small_bytes = min(max_frame_bytes, _VIEW_BYTES)
        self._buffer: bytes | bytearray = b""  # parsed up to `_at`; it never changes
        self._at = 0
        self._tail = bytearray()  # an incomplete frame and the data after it: the next `_buffer`
        self._wanted = HEADER_BYTES  # bytes after `_at` that are needed to continue parsing

    def sole(self, data: bytes) -> tuple[int, int, bytes] | None:
        """Return the next piece of the stream as a frame if it is just one small frame, as most are. Else `feed` it."""
        size = len(data) - HEADER_BYTES
        if self.held_bytes or not 0 <= size <= self._small_bytes:
            return None
        length, call_id, kind = HEADER.unpack_from(data)
        if length == size and (kind < ONE_WAY if call_id else kind == ONE_WAY):
            return call_id, kind, data[HEADER_BYTES:]
        return None

    def feed(self, data: bytes) -> None:
        """Append a piece of the stream."""
        self.held_bytes += len(data)
        if not self._tail:
            if self._at == len(self._buffer):
                self._buffer, self._at = data, 0
                return
            self._tail += memoryview(self._buffer)[self._at :]
            self._buffer, self._at = b"", 0
        self._tail += data

    def next(self) -> tuple[int, int, bytes | memoryview] | None:
        """Return the next frame as (call id, kind, payload), None until it is complete. Raises FrameError.

        A large payload is a view, which keeps the buffer that it was received in alive.
        """
        if self.held_bytes < self._wanted:
            return None
        if self._tail:
            self._buffer, self._at, self._tail = self._tail, 0, bytearray()
        length, call_id, kind = HEADER.unpack_from(self._buffer, self._at)
        if kind > ONE_WAY or (call_id == 0) != (kind == ONE_WAY):
            raise FrameError("malformed_frames", f"malformed frame header (kind {kind}, call id {call_id})")
        if length > self._max_frame_bytes:
            raise FrameError("oversized_frames", f"frame of {length} bytes exceeds {self._max_frame_bytes}")
        start = self._at + HEADER_BYTES
        if start + length > len(self._buffer):
            self._wanted = HEADER_BYTES + length
            return None
        self._wanted = HEADER_BYTES
        self._at = start + length
        self.held_bytes -= HEADER_BYTES + length
        payload = memoryview(self._buffer)[start : self._at]
        if not self.held_bytes:  # else each idle connection would keep its last frame
            self._buffer, self._at = b"", 0
        return call_id, kind, payload if length >= _VIEW_BYTES else bytes(payload)
