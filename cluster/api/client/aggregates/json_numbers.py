"""The numbers in the fields of JSON values (*pure*).

`number_in` is the rule for one value. `columns_of` reads many by Arrow, and gives up wherever its result could differ.
"""

from __future__ import annotations

import json
import math
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from .results import EXACT_IN_FLOAT, Number

# Digits of an exact number before and after its point. Arrow's widest decimal has 76, and so room for their sums.
_WHOLE_DIGITS, _FRACTION_DIGITS = 38, 24
_DECIMAL = re.compile(r"[+-]?[0-9]{1,99}(\.[0-9]{1,99})?([eE][+-]?[0-9]{1,3})?").fullmatch
_PLAIN_DECIMAL = rf"^-?[0-9]{{1,{_WHOLE_DIGITS}}}(\.[0-9]{{1,{_FRACTION_DIGITS}}})?$"
# What Arrow takes and Python doesn't, and what may end its input early or become a row of its own.
_DOUBTFUL = r"Inf\s*[,\]}]|-NaN|\x00|\}\s*null"
_HINTS = b"I", b"N", b"\x00", b"null"  # of these, and much quicker to look for
_KINDS = {bool: "a boolean", list: "an array", dict: "an object", str: "text that is no decimal number"}


def object_in(value: bytes) -> dict[str, Any]:
    """Decode a value. Raises ValueError, whose message continues "the value ...".

    NaN and Infinity, which Python's own encoder writes, spoil only their field. Of a repeated key the last counts.
    """
    try:
        found = json.loads(value.decode())
    except (ValueError, RecursionError):
        raise ValueError("is not JSON") from None
    if not isinstance(found, dict):
        raise ValueError("is not a JSON object")
    return found


def number_in(found: dict[str, Any], field: str) -> Number | None:
    """Return the number in a field, None if it is missing or null. Raises ValueError, as `object_in` does."""
    number = found.get(field)
    if isinstance(number, str) and _DECIMAL(number):
        number = Decimal(number)
    if number is None or (isinstance(number, float) and math.isfinite(number)):
        return number
    if type(number) not in (int, Decimal):
        raise ValueError(f"has {_KINDS.get(type(number), 'no finite number')} in the field {field!r}")
    _, digits, exponent = Decimal(number).as_tuple()
    if len(digits) + int(exponent) > _WHOLE_DIGITS or int(exponent) < -_FRACTION_DIGITS:
        raise ValueError(
            f"has more than {_WHOLE_DIGITS} digits before the point, or {_FRACTION_DIGITS} after it, in the field "
            f"{field!r}"
        )
    return number  # type: ignore[no-any-return]


def columns_of(values: pa.Array, fields: list[str]) -> list[pa.Array] | None:
    """Return for each field a column of integers, floats or decimals, with a row for each value.

    None if a value may be bad, a field has both text and numbers, or a sum of floats could round one of integers.
    """
    try:
        lines = _lines_of(values)
        first = object_in(values[0].as_py())
    except ValueError:  # also Arrow's
        return None
    kinds = [{float: "float64", str: "string"}.get(type(first.get(field)), "int64") for field in fields]
    widened = ["float64" if kind == "int64" else kind for kind in kinds]
    table = _read(lines, fields, kinds)
    if table is None and widened != kinds:
        table = _read(lines, fields, widened)
    if table is None or len(table) != len(values):
        return None
    columns = [column.combine_chunks() for column in table.columns]
    for at, (field, kind) in enumerate(zip(fields, kinds, strict=True)):
        # Another field may be the one with the floats.
        if kind == "int64" != columns[at].type and len(fields) > 1 and (alone := _read(lines, [field], [kind])):
            columns[at] = alone.column(0).combine_chunks()
    exact = [_checked(column) for column in columns]
    return None if any(column is None for column in exact) else exact


def _lines_of(values: pa.Array) -> pa.Buffer:
    """Join values so that each is at least one row for Arrow, or an error. Raises ValueError.

    Arrow would skip an empty value, and join halves of an object; with two objects in another value it would still
    find the right number of rows. But `}`, a line break and `{` can follow each other only between two rows.
    """
    texts = pc.ascii_trim(values.cast(pa.string()), " \t\r\n")
    if not pc.all(pc.and_(pc.starts_with(texts, "{"), pc.ends_with(texts, "}"))).as_py():
        raise ValueError("not all values are objects")
    ended = pa.concat_arrays([texts, pa.array([""])])
    (joined,) = whole = pc.binary_join(pa.ListArray.from_arrays([0, len(ended)], ended), "\n")
    lines = joined.as_buffer()
    has_hint = any(map(lines.to_pybytes().__contains__, _HINTS))
    if has_hint and pc.match_substring_regex(whole.view(pa.binary()), _DOUBTFUL)[0].as_py():
        raise ValueError("some values may not be JSON")
    return lines


def _read(lines: pa.Buffer, fields: list[str], kinds: list[str]) -> pa.Table | None:
    schema = pa.schema(zip(fields, kinds, strict=True))
    # As one block that ends with a line break: Arrow cuts at the last one, also within a value.
    reading = pyarrow.json.ReadOptions(use_threads=False, block_size=lines.size + 1)
    parsing = pyarrow.json.ParseOptions(schema, unexpected_field_behavior="ignore")
    with suppress(pa.ArrowInvalid):
        return pyarrow.json.read_json(pa.BufferReader(lines), reading, parsing)
    return None


def _checked(column: pa.Array) -> pa.Array | None:
    """Return a column in a type whose sums neither wrap nor round integers."""
    if column.null_count == len(column):
        return column
    if column.type == pa.string():
        if not pc.all(pc.match_substring_regex(column, _PLAIN_DECIMAL)).as_py():
            return None
        points = pc.find_substring(column, ".")
        scale = pc.max(pc.filter(pc.subtract(pc.binary_length(column), points), pc.greater(points, 0))).as_py()
        return column.cast(pa.decimal256(76, (scale or 1) - 1))
    numbers = column.drop_null().to_numpy()
    bound = max(-numbers.min().item(), numbers.max().item()) * len(numbers)
    if column.type == pa.float64():
        return column if bound < EXACT_IN_FLOAT else None  # also not if it is NaN
    return column if bound < 1 << 63 else column.cast(pa.decimal128(38, 0))
