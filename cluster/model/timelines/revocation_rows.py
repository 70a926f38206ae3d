"""The rows of the log of a token's revoked subjects (*pure*). `http/gateway/revocations.py` says what they mean."""

from __future__ import annotations

import msgspec

from ..keys import timestamp_floor

INSTANT = timestamp_floor(0)  # all rows share this timestamp, so they are ordered by id


class RevocationRow(msgspec.Struct, tag_field="format", tag=1, omit_defaults=True, forbid_unknown_fields=True):
    """Either the hash of a revoked `subject`, or a `floor`."""

    subject: bytes = b""
    floor: int = 0

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)
