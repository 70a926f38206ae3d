"""Digests of keyed calls whose requests depend on more than their arguments (*pure*).

A date becomes a timestamp in the table's unit, which may be another one at the next attempt. Sets and dicts are stored
in the order in which the process iterates them. The *digest* of such a call is a hash of its arguments as they are
meant, and gives it an alias that all attempts share (`keyed_writes.py`).

Aliases are on disk, so a digest must stay the same in later releases. The arguments have been checked before.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from typing import Any

import msgspec

from ....access.requests.keyed_writes import IdempotencyKey
from ....access.requests.request_contents import shortened
from ....base.support.iso_times import NS_PER_SECOND
from ....errors import InvalidRequest
from ....model.keys import TEXT_OR_BYTES, check_id, check_value, decode_token, owner_bytes
from ....model.timelines.times import is_digits, timestamp_of
from ..arguments import checked_if_version
from ..types import in_put_order

Row = tuple[str, Any, Any, Any, Any, Any]
"""What a call does to one place: the kind of `Operation`, owner, time, value, id, and the upper bound of a span.

The time of a span is its lower bound.
"""

_MOST_PARTS = 5  # of an item, and one too many
_encode = msgspec.msgpack.Encoder().encode


def with_digest(
    key: IdempotencyKey | None,
    table: str,
    rows: Iterable[Row],
    if_version: int | None = None,
    keep_last: int = 0,
    *,
    by_item: bool = False,
) -> IdempotencyKey | None:
    """Return the key of a call, with a digest if it needs one. `by_item`: it depends on the state of its item."""
    if key is None or key.digest:
        return key
    rows = list(rows)
    if key.unordered_form is None and {type(row[at]) for row in rows for at in (2, 5)} <= {int, type(None)}:
        return key  # most calls
    times = [(_meant(row[2]), _meant(row[5])) for row in rows]
    values = [key.unordered_form(check_value(row[3])) for row in rows] if key.unordered_form else [None] * len(rows)
    if not any(values) and not any(isinstance(time, str) for pair in times for bound in pair for time in bound):
        return key
    digest = sha256(_encode((table, checked_if_version(if_version), keep_last, by_item)))
    for (kind, owner, _, value, item_id, _), time, form in zip(rows, times, values, strict=True):
        content = (form,) if form else shortened(check_value(value))
        digest.update(_encode((kind, owner_bytes(owner), time, check_id(item_id), content)))
    return key.with_(digest=digest.digest())


def _meant(bound: Any) -> tuple[int | str | bytes, ...]:
    """Return a time or a bound without regard to a table: a date as the text of its nanoseconds."""
    if bound is None:
        return ()
    if type(bound) is int:
        return (bound,)
    if hasattr(bound, "id") and hasattr(bound, "timestamp"):
        return *_meant(bound.timestamp), check_id(bound.id)
    if isinstance(bound, tuple):
        return *_meant(bound[0]), check_id(bound[1])
    if is_digits(bound):
        return (int(bound),)
    if isinstance(bound, str):
        with suppress(InvalidRequest):
            return (decode_token(str.__str__(bound)),)
    with suppress(TypeError):
        return (operator.index(bound),)
    return (str(timestamp_of(bound, NS_PER_SECOND, "timestamp")),)


def remembered(items: Any, key: IdempotencyKey | None) -> tuple[Any, list[Any]]:
    """Return the items of a call, and a list that has them once the call has read them, if it has a key."""
    seen: list[Any] = []
    if key is None or key.digest or not isinstance(items, Iterable):
        return items, seen
    if isinstance(items, list | tuple) and all(issubclass(kind, tuple | list) for kind in set(map(type, items))):
        return items, list(items)

    def each() -> Iterator[Any]:
        for item in items:
            is_kept = isinstance(item, (tuple, *TEXT_OR_BYTES)) or not isinstance(item, Iterable)
            seen.append(item if is_kept else tuple(islice(in_put_order(item), _MOST_PARTS)))
            yield seen[-1]

    return each(), seen


def put_rows(items: Iterable[Any]) -> Iterator[Row]:
    """Yield the rows of `put_many`."""
    for owner, time, value, *rest in map(in_put_order, items):
        yield "put", owner, time, value, rest[0] if rest else b"", None


def append_rows(items: Iterable[Any]) -> Iterator[Row]:
    """Yield the rows of `append_many`."""
    for owner, value, *rest in items:
        yield "append", owner, rest[0] if rest else None, value, b"", None


def delete_rows(keys: Iterable[Any]) -> Iterator[Row]:
    """Yield the rows of `delete_many`."""
    for owner, time, *rest in keys:
        yield "delete", owner, time, b"", b"" if not rest or rest[0] is None else rest[0], None


def batch_rows(owner: Any, operations: Iterable[Any]) -> Iterator[Row]:
    """Yield the rows of `apply`."""
    for one in operations:
        time = one.after if one.kind == "delete_range" else one.timestamp
        yield one.kind, owner, time, one.value, b"" if one.id is None else one.id, one.before
        if one.since is not None:
            yield "since", owner, one.since, b"", b"", None
