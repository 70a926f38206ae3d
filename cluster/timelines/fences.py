"""Fences: entries of a timeline's log that stop writes which are still under way, without any clock (*pure*).

A *guarded* request names a version, and is applied only if no entry after that version is a fence. Any other entry
leaves it alone, so unlike a condition on the version it gets through beside any number of writers. Whoever has written
a fence knows that each request that was guarded by an earlier version has been applied already, or never will be.

An entry is a fence by the id of one of its requests. So replicas keep nothing for fences but their log, and refuse a
guarded request if the log does not reach back to its version. `client/large/upload.py` has the use.
"""

from __future__ import annotations

from random import Random

from ..keys import MAX_ID_BYTES, MIN_TIMESTAMP, item_key

NO_GUARD = -1

NO_ITEM_KEY = item_key(MIN_TIMESTAMP, b"-" * (MAX_ID_BYTES + 1))
"""A key with too long an id for any item. Deleting it makes an entry that changes nothing."""

_PREFIX = b"\xf7\x02fence"  # see `request_stamps.py` for that of other ids


def new_fence_id(random: Random) -> bytes:
    """Return a request id that makes its entry a fence."""
    return _PREFIX + random.randbytes(16 - len(_PREFIX))


def is_fence(request_id: bytes) -> bool:
    """Return whether a request makes its entry a fence."""
    return request_id.startswith(_PREFIX)
