"""What `aggregate` returns, and how that becomes JSON or a frame."""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple

from ....base.support.public_names import public
from ....model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, Identifier, owner_bytes

if TYPE_CHECKING:
    import pyarrow as pa

Number = int | float | Decimal

EXACT_IN_FLOAT = 1 << 53  # a float holds every integer below this
_ARROW_UNITS = {1: "s", 1_000: "ms", 1_000_000: "us", 1_000_000_000: "ns"}


@public
class FieldSummary(NamedTuple):
    """One field in one period: the `count` of its numbers, their `min`, `max` and `sum`, and the `last` one.

    Without any number these four are None. Decimal text gives a `Decimal`. `bad`: how many values were bad, if the
    table has `bad_values="return"`.
    """

    count: int  # type: ignore[assignment]
    min: Number | None
    max: Number | None
    sum: Number | None
    last: Number | None
    bad: int = 0

    def for_json(self) -> dict[str, Any]:
        """Return it as a dict, with text for the numbers that JavaScript would round."""
        return dict(zip(self._fields, map(_json_number, self), strict=True))


def _json_number(number: Number | None) -> int | float | str | None:
    if isinstance(number, Decimal):
        return f"{number:f}"
    return str(number) if isinstance(number, int) and abs(number) >= EXACT_IN_FLOAT else number


def number_from_json(number: int | float | str | None) -> Number | None:
    """Invert `FieldSummary.for_json`."""
    if not isinstance(number, str):
        return number
    return int(number) if "." not in number and abs(int(number)) >= EXACT_IN_FLOAT else Decimal(number)


@public
class Period(NamedTuple):
    """The items of one `owner` in one period: their `count`, and a `FieldSummary` for each name in `fields`.

    `start`: the timestamp at which the period begins, even if `since` is later; None without `every`.
    """

    owner: Identifier
    start: int | None
    count: int  # type: ignore[assignment]
    fields: dict[str, FieldSummary]


@public
class Periods(list[Period]):
    """What `aggregate` returns: a list of `Period`, by owner in the order of the call, and then oldest first.

    As a frame it has the columns `owner`, `start` and `count`, and for a field `x` also `x_count`, `x_min`, `x_max`,
    `x_sum`, `x_last` and `x_bad`. `start` is a time in the call's zone, unless the table's timestamps are no times. A
    column with any float is all floats. DuckDB and others that read Arrow take it as it is.
    """

    def __init__(
        self, periods: Iterable[Period] = (), fields: Iterable[str] = (), per_second: int = 0, zone: str = "UTC"
    ) -> None:
        super().__init__(periods)
        self._fields, self._per_second, self._zone = list(fields), per_second, zone

    def to_arrow(self) -> pa.Table:
        """Return a table of pyarrow."""
        import pyarrow as pa

        unit = _ARROW_UNITS.get(self._per_second)
        columns = {
            "owner": _owners([period.owner for period in self]),
            "start": pa.array([period.start for period in self], pa.timestamp(unit, self._zone) if unit else "int64"),
            "count": pa.array([period.count for period in self], "int64"),
        }
        for field in self._fields:
            for at, name in enumerate(FieldSummary._fields):
                columns[f"{field}_{name}"] = _numbers([period.fields[field][at] for period in self])
        return pa.table(columns)

    def to_pandas(self) -> Any:
        """Return a frame of pandas. Integers with gaps stay exact, as objects."""
        return self.to_arrow().to_pandas(integer_object_nulls=True)

    def to_polars(self) -> Any:
        """Return a frame of Polars."""
        import polars

        return polars.from_arrow(self.to_arrow())

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_arrow().__arrow_c_stream__(requested_schema)


def _owners(owners: list[Any]) -> pa.Array:
    import pyarrow as pa

    if all(type(owner) is int and MIN_TIMESTAMP <= owner <= MAX_TIMESTAMP for owner in owners) and owners:
        return pa.array(owners, "int64")
    names = pa.array(map(owner_bytes, owners), "binary")
    return names if any(isinstance(owner, bytes) for owner in owners) else names.cast("string")


def _numbers(numbers: list[Any]) -> pa.Array:
    import pyarrow as pa

    known = [number for number in numbers if number is not None]
    kinds = set(map(type, known))
    if kinds <= {int} and min(known, default=0) >= MIN_TIMESTAMP and max(known, default=0) <= MAX_TIMESTAMP:
        return pa.array(numbers, "int64" if known or not numbers else "float64")
    convert = float if float in kinds else Decimal
    return pa.array([None if number is None else convert(number) for number in numbers])
