"""Make the owner, the id and the value of an item, for one row or for a whole chunk.

Owners and ids: text, bytes or integers become bytes. Databases and pandas write integers as decimals and floats; these
get the same digits. A float above 2^53 may have lost digits, so it is rejected.

Values are compact JSON objects in UTF-8. NaN becomes null; a row with an infinity is rejected. With `--value` they are
one cell instead: text and bytes as they are, anything else as JSON.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from ...cluster.base.support.arrow_cells import Unreadable, cells_of, decoded
from ...cluster.base.support.identifiers import identifier_bytes
from ...cluster.errors import InvalidRequest
from ...cluster.model.keys import MAX_ID_BYTES, MAX_LARGE_VALUE_BYTES, MAX_OWNER_BYTES
from .column_names import remark_on_wrapper
from .json_values import WrittenNumber, encode_json

ID_SEPARATOR = b"\x1f"
BASE64_SUFFIX = "_base64"  # of the column beside owner, id or value that has the bytes which text can't hold

_BYTES_KINDS: list[Callable[[pa.DataType], bool]] = [
    pa.types.is_string,
    pa.types.is_large_string,
    pa.types.is_string_view,
    pa.types.is_binary,
    pa.types.is_large_binary,
    pa.types.is_binary_view,
    pa.types.is_fixed_size_binary,
]


class InvalidRow(Exception):
    """Raised for a row that can't become an item. Arguments: the reason, and details of this row."""


# ---------------------------------------------------------------- owners and ids


def owner_of(value: object) -> bytes:
    """Return the owner of a row. Raises Unfit."""
    owner = _part(value, "owner")
    if not owner:
        raise InvalidRow("owner is missing")
    if len(owner) > MAX_OWNER_BYTES:
        raise InvalidRow(f"owner is longer than {MAX_OWNER_BYTES} bytes", f"{len(owner)} bytes")
    return owner


def id_of(values: Sequence[object]) -> bytes:
    """Return the id of a row. Raises Unfit."""
    parts = [_part(value, "id") for value in values]
    joined = ID_SEPARATOR.join(parts)
    if len(parts) > 1 and joined.count(ID_SEPARATOR) >= len(parts):
        raise InvalidRow("a part of the id contains the separator byte 0x1F")
    if len(joined) > MAX_ID_BYTES:
        raise InvalidRow(f"id is longer than {MAX_ID_BYTES} bytes", f"{len(joined)} bytes")
    return joined


def _part(value: object, name: str) -> bytes:
    """Return a value as bytes, b"" if it is missing. Raises Unfit."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    if value is None or (isinstance(value, float | Decimal) and math.isnan(value)):
        return b""
    if isinstance(value, WrittenNumber) and (exact := Decimal(value.text)) != exact.to_integral_value():
        value = exact  # the float may have lost the fraction
    try:
        text = identifier_bytes(value)
    except ValueError as error:
        raise InvalidRow(f"{name} is {error}", repr(value)) from None
    if text is None:
        raise InvalidRow(
            f"{name} is neither text, bytes nor an integer", type(value).__name__ + remark_on_wrapper(value)
        )
    return text


def owners_of(array: pa.Array, name: str) -> tuple[list[bytes], npt.NDArray[np.bool_]]:
    """Return the owners of a column, and which of them are invalid. Raises InvalidRequest for an unsupported type."""
    owners, bad = _parts(array, name)
    lengths = pc.binary_length(owners).to_numpy(zero_copy_only=False)
    return owners.to_pylist(), bad | (lengths == 0) | (lengths > MAX_OWNER_BYTES)


def ids_of(arrays: Sequence[pa.Array], names: Sequence[str], rows: int) -> tuple[list[bytes], npt.NDArray[np.bool_]]:
    """Return the ids of a chunk, and which of them are invalid. Raises InvalidRequest for an unsupported type."""
    bad = np.zeros(rows, dtype=bool)
    if not arrays:
        return [b""] * rows, bad
    parts = []
    for array, name in zip(arrays, names, strict=True):
        part, wrong = _parts(array, name)
        parts.append(part)
        bad |= wrong
    joined = parts[0]
    if len(parts) > 1:
        joined = pc.binary_join_element_wise(*parts, ID_SEPARATOR)
        bad |= pc.count_substring(joined, ID_SEPARATOR).to_numpy(zero_copy_only=False) >= len(parts)
    bad |= pc.binary_length(joined).to_numpy(zero_copy_only=False) > MAX_ID_BYTES
    return joined.to_pylist(), bad


def _parts(array: pa.Array, name: str) -> tuple[pa.Array, npt.NDArray[np.bool_]]:
    """Convert a column to a binary array, b"" where a value is missing; also return which are invalid."""
    array = decoded(array)
    kind = array.type
    bad = np.zeros(len(array), dtype=bool)
    if pa.types.is_integer(kind):
        array = array.cast(pa.string())
    elif pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        made = []
        for at, cell in enumerate(cells_of(array)):
            try:
                made.append(_part(cell, name))
            except InvalidRow:
                made.append(b"")
                bad[at] = True
        array = pa.array(made, pa.binary())
    elif not (pa.types.is_null(kind) or any(is_kind(kind) for is_kind in _BYTES_KINDS)):
        raise InvalidRequest(f"column {name!r} has type {kind}: owners and ids must be text, bytes or integers")
    parts = array.cast(pa.binary())
    return pc.fill_null(parts, b"") if parts.null_count else parts, bad


# ---------------------------------------------------------------- values


def value_of(record: dict[str, Any]) -> bytes:
    """Return the value of a row. Raises Unfit."""
    for name, cell in record.items():
        _check_cell(cell, name)
    return _limited(_json(record))


def cell_value_of(cell: object, name: str) -> bytes:
    """Return the value that one cell gives. Raises InvalidRow."""
    if cell is None:
        raise InvalidRow("value is missing")
    if isinstance(cell, str | bytes):
        return _limited(cell.encode() if isinstance(cell, str) else cell)
    _check_cell(cell, name)
    return _limited(_json(cell))


def cell_values_of(array: pa.Array, name: str) -> tuple[list[bytes], npt.NDArray[np.bool_]]:
    """Return the values that a column gives, and which of them are invalid."""
    values, bad = [b""] * len(array), np.zeros(len(array), dtype=bool)
    for at, cell in enumerate(cells_of(decoded(array))):
        try:
            values[at] = cell_value_of(cell, name)
        except InvalidRow:
            bad[at] = True
    return values, bad


def from_base64(cell: object, name: str) -> bytes:
    """Decode a cell; an apostrophe in front only keeps a spreadsheet from computing it. Raises InvalidRow."""
    try:
        return base64.b64decode(str(cell).removeprefix("'"), validate=True)
    except ValueError:
        raise InvalidRow("a column is not valid base64", name) from None


def _check_cell(cell: object, name: str) -> None:
    if isinstance(cell, Unreadable):
        raise InvalidRow("a column can't be read", f"{name}: {cell}")
    if _has_infinity(cell):
        raise InvalidRow("a number is infinite: JSON has no infinity", name)


def _json(cell: object) -> bytes:
    try:
        return encode_json(cell)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise InvalidRow("can't be written as JSON", str(error)) from None


def _limited(value: bytes) -> bytes:
    if len(value) > MAX_LARGE_VALUE_BYTES:
        raise InvalidRow(f"value is longer than {MAX_LARGE_VALUE_BYTES} bytes", f"{len(value)} bytes")
    return value


def _has_infinity(cell: object) -> bool:
    if isinstance(cell, float):
        return math.isinf(cell)
    if isinstance(cell, dict):
        return any(_has_infinity(inner) for inner in cell.values())
    if isinstance(cell, list | tuple):
        return any(_has_infinity(inner) for inner in cell)
    return False


def values_of(batch: pa.RecordBatch, names: Sequence[str]) -> tuple[list[bytes], npt.NDArray[np.bool_]]:
    """Return the values of a chunk, and which of them are invalid (b"" where none could be made)."""
    bad = np.zeros(batch.num_rows, dtype=bool)
    if not names:
        return [b"{}"] * batch.num_rows, bad
    arrays = [batch.column(name) for name in names]
    for array in arrays:
        if pa.types.is_floating(array.type):
            bad |= pc.fill_null(pc.is_inf(array), False).to_numpy(zero_copy_only=False)
    columns = [cells_of(array) for array in arrays]
    values: list[bytes] = []
    if not any(_may_hide_floats(array.type) for array in arrays):  # then there is no other infinity
        try:
            values = [encode_json(record) for record in map(_record_type(tuple(names)), *columns)]
        except (ValueError, TypeError, OverflowError, RecursionError):
            values = []
    if not values:
        values = [_value_or_none(dict(zip(names, row, strict=True))) for row in zip(*columns, strict=True)]
        bad |= np.fromiter((not value for value in values), dtype=bool, count=len(values))
    bad |= np.fromiter(map(len, values), dtype=np.int64, count=len(values)) > MAX_LARGE_VALUE_BYTES
    return values, bad


def _may_hide_floats(kind: pa.DataType) -> bool:
    """Return whether a column may have floats that are not its plain values."""
    if isinstance(kind, pa.BaseExtensionType):
        return pa.types.is_floating(kind.storage_type) or _may_hide_floats(kind.storage_type)
    if pa.types.is_dictionary(kind):
        return pa.types.is_floating(kind.value_type) or _may_hide_floats(kind.value_type)
    return bool(pa.types.is_nested(kind))


@lru_cache(maxsize=100)
def _record_type(names: tuple[str, ...]) -> Callable[..., msgspec.Struct]:
    """Return a type for records with these names, which are made and encoded several times faster than dicts.

    Raises ValueError for names that JSON has to escape.
    """
    fields = {f"field_{at}": name for at, name in enumerate(names)}
    return msgspec.defstruct("Record", list(fields), rename=fields, gc=False)


def _value_or_none(record: dict[str, Any]) -> bytes:
    try:
        return value_of(record)
    except InvalidRow:
        return b""
