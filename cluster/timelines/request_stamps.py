"""Timestamps in request ids, which let a replica rule out duplicates after it has trimmed its log (*pure*).

An id begins with two fixed bytes and a *stamp*: the second at which the client created it. For each timeline, a replica
remembers the greatest stamp among the ids that it has trimmed. An id with a greater stamp cannot be one of them. This
is safe with any clock. A wrong clock only makes requests look old, which costs a round trip.

The id of a request with an idempotency key is a hash, without a stamp. Replicas look it up among their receipts.
Such a request may have a second id of that kind, its *alias*. An entry then has only requests with aliases, and lists
the aliases after the ids, in the same order and with another prefix. An alias may be two ids in one string: then
those of all its entry's requests are, and the second ones follow the first ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

LAST_STAMP = (1 << 32) - 1
KEYED = b"\xf7\x03"  # begins the ids of requests with an idempotency key
ALIAS = b"\xf7\x04"  # begins an alias in an entry
_ID_BYTES = 16
STAMPED = b"\xf7\x01"  # ids of earlier releases are random, and must not be read as a time


def stamp_at(wall_s: float) -> bytes:
    """Return the six-byte prefix for ids created at `wall_s`, in seconds since 1970."""
    return STAMPED + min(max(int(wall_s), 0), LAST_STAMP).to_bytes(4, "big")


def stamp_of(request_id: bytes) -> int:
    """Return the stamp of an id, 0 if it has none."""
    return int.from_bytes(request_id[2:6], "big") if request_id[:2] == STAMPED else 0


def is_keyed(request_id: bytes) -> bool:
    """Return whether a request has an idempotency key."""
    return request_id[:2] == KEYED


def any_keyed(request_ids: Collection[bytes]) -> bool:
    """Return whether any request has an idempotency key. It is quick if none has, since other ids sort lower."""
    return bool(request_ids) and max(request_ids) >= KEYED and any(map(is_keyed, request_ids))


def ids_in(alias: bytes) -> list[bytes]:
    """Return the ids of which an alias consists; none for b""."""
    return [alias[at : at + _ID_BYTES] for at in range(0, len(alias), _ID_BYTES)]


def is_alias(alias: bytes) -> bool:
    """Return whether bytes have the form of an alias."""
    return len(alias) in (_ID_BYTES, 2 * _ID_BYTES) and all(map(is_keyed, ids_in(alias)))


def listed_aliases(aliases: Iterable[bytes]) -> list[bytes]:
    """Return the aliases of an entry's requests as it lists them."""
    return [ALIAS + listed_id[len(KEYED) :] for ids in zip(*map(ids_in, aliases), strict=True) for listed_id in ids]


def keyed_id_of(listed: bytes) -> bytes:
    """Return the id under which a receipt is found, for an id or an alias of an entry; b"" if it has no key."""
    return KEYED + listed[len(KEYED) :] if listed[:2] in (KEYED, ALIAS) else b""


def applied_id(listed: list[bytes], request_id: bytes, alias: bytes) -> bytes:
    """Return which of the requests that an entry lists was an attempt of the same call as this one."""
    if request_id not in listed:
        own = request_id, *ids_in(alias)
        for place, listed_id in enumerate(listed):
            if listed_id and keyed_id_of(listed_id) in own:
                return listed_id if is_keyed(listed_id) else listed[place % sum(map(is_keyed, listed))]
    return request_id


def last_stamp(request_ids: Iterable[bytes]) -> int:
    """Return the greatest stamp of some ids."""
    return max(map(stamp_of, request_ids), default=0)
