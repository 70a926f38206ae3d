"""Take cells out of Arrow columns as Python values that can be written as JSON. *Pure*."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from ...errors import InvalidRequest

#
_PERIOD_TYPE = "pandas.period"
_PERIOD_UNITS = {
    "D": "D",
    "h": "h",
    "H": "h",
    "min": "m",
    "T": "m",
    "s": "s",
    "S": "s",
    "ms": "ms",
    "us": "us",
    "ns": "ns",
}
_PERIOD_UNITS |= {"M": "M", "Y-DEC": "Y", "A-DEC": "Y"}


class Unreadable:
    """Stands for a cell that Python can't represent, such as a string that is not UTF-8. Its text is the error."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def __str__(self) -> str:
        return str(self._error)


def is_text(kind: pa.DataType) -> bool:
    """Return whether a type is text of any kind."""
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind))


def decoded(array: pa.Array) -> pa.Array:
    """Remove what only wraps the values: dictionary encoding and extension types. UUIDs become text."""
    kind = array.type
    if isinstance(kind, pa.UuidType):
        return pa.array([None if cell is None else str(cell) for cell in array.to_pylist()], pa.string())
    if isinstance(kind, pa.BaseExtensionType):
        return decoded(array.storage)
    if not pa.types.is_dictionary(kind):
        return array
    values = array.dictionary
    if pa.types.is_string_view(values.type) or pa.types.is_binary_view(values.type):  # Arrow can't look these up
        plain = pa.large_string() if pa.types.is_string_view(values.type) else pa.large_binary()
        return pc.take(values.cast(plain), array.indices)
    return decoded(array.dictionary_decode())


def field_of(batch: pa.RecordBatch, name: str) -> pa.Array | None:
    """Return a column, or the field of a nested one that dots name (`actor.login`); None if there is none."""
    if name in batch.schema.names:
        return batch.column(name)
    first, *path = name.split(".")
    if first not in batch.schema.names:
        return None
    array = batch.column(first)
    for inner in path:
        if not pa.types.is_struct(array.type) or array.type.get_field_index(inner) < 0:
            return None
        array = pc.struct_field(array, inner)
    return array


def field_names(kind: pa.Schema | pa.DataType, prefix: str = "") -> list[str]:
    """Return the names that `field_of` takes, for messages."""
    names = []
    for field in kind:
        names.append(prefix + field.name)
        if pa.types.is_struct(field.type):
            names += field_names(field.type, f"{prefix}{field.name}.")
    return names


def cell_of(array: pa.Array, at: int) -> Any:
    """Return one cell, as `Unreadable` if Python can't represent it."""
    cell = _writable(array.slice(at, 1))
    try:
        return _listed(cell)[0]
    except KeyError:  # a map has a key twice, which a JSON object can't have: keep the pairs
        return cell.to_pylist()[0]
    except (ValueError, OverflowError) as error:
        return Unreadable(error)


def cells_of(array: pa.Array) -> list[Any]:
    """Return all cells of a column, those that Python can't represent as `Unreadable`."""
    try:
        cells = _listed(_writable(array))
    except (KeyError, ValueError, OverflowError):  # at least one cell is special: convert them one by one
        cells = [cell_of(array, at) for at in range(len(array))]
    return cells


def _listed(array: pa.Array) -> list[Any]:
    """Return the cells, maps as dicts. Raises KeyError if a map has a key twice."""
    maps = "strict" if pa.types.is_nested(array.type) else None  # takes much longer, even where no map is
    cells: list[Any] = array.to_pylist(maps_as_pydicts=maps)
    return cells


def _writable(array: pa.Array) -> pa.Array:
    """Convert what Python or JSON can't represent as it is: times and durations in nanoseconds, dictionaries."""
    if pa.types.is_dictionary(array.type):
        array = decoded(array)
    kind = array.type
    if pa.types.is_timestamp(kind):
        zone = "UTC" if kind.tz else None  # the same instants; other zones would need a time zone database
        return array.cast(pa.timestamp(kind.unit, zone)).cast(pa.string())
    if pa.types.is_duration(kind) and kind.unit == "ns":
        try:
            return array.cast(pa.duration("us"))
        except pa.ArrowInvalid:
            counts = array.cast(pa.int64()).to_pylist()
            return pa.array([None if count is None else _duration_text(count) for count in counts], pa.string())
    if kind == pa.time64("ns"):
        try:
            return array.cast(pa.time64("us"))
        except pa.ArrowInvalid:  # those without nanoseconds are written as in any other chunk
            return pc.replace_substring_regex(array.cast(pa.string()), r"(\.000000)?000$", "")
    if not pa.types.is_nested(kind):
        return array
    for coarse in (_in_microseconds, lambda inner: pa.string()):
        wanted = _coarser(kind, coarse)
        if wanted == kind:
            break
        try:
            return array.cast(wanted)
        except pa.ArrowException:  # it would lose nanoseconds
            continue
    return array


def _in_microseconds(kind: pa.DataType) -> pa.DataType:
    return pa.timestamp("us", kind.tz) if pa.types.is_timestamp(kind) else pa.time64("us")


def _coarser(kind: pa.DataType, coarse: Callable[[pa.DataType], pa.DataType]) -> pa.DataType:
    """Return a type in which nested times of nanoseconds are replaced, and durations count microseconds."""
    if (pa.types.is_timestamp(kind) or pa.types.is_time64(kind)) and kind.unit == "ns":
        return coarse(kind)
    if pa.types.is_duration(kind) and kind.unit == "ns":
        return pa.duration("us")
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_coarser(field.type, coarse)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(_coarser(kind.key_type, coarse), _coarser(kind.item_type, coarse))
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(_coarser(kind.value_type, coarse), kind.list_size)
    if pa.types.is_large_list(kind):
        return pa.large_list(_coarser(kind.value_type, coarse))
    if pa.types.is_list(kind):
        return pa.list_(_coarser(kind.value_type, coarse))
    return kind


def _duration_text(nanos: int) -> str:
    """Return a duration in ISO 8601, as `msgspec` writes those of microseconds."""
    seconds, rest = divmod(abs(nanos), 1_000_000_000)
    days, seconds = divmod(seconds, 86_400)
    fraction = f".{rest:09}".rstrip("0") if rest else ""
    clock = f"T{seconds}{fraction}S" if seconds or rest else ""
    return f"{'-' if nanos < 0 else ''}P{f'{days}D' if days or not clock else ''}{clock}"


# ---------------------------------------------------------------- periods of pandas


def period_unit(column: pa.Field, file: str) -> str | None:
    """Return the NumPy unit of a column of periods, None for other columns.

    Files store a period (a day, a month) as the number of periods since 1970; only the column's metadata says so, and
    gives the period's length. Raises InvalidRequest for an unsupported length.
    """
    if isinstance(column.type, pa.ExtensionType) and column.type.extension_name == _PERIOD_TYPE:  # if pandas is loaded
        details = column.type.__arrow_ext_serialize__()
    elif (column.metadata or {}).get(b"ARROW:extension:name") == _PERIOD_TYPE.encode():
        details = column.metadata.get(b"ARROW:extension:metadata", b"{}")
    else:
        return None
    length = json.loads(details).get("freq")
    if length not in _PERIOD_UNITS:
        raise InvalidRequest(
            f"{file}: column {column.name!r} has periods of pandas with freq={length!r}: convert them there by "
            ".dt.to_timestamp()"
        )
    return _PERIOD_UNITS[length]


def period_starts(array: pa.Array, unit: str) -> pa.Array:
    """Return when periods begin: dates, or timestamps for those shorter than a day."""
    if isinstance(array, pa.ExtensionArray):
        array = array.storage
    missing = array.is_null().to_numpy(zero_copy_only=False)
    times = array.fill_null(0).to_numpy(zero_copy_only=False).astype(f"M8[{unit}]")
    exact = {"D": "D", "M": "D", "Y": "D", "h": "s", "m": "s"}.get(unit, unit)
    return pa.array(times.astype(f"M8[{exact}]"), mask=missing)
