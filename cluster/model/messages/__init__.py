"""The messages that nodes exchange, and their codec.

One schema (`msgspec` structs, tagged, as MessagePack arrays) serves all transports. Batches are columns: variable
length fields are lists of bytes, fixed ones are packed little-endian arrays (`pack_i64` and others). Decoding
checks the schema, so a frame either is a message or raises `ProtocolError`; nothing is ever unpickled.

Read `base.py` first, then `clients.py` and `peers.py` for a write, and `readers.py` for a read. Each subclass of
`Message` in a file that is imported here joins the schema. A tag is the name of the class, and is never stored.

Column names used in several messages:

`timelines`   list of timeline keys (see `keys.py`), one per request
`keys`        list of item keys
`values`      list of values, b"" if `kinds` is a tombstone
`versions`    int64 array: the version (log entry) that wrote the item
`written`     int64 array: microseconds since 1970, the time at which the item was written
`kinds`       bytes, one `PUT`, `DELETE`, `WIPE` or `ERASE` each
`counts`      uint32 array: number of items in the flat columns that belong to each request, in order
"""

from __future__ import annotations

from functools import reduce
from operator import or_

import msgspec

from ... import errors
from ...errors import ProtocolError, TimeTierError
from .backup import *
from .base import *
from .changes import *
from .clients import *
from .clocks import *
from .cold import *
from .columns import *
from .comparison import *
from .cuts import *
from .damage import *
from .erasure import *
from .excerpts import *
from .feeds import *
from .files import *
from .inspection import *
from .owners import *
from .ownership import *
from .peers import *
from .readers import *
from .rebalancing import *
from .sink import *

MAX_FRAME_BYTES = 64 << 20  # largest frame that a transport accepts; batches stay far below it


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(reduce(or_, Message.__subclasses__()))


def encode(message: Message) -> bytes:
    """Encode a message as a frame. Raises TooLarge above the frame limit."""
    frame = _encoder.encode(message)
    if len(frame) > MAX_FRAME_BYTES:
        raise errors.TooLarge(
            f"a {type(message).__name__} message of {len(frame)} bytes exceeds the frame limit of {MAX_FRAME_BYTES}",
            limit=MAX_FRAME_BYTES,
        )
    return frame


def decode(frame: bytes | memoryview) -> Message:
    """Decode a frame. Raises ProtocolError if it is invalid."""
    try:
        return _decoder.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolError(f"malformed frame of {len(frame)} bytes: {error}") from None


def failure(error: BaseException) -> Failure:
    """Convert an error to the message that reports it to the caller.

    Unexpected errors become `Unavailable` with their text and the field `internal`: the request may have been partly
    processed, so a write that ends like this may have been applied.
    """
    if isinstance(error, TimeTierError):
        plain = {k: v for k, v in error.fields.items() if v is None or isinstance(v, (int, float, str))}
        return Failure(type(error).__name__, error.message, plain)
    return Failure("Unavailable", f"internal error: {type(error).__name__}: {error}", {"internal": 1})


def raise_failure(reply: Message) -> None:
    """Raise the error that a `Failure` contains; do nothing for any other message."""
    if isinstance(reply, Failure):
        kind = getattr(errors, reply.kind, errors.Unavailable)
        if not (isinstance(kind, type) and issubclass(kind, TimeTierError)):
            kind = errors.Unavailable
        raise kind(reply.message, **reply.fields)
