"""The timestamp in a request id, which proves that the id is not among those that a replica has removed (*pure*).

An id begins with two fixed bytes and the second at which its client made it. A replica keeps the greatest such *stamp*
among the ids that it has removed from a timeline. An id with a greater stamp is not one of them. That holds whatever
the clocks show: a wrong one only makes requests look old, which costs a round trip.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

LAST_STAMP = (1 << 32) - 1
_STAMPED = b"\xf7\x01"  # ids of earlier releases are random, and must not be read as a time
_UUID_7 = re.compile(r"([0-9a-f]{8})-([0-9a-f]{4})-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}", re.IGNORECASE)


def stamp_at(wall_s: float) -> bytes:
    """Return the first six bytes of the ids that are made at a time, in seconds since 1970."""
    return _STAMPED + min(max(int(wall_s), 0), LAST_STAMP).to_bytes(4, "big")


def stamp_of(request_id: bytes) -> int:
    """Return the stamp of an id, 0 if it has none."""
    return int.from_bytes(request_id[2:6], "big") if request_id[:2] == _STAMPED else 0


def last_stamp(request_ids: Iterable[bytes]) -> int:
    """Return the greatest stamp of some ids."""
    return max(map(stamp_of, request_ids), default=0)


def new_key(wall_s: float, random: bytes) -> str:
    """Return an idempotency key that carries its time: a UUID of version 7, made with ten random bytes.

    >>> new_key(1_700_000_000.0, bytes(10))
    '018bcfe5-6800-7000-8000-000000000000'
    """
    time, rest = f"{int(wall_s * 1_000):012x}", random.hex()
    return f"{time[:8]}-{time[8:]}-7{rest[:3]}-{8 + random[9] % 4:x}{rest[3:6]}-{rest[6:18]}"


def time_of_key(key: str) -> float | None:
    """Return when an idempotency key was made, in seconds since 1970; None unless it is a UUID of version 7."""
    found = _UUID_7.fullmatch(key)
    return None if found is None else int(found[1] + found[2], 16) / 1_000
