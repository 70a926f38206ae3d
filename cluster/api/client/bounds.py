"""Bounds of spans as callers give them: times, items and page tokens (*pure*).

`before` and `after` are exclusive. A time excludes all items of its instant, an item or a token only itself. `since` is
inclusive: it takes exactly what the same bound as `before` leaves out, so that spans add up. With `after` too, both
hold. A bare date as `after` means `since` in reads, for nobody means to skip only the items of its midnight.

The token of a feed also has the owner of its last item, since items of several timelines may have the same key; it
begins with `~`, so that it can't be mistaken for the token of a page.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol

from ...access.requests.table_unit import TableUnit
from ...errors import InvalidRequest
from ...model.keys import (
    MAX_ID_BYTES,
    MAX_OWNER_BYTES,
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    Identifier,
    check_id,
    decode_token,
    is_forward_token,
    item_key,
    owner_bytes,
    timestamp_floor,
)
from ...model.timelines.times import TIMES, Time, checked_timestamp, is_bare_date, is_digits, timestamp_of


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


def lacks_id(place: Any, item_id: Identifier | None) -> bool:
    """Return whether the arguments `timestamp` and `id` of a call are a time alone."""
    return item_id is None and not _is_item_like(place) and not _is_pair(place)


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


def span_to_read(
    unit: TableUnit, since: Bound | None, after: Bound | None, before: Bound | None
) -> tuple[bytes, bytes]:
    """Return the span low <= item key < high of a call's bounds (b"" = none). Raises InvalidRequest or TooLarge."""
    if since is None and after is None and before is None:
        return b"", b""
    per_second = unit.per_second
    span = max(since_key(since, per_second), after_key(after, per_second)), before_key(before, per_second)
    _check_units(unit, since, after, before)
    return span


def upper_key(unit: TableUnit, before: Bound | None) -> bytes:
    """Return the upper end of `span_to_read`."""
    key = before_key(before, unit.per_second)
    unit.check("before", before)
    return key


def lower_key(unit: TableUnit, since: Bound | None) -> bytes:
    """Return the lower end of `span_to_read`."""
    return span_to_read(unit, since, None, None)[0]


def span_to_delete(
    unit: TableUnit, since: Bound | None, after: Bound | None, before: Bound | None
) -> tuple[bytes, bytes]:
    """Like `span_to_read`, but refuse what a read can afford to misunderstand, and a deletion of many items can't."""
    bounds: dict[str, Any] = {"since": since, "after": after, "before": before}
    for name, bound in bounds.items():
        time = bound.timestamp if _is_item_like(bound) else bound[0] if _is_pair(bound) else bound
        if is_digits(time):  # they may be a date
            given = f"{name}={time!r}"
            message = f"{given}: a range to delete takes no digits as text. Pass {TIMES}"
            raise InvalidRequest(message, reason="not a bound", given=given)
    low, high = span_to_read(unit, since, after, before)
    unit.check_no_dates(**bounds)
    if is_bare_date(after):
        raise InvalidRequest(
            f"after={after!r} is a date without a time of day: pass it as `since` to delete from the start of that "
            "day on, or pass the next day as `since` to keep that day"
        )
    if high and low >= high:
        named = " and ".join(f"{name}={bound!r}" for name, bound in bounds.items() if bound is not None)
        raise InvalidRequest(f"{named}: there is nothing between them")
    return low, high


def _check_units(unit: TableUnit, since: Bound | None, after: Bound | None, before: Bound | None) -> None:
    unit.check("since", since)
    unit.check("after", after)
    unit.check("before", before)


def before_key(before: Bound | None, per_second: int) -> bytes:
    """Return the exclusive upper bound of item keys, b"" for none. `per_second`: the table's unit.

    Raises InvalidRequest or TooLarge.
    """
    if before is None:
        return b""
    resolved = _key_or_timestamp("before", before, per_second, round_up=True)
    if isinstance(resolved, bytes):
        if isinstance(before, str) and is_forward_token(str.__str__(before)):
            raise InvalidRequest(
                f"before={before!r} is the `next` of a page that was read oldest first: pass it as `after`"
            )
        return resolved
    return b"" if resolved > MAX_TIMESTAMP else timestamp_floor(resolved)


def after_key(after: Bound | None, per_second: int) -> bytes:
    """Return the least item key above a bound, b"" for none. Raises InvalidRequest or TooLarge."""
    if after is None:
        return b""
    if type(after) is not int and is_bare_date(after):
        return since_key(after, per_second, "after")
    resolved = _key_or_timestamp("after", after, per_second, round_up=False)
    if isinstance(resolved, bytes):
        return resolved + b"\x00"
    return b"" if resolved < MIN_TIMESTAMP else timestamp_floor(resolved + 1)


def since_key(since: Bound | None, per_second: int, name: str = "since") -> bytes:
    """Return the least item key that is not below a bound, b"" for none. Raises InvalidRequest or TooLarge."""
    if since is None:
        return b""
    resolved = _key_or_timestamp(name, since, per_second, round_up=True)
    if isinstance(resolved, bytes):
        return resolved
    return b"" if resolved <= MIN_TIMESTAMP else timestamp_floor(resolved)


def lies_outside(after: bytes, before: bytes) -> bool:
    """Return whether the span after <= item key < before (b"" = no bound) lies below or above all possible items."""
    return after > _LAST_KEY or b"" < before <= _FIRST_KEY


def is_one_bound(bound: Any) -> bool:
    """Return whether an argument is one bound, not a list of them. Items are tuples, too."""
    if isinstance(bound, str) or not isinstance(bound, Iterable) or _is_item_like(bound):
        return True
    return _is_pair(bound) and not isinstance(tuple(bound)[1], str | int)  # those would be a second bound


def feed_span(
    unit: TableUnit, since: Bound | None, after: Bound | None, before: Bound | None
) -> tuple[FeedPosition, FeedPosition]:
    """Return the positions above which a feed ends, and below which it begins. Raises InvalidRequest or TooLarge."""
    per_second = unit.per_second
    start = _with_owner("before", before, per_second) or FeedPosition(before_key(before, per_second))
    end = _with_owner("after", after, per_second) or FeedPosition(after_key(after, per_second))
    if since is not None:
        key, owner = _with_owner("since", since, per_second) or FeedPosition(since_key(since, per_second))
        end = max(end, FeedPosition(key, _owner_below(owner)), key=lambda one: (one.key, len(one.owner), one.owner))
    _check_units(unit, since, after, before)
    return end, start


def _owner_below(owner: bytes) -> bytes:
    """Return the owner that comes right below another in a feed, where they sort by length first; b"" for none."""
    number = int.from_bytes(owner, "big")
    return (number - 1).to_bytes(len(owner), "big") if number else b"\xff" * (len(owner) - 1)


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
