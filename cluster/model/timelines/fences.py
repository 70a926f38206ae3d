"""Fences: log entries that keep in-flight writes from being applied, without relying on a clock (*pure*).

A *guarded* request names a version, and is applied only if the timeline's log has no fence after that version. Unlike a
conditional write, it does not conflict with ordinary concurrent writes. Once a fence is written, every request guarded
by an earlier version either has been applied or never will be.

An entry is a fence if one of its request ids is of the kind `FENCE`, so replicas need no state besides their log. They
refuse a guarded request if the log no longer reaches back to its version. `large/upload.py` uses fences.

The kind `EXPIRY` marks an *expiry*: the deletion of a span whose items have all expired, so that they stay gone when
the horizon is lowered (`catalog/horizon_lowering.py`). Its entry has no other request. It changes nothing for
readers, so watches and consumers don't get it.
"""

from __future__ import annotations

from ..keys import MAX_ID_BYTES, MIN_TIMESTAMP, item_key
from .id_kinds import EXPIRY, FENCE

NO_GUARD = -1

NO_ITEM_KEY = item_key(MIN_TIMESTAMP, b"-" * (MAX_ID_BYTES + 1))
"""A key that no item can have, because its id is too long. Deleting it creates a log entry that changes nothing."""


def is_fence(request_id: bytes) -> bool:
    """Return whether a request makes its entry a fence."""
    return request_id.startswith(FENCE)


def is_expiry(request_id: bytes) -> bool:
    """Return whether a request deletes only what has expired."""
    return request_id.startswith(EXPIRY)
