"""The idempotency keys of a consumer group's work (*pure*).

A key has an *origin*, which names table, group and change, and goes with it over HTTP. So a gateway can tell without
any state whose key it is. If the token may work in that group, the write gets an alias from the hash of the origin, as
that of a direct client does. No token reaches any other key of direct clients: it would need an origin with that hash.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import msgspec

from ...errors import InvalidRequest
from ..changes import Change
from ..keyed_writes import OnceKey

RESTORED = "."  # in the generation of a restored group, between that in the backup and the restore's mark
_LONGEST_PART = 500  # characters: the origin has to fit in a header

_decode_origin = msgspec.msgpack.Decoder(tuple[tuple[str, str, str, bytes, msgspec.Raw], msgspec.Raw]).decode


def work_key(table: str, group: str, generation: str, owner: bytes, change: Change[Any], part: str) -> OnceKey:
    """Return `Work.key`. Receipts of it are on disk, so it must stay the same in later releases."""
    try:
        place = change.version, change.kind, change.timestamp, change.id, change.end
    except AttributeError:
        raise InvalidRequest(f"change is a {type(change).__name__}: pass one of the work's `changes`") from None
    meant = table, group, generation.partition(RESTORED)[0], owner, place
    try:
        key = OnceKey(sha256(msgspec.msgpack.encode((meant, part))).hexdigest())
    except (TypeError, ValueError, OverflowError):
        raise InvalidRequest(f"part={part!r:.80}: pass valid text") from None
    short = sha256(part.encode()).digest() if isinstance(part, str) and len(part) > _LONGEST_PART else part
    key.origin = msgspec.msgpack.encode((meant, short))
    return key


def table_of(origin_hex: str) -> str:
    """Return the table of the group that an origin names. Raises InvalidRequest."""
    try:
        return _decode_origin(bytes.fromhex(origin_hex))[0][0]
    except (ValueError, RecursionError, msgspec.DecodeError):
        raise InvalidRequest("Idempotency-Origin does not belong to a consumer's work: leave it out") from None
