"""Takes the cells out of Arrow streams and frames of pandas and Polars, for `row_sources.py`.

A column is read as `timetier load` reads it from a file, or its cells are refused. The danger is a type whose storage
looks like something else: a period is stored as an integer, and an object of Polars as the bytes of its address.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, cast

import pyarrow as pa

from ...access.requests.table_unit import other_unit
from ...base.support.arrow_cells import decoded, period_starts, period_unit
from ...errors import InvalidRequest
from ...model.timelines.times import Instant
from .held_rows import WholeRefusal
from .rounded_times import RoundedTime
from .types import Put

_PER_SECOND = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
_DAY_S = 86_400
_SLICE_ROWS = 8_192  # whose timestamps are converted at once
_LISTED_BYTES = 2 << 20
_FLAT_TYPES = (pa.int64(), pa.int32(), pa.string(), pa.large_string(), pa.binary(), pa.large_binary())  # share no bytes
_UNNAMED_INDEX = re.compile(r"__index_level_[0-9]+__")  # as Arrow calls one of pandas

ChooseColumns = Callable[[list[Any]], Sequence[str]]
"""Returns the names to read, given those of a frame. Raises InvalidRequest."""


@dataclass
class FrameTimes:
    """How the times of one frame are read. `per_second`: see `rows_of_frame`.

    `on_no_zone` is called for a column without a zone, which passes only as long as it has nothing but dates: pandas
    has no other type for these. `remedy`: the call that gives such a column a zone.
    """

    per_second: int | None
    on_no_zone: Callable[[], None]
    remedy: str = "pyarrow.compute.assume_timezone(column, 'UTC')"


def rows_of_frame(data: Any, choose: ChooseColumns, times: FrameTimes) -> Iterator[tuple[Any, ...]]:
    """Yield the cells of each row, None for missing ones, and an InvalidRequest for those that can't be read.

    Large values are copied one by one. Times become timestamps in the unit `times.per_second`, or an `Instant` for
    None. So does one whose timestamp would be refused as a bare number. Those of a finer unit are `RoundedTime`.
    Raises InvalidRequest and WholeRefusal.
    """
    if getattr(data, "ndim", 2) != 2:
        raise _no_columns(data)
    if hasattr(type(data), "iloc"):  # the stream of pandas would copy the whole frame
        times.remedy = "column.dt.tz_localize('UTC')"
        return _pandas_rows(data, choose, times)
    if hasattr(type(data), "get_columns"):
        times.remedy = "column.dt.replace_time_zone('UTC')"
        return _polars_rows(data, choose, times)
    return _arrow_rows(data, choose, times)


def _no_columns(data: Any) -> InvalidRequest:
    return InvalidRequest(f"a {type(data).__name__} has no columns: pass a table or a frame")


def _unreadable(name: str, kind: object) -> InvalidRequest:
    wanted = {"timestamp": "times or 64-bit integers", "value": "text or bytes"}.get(name, "text, bytes or integers")
    return InvalidRequest(f"column {name!r} has type {kind}: convert it to {wanted}")


# ---------------------------------------------------------------- Arrow


def _arrow_rows(data: Any, choose: ChooseColumns, times: FrameTimes) -> Iterator[tuple[Any, ...]]:
    try:
        batches = pa.RecordBatchReader.from_stream(data)
    except pa.ArrowInvalid:
        raise _no_columns(data) from None
    schema = batches.schema
    _check_range_index(schema)
    names = [one.name for one in schema if not (_UNNAMED_INDEX.fullmatch(one.name) and pa.types.is_integer(one.type))]
    for batch in batches:
        for start in range(0, len(batch), _SLICE_ROWS):
            part = batch[start : start + _SLICE_ROWS]
            columns = [_arrow_cells(part[name], schema.field(name), times) for name in choose(names)]
            yield from zip(*columns, strict=True)


def _check_range_index(schema: pa.Schema) -> None:
    """Refuse ids that Arrow has only as a range in the metadata, which no longer fits after a slice or a filter."""
    for index in (schema.pandas_metadata or {}).get("index_columns", ()):
        if isinstance(index, dict) and index.get("name") == "id" and "id" not in schema.names:
            raise InvalidRequest("the index 'id' of pandas is no column of this data: call reset_index() on the frame")


def _arrow_cells(column: pa.Array, field: pa.Field, times: FrameTimes) -> Iterator[Any]:
    try:
        if field.name != "value":
            column = _unwrapped(column, field)
        if field.name == "timestamp" and pa.types.is_date(column.type):
            column = column.cast(pa.timestamp("ms")).cast(pa.timestamp("ms", "UTC"))
        if field.name == "timestamp" and pa.types.is_timestamp(column.type):
            # In every zone they count from 1970 in UTC. Python's integers don't overflow.
            unit, counts = _PER_SECOND[column.type.unit], column.cast(pa.int64()).to_pylist()
            per_second = times.per_second
            if column.type.tz is None:
                counts = _dates(column, counts, times, is_period=not pa.types.is_timestamp(_values_type(field)))
            yield from (None if count is None else _time(count, unit, per_second) for count in counts)
        else:
            yield from _plain_cells(column, field)
    except InvalidRequest:
        raise
    except (pa.ArrowNotImplementedError, ValueError, OverflowError) as error:
        raise _not_read(field, error) from None


def _not_read(field: pa.Field, error: Exception) -> InvalidRequest:
    return InvalidRequest(f"column {field.name!r} of type {field.type} can't be read: {error}")


def _values_type(field: pa.Field) -> pa.DataType:
    return field.type.value_type if pa.types.is_dictionary(field.type) else field.type


def _dates(column: pa.Array, counts: list[int | None], times: FrameTimes, *, is_period: bool) -> Iterator[int | None]:
    """Yield the `counts` of a column without a zone. Raises WholeRefusal at the first time of day."""
    times.on_no_zone()
    day = _DAY_S * _PER_SECOND[column.type.unit]
    for at, count in enumerate(counts):
        if count and count % day:
            first = "convert its periods to times, and " if is_period else ""
            raise WholeRefusal(
                InvalidRequest(
                    f"column 'timestamp' has times of day, such as {column[at].cast(pa.string())}, but no time zone: "
                    f"{first}give it that of its clocks, as by {times.remedy}"
                )
            )
        yield count


def _time(count: int, unit: int, per_second: int | None) -> int | RoundedTime | Instant:
    if per_second is not None and other_unit(timestamp := count * per_second // unit, per_second) is None:
        if unit > per_second:
            return RoundedTime(timestamp, count % (unit // per_second) * (_PER_SECOND["ns"] // unit))
        return timestamp
    return Instant(count * _PER_SECOND["ns"] // unit)


def _plain_cells(column: pa.Array, field: pa.Field) -> Iterable[Any]:
    """Return the cells, all at once if they are small: that is several times faster."""
    if column.type in _FLAT_TYPES and column.nbytes <= _LISTED_BYTES:
        with suppress(ValueError):  # text that is not UTF-8: the other cells are needed
            return cast("list[Any]", column.to_pylist())
    return (_plain_cell(cell, field) for cell in column)


def _plain_cell(cell: pa.Scalar, field: pa.Field) -> Any:
    try:
        return cell.as_py()
    except (ValueError, OverflowError) as error:
        return _not_read(field, error)


def _unwrapped(column: pa.Array, field: pa.Field) -> pa.Array:
    """Return a column without dictionary encoding or an extension type. Periods become the times of their start."""
    if pa.types.is_dictionary(field.type):
        field = field.with_type(field.type.value_type)
    unit = period_unit(field, "the frame")
    return decoded(column) if unit is None else period_starts(decoded(column), unit)


# ---------------------------------------------------------------- Polars


def _polars_rows(frame: Any, choose: ChooseColumns, times: FrameTimes) -> Iterator[tuple[Any, ...]]:
    def cells(part: Any, name: str) -> Iterable[Any]:
        column: Iterable[Any] = part[name]
        if str(part.schema[name]) in ("Object", "Int128", "UInt128"):  # Arrow has no such types
            return column
        try:
            batches = pa.RecordBatchReader.from_stream(part[[name]])
        except pa.ArrowInvalid:
            raise _unreadable(name, part.schema[name]) from None
        return chain.from_iterable(_arrow_cells(batch[name], batch.field(name), times) for batch in batches)

    for part in frame.iter_slices(_SLICE_ROWS):
        yield from zip(*[cells(part, name) for name in choose(frame.columns)], strict=True)


# ---------------------------------------------------------------- pandas


def _pandas_rows(frame: Any, choose: ChooseColumns, times: FrameTimes) -> Iterator[tuple[Any, ...]]:
    if not len(frame):
        return
    names = list(frame.columns)
    levels = [name for name in frame.index.names if name in Put._fields and name not in names]
    columns = {
        name: (frame.index.get_level_values(name) if name in levels else frame[name]).array
        for name in choose([*levels, *names])
    }
    if "id" not in columns:
        _check_unused_index(frame.index, columns["owner"], columns["timestamp"])
    for start in range(0, len(frame), _SLICE_ROWS):
        parts = {name: column[start : start + _SLICE_ROWS] for name, column in columns.items()}
        yield from zip(*[_pandas_cells(part, name, times) for name, part in parts.items()], strict=True)


def _check_unused_index(index: Any, owners: Any, timestamps: Any) -> None:
    """Refuse an index that is all that tells some rows apart, unless it only numbers them."""
    import pandas as pd

    for level in map(index.get_level_values, range(index.nlevels)):
        if level.name in Put._fields or (level.name is None and level.dtype.kind in "iu"):
            continue
        keys = pd.DataFrame({"owner": owners, "timestamp": timestamps, "label": level.array})
        try:
            is_needed = keys.duplicated(["owner", "timestamp"]).sum() > keys.duplicated().sum()
        except (TypeError, NotImplementedError):  # cells that pandas can't compare
            is_needed = True
        if is_needed:
            called = "without a name" if level.name is None else repr(level.name)
            raise InvalidRequest(
                f"rows that differ in the index {called} would replace each other if they share owner and timestamp: "
                "name it 'id' by rename_axis, or drop it by reset_index(drop=True)"
            )


def _pandas_cells(column: Any, name: str, times: FrameTimes) -> Iterable[Any]:
    import pandas as pd

    dtype = column.dtype.categories.dtype if isinstance(column.dtype, pd.CategoricalDtype) else column.dtype
    has_times = dtype.kind == "M" or isinstance(dtype, pd.PeriodDtype)
    if not (has_times or isinstance(column.dtype, pd.ArrowDtype)):
        return (None if missing else cell for cell, missing in zip(column, column.isna(), strict=True))
    try:
        array = pa.array(pd.Series(column).astype(dtype))
    except (pa.ArrowException, TypeError):
        raise _unreadable(name, column.dtype) from None
    chunks = array.chunks if isinstance(array, pa.ChunkedArray) else [array]
    return chain.from_iterable(_arrow_cells(chunk, pa.field(name, array.type), times) for chunk in chunks)
