"""Write requests, one by one and in columns (*pure*).

Most large calls put one item into each of many timelines. These stay in columns from the arguments to the messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import repeat
from operator import attrgetter, countOf, itemgetter
from typing import Any, TypeVar, overload

import msgspec

from ...errors import Rejected, VersionConflict
from ...model.messages import ERASE, PUT, WIPE, pack_i64, pack_u32
from ...model.timelines.deleted_spans import span_key
from ...model.timelines.fences import NO_GUARD
from .batchers import ListShape
from .table_unit import TableUnit

T = TypeVar("T")

REQUEST_BYTES = 50  # size of the fixed columns
_PUT, _ONE, _ALWAYS = bytes((PUT,)), pack_u32([1]), pack_i64([-1])

Mutations = tuple[bytes, bytes, bytes, list[bytes], list[bytes]]
"""Columns of a `Write`: `if_version`, `counts`, `kinds`, `keys`, `values`."""
Options = tuple[bytes, bytes, bytes, list[bytes], list[bytes], list[tuple[str, int]]]
"""Further ones: `keep_last`, `by_item`, `guards`, `popped`, `aliases`, `units`."""

_options_of = attrgetter("keep_last", "by_item", "guard", "popped", "alias", "unit")
_unit_of = attrgetter("table", "per_second")
_timeline_of, _size_of = attrgetter("timeline"), attrgetter("size_bytes")


class WriteRequest(msgspec.Struct, gc=False):
    """One atomic write. `kinds[i]` is the operation on `keys[i]` and `values[i]` (see `messages/base.py`).

    `if_version`: apply only if this is the timeline's version, -1 = unconditional. `request_id`: 16 bytes; if empty,
    the client assigns one. `known_size_bytes`: cached value of `size_bytes`. `appended`: the item keys that appends
    got, once the request is applied; b"" for one that the store no longer knows. `keep_last`: see
    `messages.Write`; `is_unchanged`: it found nothing to change. `popped`: see `messages.Write`; once the request is
    applied, that of the attempt that was applied.
    `by_item`, `guard`, `alias`: see `messages.Write`. `if_absent`: the condition `by_item` stands for an item that is
    not there. `differed`: it was answered by its alias, see `messages.Written`.
    `unit`: in which the caller's times were converted, if it has any.
    `without_id`: the keys of deletions whose caller has left out the id, see `bare_deletions.py`.
    `only_replays`: under a key it gets the answer of an earlier attempt, and is not applied itself.
    """

    timeline: bytes
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    if_version: int = -1
    request_id: bytes = b""
    known_size_bytes: int = -1
    appended: list[bytes] | None = None
    keep_last: int = 0
    is_unchanged: bool = False
    popped: bytes = b""
    by_item: bool = False
    guard: int = NO_GUARD
    if_absent: bool = False
    alias: bytes = b""
    differed: bool = False
    unit: TableUnit | None = None
    without_id: set[bytes] | None = None
    only_replays: bool = False

    @property
    def size_bytes(self) -> int:
        """Approximate size of the request in a message."""
        if self.known_size_bytes < 0:
            self.known_size_bytes = (
                REQUEST_BYTES + len(self.timeline) + sum(map(len, self.keys)) + sum(map(len, self.values))
            ) + len(self.popped)
        return self.known_size_bytes


class OutdatedGuard(Rejected):
    """A guarded request was not applied, since there is or may be a fence after its guard. Users never get this."""


class UnsureConflict(VersionConflict):
    """A replica can't tell if the item of a keyed request has changed. Another attempt may still be applied."""


class PlainPuts(Sequence[WriteRequest]):
    """Requests without a condition, each of which puts one item.

    `request_id`: of all of them, or b"". `tags`: the `alias` of each, or [].
    """

    __slots__ = ("keys", "request_id", "size_bytes", "tags", "timelines", "unit", "values")

    def __init__(
        self,
        timelines: list[bytes],
        keys: list[bytes],
        values: list[bytes],
        item_bytes: int = 0,
        request_id: bytes = b"",
        tags: list[bytes] | None = None,
        unit: TableUnit | None = None,
    ) -> None:
        """`item_bytes`: of all keys and values, if that is known."""
        self.request_id = request_id
        self.unit = unit
        self.tags = tags or []
        self.timelines = timelines
        self.keys = keys
        self.values = values
        item_bytes = item_bytes or sum(map(len, keys + values))
        self.size_bytes = REQUEST_BYTES * len(keys) + sum(map(len, timelines)) + item_bytes

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[WriteRequest]:
        return map(self._put, self.timelines, self.keys, self.values, self.tags or repeat(b""))

    @overload
    def __getitem__(self, index: int) -> WriteRequest: ...
    @overload
    def __getitem__(self, index: slice) -> PlainPuts: ...
    def __getitem__(self, index: int | slice) -> WriteRequest | PlainPuts:
        """Return a copy."""
        if isinstance(index, slice):
            columns = self.timelines[index], self.keys[index], self.values[index]
            return PlainPuts(*columns, request_id=self.request_id, tags=self.tags[index], unit=self.unit)
        tag = self.tags[index] if self.tags else b""
        return self._put(self.timelines[index], self.keys[index], self.values[index], tag)

    def _put(self, timeline: bytes, key: bytes, value: bytes, tag: bytes) -> WriteRequest:
        return WriteRequest(timeline, _PUT, [key], [value], -1, self.request_id, alias=tag, unit=self.unit)


def wipe_of(timeline: bytes, if_version: int) -> WriteRequest:
    """Return a request that deletes a whole timeline. `if_version`: -1 for none."""
    return WriteRequest(timeline, bytes((WIPE,)), [b""], [b""], if_version)


def picked(column: Sequence[T], indices: Sequence[int]) -> list[T]:
    """Return the elements at these indices, of which there is at least one."""
    return list(itemgetter(*indices)(column)) if len(indices) > 1 else [column[indices[0]]]


def are_versions(results: list[Any]) -> bool:
    """Return whether no result of a write is an error."""
    return countOf(map(type, results), int) == len(results)


def timelines_in(requests: Sequence[WriteRequest]) -> list[bytes]:
    """Return the timeline of each request."""
    return requests.timelines if type(requests) is PlainPuts else list(map(_timeline_of, requests))


def bytes_in(requests: Sequence[WriteRequest]) -> int:
    """Return the approximate size of requests in a message."""
    return requests.size_bytes if type(requests) is PlainPuts else sum(map(_size_of, requests))


def mutations_in(requests: Sequence[WriteRequest], indices: Sequence[int]) -> Mutations:
    """Return the columns of the requests at these indices."""
    count = len(indices)
    if type(requests) is PlainPuts:
        keys, values = picked(requests.keys, indices), picked(requests.values, indices)
        return _ALWAYS * count, _ONE * count, _PUT * count, keys, values
    conditions, counts, kinds, keys, values = [], [], [], [], []
    for request in picked(requests, indices):
        conditions.append(request.if_version)
        counts.append(len(request.keys))
        kinds.append(request.kinds)
        keys += request.keys
        values += request.values
    return pack_i64(conditions), pack_u32(counts), b"".join(kinds), keys, values


def options_in(requests: Sequence[WriteRequest], indices: Sequence[int]) -> Options:
    """Return the optional columns of the requests at these indices. One that no request needs is empty."""
    if type(requests) is PlainPuts:
        tags, unit = requests.tags and picked(requests.tags, indices), requests.unit
        return b"", b"", b"", [], tags, [] if unit is None else [_unit_of(unit)]
    keep_last, by_item, guards, popped, aliases, units = zip(*map(_options_of, picked(requests, indices)), strict=True)
    return (
        pack_i64(keep_last) if any(keep_last) else b"",
        bytes(by_item) if any(by_item) else b"",
        pack_i64(guards) if guards.count(NO_GUARD) < len(guards) else b"",
        list(popped) if any(popped) else [],
        list(aliases) if any(aliases) else [],
        list(map(_unit_of, filter(None, dict.fromkeys(units)))),
    )


class WriteShape(ListShape):
    """Merges and splits calls that write (see `batchers.BatchShape`); pieces of `PlainPuts` stay in columns."""

    def taken(self, requests: Sequence[WriteRequest], indices: Sequence[int]) -> Any:
        if type(requests) is PlainPuts:
            keys, values = picked(requests.keys, indices), picked(requests.values, indices)
            tags = requests.tags and picked(requests.tags, indices)
            return PlainPuts(
                picked(requests.timelines, indices), keys, values, 0, requests.request_id, tags, requests.unit
            )
        return picked(requests, indices)

    def errors(self, results: list[Any]) -> list[Any]:
        return [] if are_versions(results) else [result for result in results if type(result) is not int]


def erase_request(timeline: bytes, low: bytes, high: bytes, if_version: int, keep_last: int = 0) -> WriteRequest:
    """Create a request that deletes the items with low <= item key < high, except the newest `keep_last`.

    `if_version`: -1 for none.
    """
    return WriteRequest(timeline, bytes((ERASE,)), [span_key(low, high)], [b""], if_version, keep_last=keep_last)
