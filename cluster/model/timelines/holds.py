"""Holds, which keep the receipt of a `work.key` for as long as its work can come again (*pure*).

A hold names the items that say so, see `consumers/positions.py`. It goes with its request into the entry and
the receipt, in pieces that have the size of ids (`timelines/id_kinds.py`). Nobody has to renew it, so it outlasts a
stop of the workers or of the cluster. When the receipt would expire, each replica reads those items
(`storage/hold_checks.py`).
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from .extents import EXTENTS
from .id_kinds import HOLD, ID_BYTES, is_keyed
from .packed_items import Item

_PIECE_BYTES = ID_BYTES - len(HOLD)
_END = b"\x01"  # before the zeros that fill the last piece


class Hold(msgspec.Struct, array_like=True, frozen=True):
    """Lasts until the item `position` of a `timeline` reaches `version`, or its `record` has another `generation`.

    `extent`: of its request, see `extents.py`.
    """

    timeline: bytes
    position: bytes
    version: int
    record: bytes
    generation: str
    extent: Annotated[bytes, EXTENTS] = b""

    def listed(self) -> bytes:
        """Encode the hold as request ids of 16 bytes, joined."""
        fields = msgspec.structs.astuple(self)
        data = _encode(fields if self.extent else fields[:-1]) + _END
        data += bytes(-len(data) % _PIECE_BYTES)
        return b"".join([HOLD + data[at : at + _PIECE_BYTES] for at in range(0, len(data), _PIECE_BYTES)])

    def ended_us(self, position: Item | None, record: Item | None, now_us: int) -> int | None:
        """Return a time since which the work does not come again, given those items; None if it still may."""
        # A restore adds a dot and its mark to the generation, and the group keeps its keys.
        if record is None or msgspec.msgpack.decode(record.value)[0].partition(".")[0] != self.generation:
            return now_us
        if position is not None and int.from_bytes(position.value) >= self.version:
            return min(position.written_us, now_us)
        return None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Hold).decode


def hold_of(pieces: list[bytes]) -> Hold:
    """Return the hold that some ids stand for. Raises msgspec.DecodeError."""
    return _decode(b"".join([piece[len(HOLD) :] for piece in pieces]).rstrip(b"\0").removesuffix(_END))


def holds_in(listed: list[bytes]) -> set[Hold]:
    """Return the holds of the requests that an entry or its receipt lists."""
    pieces, requests = HOLD.among(listed), sum(map(is_keyed, listed))
    return {hold_of(pieces[place::requests]) for place in range(requests if pieces else 0)}


def extent_in(listed: list[bytes], request_id: bytes) -> bytes:
    """Return the extent of one of the requests that a receipt lists; b"" if it has none."""
    pieces, requests = HOLD.among(listed), sum(map(is_keyed, listed))
    return hold_of(pieces[listed.index(request_id) :: requests]).extent if pieces and request_id in listed else b""


def is_sound(ids: list[bytes]) -> bool:
    """Return whether the ids of a request's alias have no hold, or one that can be read."""
    pieces = HOLD.among(ids)
    try:
        return not pieces or hold_of(pieces).version > 0
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False
