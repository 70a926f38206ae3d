"""What the channels of helper processes carry (`helper_process.py`): frames, each a length and a pickle.

A channel has no address, and its two ends run the same installation. So nobody else can send a pickle over it, and its
messages need no gate.
"""

from __future__ import annotations

import pickle
from collections.abc import Awaitable, Callable
from typing import IO, Any

_HEADER_BYTES = 8
_PIECE_BYTES = 1 << 18

Receive = Callable[[int], Awaitable[bytes]]
"""Returns at most that many bytes of a channel, and none at its end."""


def frame(content: object) -> bytes:
    data = pickle.dumps(content)
    return len(data).to_bytes(_HEADER_BYTES, "little") + data


async def read_frame(receive: Receive, *, limit_bytes: int | None = None) -> Any:
    """Return the content of the next frame. Raises EOFError, OSError, and ValueError if it exceeds the limit."""
    length = int.from_bytes(await _read_exactly(receive, _HEADER_BYTES), "little")
    if limit_bytes is not None and length > limit_bytes:
        raise ValueError(f"a frame of {length} bytes exceeds the limit of {limit_bytes}")
    return pickle.loads(await _read_exactly(receive, length))


def read_frame_blocking(channel: IO[bytes]) -> Any:
    """Return the content of the next frame. Raises EOFError, OSError, and UnpicklingError if it is cut short."""
    channel.read(_HEADER_BYTES)  # a pickle marks its own end
    return pickle.load(channel)


async def _read_exactly(receive: Receive, length: int) -> bytearray:
    data = bytearray()
    while len(data) < length:
        piece = await receive(min(length - len(data), _PIECE_BYTES))
        if not piece:
            raise EOFError("it has closed the channel")
        data += piece
    return data
