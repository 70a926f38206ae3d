"""The results of `Table.owners`, and their page tokens (*pure*)."""

from __future__ import annotations

import base64
from contextlib import suppress
from itertools import repeat
from typing import NamedTuple

from ...base.support.public_names import public
from ...errors import InvalidRequest
from ...model.keys import MAX_OWNER_BYTES, bucket_of, bucket_prefix, owner_bytes
from .timeline_listing import ListedTimeline

_BUCKET_BYTES = 4


@public
class OwnerFacts(NamedTuple):
    """An `owner` with at least one item. `newest`: the greatest timestamp of its items. `items`: their number.

    `exact`: False if `items` is only a lower bound. `table.count(owner)` counts them all.
    """

    owner: str | bytes
    newest: int
    items: int
    exact: bool


@public
class OwnersPage(NamedTuple):
    """A page of the `owners` of a table. `next`: pass it as `after` for more; None at the end.

    A page may have fewer owners than its limit, or none, even though `next` is set.
    """

    owners: list[OwnerFacts]
    next: str | None


def prefix_bytes(prefix: str | bytes) -> bytes:
    """Return the prefix as bytes; b"" for any owner. Raises InvalidRequest or TooLarge."""
    with suppress(InvalidRequest):
        if isinstance(prefix, (str, bytes)):
            return owner_bytes(prefix) if prefix else b""
    raise InvalidRequest(f"prefix={prefix!r}: pass str or bytes")


def token_of(cursor: bytes, table: bytes) -> str | None:
    """Return the page token for a position in the keys of a table's timelines; None for b"", the end."""
    if not cursor:
        return None
    bucket, place = cursor[:_BUCKET_BYTES], cursor[_BUCKET_BYTES:]
    head = bytes((len(table),)) + table
    owner = place[len(head) :] if place.startswith(head) else b""
    return base64.urlsafe_b64encode(bucket + owner).decode().rstrip("=")


def cursor_of(after: str | None, table: bytes, buckets: int) -> bytes:
    """Return the position that a page token names. Raises InvalidRequest."""
    if after is None:
        return bucket_prefix(0)
    place = b""
    if isinstance(after, str):
        with suppress(ValueError):
            place = base64.b64decode(after + "=" * (-len(after) % 4), altchars=b"-_", validate=True)
    if not _BUCKET_BYTES <= len(place) <= _BUCKET_BYTES + 2 + MAX_OWNER_BYTES or bucket_of(place) >= buckets:
        raise InvalidRequest(f"after={after!r} is not a page token: pass the `next` of a page of owners")
    return place[:_BUCKET_BYTES] + bytes((len(table),)) + table + place[_BUCKET_BYTES:]


def facts_of(listed: list[ListedTimeline], table: bytes) -> list[OwnerFacts]:
    """Return the facts about those owners of a table that have items, as bytes."""
    at = _BUCKET_BYTES + len(table) + 2
    facts = [(one.timeline[at:], one.newest, one.items, not one.has_more) for one in listed if one.items]
    return list(map(tuple.__new__, repeat(OwnerFacts), facts))


def with_text_owner(facts: OwnerFacts) -> OwnerFacts:
    """Return the facts with the owner as a str, if it is UTF-8."""
    owner, newest, items, exact = facts
    try:
        return OwnerFacts(owner if isinstance(owner, str) else owner.decode(), newest, items, exact)
    except UnicodeDecodeError:
        return facts
