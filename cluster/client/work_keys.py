"""The idempotency keys of a consumer group's work (*pure*).

A key is the hash of its *origin*, which names table, group and change. Over HTTP the origin goes with the key. So a
gateway can tell without any state whose key it is, and lets the tokens that may work in that group share the scope of
direct clients. No token reaches any other key of that scope: it would need an origin with the same hash. The write
also has the alias of the token's own scope, which is all that a worker of release 0.5 looks for.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import msgspec

from ..errors import InvalidRequest
from .changes import Change
from .keyed_writes import OnceKey

RESTORED = "."  # in the generation of a restored group, between that in the backup and the restore's mark
_LONGEST_PART = 500  # characters: the origin has to fit in a header

_decode_origin = msgspec.msgpack.Decoder(tuple[tuple[str, str, str, bytes, msgspec.Raw], msgspec.Raw]).decode


def work_key(table: str, group: str, generation: str, owner: bytes, change: Change[Any], part: str) -> OnceKey:
    """Return `Work.key`. Receipts of it are on disk, so it must stay the same in later releases."""
    place = change.version, change.kind, change.timestamp, change.id, change.end
    short = sha256(part.encode()).digest() if isinstance(part, str) and len(part) > _LONGEST_PART else part
    origin = msgspec.msgpack.encode(((table, group, generation.partition(RESTORED)[0], owner, place), short))
    key = OnceKey(sha256(origin).hexdigest())
    key.origin = origin
    return key


def table_of(key: str, origin_hex: str) -> str:
    """Return the table of the group to which a key belongs. Raises InvalidRequest if this is not its origin."""
    try:
        origin = bytes.fromhex(origin_hex)
        if isinstance(key, OnceKey) and sha256(origin).hexdigest() == key:
            return _decode_origin(origin)[0][0]
    except (ValueError, RecursionError, msgspec.DecodeError):
        pass
    raise InvalidRequest("Idempotency-Origin does not belong to the Idempotency-Key: leave it out")
