"""`Batch`: writes of several kinds to one timeline, which become one request and one entry of its log (*pure*)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic, Literal, NamedTuple, Self, cast

from ...access.requests.item_refusals import named_by_key
from ...access.requests.table_unit import TableUnit
from ...access.requests.write_requests import WriteRequest
from ...base.support.public_names import public
from ...errors import InvalidRequest, Rejected, TooLarge
from ...former_paths import pickled_by_former_path
from ...model.keys import MAX_BATCH_ITEMS, MAX_CALL_BYTES, NO_ID, Identifier, check_value
from ...model.messages import APPEND, DELETE, ERASE, PUT, WIPE
from ...model.timelines.deleted_spans import MAX_BATCH_SPANS, span_key
from ...model.timelines.packed_items import V
from ...model.timelines.times import Time
from .arguments import append_time, checked_key
from .bounds import Bound, Place, lacks_id, lies_outside, span_to_delete
from .types import Appended


@pickled_by_former_path
class Operation(NamedTuple):
    """One call of a `Batch`, with its arguments as they were given."""

    kind: Literal["put", "append", "delete", "delete_range", "clear"]
    timestamp: Place | None = None
    value: Any = b""
    id: Identifier | None = NO_ID
    after: Bound | None = None
    before: Bound | None = None
    since: Bound | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """See `Put`. The id of a span means nothing."""
        if self.id is not NO_ID:
            return type(self), self[:]
        return type(self), self._replace(id=b"")[:] if self.kind == "delete_range" else self[:3]


@public
class Applied(NamedTuple):
    """The timeline's `version` after a batch, and the position of each item that it has `appended`, in their order."""

    version: int
    appended: list[Appended]


@public
class Batch(Generic[V]):
    """Writes for `Table.apply`, which checks them. Each method adds one, and returns the batch.

    A batch belongs to no table or owner, and can be applied many times. `Batch[str]()` tells type checkers that its
    values are not bytes. `timestamp`, `value`, `id`, `since`, `after` and `before` are as in the calls of a table.

    >>> len(Batch().delete_range(before="2024-05-01").put(0, b"summary").append(b"hello"))
    3
    """

    def __init__(self, operations: Iterable[Operation] = ()) -> None:
        self.operations = list(operations)

    def __len__(self) -> int:
        return len(self.operations)

    def put(self, timestamp: Place, value: V, *, id: Identifier = NO_ID) -> Self:
        """Write one item, as `Table.put` does."""
        return self._add(Operation("put", timestamp, value, id))

    def append(self, value: V, *, timestamp: Time | None = None) -> Self:
        """Write one item as `Table.append` does: after those that the batch has written so far, too.

        It is also placed after the items that the batch deletes, unless the batch deletes them by `clear`.
        """
        return self._add(Operation("append", timestamp, value))

    def delete(self, timestamp: Place, *, id: Identifier | None = None) -> Self:
        """Delete one item, if it exists. Without an `id`: see `Table.delete`."""
        return self._add(Operation("delete", timestamp, id=id))

    def delete_range(
        self, *, since: Bound | None = None, after: Bound | None = None, before: Bound | None = None
    ) -> Self:
        """Delete all items of a span, as `Table.delete_range` does."""
        return self._add(Operation("delete_range", after=after, before=before, since=since))

    def clear(self) -> Self:
        """Delete all items."""
        return self._add(Operation("clear"))

    def _add(self, operation: Operation) -> Self:
        self.operations.append(operation)
        return self


def batch_request(timeline: bytes, batch: Batch[Any], if_version: int, unit: TableUnit) -> WriteRequest:
    """Create the request of a batch; it has no keys if there is nothing to write. Raises InvalidRequest or TooLarge."""
    if not isinstance(batch, Batch):
        raise InvalidRequest(f"batch is a {type(batch).__name__}: pass a timetier.Batch")
    if len(batch) > MAX_BATCH_ITEMS:
        raise TooLarge(f"the batch has more than {MAX_BATCH_ITEMS} operations: split it", limit=MAX_BATCH_ITEMS)
    kinds, keys, values, size = bytearray(), [], [], 0
    without_id = set()
    for position, operation in enumerate(batch.operations):
        try:
            mutation = _mutation(operation, unit)
        except Rejected as error:
            raise _with_position(position, error) from None
        if mutation is not None:
            kind, key, value = mutation
            kinds.append(kind)
            keys.append(key)
            values.append(value)
            if kind == DELETE and lacks_id(operation.timestamp, operation.id):
                without_id.add(key)
            size += len(value)
            if size > MAX_CALL_BYTES:
                raise TooLarge(f"the batch has more than {MAX_CALL_BYTES} bytes: split it", limit=MAX_CALL_BYTES)
    if kinds.count(ERASE) > MAX_BATCH_SPANS:
        raise TooLarge(f"the batch deletes more than {MAX_BATCH_SPANS} spans: split it", limit=MAX_BATCH_SPANS)
    return WriteRequest(timeline, bytes(kinds), keys, values, if_version, unit=unit, without_id=without_id)


def batch_refusal(timeline: bytes, batch: Batch[Any], unit: TableUnit) -> Rejected | None:
    """Return the error for the first item of a valid batch whose time is a bare number in another unit."""
    for position, one in enumerate(batch.operations):
        if one.kind == "put":
            refusal = unit.put_refusal(one.timestamp, one.id)
        elif one.kind == "append":
            refusal = unit.refusal("timestamp", one.timestamp, "")
        else:
            refusal = unit.refusal("timestamp", one.timestamp) if one.id is None else None
        if refusal is not None and (mutation := _mutation(one, unit)) is not None:
            return _with_position(position, named_by_key(refusal, timeline, mutation[1]))
    return None


def _with_position(position: int, error: Rejected) -> Rejected:
    where = f"operation {position}"
    return type(error)(f"{where}: {error.message}", **error.fields | {"position": where})


def _mutation(operation: Operation, unit: TableUnit) -> tuple[int, bytes, bytes] | None:
    """Return kind, key and value; None for a span in which no item can be."""
    kind, timestamp, value, item_id, after, before, since = operation
    if kind == "clear":
        return WIPE, b"", b""
    if kind == "append":
        return APPEND, append_time(cast("Time | None", timestamp), unit.per_second), check_value(value)
    if kind == "delete_range":
        if since is None and after is None and before is None:
            raise InvalidRequest("pass since, after or before; clear deletes a whole timeline")
        low, high = span_to_delete(unit, since, after, before)
        if not (low or high):  # dates beyond the table's range, which no request over HTTP can name
            return WIPE, b"", b""
        return None if lies_outside(low, high) else (ERASE, span_key(low, high), b"")
    item_id = b"" if kind == "delete" and item_id is None else item_id
    key = checked_key(timestamp, item_id, unit.per_second)  # type: ignore[arg-type]  # it refuses None
    return {"put": PUT, "delete": DELETE}[kind], key, check_value(value)


def appends_of(request: WriteRequest) -> WriteRequest:
    """Return the appends of an applied batch as a request of their own, without values."""
    times = [key for kind, key in zip(request.kinds, request.keys, strict=True) if kind == APPEND]
    kinds = bytes((APPEND,)) * len(times)
    return WriteRequest(request.timeline, kinds, times, [], appended=request.appended, differed=request.differed)
