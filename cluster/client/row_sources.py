"""Reads the rows of frames, Arrow streams and iterables one at a time, and checks them as items to write.

Libraries are recognised by what their objects offer, and pyarrow is imported only for data that has columns.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from ..errors import InvalidRequest
from ..keys import check_id, check_value, owner_bytes
from .times import checked_timestamp
from .types import Put

_NEEDED = frozenset(Put._fields[:3])
_KNOWN = frozenset((*Put._fields, "version", "written"))  # the store sets the last two anew
_PER_SECOND = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
_SLICE_ROWS = 8_192  # whose timestamps are converted at once


def items_of(data: Any, per_second: int, encode: Callable[[Any], bytes]) -> Iterator[Put]:
    """Yield the checked items of a row or a frame. `encode`: for the values of tuples. Raises Rejected."""
    if isinstance(data, tuple) and not isinstance(data, Put) and "owner" in getattr(data, "_fields", ()):
        data = data._asdict()  # type: ignore[attr-defined]  # as of `itertuples`, where the id is before the value
    if isinstance(data, tuple | list) and len(data) in (3, 4):
        yield _checked(per_second, data[0], data[1], encode(data[2]), *data[3:])
        return
    for row in _rows(data, per_second):
        for name, cell in zip(Put._fields, row, strict=False):
            if cell is None:
                raise InvalidRequest(f"{name} is null: fill it in, or leave that row out")
        owner, timestamp, value, *rest = row
        try:
            value = value.encode() if isinstance(value, str) else value
        except UnicodeEncodeError:
            raise InvalidRequest("value can't be encoded as UTF-8: pass bytes") from None
        yield _checked(per_second, owner, timestamp, value, *rest)


def parts_of(data: Any) -> Iterable[Any]:
    """Return the rows or frames that the argument of `write` consists of. Raises InvalidRequest."""
    for name in ("to_batches", "collect_batches"):  # datasets of Arrow, lazy frames of Polars
        if hasattr(type(data), name):
            return getattr(data, name)()  # type: ignore[no-any-return]
    if hasattr(data, "__arrow_c_stream__"):
        return [data]
    if isinstance(data, str | bytes | Mapping) or not isinstance(data, Iterable):
        raise InvalidRequest(f"data is a {type(data).__name__}: pass an Arrow table, a frame or an iterable of rows")
    return data


def _checked(per_second: int, owner: Any, timestamp: Any, value: Any, item_id: Any = b"") -> Put:
    return Put(owner_bytes(owner), checked_timestamp(timestamp, per_second), check_value(value), check_id(item_id))


def _rows(data: Any, per_second: int) -> Iterator[tuple[Any, ...]]:
    """Yield cells in the order of `Put`. They are copied one by one, as each value may be large."""
    if isinstance(data, Mapping):
        yield tuple([data[name] for name in _columns(data)])
        return
    if not hasattr(data, "__arrow_c_stream__"):
        raise InvalidRequest(f"{reprlib.repr(data)}: pass (owner, timestamp, value), a Put, a dict or a frame")
    import pyarrow as pa

    of_pandas = hasattr(type(data), "iloc")  # its stream would copy the whole frame, and add the index
    try:
        frames = [data] if of_pandas else pa.RecordBatchReader.from_stream(data)
    except pa.ArrowInvalid:
        frames = None
    if frames is None or getattr(data, "ndim", 2) != 2:
        raise InvalidRequest(f"a {type(data).__name__} has no columns: pass a table or a frame")
    for frame in frames:
        for start in range(0, len(frame), _SLICE_ROWS):
            part = (frame.iloc if of_pandas else frame)[start : start + _SLICE_ROWS]
            names = _columns(list(part.columns) if of_pandas else part.schema.names)
            cells = _pandas_cells if of_pandas else _arrow_cells
            yield from zip(*[cells(part[name], name, per_second) for name in names], strict=True)


def _columns(names: Collection[Any]) -> tuple[str, ...]:
    """Return the names to read. An unknown one is an error: without a misspelt `id`, rows would replace each other."""
    if not _NEEDED <= set(names) <= _KNOWN or len(set(names)) < len(names):
        raise InvalidRequest(
            f"the columns are {list(names)}: pass owner, timestamp, value and optionally id, each once, and no others "
            "but version and written"
        )
    return Put._fields if "id" in names else Put._fields[:3]


def _pandas_cells(column: Any, name: str, per_second: int) -> Iterable[Any]:
    import pyarrow as pa

    if name == "timestamp" and column.dtype != object:
        return _arrow_cells(pa.array(column), name, per_second)
    return (None if missing else cell for cell, missing in zip(column, column.isna(), strict=True))


def _arrow_cells(column: Any, name: str, per_second: int) -> Iterable[Any]:
    import pyarrow as pa

    kind = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
    if name != "timestamp" or not pa.types.is_timestamp(kind):
        return (cell.as_py() for cell in column)
    unit = _PER_SECOND[kind.unit]  # in every zone they count from 1970 in UTC; Python's integers don't overflow
    return [None if at is None else at * per_second // unit for at in column.cast(kind).cast(pa.int64()).to_pylist()]
