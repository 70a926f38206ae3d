"""The kinds of request ids, and the lists of them that requests, entries and receipts have (*pure*).

An id has 16 bytes, and begins with its kind. Those of earlier releases are random, and have none.

| kind | after it | what it is |
|---|---|---|
| `STAMPED` | a *stamp*, then unique bytes | the id of an ordinary request |
| `FENCE`, `EXPIRY` | random bytes | the id of a request that makes its entry one of these, see `fences.py` |
| `KEYED` | a hash | the id of a request with an idempotency key; replicas look it up among their receipts |
| `ALIAS` | a hash | another id by which attempts of that call are recognised; it is sent as `KEYED` |
| `TAG` | a hash of the key alone, for look-ups, and a shorter one of the content | see `requests/keyed_writes.py` |
| `HOLD` | 14 bytes of a hold | see `holds.py` |

The stamp is the second at which the client created the id. For each timeline, a replica remembers the greatest stamp
among the ids that it has trimmed from its log. An id with a greater stamp cannot be one of them. This is safe with any
clock. A wrong clock only makes requests look old, which costs a round trip.

The last three kinds are *further ids*, which a keyed request brings in one string (`messages.Write.aliases`): an alias
(two if release 0.8 sends a `work.key`), and then a tag or a hold. All requests of an entry bring the same kinds. It
lists their own ids, then the first further id of each, and so on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from random import Random

ID_BYTES = 16


class IdKind(bytes):
    """A kind of id: the bytes that its ids begin with, so `request_id.startswith(kind)` tells it."""

    def random_id(self, random: Random) -> bytes:
        return self + random.randbytes(ID_BYTES - len(self))

    def among(self, ids: Iterable[bytes]) -> list[bytes]:
        """Return the ids that are of this kind."""
        return [one for one in ids if one.startswith(self)]


STAMPED = IdKind(b"\xf7\x01")
FENCE = IdKind(b"\xf7\x02fence")
EXPIRY = IdKind(b"\xf7\x02gone")
KEYED = IdKind(b"\xf7\x03")  # receipts list this kind and the following ones
ALIAS = IdKind(b"\xf7\x04")
TAG = IdKind(b"\xf7\x05")
HOLD = IdKind(b"\xf7\x06")

LAST_STAMP = (1 << 32) - 1
TAG_KEY_BYTES = 12  # the start of a tag that does not depend on the content
_NO_CONTENT = bytes(ID_BYTES - TAG_KEY_BYTES)
_PLAIN = {(ID_BYTES, TAG, b""), (ID_BYTES, KEYED, b""), (2 * ID_BYTES, KEYED, TAG)}
_MOST_ALIAS_BYTES = 32 * ID_BYTES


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
    """Return the ids in a string of them; none for b""."""
    return [alias[at : at + ID_BYTES] for at in range(0, len(alias), ID_BYTES)]


def without_tag(alias: bytes) -> bytes:
    """Return the further ids of a request, except for its tag."""
    return alias[:-ID_BYTES] if alias[-ID_BYTES:].startswith(TAG) else alias


def is_alias(alias: bytes) -> bool:
    """Return whether bytes have the form of the further ids of a request."""
    if len(alias) % ID_BYTES or len(alias) > _MOST_ALIAS_BYTES:
        return False
    kinds = kinds_in(alias)
    has_hold = kinds[0] == KEYED and set(kinds[1:]) == {HOLD}
    return has_hold or kinds in ([TAG], [KEYED], [KEYED, TAG], [KEYED, KEYED])


def is_plain_alias(alias: bytes) -> bool:
    """Return whether the further ids of a request are those that the fast paths take: an alias, a tag, or both."""
    return (len(alias), alias[:2], alias[ID_BYTES : ID_BYTES + 2]) in _PLAIN


def kinds_in(alias: bytes) -> list[bytes]:
    """Return how each of the further ids of a request begins."""
    return [alias[at : at + 2] for at in range(0, len(alias), ID_BYTES)]


def listed_aliases(aliases: Iterable[bytes]) -> list[bytes]:
    """Return the further ids of an entry's requests as it lists them."""
    columns = zip(*map(ids_in, aliases), strict=True)
    return [ALIAS + one[2:] if one[:2] == KEYED else one for column in columns for one in column]


def listed_alias(alias: bytes) -> bytes:
    """Return plain further ids, still in one string, as an entry lists them that has no other request."""
    return ALIAS + alias[2:] if alias[:2] == KEYED else alias


def has_holds(listed: list[bytes]) -> bool:
    """Return whether the requests that an entry or its receipt lists have holds."""
    return len(listed) > 2 and listed[-1][:2] == HOLD


def without_holds(listed: list[bytes]) -> list[bytes]:
    """Return the other ids of an entry or of its receipt, in their places."""
    return [one for one in listed if one[:2] != HOLD] if has_holds(listed) else listed


def keyed_id_of(listed: bytes) -> bytes:
    """Return the id under which a receipt is found, for an id of an entry or a request; b"" if there is none."""
    kind = listed[:2]
    if kind == TAG:
        return listed[:TAG_KEY_BYTES] + _NO_CONTENT
    return KEYED + listed[2:] if kind in (KEYED, ALIAS) else b""


def sought_ids(request_id: bytes, alias: bytes) -> list[bytes]:
    """Return the ids under which a keyed request may have a receipt. The first that has one counts."""
    if len(alias) == ID_BYTES:
        return [request_id, keyed_id_of(alias)]
    return [request_id, *filter(None, map(keyed_id_of, ids_in(alias)))]


def applied_id(listed: list[bytes], request_id: bytes, alias: bytes) -> bytes:
    """Return which of the requests that an entry lists answers this one; b"" if it had the key and other content."""
    if request_id in listed:
        return request_id
    own = request_id, *ids_in(alias)
    for place, one in enumerate(listed):
        if one and (one if one[:2] == TAG else keyed_id_of(one)) in own:
            return one if is_keyed(one) else listed[place % sum(map(is_keyed, listed))]
    return b""


def last_stamp(request_ids: Iterable[bytes]) -> int:
    """Return the greatest stamp of some ids."""
    return max(map(stamp_of, request_ids), default=0)
