"""Timestamps in request ids, which let a replica rule out duplicates after it has trimmed its log (*pure*).

An id begins with two fixed bytes and a *stamp*: the second at which the client created it. For each timeline, a replica
remembers the greatest stamp among the ids that it has trimmed. An id with a greater stamp cannot be one of them. This
is safe with any clock. A wrong clock only makes requests look old, which costs a round trip.

The id of a request with an idempotency key is a hash, without a stamp. Replicas look it up among their receipts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

LAST_STAMP = (1 << 32) - 1
KEYED = b"\xf7\x03"  # begins the ids of requests with an idempotency key
_STAMPED = b"\xf7\x01"  # ids of earlier releases are random, and must not be read as a time


def stamp_at(wall_s: float) -> bytes:
    """Return the six-byte prefix for ids created at `wall_s`, in seconds since 1970."""
    return _STAMPED + min(max(int(wall_s), 0), LAST_STAMP).to_bytes(4, "big")


def stamp_of(request_id: bytes) -> int:
    """Return the stamp of an id, 0 if it has none."""
    return int.from_bytes(request_id[2:6], "big") if request_id[:2] == _STAMPED else 0


def is_keyed(request_id: bytes) -> bool:
    """Return whether a request has an idempotency key."""
    return request_id[:2] == KEYED


def any_keyed(request_ids: Collection[bytes]) -> bool:
    """Return whether any request has an idempotency key. It is quick if none has, since other ids sort lower."""
    return bool(request_ids) and max(request_ids) >= KEYED and any(map(is_keyed, request_ids))


def last_stamp(request_ids: Iterable[bytes]) -> int:
    """Return the greatest stamp of some ids."""
    return max(map(stamp_of, request_ids), default=0)
