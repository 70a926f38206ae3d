"""Checks the arguments of calls and converts them to requests (*pure*).

All arguments are checked here, before anything is sent; every error names the value and what to pass instead.
Accepted values are converted to plain `bytes` and `int`: many callers share a message, and a value that can't be
encoded would fail all of them. An iterable is read only up to the limits of a call, as it may be infinite.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple, TypeVar

from ...access.requests.columns import item_columns, put_columns, timeline_keys_of
from ...access.requests.further_items import ItemOutcomes
from ...access.requests.item_refusals import named, refusal_of_request
from ...access.requests.read_requests import ReadQueries
from ...access.requests.spans import NO_LIMIT
from ...access.requests.table_unit import TO_COPY, TableUnit, are_plain
from ...access.requests.write_requests import REQUEST_BYTES, PlainPuts, WriteRequest
from ...base.support.lazy_numpy import is_numpy
from ...errors import InvalidRequest, OutcomeUnknown, Rejected, TimeTierError, TooLarge
from ...model.keys import (
    MAX_BATCH_BYTES,
    MAX_BATCH_ITEMS,
    MAX_CALL_BYTES,
    MAX_ID_BYTES,
    MAX_OWNER_BYTES,
    MAX_TIMESTAMP,
    MAX_VALUE_BYTES,
    MIN_ITEM_KEY_BYTES,
    MIN_TIMESTAMP,
    NO_ID,
    TEXT_OR_BYTES,
    Identifier,
    check_id,
    check_value,
    item_key,
    owner_bytes,
    split_item_key,
    timeline_key,
    timestamp_floor,
)
from ...model.messages import APPEND, DELETE, PUT, WIPE
from ...model.timelines.heads import is_chunk_id
from ...model.timelines.times import MICROSECONDS, Time, checked_timestamp
from .bounds import Place, lacks_id, time_and_id
from .types import AddressLike, Appended, AppendLike, ItemAddress, Put, PutLike, in_put_order

T = TypeVar("T")

MAX_LIMIT = 10_000
_AHEAD = 16  # items read from an iterable at once: up to this many large values may be read beyond the limit
_ANY_MICROSECONDS = TableUnit("", MICROSECONDS)
_value_of = operator.itemgetter(2)


class GroupedWrites(NamedTuple):
    """Writes of many items: one atomic request per timeline, and for each item the index of its request.

    `keys`: of each item. `refusals`: by the index of a request, the error for its bare numbers in another unit.
    `span`: least and greatest timestamp, if they are known.
    """

    requests: Sequence[WriteRequest]
    places: list[int]
    keys: list[bytes]
    refusals: dict[int, Rejected]
    span: tuple[int, int] | None = None

    def conditional(self, if_version: int) -> list[WriteRequest]:
        """Return the request, if any, with a condition on the version. Raises InvalidRequest if there are several."""
        version = checked_if_version(if_version)
        if len(self.requests) > 1:
            raise InvalidRequest(
                f"if_version={if_version!r} with items of {len(self.requests)} timelines: each has its own versions, "
                "so make one call for each",
                reason="several timelines",
            )
        requests = list(self.requests)
        for request in requests:
            request.if_version = version
        return requests


def checked_key(timestamp: Place, item_id: Identifier, per_second: int) -> bytes:
    """Return the item key for a place and an id; `per_second`: the table's unit. Raises InvalidRequest or TooLarge."""
    if type(timestamp) is not int or not MIN_TIMESTAMP <= timestamp <= MAX_TIMESTAMP:
        timestamp, item_id = time_and_id(timestamp, item_id)
        timestamp = checked_timestamp(timestamp, per_second)
    if item_id is not NO_ID and (type(item_id) is not bytes or item_id):
        item_id = check_id(item_id)
        if len(item_id) == MAX_ID_BYTES and is_chunk_id(item_id):
            raise InvalidRequest(
                "this id is reserved: earlier releases gave it to a chunk of a large value. Write the whole value as "
                "one item, or pass all rows of an old export to write() or `timetier load`"
            )
        return item_key(timestamp, item_id)
    return item_key(timestamp)


def checked_if_version(if_version: int | None) -> int:
    """Return the version, -1 for None. Raises InvalidRequest."""
    if if_version is None:
        return -1
    version = _as_int(if_version)
    if version is None or not 0 <= version <= MAX_TIMESTAMP:
        message = f"if_version={if_version!r}: pass a version (0: the timeline was never written), or None"
        raise InvalidRequest(message, reason="not a version")
    return version


def checked_limit(limit: int) -> int:
    """Return the limit of a page. Raises InvalidRequest or TooLarge."""
    items = _as_int(limit)
    if items is None or items < 1:
        raise InvalidRequest(f"limit={limit!r}: pass an integer from 1 to {MAX_LIMIT}")
    if items > MAX_LIMIT:
        raise TooLarge(f"limit={limit}: a page has at most {MAX_LIMIT} items", limit=MAX_LIMIT)
    return items


def checked_count_limit(limit: int | None) -> int:
    """Return the number at which a count stops. Raises InvalidRequest."""
    items = NO_LIMIT if limit is None else _as_int(limit)
    if items is None or items < 1:
        raise InvalidRequest(f"limit={limit!r}: pass the number at which to stop counting, at least 1")
    return min(items, NO_LIMIT)


def checked_restart_limit(restart_limit: int | None) -> int | None:
    """Return the number of items that a watch rereads of a timeline, None for all. Raises InvalidRequest."""
    if restart_limit is None:
        return None
    items = _as_int(restart_limit)
    if items is None or items < 0:
        raise InvalidRequest(f"restart_limit={restart_limit!r}: pass a number of items, 0 or more, or None for all")
    return min(items, MAX_TIMESTAMP)


def checked_keep_last(keep_last: int | None) -> int:
    """Return the number of items to keep, 0 for None. Raises InvalidRequest."""
    if keep_last is None:
        return 0
    items = _as_int(keep_last)
    if items is None or not 1 <= items <= MAX_TIMESTAMP:
        raise InvalidRequest(f"keep_last={keep_last!r}: pass the number of items to keep, at least 1")
    return items


def put_request(
    table: bytes,
    buckets: int,
    item: tuple[Identifier, Place, Any, Identifier],
    if_version: int | None,
    per_second: int = MICROSECONDS,
) -> WriteRequest:
    """Create a request that writes one item. Raises InvalidRequest or TooLarge."""
    owner, timestamp, value, item_id = item
    return WriteRequest(
        timeline_of(table, owner, buckets),
        bytes((PUT,)),
        [checked_key(timestamp, item_id, per_second)],
        [check_value(value)],
        checked_if_version(if_version),
    )


def delete_request(
    table: bytes,
    buckets: int,
    address: tuple[Identifier, Place, Identifier],
    if_version: int | None,
    per_second: int = MICROSECONDS,
) -> WriteRequest:
    """Create a request that deletes one item. Raises InvalidRequest or TooLarge."""
    timeline, key = item_address(table, buckets, address, per_second)
    return WriteRequest(timeline, bytes((DELETE,)), [key], [b""], checked_if_version(if_version))


def wipe_request(table: bytes, buckets: int, owner: Identifier, if_version: int | None) -> WriteRequest:
    """Create a request that deletes a whole timeline. Raises InvalidRequest or TooLarge."""
    timeline = timeline_of(table, owner, buckets)
    return WriteRequest(timeline, bytes((WIPE,)), [b""], [b""], checked_if_version(if_version))


def append_request(
    table: bytes, buckets: int, per_second: int, item: tuple[Identifier, Any, Time | None], if_version: int | None
) -> WriteRequest:
    """Create a request that appends one item; `per_second`: the table's unit. Raises InvalidRequest or TooLarge."""
    owner, value, timestamp = item
    return WriteRequest(
        timeline_of(table, owner, buckets),
        bytes((APPEND,)),
        [append_time(timestamp, per_second)],
        [check_value(value)],
        checked_if_version(if_version),
    )


def append_requests(table: bytes, buckets: int, unit: TableUnit, items: Iterable[AppendLike[Any]]) -> GroupedWrites:
    """Create requests that append many items, those of one timeline in order. Raises InvalidRequest or TooLarge."""
    grouping = _AppendGrouping(table, buckets, APPEND, unit)
    for item in _iterator("items", items):
        try:
            owner, value, *rest = _parts(item, 3)
            (timestamp,) = rest or (None,)
            key = append_time(timestamp, unit.per_second)
            grouping.add(owner, key, check_value(value), unit.refusal("timestamp", timestamp, ""))
        except (TypeError, ValueError):
            wanted = "pass (owner, value) or (owner, value, timestamp)"
            raise grouping.with_position(InvalidRequest(f"{_short_repr(item)}: {wanted}")) from None
        except Rejected as error:
            raise grouping.with_position(error) from None
    return grouping.writes()


def append_time(timestamp: Time | None, per_second: int) -> bytes:
    """Encode the time of an appended item for a request: see `messages.Write`."""
    if timestamp is None:
        return per_second.to_bytes(4, "big")
    return timestamp_floor(checked_timestamp(timestamp, per_second))


def appended_items(request: WriteRequest, outcome: int | TimeTierError) -> list[Appended | TimeTierError]:
    """Return the position or the error of each item of an append. `outcome`: the request's version or error."""
    if isinstance(outcome, TimeTierError):
        return [outcome] * len(request.keys)
    keys = request.appended or [b""] * len(request.keys)
    if request.differed and not any(keys):
        message = f"the first write with this idempotency key, version {outcome}, has appended nothing"
        return [InvalidRequest(f"{message}, so this one has not: give each write a key of its own")] * len(keys)
    if type(outcome) is ItemOutcomes:
        pairs = zip(keys, outcome.of_appends, strict=True)
        return [one if isinstance(one, TimeTierError) else _appended(key, one) for key, one in pairs]
    return [Appended(*split_item_key(key), outcome) if key else _lost_key(outcome) for key in keys]


def _appended(key: bytes, version: int) -> Appended | TimeTierError:
    return Appended(*split_item_key(key), version) if key else _lost_key(version)


def _lost_key(version: int) -> OutcomeUnknown:
    """Return the error for an item that was appended before the last attempt, and has been deleted or moved since."""
    return OutcomeUnknown(
        f"the item was appended, as version {version} of the timeline, but its timestamp and id are no longer known: "
        "read the timeline, and don't append it again",
        version=version,
    )


def put_requests(
    table: bytes,
    buckets: int,
    items: Iterable[PutLike[Any]],
    unit: TableUnit = _ANY_MICROSECONDS,
    *,
    keeps_all: bool = False,
) -> GroupedWrites:
    """Create requests for many items; of two with one key the later wins. Raises InvalidRequest or TooLarge.

    `keeps_all`: the earlier stays in the request too, so that a longer call begins with the same mutations.
    """
    each = _iterator("items", items)
    first = list(islice(each, MAX_BATCH_ITEMS + 1)) if isinstance(items, (list, tuple)) else _read_ahead(each)
    plain = _plain_puts(table, buckets, first, unit)
    if plain is not None:
        return plain
    grouping, per_second = (_AppendGrouping if keeps_all else _Grouping)(table, buckets, PUT, unit), unit.per_second
    for item in chain(first, each):
        try:
            if type(item) is tuple and len(item) == 3:
                owner, timestamp, value = item
                key, refusal = checked_key(timestamp, b"", per_second), unit.refusal("timestamp", timestamp, TO_COPY)
            else:
                owner, timestamp, value, item_id = item if type(item) is Put else Put(*_parts(in_put_order(item), 4))
                key, refusal = checked_key(timestamp, item_id, per_second), unit.put_refusal(timestamp, item_id)
            if type(value) is not bytes or len(value) > MAX_VALUE_BYTES:
                value = check_value(value)
            grouping.add(owner, key, value, refusal)
        except TypeError:
            raise grouping.with_position(
                InvalidRequest(f"{_short_repr(item)}: pass Put(owner, timestamp, value, id=b'')")
            ) from None
        except Rejected as error:
            raise grouping.with_position(error) from None
    return grouping.writes()


def _read_ahead(items: Iterator[Any]) -> list[Any]:
    """Read items up to the end, the limits of a call, or the first item that is not a simple tuple."""
    found: list[Any] = []
    size_bytes = 0
    while len(found) <= MAX_BATCH_ITEMS and size_bytes <= MAX_BATCH_BYTES:
        part = list(islice(items, _AHEAD))
        found += part
        try:
            size_bytes += sum(map(len, map(_value_of, part)))
        except (TypeError, LookupError):
            break
        if len(part) < _AHEAD:
            break
    return found


def _plain_puts(table: bytes, buckets: int, items: list[Any], unit: TableUnit) -> GroupedWrites | None:
    """Create the requests column by column, which is faster, for items without ids in different timelines.

    Return None if any item does not qualify, or if there are more than a call takes.
    """
    count = len(items)
    if not 0 < count <= MAX_BATCH_ITEMS:
        return None
    try:
        columns = put_columns(items, timeline_keys_of(table, buckets), Put)
    except Rejected:
        return None  # the general path reports which item it was
    if columns is None:
        return None
    timelines, keys, values, size, largest, span = columns
    size += count * MIN_ITEM_KEY_BYTES
    if largest > MAX_VALUE_BYTES or size + count * MAX_OWNER_BYTES > MAX_BATCH_BYTES or len(set(timelines)) < count:
        return None
    if not are_plain(*span, unit.per_second) and any(unit.refusal("timestamp", item[1]) for item in items):
        return None
    return GroupedWrites(PlainPuts(timelines, keys, values, size, unit=unit), list(range(count)), keys, {}, span)


def delete_requests(
    table: bytes,
    buckets: int,
    addresses: Iterable[AddressLike],
    unit: TableUnit = _ANY_MICROSECONDS,
    *,
    keeps_all: bool = False,
) -> GroupedWrites:
    """Create requests that delete many items. `keeps_all`: see `put_requests`. Raises InvalidRequest or TooLarge."""
    grouping = (_AppendGrouping if keeps_all else _Grouping)(table, buckets, DELETE, unit)
    without_id: defaultdict[int, set[bytes]] = defaultdict(set)  # by request
    for address in _iterator("keys", addresses):
        owner, timestamp, item_id = _unpack(len(grouping.places), address, None)
        try:
            key = checked_key(timestamp, b"" if item_id is None else item_id, unit.per_second)
            grouping.add(owner, key, b"", unit.refusal("timestamp", timestamp) if item_id is None else None)
        except Rejected as error:
            raise grouping.with_position(error) from None
        if lacks_id(timestamp, item_id):
            without_id[grouping.places[-1]].add(key)
    writes = grouping.writes()
    for place, keys in without_id.items():
        writes.requests[place].without_id = keys
    return writes


def item_address(
    table: bytes, buckets: int, address: tuple[Identifier, Place, Identifier], per_second: int
) -> tuple[bytes, bytes]:
    """Return the timeline key and item key of one item. Raises InvalidRequest or TooLarge."""
    owner, timestamp, item_id = address
    key = checked_key(timestamp, item_id, per_second)
    return timeline_of(table, owner, buckets), key


def item_queries(
    table: bytes, buckets: int, addresses: Iterable[AddressLike], per_second: int = MICROSECONDS
) -> ReadQueries:
    """Create queries for many items. Raises InvalidRequest or TooLarge."""
    addresses = list(islice(_iterator("keys", addresses), MAX_BATCH_ITEMS + 1))
    plain = _plain_addresses(table, buckets, addresses)
    if plain is not None:
        return plain
    timelines: list[bytes] = []
    keys: list[bytes] = []
    known: dict[str | bytes, bytes] = {}  # calls often read many items of one owner
    for address in addresses:
        if type(address) is tuple and len(address) == 2:
            owner, timestamp = address
            item_id: Identifier = b""
        else:
            owner, timestamp, item_id = _unpack(len(keys), address)
        try:
            key = checked_key(timestamp, item_id, per_second)
            if type(owner) is not str and type(owner) is not bytes:
                owner = owner_bytes(owner)
            timeline = known.get(owner)
            if timeline is None:
                timeline = known[owner] = timeline_of(table, owner, buckets)
        except Rejected as error:
            raise _with_position(len(keys), error) from None
        timelines.append(timeline)
        keys.append(key)
        if len(keys) > MAX_BATCH_ITEMS:
            _check_count(len(keys))
    return ReadQueries(timelines, keys)


def _plain_addresses(table: bytes, buckets: int, addresses: list[Any]) -> ReadQueries | None:
    """Create the queries column by column, for plain tuples of owner and timestamp; None if any is something else."""
    if not 0 < len(addresses) <= MAX_BATCH_ITEMS:
        return None
    try:
        columns = item_columns(addresses, timeline_keys_of(table, buckets))
    except Rejected:
        return None  # the general path reports which item it was
    return None if columns is None else ReadQueries(*columns)


def timeline_of(table: bytes, owner: Identifier, buckets: int) -> bytes:
    """Return the timeline key of an owner. Raises InvalidRequest or TooLarge."""
    if type(owner) is not str and type(owner) is not bytes:
        owner = owner_bytes(owner)
    return timeline_keys_of(table, buckets)[owner]


def _timeline_at(position: int, table: bytes, owner: Identifier, buckets: int) -> bytes:
    try:
        return timeline_of(table, owner, buckets)
    except Rejected as error:
        raise _with_position(position, error) from None


def page_queries(table: bytes, buckets: int, owners: Iterable[Identifier], limit: int) -> ReadQueries:
    """Create queries for the newest pages of many timelines. Raises InvalidRequest or TooLarge."""
    if isinstance(owners, TEXT_OR_BYTES):
        raise InvalidRequest(f"owners={owners!r} is one owner: pass a list of them")
    asked: list[Any] = list(islice(_iterator("owners", owners), MAX_BATCH_ITEMS + 1))
    try:
        if set(map(type, asked)) <= {str, bytes}:
            timelines = list(map(timeline_keys_of(table, buckets).__getitem__, asked))
        else:
            timelines = [timeline_of(table, owner, buckets) for owner in asked]
    except Rejected:  # one by one, to report which one it is
        timelines = [_timeline_at(position, table, owner, buckets) for position, owner in enumerate(asked)]
    _check_count(len(timelines))
    return ReadQueries(timelines, [b""] * len(timelines), [limit] * len(timelines))


class _Grouping:
    """Groups mutations to one request per timeline, in order of first appearance; of two with one key the later wins.

    In large calls most timelines have only one item, so only those with more get a dictionary.
    """

    def __init__(self, table: bytes, buckets: int, kind: int, unit: TableUnit) -> None:
        self.places: list[int] = []
        self._table = table
        self._buckets = buckets
        self._kind = bytes((kind,))
        self._requests: list[WriteRequest] = []
        self._request_of_owner: dict[str | bytes, int] = {}
        self._request_of_timeline: dict[bytes, int] = {}
        self._several: dict[int, dict[bytes, bytes]] = {}  # items of the timelines that have more than one
        self._size_bytes = 0
        self._unit = unit
        self._keys: list[bytes] = []
        self._refusals: dict[int, list[Rejected]] = {}

    def add(self, owner: Identifier, key: bytes, value: bytes, refusal: Rejected | None) -> None:
        """Add a mutation, and the `refusal` of its time. Raises InvalidRequest or TooLarge, for owner or call."""
        count = len(self.places)
        if count >= MAX_BATCH_ITEMS:
            _check_count(count + 1)
        if type(owner) is not str and type(owner) is not bytes:
            owner = owner_bytes(owner)
        place = self._request_of_owner.get(owner)
        if place is None:
            timeline = timeline_key(self._table, owner_bytes(owner), self._buckets)
            place = self._request_of_owner[owner] = self._request_of_timeline.setdefault(timeline, len(self._requests))
        size = len(key) + len(value)
        self._size_bytes += len(value)
        if self._size_bytes > MAX_CALL_BYTES:
            raise TooLarge(
                f"the call has {self._size_bytes} bytes up to here, the limit is {MAX_CALL_BYTES}: split it",
                limit=MAX_CALL_BYTES,
            )
        self.places.append(place)
        self._keys.append(key)
        if refusal is not None:
            self._refusals.setdefault(place, []).append(named(refusal, owner_bytes(owner), *split_item_key(key)))
        if place == len(self._requests):
            size += REQUEST_BYTES + len(timeline)
            self._requests.append(
                WriteRequest(timeline, self._kind, [key], [value], known_size_bytes=size, unit=self._unit)
            )
            return
        request = self._requests[place]
        request.known_size_bytes += size
        self._join(place, request, key, value)

    def _join(self, place: int, request: WriteRequest, key: bytes, value: bytes) -> None:
        """Add a mutation to a request that has others."""
        column = self._several.get(place)
        if column is None:
            column = self._several[place] = {request.keys[0]: request.values[0]}
        column[key] = value

    def with_position(self, error: Rejected) -> Rejected:
        """Add the position of the next item to an error."""
        return error if len(self.places) >= MAX_BATCH_ITEMS else _with_position(len(self.places), error)

    def writes(self) -> GroupedWrites:
        """Return the requests."""
        for place, column in self._several.items():
            request = self._requests[place]
            request.kinds = self._kind * len(column)
            request.keys, request.values = [*column], [*column.values()]
        refusals = {place: refusal_of_request(errors) for place, errors in self._refusals.items()}
        return GroupedWrites(self._requests, self.places, self._keys, refusals)


class _AppendGrouping(_Grouping):
    """Groups items as appends need it: none replaces another."""

    def _join(self, place: int, request: WriteRequest, key: bytes, value: bytes) -> None:
        request.kinds += self._kind
        request.keys.append(key)
        request.values.append(value)


def _unpack(position: int, address: AddressLike, default_id: Any = b"") -> ItemAddress:
    try:
        parts = tuple(_parts(address, 3))
        return ItemAddress(*parts) if len(parts) != 2 else ItemAddress(*parts, default_id)
    except TypeError:
        raise _with_position(
            position, InvalidRequest(f"{_short_repr(address)}: pass (owner, timestamp) or (owner, timestamp, id)")
        ) from None


def _parts(item: Iterable[Any], most: int) -> Iterable[Any]:
    """Return the elements of an item, at most one more than allowed, since it may be infinite. Raises TypeError."""
    if type(item) is tuple:
        return item
    if isinstance(item, TEXT_OR_BYTES):
        raise TypeError("it is no sequence of arguments")
    return islice(item, most + 1)


def _iterator(name: str, values: Iterable[T]) -> Iterator[T]:
    try:
        return iter(values)
    except TypeError:
        raise InvalidRequest(f"{name}={_short_repr(values)}: pass a list or another iterable") from None


def _check_count(count: int) -> None:
    if count > MAX_BATCH_ITEMS:
        raise TooLarge(f"more than {MAX_BATCH_ITEMS} items, the limit of a call: split it", limit=MAX_BATCH_ITEMS)


def _with_position(position: int, error: Rejected) -> Rejected:
    return type(error)(f"item {position}: {error.message}", **error.fields | {"position": f"item {position}"})


def _as_int(value: Any) -> int | None:
    """Return the value as an int, None if it is not an integer; a bool does not count as one."""
    if type(value) is int:
        return value
    if isinstance(value, bool) or is_numpy(value, "bool_"):
        return None
    try:
        return operator.index(value)
    except TypeError:
        return None


def _short_repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 100 else text[:97] + "..."
