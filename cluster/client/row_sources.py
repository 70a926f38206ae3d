"""Reads the rows of frames, Arrow streams and iterables one at a time, and checks them as items to write.

Libraries are recognised by what their objects offer, and pyarrow is imported only for data that has columns.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from datetime import datetime
from numbers import Integral
from typing import Any, cast

from ..errors import InvalidRequest
from ..keys import check_id, check_value, owner_bytes
from ..large.chunk_joining import LACKS_CHUNKS, ChunkJoiner
from ..support.identifiers import identifier_bytes
from ..support.iso_times import NS_PER_SECOND
from ..support.lazy_numpy import is_numpy
from ..timelines.chunks import is_in_chunks
from ..timelines.times import MICROSECONDS, Time, checked_timestamp, is_digits, timestamp_of
from ..transport.table_unit import TableUnit
from .bounds import time_and_id
from .rounded_times import RoundedTime, RoundedTimes
from .typed.encodings import Encoding
from .types import Put, in_put_order

_NEEDED = frozenset(Put._fields[:3])
_DATASET_COLUMNS = ("owner", "timestamp", "id", "value", "version", "written")  # the store sets the last two anew
_KNOWN = frozenset(_DATASET_COLUMNS)
_BATCH_METHODS = ("to_batches", "collect_batches")  # datasets of Arrow, lazy frames of Polars


class RowReader:
    """Makes the items of one call of `write`. `encoding`: that of a typed table, or None for bytes.

    `keeps_dates`: check them, but leave it to `put_many` to convert them, which needs them for `call_digests.py`.
    """

    def __init__(self, encoding: Encoding | None, *, keeps_dates: bool = False) -> None:
        self._encoding = encoding
        self._keeps_dates = keeps_dates
        self._joiner = ChunkJoiner[Put]()
        self._rounded = RoundedTimes()

    def items_of(self, data: Any, unit: TableUnit) -> Iterator[Put]:
        """Yield the checked items of a row or a frame. Raises Rejected."""
        data = _with_names(data)
        if isinstance(data, tuple | list) and len(data) in (3, 4):
            _require_clear_order(data)
            value = data[2] if self._encoding is None else self._encoding.encode(data[2])
            if item := self._whole(self._checked(unit, data[0], data[1], value, *data[3:]), unit.per_second):
                yield item
            return

        def choose(names: Collection[Any]) -> tuple[str, ...]:
            nonlocal unit
            if "version" in names:  # they are stored items, as from a dataset
                unit = unit.unchecked
            return _columns(names)

        for row in _rows(data, choose, None if self._keeps_dates else unit.per_second):
            for name, cell in zip(Put._fields, row, strict=False):
                if cell is None:
                    raise InvalidRequest(f"{name} is null: fill it in, or leave that row out")
            owner, timestamp, value, *rest = row
            try:
                value = value.encode() if isinstance(value, str) else value
            except UnicodeEncodeError:
                raise InvalidRequest("value can't be encoded as UTF-8: pass bytes") from None
            if item := self._whole(self._checked(unit, owner, timestamp, value, *rest), unit.per_second):
                if self._encoding is not None:
                    self._encoding.check_stored(item.value)
                yield item

    def end(self) -> InvalidRequest | None:
        """Call this after the last row. Returns the error if a value of an old export has not come whole."""
        self._joiner.close()
        self._rounded.close()
        for item in self._joiner.incomplete:
            return InvalidRequest(f"owner={item.owner!r}, timestamp={item.timestamp}: {LACKS_CHUNKS}; pass all rows")
        return None

    def _whole(self, item: Put, per_second: int) -> Put | None:
        """Return an item, or for a row of a value in chunks the item that it completes."""
        item_id = cast(bytes, item.id)
        if not is_in_chunks(item_id, item.value):
            return item
        timestamp = checked_timestamp(cast(Time, item.timestamp), per_second)
        joined = self._joiner.add(owner_bytes(item.owner), timestamp, item_id, item.value, item)
        return None if joined is None else joined[0]._replace(value=joined[1])

    def _checked(self, unit: TableUnit, owner: Any, time: Any, value: Any, item_id: Any = b"") -> Put:
        owner, item_id, given = owner_bytes(_identifier(owner, "owner")), _identifier(item_id, "id"), time
        rounded = None
        if type(time) is RoundedTime:
            rounded, time, given = time, time.timestamp, None
        elif type(time) is not int:
            time, item_id = time_and_id(time, item_id)
            rounded = _rounded(time, unit.per_second)
        timestamp = checked_timestamp(time if rounded is None else rounded.timestamp, unit.per_second)
        unit.check("timestamp", given)
        value, item_id = check_value(value), check_id(item_id)
        if rounded is not None and self._rounded.collides(owner, timestamp, item_id, rounded.cut_ns):
            raise InvalidRequest(
                f"an earlier row of owner={owner!r} with id={item_id!r} has another time, but in the table's unit both "
                f"are {timestamp}: give the rows different ids, or round their times if the later is to replace it"
            )
        is_kept = self._keeps_dates and not isinstance(time, Integral)
        return Put(owner, time if is_kept else timestamp, value, item_id)


def _require_clear_order(row: Sequence[Any]) -> None:
    """Refuse a row that is valid in the order of `Put` and in that of datasets: nothing tells them apart."""
    if len(row) < 4 or getattr(row, "_fields", ())[2:] == ("value", "id"):
        return
    if type(row[2]) is type(row[3]) and isinstance(row[2], str | bytes):
        raise InvalidRequest(
            "a tuple of four may be (owner, timestamp, value, id), or have the id before the value, as datasets and "
            "exports do: pass Put(owner, timestamp, value, id), dicts or a frame"
        )


def _rounded(time: Any, per_second: int) -> RoundedTime | None:
    """Convert a time of a kind that can be finer than the table's unit; None for all others."""
    finest = MICROSECONDS if type(time) is datetime else NS_PER_SECOND
    if per_second >= finest or hasattr(type(time), "__index__") or is_digits(time):
        return None
    time_ns = timestamp_of(time, NS_PER_SECOND, "timestamp")
    return None if time_ns is None else RoundedTime(*divmod(time_ns, NS_PER_SECOND // per_second))


def parts_of(data: Any) -> Iterable[Any]:
    """Return the rows or frames that the argument of `write` consists of. Raises InvalidRequest."""
    for name in _BATCH_METHODS:
        if hasattr(type(data), name):
            return getattr(data, name)()  # type: ignore[no-any-return]
    if hasattr(data, "__arrow_c_stream__"):
        return [data]
    if isinstance(data, str | bytes | Mapping) or not isinstance(data, Iterable):
        raise InvalidRequest(f"data is a {type(data).__name__}: pass an Arrow table, a frame or an iterable of rows")
    return data


def has_known_end(data: Any) -> bool:
    """Return whether the argument of `write` is a collection, a frame or a dataset, and no stream."""
    return isinstance(data, Sized) or any(hasattr(type(data), name) for name in _BATCH_METHODS)


def _with_names(row: Any) -> Any:
    """Return a tuple whose columns are known as a dict or a `Put`, and anything else as it is."""
    if isinstance(row, Put):
        return row
    if hasattr(type(row), "_asdict"):
        return row._asdict() if "owner" in row._fields else in_put_order(row)
    if isinstance(row, tuple | list) and len(row) == len(_DATASET_COLUMNS) and _has_dataset_types(row):
        return dict(zip(_DATASET_COLUMNS, row, strict=True))
    return row


def _has_dataset_types(row: Sequence[Any]) -> bool:
    _, _, item_id, value, version, _ = row
    return isinstance(item_id, bytes) and isinstance(value, bytes) and hasattr(version, "__index__")


def _identifier(cell: Any, name: str) -> Any:
    """Return a whole number or a UUID as the text that `timetier load` makes of it, and anything else as it is."""
    if isinstance(cell, str | bytes):
        return cell
    is_number = is_numpy(cell, "number") and not is_numpy(cell, "timedelta64")
    try:
        return identifier_bytes(cell.item() if is_number else cell) or cell
    except ValueError as error:
        raise InvalidRequest(f"{name}={cell!r} is {error}: pass integers or text") from None


def _rows(
    data: Any, choose: Callable[[Collection[Any]], Sequence[str]], per_second: int | None
) -> Iterator[tuple[Any, ...]]:
    """Yield cells in the order of `Put`."""
    if isinstance(data, Mapping):
        yield tuple([data[name] for name in choose(data)])
        return
    if not hasattr(data, "__arrow_c_stream__"):
        raise InvalidRequest(f"{reprlib.repr(data)}: pass (owner, timestamp, value), a Put, a dict or a frame")
    from .frames import rows_of_frame

    yield from rows_of_frame(data, choose, per_second)


def _columns(names: Collection[Any]) -> tuple[str, ...]:
    """Return the names to read. An unknown one is an error: without a misspelt `id`, rows would replace each other."""
    if not _NEEDED <= set(names) <= _KNOWN or len(set(names)) < len(names):
        raise InvalidRequest(
            f"the columns are {list(names)}: pass owner, timestamp, value and optionally id, each once, and no others "
            "but version and written"
        )
    return Put._fields if "id" in names else Put._fields[:3]
