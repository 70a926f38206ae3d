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
from timetier import InvalidRequest
from timetier.cluster.client import rounded_times
from timetier.cluster.client.row_sources import RowReader
from timetier.cluster.transport.table_unit import TableUnit

NS = 1_700_000_000_000_000_000
FORMS = {
    "arrow": pa.table,
    "pandas": pd.DataFrame,
    "polars": pl.DataFrame,
    "tuples": lambda columns: list(zip(*columns.values(), strict=True)),
    "text": lambda columns: [(owner, f"{at}Z", value) for owner, at, value in zip(*columns.values(), strict=True)],
}


def columns_of(*offsets_ns):
    times = np.array([NS + offset for offset in offsets_ns], "datetime64[ns]")
    return {"owner": ["a"] * len(times), "timestamp": times, "value": [b"%d" % n for n in range(len(times))]}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_different_times_are_refused_and_equal_ones_replace(form):
    store, _ = client_model.open_store()
    with store:
        table = store.table("moments")
        with pytest.raises(InvalidRequest, match=r"row 2: .*has another time.*different ids"):
            table.write(form(columns_of(0, 1_250, 250)))
        assert table.write(form(columns_of(250, 1_250, 250))) == 3
        assert [item.value for item in table.iterate("a")] == [b"1", b"2"]
        assert table.write(pa.table({**columns_of(5_000, 5_001), "id": ["x", "y"]})) == 2


@pytest.mark.parametrize("keeps_dates", [False, True])
def test_datetimes_are_finer_than_seconds(keeps_dates):
    reader, unit = RowReader(None, keeps_dates=keeps_dates), TableUnit("t", 1)
    assert len(list(reader.items_of(("a", datetime(2024, 1, 1, microsecond=1, tzinfo=UTC), b""), unit))) == 1
    with pytest.raises(InvalidRequest, match="has another time"):
        list(reader.items_of(("a", datetime(2024, 1, 1, microsecond=2, tzinfo=UTC), b""), unit))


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
