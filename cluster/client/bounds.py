"""Bounds of spans as callers give them: times, items and page tokens (*pure*).

`before` and `after` are exclusive. A time excludes all items of its instant, an item or a token only itself. The token
of a feed also has the owner of its last item, since items of several timelines may have the same key; it begins with
`~`, so that it can't be mistaken for the token of a page.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol

from ..errors import InvalidRequest
from ..keys import (
    MAX_ID_BYTES,
    MAX_OWNER_BYTES,
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    Identifier,
    check_id,
    decode_token,
    item_key,
    owner_bytes,
    timestamp_floor,
)
from .times import TIMES, Time, checked_timestamp, is_digits, timestamp_of


class ItemLike(Protocol):
    """Anything with a position in a timeline: an `Item`, `Appended`, a `FeedItem`, the `Change` of one item."""

    @property
    def timestamp(self) -> Time: ...

    @property
    def id(self) -> Identifier: ...


Place = Time | ItemLike | tuple[Time, Identifier]
"""A time, an item, or its timestamp and id."""
Bound = Place
"""A place, or a page token."""

_FIRST_KEY, _LAST_KEY = item_key(MIN_TIMESTAMP), item_key(MAX_TIMESTAMP, b"\xff" * MAX_ID_BYTES)
_END_OF_KEY = b"\x00\x01"
_TIMESTAMP_BYTES = 8
_FEED = "~"


class FeedPosition(NamedTuple):
    """Position in a feed: a key and an owner (see `messages.ReadFeed`); both b"": no bound."""

    key: bytes
    owner: bytes = b""


def time_and_id(place: Any, item_id: Identifier) -> tuple[Time, Identifier]:
    """Return what the arguments `timestamp` and `id` of a call mean. Raises InvalidRequest or TooLarge."""
    if _is_item_like(place):
        _require_one_item("timestamp", place)
        time, own_id = place.timestamp, place.id
    elif _is_pair(place):
        time, own_id = place
    else:
        return place, item_id
    if check_id(item_id) not in (b"", check_id(own_id)):
        raise InvalidRequest(f"id={item_id!r} with an item whose id is {own_id!r}: leave it out, or pass a time")
    return time, own_id


def refuse_digits(after: Any, before: Any) -> None:
    """Raise InvalidRequest if a bound of a span that is to be deleted is a number as text.

    It may be a date, or in another unit. A read can afford to misunderstand that, and a deletion of many items can't.
    """
    for name, bound in (("after", after), ("before", before)):
        time = bound.timestamp if _is_item_like(bound) else bound[0] if _is_pair(bound) else bound
        if is_digits(time):
            given = f"{name}={time!r}"
            message = f"{given}: a range to delete takes no digits as text. Pass {TIMES}"
            raise InvalidRequest(message, reason="not a bound", given=given)


def before_key(before: Bound | None, per_second: int) -> bytes:
    """Return the exclusive upper bound of item keys, b"" for none. `per_second`: the table's unit.

    Raises InvalidRequest or TooLarge.
    """
    if before is None:
        return b""
    resolved = _key_or_timestamp("before", before, per_second, round_up=True)
    if isinstance(resolved, bytes):
        return resolved
    return b"" if resolved > MAX_TIMESTAMP else timestamp_floor(resolved)


def after_key(after: Bound | None, per_second: int) -> bytes:
    """Return the least item key above a bound, b"" for none. Raises InvalidRequest or TooLarge."""
    if after is None:
        return b""
    resolved = _key_or_timestamp("after", after, per_second, round_up=False)
    if isinstance(resolved, bytes):
        return resolved + b"\x00"
    return b"" if resolved < MIN_TIMESTAMP else timestamp_floor(resolved + 1)


def lies_outside(after: bytes, before: bytes) -> bool:
    """Return whether the span after <= item key < before (b"" = no bound) lies below or above all possible items."""
    return after > _LAST_KEY or b"" < before <= _FIRST_KEY


def is_one_bound(bound: Any) -> bool:
    """Return whether an argument is one bound, not a list of them. Items are tuples, too."""
    if isinstance(bound, str) or not isinstance(bound, Iterable) or _is_item_like(bound):
        return True
    return _is_pair(bound) and not isinstance(tuple(bound)[1], str | int)  # those would be a second bound


def feed_position(before: Bound | None, per_second: int) -> FeedPosition:
    """Return the position below which a feed begins. Raises InvalidRequest or TooLarge."""
    return _with_owner("before", before, per_second) or FeedPosition(before_key(before, per_second))


def feed_end(after: Bound | None, per_second: int) -> FeedPosition:
    """Return the position above which a feed ends. Raises InvalidRequest or TooLarge."""
    return _with_owner("after", after, per_second) or FeedPosition(after_key(after, per_second))


def feed_token(key: bytes, owner: bytes) -> str:
    """Return the token of a position in a feed. It never expires, and does not depend on the other owners."""
    return _FEED + base64.urlsafe_b64encode(key + owner).decode().rstrip("=")


def _with_owner(name: str, bound: Any, per_second: int) -> FeedPosition | None:
    """Return the position of a feed's token or of an item that names its owner, None for other bounds."""
    if not isinstance(bound, str):
        if hasattr(bound, "owner") and _is_item_like(bound):
            return FeedPosition(_key_of_item(name, bound, per_second), owner_bytes(bound.owner))
        return None
    if not bound.startswith(_FEED):
        return None
    text = str.__str__(bound)[len(_FEED) :]
    try:
        raw = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        raw = b""
    end = raw.find(_END_OF_KEY, _TIMESTAMP_BYTES) + len(_END_OF_KEY)
    if end < _TIMESTAMP_BYTES or not 0 < len(raw) - end <= MAX_OWNER_BYTES:
        raise InvalidRequest(f"{name}={bound!r} is not a feed's token: pass the `next` of a feed, or a timestamp")
    return FeedPosition(raw[:end], raw[end:])


def _key_or_timestamp(name: str, bound: Any, per_second: int, *, round_up: bool) -> bytes | int:
    """Return the item key of a token or an item, or the timestamp of a time, which may lie beyond 64 bits."""
    if type(bound) is int and MIN_TIMESTAMP <= bound <= MAX_TIMESTAMP:
        return bound
    if isinstance(bound, str):
        try:
            return decode_token(str.__str__(bound))
        except InvalidRequest:
            pass  # it may be a time, which never is a valid token: see `iso_times`
    elif _is_item_like(bound):
        return _key_of_item(name, bound, per_second)
    elif _is_pair(bound):
        return item_key(checked_timestamp(bound[0], per_second, name), check_id(bound[1]))
    timestamp = timestamp_of(bound, per_second, name, round_up=round_up)
    if timestamp is None:
        what = " is not a page token or a time" if isinstance(bound, str) else ""
        given = f"{name}={bound!r}"
        message = f"{given}{what}: pass the `next` of a page, an item, {TIMES}"
        raise InvalidRequest(message, reason="not a bound", given=given)
    return timestamp


def _key_of_item(name: str, item: Any, per_second: int) -> bytes:
    _require_one_item(name, item)
    return item_key(checked_timestamp(item.timestamp, per_second, name), check_id(item.id))


def _require_one_item(name: str, item: Any) -> None:
    if getattr(item, "kind", None) in ("clear", "clear_range", "restart"):
        raise InvalidRequest(f"{name} is a change of the kind {item.kind!r}, not of one item: pass a put or a delete")


def _is_item_like(bound: Any) -> bool:
    return hasattr(bound, "id") and hasattr(bound, "timestamp")


def _is_pair(bound: Any) -> bool:
    return isinstance(bound, tuple) and len(bound) == 2 and isinstance(bound[1], Identifier)
