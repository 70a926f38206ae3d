"""Folds the items of one step after another into the periods of a result (*pure*)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from decimal import Context, Decimal
from itertools import pairwise, repeat
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ....errors import TooLarge
from ....model.keys import MIN_TIMESTAMP
from ....model.messages import SpanColumns
from ....model.timelines.packed_items import Item
from ..typed.encodings import bad_value
from .json_numbers import columns_of, number_in, object_in
from .query import AggregateQuery, calendar_period, zone_named
from .results import EXACT_IN_FLOAT, FieldSummary, Period

Integers = npt.NDArray[np.int64]

_FEW_ROWS = 128  # where Arrow gives up, rows are halved until Python looks at no more than these
_NOTHING = FieldSummary(0, None, None, None, None)
_BAD = _NOTHING._replace(bad=1)
_EXACT = Context(prec=100)


class Piece(NamedTuple):
    """Consecutive items of the owner number `owner`, oldest first: `items`, or else `columns`."""

    owner: int
    items: Sequence[Item] = ()
    columns: Sequence[SpanColumns] = ()


class _Rows(NamedTuple):
    """Items in columns, oldest first for each owner. `ids` and `values`: None without fields."""

    owners: Integers
    timestamps: Integers
    ids: Any
    values: Any

    def part(self, first: int, end: int) -> _Rows:
        return _Rows(*[column[first:end] for column in self])


class Summaries:
    """The periods found so far. The items of each owner must be added from the newest piece to the oldest."""

    def __init__(self, query: AggregateQuery) -> None:
        """Raises InvalidRequest for an unknown zone."""
        self._query = query
        self._zone = zone_named(query.zone)
        self._names = list(query.owners.values())
        self._found: dict[tuple[int, int | None], tuple[int, Sequence[FieldSummary]]] = {}  # by owner and start

    def __len__(self) -> int:
        return len(self._found)

    def add(self, pieces: list[Piece]) -> None:
        """Add at most one piece for each owner. Raises BadValue or TooLarge."""
        rows = _rows_of(pieces, with_values=bool(self._query.fields))
        if len(rows.owners):
            self._add_rows(rows)
            self._query.require_room(len(self._found))

    def periods(self) -> list[Period]:
        fields, names, new = self._query.fields, self._names, tuple.__new__
        return [
            new(Period, (names[owner], start, count, dict(zip(fields, summaries, strict=True))))
            for (owner, start), (count, summaries) in sorted(self._found.items())
        ]

    def _add_rows(self, rows: _Rows) -> None:
        fields, total = self._query.fields, len(rows.owners)
        columns = columns_of(rows.values, fields) if fields else []
        if columns is None and total > _FEW_ROWS:
            self._add_rows(rows.part(total // 2, total))
            self._add_rows(rows.part(0, total // 2))
            return
        firsts, starts = self._periods_of(rows)
        counts = np.diff(firsts, append=total)
        if columns is None:
            each = [self._one_by_one(rows.part(*part)) for part in pairwise([*firsts.tolist(), total])]
        elif columns:
            numbers = np.repeat(np.arange(len(counts)), counts)
            each = list(zip(*[_summaries_of(column, numbers, len(counts)) for column in columns], strict=True))
        else:
            each = [()] * len(counts)
        keys = zip(rows.owners[firsts].tolist(), starts, strict=True)
        older = dict(zip(keys, zip(counts.tolist(), each, strict=True), strict=True))
        for key in older.keys() & self._found.keys():
            (count, summaries), (newer_count, newer) = older[key], self._found[key]
            older[key] = count + newer_count, tuple(map(_joined, summaries, newer))
        self._found |= older

    def _periods_of(self, rows: _Rows) -> tuple[Integers, Sequence[int | None]]:
        """Return the first row of each period, and its start."""
        every = self._query.every
        starts: dict[int, int] = {}
        if isinstance(every, str):
            numbers, starts = self._calendar_numbers(rows.timestamps, every)
        else:
            numbers = rows.owners if every is None else rows.timestamps // every
        is_first = (numbers[1:] != numbers[:-1]) | (rows.owners[1:] != rows.owners[:-1])
        firsts = np.flatnonzero(np.concatenate(([True], is_first)))
        if every is None:
            return firsts, [None] * len(firsts)
        found = [starts[one] if isinstance(every, str) else one * every for one in numbers[firsts].tolist()]
        return firsts, found if min(found) >= MIN_TIMESTAMP else [max(start, MIN_TIMESTAMP) for start in found]

    def _calendar_numbers(self, timestamps: Integers, every: str) -> tuple[Integers, dict[int, int]]:
        """Number the days or months that have items. Return the number of each row, and the start of each number."""
        per_second, ordered = self._query.unit.per_second, np.sort(timestamps)
        starts, at = list[int](), 0
        while at < len(ordered):
            start, end = calendar_period(int(ordered[at]) // per_second, every, self._zone)
            starts.append(max(start * per_second, MIN_TIMESTAMP))
            at = int(ordered.searchsorted(min(end * per_second - 1, int(ordered[-1])), "right"))
        return np.array(starts).searchsorted(timestamps, "right"), dict(enumerate(starts, 1))

    def _one_by_one(self, rows: _Rows) -> tuple[FieldSummary, ...]:
        """Summarize the rows of one period, among which there may be bad ones."""
        fields = self._query.fields
        summaries = [_NOTHING] * len(fields)
        for row, value in enumerate(rows.values.to_pylist()):
            found = None
            for at, field in enumerate(fields):
                try:
                    number = number_in(found := object_in(value) if found is None else found, field)
                    one = _NOTHING if number is None else FieldSummary(1, number, number, number, number)
                except ValueError as problem:
                    if not self._query.counts_bad:
                        item = Item(int(rows.timestamps[row]), value, rows.ids[row].as_py(), 0, 0)
                        owner = self._names[rows.owners[row]]
                        raise bad_value(self._query.unit.table, owner, item, str(problem)) from None
                    one = _BAD
                summaries[at] = _joined(summaries[at], one)
        return tuple(summaries)


def _summaries_of(column: pa.Array, periods: Integers, count: int) -> list[FieldSummary]:
    """Summarize a column for each of `count` periods. `periods`: the number of each row's, ascending."""
    if column.null_count == len(column):
        return [_NOTHING] * count
    table = pa.table({"period": periods, "x": column})
    table = table.drop_null() if column.null_count else table
    wanted = [("x", how) for how in ("count", "min", "max", "sum")]
    groups = table.group_by("period", use_threads=False).aggregate(wanted).sort_by("period")
    last = table["x"].take(np.cumsum(groups["x_count"].to_numpy()) - 1)
    figures = [*[groups[f"x_{how}"] for _, how in wanted], last]
    found = map(tuple.__new__, repeat(FieldSummary), zip(*map(_listed, figures), repeat(0)))
    return list(map(dict(zip(_listed(groups["period"]), found, strict=True)).get, range(count), repeat(_NOTHING)))


def _listed(column: pa.ChunkedArray) -> list[Any]:
    """Return Python's numbers. Decimals of 128 bits stand for integers whose sums would not fit in 64."""
    numbers: list[Any] = column.to_numpy().tolist()
    return list(map(int, numbers)) if pa.types.is_decimal128(column.type) else numbers


def _joined(older: Any, newer: Any) -> FieldSummary:
    """Return the summary of two consecutive parts of a period."""
    bad = older.bad + newer.bad
    if not (older.count and newer.count):
        return FieldSummary(*(older if older.count else newer)[:-1], bad)  # type: ignore[call-arg]
    least, greatest, total = min(older.min, newer.min), max(older.max, newer.max), _plus(older.sum, newer.sum)
    return FieldSummary(older.count + newer.count, least, greatest, total, newer.last, bad)


def _plus(one: Any, other: Any) -> Any:
    """Add exactly, unless there is a fraction in binary. A whole float may be a sum of integers: see `columns_of`."""
    floats = [number for number in (one, other) if type(number) is float]
    if not all(number.is_integer() and abs(number) < EXACT_IN_FLOAT for number in floats):
        if math.isinf(rounded := float(one) + float(other)):
            raise TooLarge("a sum is beyond the range of a float: pass a shorter `every`")
        return rounded
    one, other = [int(number) if type(number) is float else number for number in (one, other)]
    if Decimal in (type(one), type(other)):
        return _EXACT.add(one, other)
    return float(one + other) if floats and abs(one + other) < EXACT_IN_FLOAT else one + other


def _rows_of(pieces: list[Piece], *, with_values: bool) -> _Rows:
    """Join pieces. Short ones come as items, as all do from the nodes of release 0.9."""
    runs = [(piece.owner, run) for piece in pieces for run in piece.columns]
    items = [item for piece in pieces for item in piece.items]
    sizes = [len(run.timestamps) // 8 for _, run in runs]
    owners = [owner for owner, _ in runs] + [piece.owner for piece in pieces]
    timestamps = np.frombuffer(b"".join([run.timestamps for _, run in runs]), np.int64)
    rows = _Rows(
        np.repeat(np.array(owners, np.int64), sizes + [len(piece.items) for piece in pieces]),
        np.concatenate((timestamps, np.array([item.timestamp for item in items], np.int64))),
        None,
        None,
    )
    if not with_values:
        return rows
    ids = [_binary(size, run.id_offsets, run.ids) for size, (_, run) in zip(sizes, runs, strict=True)]
    values = [_binary(size, run.value_offsets, run.values) for size, (_, run) in zip(sizes, runs, strict=True)]
    ids.append(pa.array([item.id for item in items], pa.binary()))
    values.append(pa.array([item.value for item in items], pa.binary()))
    return rows._replace(ids=pa.chunked_array(ids), values=pa.concat_arrays(values))


def _binary(size: int, offsets: bytes, data: bytes) -> pa.Array:
    """Return a column of `SpanColumns`."""
    ends = np.frombuffer(offsets or bytes(4 * (size + 1)), np.int32)
    column = pa.Array.from_buffers(pa.binary(), size, [None, pa.py_buffer(ends - ends[0]), pa.py_buffer(data)])
    column.validate(full=True)
    return column
