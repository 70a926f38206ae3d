"""The timestamp in a request id, which proves that the id is not among those that a replica has removed (*pure*).

An id begins with two fixed bytes and the second at which its client made it. A replica keeps the greatest such *stamp*
among the ids that it has removed from a timeline. An id with a greater stamp is not one of them. That holds whatever
the clocks show: a wrong one only makes requests look old, which costs a round trip.

The id of a request with an idempotency key is a hash, without a stamp. Replicas look it up among their receipts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

LAST_STAMP = (1 << 32) - 1
KEYED = b"\xf7\x03"  # begins the ids of requests with an idempotency key
_STAMPED = b"\xf7\x01"  # ids of earlier releases are random, and must not be read as a time


def stamp_at(wall_s: float) -> bytes:
    """Return the first six bytes of the ids that are made at a time, in seconds since 1970."""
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
