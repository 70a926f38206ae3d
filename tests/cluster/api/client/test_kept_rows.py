"""`write` loses no row without a word: repeats of an owner and time, times without a zone, and bad rows."""

from __future__ import annotations

from datetime import UTC, date, datetime
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pytest
from fakes import client_model
from support.temporary_space import little_temporary_space
from timetier import InvalidRequest, Put, Rejected, Unavailable
from timetier.cluster.api.client import bulk_writes, owner_sort, repeated_rows

DAY_US = 1_705_276_800_000_000
PAYMENTS = pd.DataFrame({"owner": "ann", "timestamp": "2024-01-15", "value": ["12.00", "3.50", "80.00", "7.20"]})


@pytest.fixture
def table(monkeypatch):
    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 5)
    monkeypatch.setattr(repeated_rows, "MEMORY_KEYS", 8)
    monkeypatch.setattr(owner_sort, "SAMPLE_ROWS", 4)
    monkeypatch.setattr(owner_sort, "MEMORY_BYTES", 4_000)
    store, _ = client_model.open_store()
    with store:
        yield store.table("moments")


def stored(table, owner="ann"):
    return {(item.timestamp, item.id): item.value for item in table.iterate(owner)}


def many(count=60):
    return [("ann", DAY_US + at, b"%d" % at) for at in range(count)]


def on_loop(table, data, **options):
    return table.store.run(table.asynchronous.write(data, **options))


def test_all_get_the_same_ids_in_any_block_and_retry(table):
    with pytest.raises(InvalidRequest, match=r"^row 1: .*'ann'.*repeats='all'.*repeats='last'.* first 0 rows"):
        table.write(PAYMENTS)
    assert stored(table) == {}
    assert table.write(PAYMENTS, repeats="all") == 4
    items = stored(table)
    assert items[DAY_US, b"a6f7214f6066df49748d5c3f"] == b"12.00"
    for block in (PAYMENTS[2:], PAYMENTS[::-1], pa.table(PAYMENTS)[1:2], [("ann", date(2024, 1, 15), b"7.20")]):
        table.write(block, repeats="all")
        on_loop(table, block, repeats="all")
    assert stored(table) == items and len(items) == 4


def test_the_id_does_not_depend_on_the_order_of_a_dict(table):
    typed = table.store.table("moments", values="json")
    typed.write([("ann", 1, {"a": 1, "b": 2}), ("ann", 1, {"b": 2, "a": 1}), ("ann", 1, {"a": 2})], repeats="all")
    assert len(stored(table)) == 2


def test_rows_with_ids_and_equal_rows_need_no_argument(table):
    assert table.write([("ann", 1, b"x"), ("ann", 1, b"x"), Put("ann", 2, b"x", b""), Put("ann", 2, b"y", b"")]) == 4
    assert table.write(PAYMENTS.assign(id=""), repeats="all") == 4
    assert stored(table) == {(1, b""): b"x", (2, b""): b"y", (DAY_US, b""): b"7.20"}
    wrong: list[dict[str, Any]] = [{"repeats": "keep"}, {"rejects": []}, {"rejects": table.asynchronous.write}]
    for options in wrong:
        with pytest.raises(InvalidRequest, match=r"^re(peats|jects)="):
            table.write([], **options)


@pytest.mark.parametrize("write", [lambda table, *data, **options: table.write(*data, **options), on_loop])
@pytest.mark.parametrize("options", [{}, {"sort": False}, {"idempotency_key": "k"}, {"rejects": print}], ids=str)
def test_data_with_an_end_are_checked_before_anything_is_written(table, write, options):
    rows = [*many(), ("ann", DAY_US, b"other")]
    frame = pa.Table.from_pylist([dict(zip(Put._fields, row, strict=False)) for row in rows])
    for data in (rows, frame, ds.dataset(frame)):
        with pytest.raises(InvalidRequest, match=rf"timestamp \({DAY_US}\).* first 0 rows"):
            write(table, data, **options)
    assert stored(table) == {}


@pytest.mark.parametrize("shares", [2, 127])
def test_a_difference_is_found_at_any_distance(monkeypatch, shares):
    monkeypatch.setattr(repeated_rows, "MEMORY_KEYS", 4)
    monkeypatch.setattr(repeated_rows, "_SHARES", shares)
    for odd in (None, -30, -1, 0, 11):
        check = repeated_rows.RepeatCheck(has_end=True)
        assert not any(check.differs(b"%d" % (at % 3), at, at) for at in [*range(-30, 30)] * 2)
        assert odd is None or not check.differs(b"%d" % (odd % 3), odd, 99)
        assert check.first_difference() == odd
        check.close()


def test_held_rows_come_back_in_their_order_or_nothing_is_written(table, tmp_path):
    rows = [Put("ann", datetime.fromtimestamp(at % 50, UTC), b"%d" % at * 100, "i") for at in range(400)]
    with little_temporary_space(tmp_path):
        with pytest.raises(Unavailable, match=r"can't keep rows until all are checked.*TMPDIR"):
            table.write(rows, sort=False)
        assert stored(table) == {}
        assert table.write([row._replace(owner="bob", timestamp=1) for row in rows[:60]], sort=False) == 60
    assert table.write(rows[:100], sort=False) == 100
    assert stored(table) == {(at % 50 * 10**6, b"i"): b"%d" % at * 100 for at in range(100)}


def test_a_stream_is_checked_as_far_as_its_memory_reaches_and_can_go_on(table):
    for distance in range(1, 10):
        rows = [*many(20), ("ann", DAY_US + 20 - min(distance, 8), b"other")]
        with pytest.raises(InvalidRequest, match=r"^row 20: .*first 20 rows were written: go on from there"):
            table.write(iter(rows))
    table.write(rows[20:], repeats="all")
    assert sorted(stored(table).values()) == sorted(row[2] for row in rows)
    assert table.write(iter([*many(), ("ann", DAY_US, b"too far")])) == 61


def test_a_time_of_day_without_a_zone_is_refused_with_the_call_that_repairs_it(table):
    times = pd.Series([*pd.date_range("2023-11-01", periods=60), pd.Timestamp("2024-01-15 09:00")])
    frame = pd.DataFrame({"owner": "ann", "timestamp": times, "id": "i", "value": "tea"})
    arrow, polars = pa.table(frame), pl.from_pandas(frame)
    for data, remedy in [
        (frame, "tz_localize"),
        (frame.set_index("timestamp"), "tz_localize"),
        (frame.assign(timestamp=times.dt.to_period("h")), "periods"),
        (frame.assign(timestamp=times.astype(str).str.removesuffix(" 00:00:00")), "09:00:00Z"),
        ([Put("ann", at.date() if not at.hour else at.to_pydatetime(), b"", "i") for at in times], "astimezone"),
        (polars, "replace_time_zone"),
        (arrow, "assume_timezone"),
        (ds.dataset(arrow.to_batches(7)), "assume_timezone"),
    ]:
        with pytest.raises(InvalidRequest, match=rf"^row 60: .*no time zone.*{remedy}.* first 0 rows"):
            table.write(data)
    assert stored(table) == {}
    table.write(frame.assign(timestamp=times.dt.tz_localize("Asia/Tokyo")))
    table.write(polars.with_columns(pl.col("timestamp").dt.replace_time_zone("Asia/Tokyo")))
    table.write(arrow.set_column(1, "timestamp", pc.assume_timezone(arrow["timestamp"], "Asia/Tokyo")))
    assert (len(stored(table)), max(stored(table))) == (61, (DAY_US, b"i"))
    assert table.write([frame[:60], ("ann", np.datetime64("2024-01-15T09:00"), b"")]) == 61


@pytest.mark.parametrize("write", [lambda table, *data, **options: table.write(*data, **options), on_loop])
def test_bad_rows_are_set_aside_and_the_others_written(table, write):
    values = pa.array([b"a", b"\xff", b"c", b"d", b"e"]).view(pa.string())
    frame = pa.table({"owner": ["ann", "ann", None, "ann", "ann"], "timestamp": [1, 2, 3, 1_700_000_000, 5]})
    odd: list[Any] = [None, {"owner": "ann"}, ("ann", datetime(2024, 1, 1, 9), b""), ("ann", 6, b"f")]
    errors: list[Rejected] = []
    assert write(table, [frame.append_column("value", values), *odd], rejects=errors.append) == 3
    assert stored(table) == {(1, b""): b"a", (5, b""): b"e", (6, b""): b"f"}
    assert [(error.row, error.record) for error in errors] == [
        (1, {"owner": "ann", "timestamp": 2, "value": None}),
        (2, {"owner": None, "timestamp": 3, "value": "c"}),
        (3, {"owner": "ann", "timestamp": 1_700_000_000, "value": "d"}),
        *zip((5, 6, 7), odd, strict=False),
    ]
    assert str(errors[1]).startswith("row 2: owner is null")
    with pytest.raises(InvalidRequest, match=r"^row 1: the columns are.* first 1 rows were written or set aside"):
        write(table, [None, frame], rejects=errors.append)


def test_a_copy_with_ids_as_bytes_takes_any_stored_timestamp(table):
    columns = {"owner": ["ann"], "timestamp": [1_700_000_000], "value": [b"x"]}
    with pytest.raises(InvalidRequest, match="If it is in seconds"):
        table.write(pa.table(columns | {"id": [7]}))
    assert table.write(pa.table(columns | {"id": [b""]})) == 1
