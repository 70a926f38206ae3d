"""`write` makes no single item of rows whose times differ by less than the table's unit."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from fakes import client_model
from timetier import InvalidRequest, Put
from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.client import rounded_times
from timetier.cluster.api.client.row_sources import RowReader

NS = 1_700_000_000_000_000_000
FORMS = {
    "arrow": lambda columns: pa.table(zoned(columns)),
    "pandas": lambda columns: pd.DataFrame(zoned(columns)),
    "polars": lambda columns: pl.DataFrame(pa.table(zoned(columns))),
    "tuples": lambda columns: list(map(Put, *columns.values())),
    "text": lambda columns: [Put(owner, f"{at}Z", *rest) for owner, at, *rest in zip(*columns.values(), strict=True)],
}


def zoned(columns):
    return columns | {"timestamp": pd.Series(columns["timestamp"]).dt.tz_localize("UTC")}


def columns_of(*offsets_ns):
    times = np.array([NS + offset for offset in offsets_ns], "datetime64[ns]")
    return {"owner": ["a"] * len(times), "timestamp": times, "value": [b"%d" % n for n in range(len(times))]}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_different_times_are_refused_and_equal_ones_replace(form):
    store, _ = client_model.open_store()
    with store:
        table, one_id = store.table("moments"), {"id": ["i"] * 3}
        with pytest.raises(InvalidRequest, match=r"row 2: .*has another time.*different ids"):
            table.write(form(columns_of(0, 1_250, 250) | one_id))
        assert table.write(form(columns_of(250, 1_250, 250) | one_id)) == 3
        assert [item.value for item in table.iterate("a")] == [b"1", b"2"]
        assert table.write(form(columns_of(5_000, 5_001) | {"id": ["x", "y"]})) == 2


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_without_ids_the_times_tell_equal_values_apart(form):
    store, _ = client_model.open_store()
    with store:
        table, rows = store.table("moments"), form(columns_of(500, 0, 250) | {"value": [b"click"] * 3})
        with pytest.raises(InvalidRequest, match=r"row 1: .*repeats='all'"):
            table.write(rows)
        assert table.write(rows, repeats="all") == len(list(table.iterate("a"))) == 3


@pytest.mark.parametrize("keeps_dates", [False, True])
def test_datetimes_are_finer_than_seconds(keeps_dates):
    reader, unit = RowReader(None, keeps_dates=keeps_dates), TableUnit("t", 1)
    assert len(list(reader.rows_of([("a", datetime(2024, 1, 1, microsecond=1, tzinfo=UTC), b"", 7)], unit))) == 1
    with pytest.raises(InvalidRequest, match="has another time"):
        list(reader.rows_of([("a", datetime(2024, 1, 1, microsecond=2, tzinfo=UTC), b"", 7)], unit))


@pytest.mark.parametrize("uncut_rows", [0, 500])
def test_keys_are_remembered_beyond_the_memory(monkeypatch, uncut_rows):
    monkeypatch.setattr(rounded_times, "MEMORY_KEYS", 20)
    chance, times = random.Random(1), rounded_times.RoundedTimes()
    known: dict[tuple[bytes, int, bytes], int] = {}
    for row in range(3_000):
        key = chance.choice([b"a", b"b"]), chance.randrange(-300, 300), b""
        is_new = key not in known
        cut_ns = known.setdefault(key, chance.randrange(3) * (row >= uncut_rows))
        assert not times.collides(*key, cut_ns)
        if is_new and row > 1_500:
            assert times.collides(*key, cut_ns + 1)
    assert all(times.collides(*key, cut_ns + 1) for key, cut_ns in known.items())
    times.close()
