"""Every type of column and index is read as `timetier load` reads it, or refused by its name."""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from fakes.memory_table import load_path
from timetier import InvalidRequest, Put
from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.client.held_rows import WholeRefusal
from timetier.cluster.api.client.row_sources import RowReader, parts_of
from timetier.jobs.loading.rows import Columns

DAY, DAY_US = datetime(2024, 1, 1), 1_704_067_200_000_000
KEY = UUID(int=7)
ROW = {"owner": "a", "timestamp": DAY_US, "id": "i", "value": "v"}

# What a cell becomes in each column that takes it.
TEXT: dict[str, Any] = dict.fromkeys(["owner", "id", "value"], b"x")
WHOLE: dict[str, Any] = {"owner": b"7", "id": b"7"}
INTEGER = WHOLE | {"timestamp": 7}
OF_KEY = dict.fromkeys(["owner", "id"], str(KEY).encode())
TIME = {"timestamp": DAY_US}
NOWHERE: dict[str, Any] = {}

UNITS: list[Any] = ["s", "ms", "us", "ns"]
INTEGERS = [f"{kind}{bits}" for kind in ("Int", "UInt") for bits in (8, 16, 32, 64)]
ARROW: list[tuple[Any, dict[str, Any]]] = [
    *[(pa.array(["x"], kind), TEXT) for kind in (pa.string(), pa.large_string(), pa.string_view(), pa.json_())],
    *[(pa.array([b"x"], kind), TEXT) for kind in (pa.binary(), pa.large_binary(), pa.binary_view(), pa.binary(1))],
    *[(pa.array([DAY], pa.timestamp(unit, zone)), TIME) for unit in UNITS for zone in (None, "Asia/Tokyo")],
    *[(pa.array([DAY.date()], kind), TIME) for kind in (pa.date32(), pa.date64())],
    *[(pa.array([cell]), NOWHERE) for cell in (True, None, 0.5, 2.0**60, time(1), timedelta(7), [7], {"a": 7})],
    (pa.array([7]).dictionary_encode(), INTEGER),
    (pa.array([Decimal("7.00")]), WHOLE),
    (pa.array([KEY.bytes], pa.uuid()), OF_KEY),
    (pa.array(pd.period_range(DAY, periods=1, freq="M")), TIME),
    (pa.array([b"\xff"]).view(pa.string()), NOWHERE),
]
PANDAS: list[tuple[Any, dict[str, Any]]] = [
    *[(pd.Series(["x"], dtype=kind), TEXT) for kind in (object, str, "string[python]", "string[pyarrow]", "category")],
    *[(pd.Series([7], dtype=kind), INTEGER) for kind in (*INTEGERS, *map(str.lower, INTEGERS))],
    *[(pd.Series([7], dtype=kind), INTEGER) for kind in (object, "category", "Sparse[int]")],
    *[(pd.Series([7], dtype=kind), WHOLE) for kind in ("float32", "float64", "Float32", "Float64")],
    *[(pd.Series([1], dtype=kind), NOWHERE) for kind in (bool, "boolean", complex, "timedelta64[ns]")],
    *[(pd.Series([DAY], dtype=f"datetime64[{unit}]"), TIME) for unit in UNITS],
    *[(pd.Series([DAY], dtype=f"period[{length}]"), TIME) for length in ("Y", "M", "D", "h", "min", *UNITS)],
    *[(pd.Series([DAY], dtype=f"period[{length}]"), NOWHERE) for length in ("W", "Q", "2D")],
    *[
        (pd.Series([cell], dtype=object), NOWHERE)
        for cell in (DAY, pd.Period(DAY, "D"), np.timedelta64(7, "ns"), pd.NA)
    ],
    *[(pd.Series([cell], dtype=object), TIME) for cell in (DAY.replace(tzinfo=UTC), date(2024, 1, 1))],
    (pd.Series([DAY], dtype="period[D]").astype("category"), TIME),
    (pd.Series([pd.Timestamp("2024-01-01 09:00", tz="Asia/Tokyo")]).astype("category"), TIME),
    (pd.Series([pd.Interval(1, 7)]), NOWHERE),
    (pd.Series([KEY]), OF_KEY),
    *[(pd.Series(pd.arrays.ArrowExtensionArray(array)), taken) for array, taken in ARROW],
]
POLARS: list[tuple[Any, dict[str, Any]]] = [
    *[(pl.Series(["x"]).cast(kind), TEXT) for kind in (pl.String(), pl.Binary(), pl.Categorical(), pl.Enum(["x"]))],
    *[(pl.Series([7], dtype=getattr(pl, kind)), INTEGER) for kind in (*INTEGERS, "Int128", "UInt128", "Object")],
    *[(pl.Series([7]).cast(kind), WHOLE) for kind in (pl.Float16(), pl.Float32(), pl.Float64(), pl.Decimal(9, 2))],
    *[(pl.Series([DAY]).cast(pl.Datetime(unit, zone)), TIME) for unit in UNITS[1:] for zone in (None, "UTC")],
    *[(pl.Series([cell]), NOWHERE) for cell in (True, None, time(1), timedelta(7), [7], {"a": 7}, object())],
    (pl.Series([[7]], dtype=pl.Array(pl.Int128, 1)), NOWHERE),
    (pl.Series([DAY.date()]), TIME),
    (pl.Series([KEY]), OF_KEY),
    (pl.Series(["x"]).ext.to(pl.Extension("label", pl.String())), TEXT),
    (pl.Series([19_723]).ext.to(pl.Extension("pandas.period", pl.Int64(), '{"freq": "D"}')), TIME),
]


def items(data: Any) -> list[Put]:
    reader, unit = RowReader(None, repeats="last"), TableUnit("t", 1_000_000)
    try:
        return [Put(*row[:4]) for row in reader.rows_of(parts_of(data), unit)]
    except WholeRefusal as refusal:
        raise refusal.error from None


def frame_with(make: Any, name: str, column: Any) -> Any:
    return make({other: [cell] for other, cell in ROW.items()} | {name: column})


@pytest.mark.parametrize("name", ROW)
@pytest.mark.parametrize(
    ("make", "columns"),
    [(pa.table, ARROW), (pd.DataFrame, PANDAS), (pl.DataFrame, POLARS), (pl.LazyFrame, POLARS)],
    ids=["Arrow", "pandas", "Polars", "lazy"],
)
@pytest.mark.medium
def test_each_type_is_read_or_refused_by_the_name_of_its_column(make: Any, columns: list[Any], name: str) -> None:
    for column, taken in columns:
        frame = frame_with(make, name, column)
        if name in taken:
            assert items(frame) == [items([ROW])[0]._replace(**{name: taken[name]})], column
        else:
            with pytest.raises(InvalidRequest, match=rf"^{name}\b|column '{name}'"):
                items(frame)


def test_the_loader_makes_the_same_items(tmp_path: Path) -> None:
    path = tmp_path / "rows.arrow"
    for column, taken in ARROW:
        frame = pa.table({name: column if name in taken else [cell] for name, cell in ROW.items()})
        with pa.ipc.new_file(path, frame.schema) as writer:
            writer.write_table(frame)
        loaded = load_path(path, Columns("owner", "timestamp", ("id",), "value")).items
        assert loaded == {(item.owner, item.timestamp, item.id): item.value for item in items(frame)}, column


SAME_INSTANT = pd.DataFrame({"owner": "a", "timestamp": DAY, "id": [3, 1, 2], "value": [*"xyz"]})


@pytest.mark.parametrize("levels", [["id"], ["timestamp"], ["owner", "timestamp", "id"], [*ROW]], ids="-".join)
def test_the_levels_of_an_index_are_columns(levels: list[str]) -> None:
    expected = [Put(b"a", DAY_US, b"x", b"3"), Put(b"a", DAY_US, b"y", b"1"), Put(b"a", DAY_US, b"z", b"2")]
    indexed, numbered = SAME_INSTANT.set_index(levels), SAME_INSTANT.set_index(levels, append=True)
    for data in (indexed, numbered, SAME_INSTANT.set_index(levels, drop=False), pa.table(indexed), pa.table(numbered)):
        assert items(data) == expected


def test_each_kind_of_index_is_read_like_a_column() -> None:
    for column, taken in PANDAS:
        for name in taken if not isinstance(column.dtype, pd.ArrowDtype) else ():
            frame = frame_with(pd.DataFrame, name, column)
            assert items(frame.set_index(name)) == items(frame), column
    ranged = SAME_INSTANT.drop(columns="id").rename_axis("id")
    assert [item.id for item in items(ranged)] == [b"0", b"1", b"2"]
    with pytest.raises(InvalidRequest, match="the index 'id' of pandas is no column"):
        items(pa.table(ranged))


def test_another_index_is_refused_if_only_it_tells_rows_apart() -> None:
    plain = SAME_INSTANT.drop(columns="id")
    for frame, called in ((plain.rename_axis("ID"), "'ID'"), (plain.set_axis([*"pqr"]), "without a name")):
        with pytest.raises(InvalidRequest, match=f"the index {called} would replace each other"):
            items(frame)
        assert len(items(frame.assign(owner=[*"abc"]))) == 3
    assert items(plain.set_axis([9, 4, 6])) == items(plain)
