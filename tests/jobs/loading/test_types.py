"""What the loader makes of owners, times, ids and values of every type; what fits nowhere rejects its row alone."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.csv
import pyarrow.ipc
import pyarrow.parquet
import pytest
from fakes.memory_table import load_path, load_rows, write_table
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading import item_fields
from timetier.jobs.loading.rows import Columns


@pytest.mark.parametrize(
    ("array", "expected"),
    [
        (pa.array(["a", "é"]), [b"a", "é".encode()]),
        (pa.array(["a", "b"], pa.large_string()), [b"a", b"b"]),
        (pa.array(["a", "b"], pa.string_view()), [b"a", b"b"]),
        (pa.array([b"a", b"\xff"]), [b"a", b"\xff"]),
        (pa.array([b"ab", b"cd"], pa.binary(2)), [b"ab", b"cd"]),
        (pa.array([-5, 2**63 - 1]), [b"-5", b"9223372036854775807"]),
        (pa.array([0, 2**64 - 1], pa.uint64()), [b"0", b"18446744073709551615"]),
        (pa.array(["a", "b"]).dictionary_encode(), [b"a", b"b"]),
        (pa.array([7, 8]).dictionary_encode(), [b"7", b"8"]),
    ],
    ids=lambda value: str(value.type) if isinstance(value, pa.Array) else "",
)
def test_owners_and_ids_may_be_of_many_types(tmp_path: Path, array: pa.Array, expected: list[bytes]) -> None:
    path = tmp_path / "rows.arrow"
    table = pa.table({"who": array, "at": [1, 2], "id": array})
    with pa.ipc.new_file(path, table.schema) as writer:
        writer.write_table(table)
    assert list(load_path(path).items) == [(name, at, name) for at, name in enumerate(expected, 1)]


US = 1_704_164_645_000_001  # 2024-01-02 03:04:05.000001 UTC
MOMENT = datetime(2024, 1, 2, 3, 4, 5, 1, UTC)


@pytest.mark.parametrize(
    ("array", "expected"),
    [
        (pa.array([US], pa.int64()), US),
        (pa.array([7], pa.uint8()), 7),
        (pa.array([7], pa.uint64()), 7),
        (pa.array([7.0]), 7),
        (pa.array([Decimal("7.00")]), 7),
        (pa.array([MOMENT], pa.timestamp("us", "UTC")), US),
        (pa.array([MOMENT], pa.timestamp("us", "Asia/Tokyo")), US),
        (pa.array([MOMENT.replace(tzinfo=None)], pa.timestamp("us")), US),
        (pa.array([US * 1_000 + 999], pa.timestamp("ns")), US),
        (pa.array([-1], pa.timestamp("ns")), -1),
        (pa.array([-2], pa.timestamp("s")), -2_000_000),
        (pa.array([date(1970, 1, 2)]), 86_400_000_000),
        (pa.array([date(1969, 12, 31)], pa.date64()), -86_400_000_000),
        (pa.array(["2024-01-02T03:04:05.000001Z"]), US),
        (pa.array(["2024-01-02 03:04:05.000001"]), US),
        (pa.array(["2024-01-02T12:04:05.000001999+09:00"]), US),
        (pa.array(["1970-01-02"]), 86_400_000_000),
        (pa.array([" 12 "]), 12),
        (pa.array(["-12"]), -12),
        (pa.array(["2024"]).dictionary_encode(), 2024),
    ],
    ids=lambda value: str(value.type) if isinstance(value, pa.Array) else "",
)
def test_times_of_many_types_become_the_tables_unit(tmp_path: Path, array: pa.Array, expected: int) -> None:
    loaded = load_rows(tmp_path, {"who": ["a"], "at": array, "id": ["x"]})
    assert list(loaded.items) == [(b"a", expected, b"x")]


BAD_ROWS: dict[str, tuple[list[Any], list[Any], str]] = {
    "owner null": ([None], [1], "owner is missing"),
    "owner empty": ([""], [1], "owner is missing"),
    "owner long": (["ü" * 128], [1], "owner is longer than 255 bytes: 256 bytes"),
    "time null": (["a"], [None], "time is missing"),
    "time text": (["a"], ["soon"], "time can't be read: 'soon' is not in a recognised date format"),
    "time date": (["a"], ["2023-02-29"], "time can't be read: day is out of range for month"),
    "time large": (["a"], [str(2**63)], "time can't be read: does not fit in 64 bits"),
    "time nan": (["a"], [float("nan")], "time is missing"),
    "time infinite": (["a"], [float("inf")], "time can't be read: neither a number nor a date"),
    "time broken": (["a"], [1.5], "time can't be read: 1.5 is not a whole number, and its unit is not clear"),
}


@pytest.mark.parametrize("case", BAD_ROWS)
@pytest.mark.parametrize("as_json", [False, True])
def test_a_bad_owner_or_time_rejects_its_row_alone(tmp_path: Path, case: str, as_json: bool) -> None:
    owners, times, reason = BAD_ROWS[case]
    good = "7" if isinstance(times[0], str) else 7.0 if isinstance(times[0], float) else 7
    rows = {"who": ["x", *owners, "y"], "at": [good, *times, good], "id": ["1", "2", "3"], "n": [1, 2, 3]}
    if as_json and case == "time nan":  # it is read as null
        reason = "time is missing"
    loaded = load_path(write_table(tmp_path, pa.table(rows), "rows.jsonl" if as_json else "rows.parquet"))
    assert list(loaded.items) == [(b"x", 7, b"1"), (b"y", 7, b"3")]
    ((row, text),) = loaded.reasons
    assert row == 2
    assert text.startswith(reason)
    assert sum(loaded.report.reasons.values()) == 1
    assert loaded.rejects[0]["record"]["n"] == 2


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl"])
def test_ids_that_are_too_long_or_ambiguous_are_rejected(tmp_path: Path, name: str) -> None:
    rows = {
        "who": ["a"] * 4,
        "at": [1, 2, 3, 4],
        "p": ["x" * 200, "a\x1fb", "a", None],
        "q": ["y" * 55, "c", "b\x1fc", "z"],
    }
    loaded = load_path(write_table(tmp_path, pa.table(rows), name), Columns("who", "at", ("p", "q")))
    assert loaded.reasons == [
        (1, "id is longer than 255 bytes: 256 bytes"),
        (2, "a part of the id contains the separator byte 0x1F"),
        (3, "a part of the id contains the separator byte 0x1F"),
    ]
    assert loaded.items == {(b"a", 4, b"\x1fz"): b"{}"}


def test_a_lone_id_may_hold_the_separator(tmp_path: Path) -> None:
    assert list(load_rows(tmp_path, {"who": ["a"], "at": [1], "id": ["x\x1fy"]}).items) == [(b"a", 1, b"x\x1fy")]


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl"])
def test_values_that_are_too_large_are_rejected(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(item_fields, "MAX_LARGE_VALUE_BYTES", 1 << 20)
    fits = (1 << 20) - len('{"v":""}')
    rows = {"who": ["a"] * 2, "at": [1, 2], "id": ["", ""], "v": ["x" * fits, "x" * (fits + 1)]}
    loaded = load_path(write_table(tmp_path, pa.table(rows), name))
    assert [len(value) for value in loaded.items.values()] == [1 << 20]
    assert loaded.reasons == [(2, "value is longer than 1048576 bytes: 1048577 bytes")]


def test_nan_becomes_null_and_infinities_are_rejected_also_when_nested(tmp_path: Path) -> None:
    nan, infinity = float("nan"), float("inf")
    rows = {"who": ["a"] * 4, "at": [1, 2, 3, 4], "id": [""] * 4, "f": [1.5, nan, None, -infinity]}
    flat = load_rows(tmp_path, rows)
    assert list(flat.items.values()) == [b'{"f":1.5}', b'{"f":null}', b'{"f":null}']
    assert flat.reasons == [(4, "a number is infinite: JSON has no infinity: f")]
    nested = load_rows(tmp_path, {**rows, "f": [{"g": [1.5]}, {"g": [nan]}, None, {"g": [infinity]}]})
    assert list(nested.items.values()) == [b'{"f":{"g":[1.5]}}', b'{"f":{"g":[null]}}', b'{"f":null}']
    assert nested.reasons == flat.reasons


def test_values_keep_the_types_of_the_schema_in_its_order(tmp_path: Path) -> None:
    rows = {
        "z": [1],
        "who": ["a"],
        "at": [1],
        "flag": [True],
        "id": ["i"],
        "kind": pa.array(["k"]).dictionary_encode(),
        "none": pa.nulls(1),
        "raw": [b"\xff"],
        "when": pa.array([US * 1_000 + 7], pa.timestamp("ns", "Europe/Berlin")),
        "day": [date(2024, 1, 2)],
        "list": [[1, None]],
    }
    (value,) = load_rows(tmp_path, rows).items.values()
    assert value == (
        b'{"z":1,"flag":true,"kind":"k","none":null,"raw":"/w==","when":"2024-01-02 03:04:05.000001007Z",'
        b'"day":"2024-01-02","list":[1,null]}'
    )


def test_text_that_is_not_utf8_rejects_its_row(tmp_path: Path) -> None:
    text = pa.Array.from_buffers(pa.string(), 3, pa.array([b"ok", b"\xff", b"fine"]).buffers())
    loaded = load_rows(tmp_path, {"who": ["a"] * 3, "at": [1, 2, 3], "id": [""] * 3, "v": text})
    assert list(loaded.items.values()) == [b'{"v":"ok"}', b'{"v":"fine"}']
    ((row, reason),) = loaded.reasons
    assert row == 2
    assert reason.startswith("a column can't be read: v: ")


def test_a_column_of_a_type_that_can_not_serve_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="'who' has type bool: owners and ids must be text, bytes or integers"):
        load_rows(tmp_path, {"who": [True], "at": [1], "id": ["a"]})
    with pytest.raises(InvalidRequest, match="'at' has type bool: times must be numbers, timestamps, dates or text"):
        load_rows(tmp_path, {"who": ["a"], "at": [True], "id": ["a"]})


def test_times_that_overflow_the_tables_unit_are_rejected(tmp_path: Path) -> None:
    times = pa.array([2**62, 1, -(2**62)], pa.timestamp("s"))
    rows = pa.table({"who": ["a"] * 3, "at": times, "id": ["a"] * 3})
    loaded = load_path(write_table(tmp_path, rows, "rows.arrow"), per_second=10**9)
    assert list(loaded.items) == [(b"a", 10**9, b"a")]
    assert [row for row, _ in loaded.reasons] == [1, 3]
    assert all(reason.startswith("time can't be read") for _, reason in loaded.reasons)


# ---------------------------------------------------------------- types as pandas, Polars, DuckDB and Spark write them


def test_categoricals_of_string_views_load_as_text(tmp_path: Path) -> None:
    views = pa.array(["x", "y"], pa.string_view())
    kinds = pa.DictionaryArray.from_arrays(pa.array([1, 0], pa.uint32()), views)
    path = write_table(tmp_path, pa.table({"who": kinds, "at": [1, 2], "id": kinds, "v": kinds}), "rows.arrow")
    assert load_path(path).items == {(b"y", 1, b"y"): b'{"v":"y"}', (b"x", 2, b"x"): b'{"v":"x"}'}


@pytest.mark.parametrize("name", ["rows.parquet", "rows.arrow"])
def test_uuids_load_as_their_text(tmp_path: Path, name: str) -> None:
    uuids = pa.array([bytes(15) + b"\1", None], pa.uuid())
    path = write_table(tmp_path, pa.table({"who": ["a", "b"], "at": [1, 2], "id": uuids, "v": uuids}), name)
    text = b"00000000-0000-0000-0000-000000000001"
    assert load_path(path).items == {(b"a", 1, text): b'{"v":"%s"}' % text, (b"b", 2, b""): b'{"v":null}'}


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl"])
def test_whole_numbers_that_were_stored_as_floats_keep_their_digits(tmp_path: Path, name: str) -> None:
    rows = {"who": [101.0, 102.0, 1.5, 2.0**60], "at": [1, 2, 3, 4], "id": [None, 17.0, 1.0, 1.0]}
    loaded = load_path(write_table(tmp_path, pa.table(rows), name))
    assert list(loaded.items) == [(b"101", 1, b""), (b"102", 2, b"17")]
    assert loaded.reasons == [
        (3, "owner is neither text, bytes nor an integer: float"),
        (4, "owner is a float above 2^53, which may have lost digits: 1.152921504606847e+18"),
    ]


def test_whole_numbers_that_databases_store_as_decimals_keep_their_digits(tmp_path: Path) -> None:
    numbers = pa.array([Decimal(123456789012345678901234567890), None], pa.decimal128(38, 0))
    loaded = load_rows(tmp_path, {"who": ["a", "b"], "at": pa.array([1, 2], pa.decimal128(38, 0)), "id": numbers})
    assert list(loaded.items) == [(b"a", 1, b"123456789012345678901234567890"), (b"b", 2, b"")]


def test_durations_and_maps_have_the_form_that_json_has_for_them(tmp_path: Path) -> None:
    maps = pa.array([[("color", "red")], [("n", "1"), ("n", "2")]], pa.map_(pa.string(), pa.string()))
    took = [1_500_000_000, 86_402_000_000_001]
    rows = {"who": ["a", "b"], "at": [1, 2], "id": ["", ""], "labels": maps}
    loaded = load_rows(tmp_path, {**rows, "took": pa.array(took, pa.duration("ns"))})
    assert list(loaded.items.values()) == [
        b'{"labels":{"color":"red"},"took":"PT1.5S"}',
        b'{"labels":[["n","1"],["n","2"]],"took":"P1DT2.000000001S"}',
    ]
    loaded = load_rows(
        tmp_path, {**rows, "labels": maps.take([0, 0]), "took": pa.array([-took[0], 0], pa.duration("ns"))}
    )
    assert list(loaded.items.values()) == [
        b'{"labels":{"color":"red"},"took":"-PT1.5S"}',
        b'{"labels":{"color":"red"},"took":"P0D"}',
    ]


def test_nested_times_in_nanoseconds_load(tmp_path: Path) -> None:
    for extra, text in ((0, b"2024-01-02T03:04:05.000001"), (7, b"2024-01-02 03:04:05.000001007")):
        times = pa.array([US * 1_000 + extra], pa.timestamp("ns"))
        order = pa.StructArray.from_arrays(
            [times, pa.array([[1_500_000_000]], pa.list_(pa.duration("ns")))], ["paid", "d"]
        )
        rows = pa.table({"who": ["a"], "at": [1], "id": [""], "order": order})
        (value,) = load_path(write_table(tmp_path, rows, "rows.arrow")).items.values()
        assert value == b'{"order":{"paid":"%s","d":["PT1.5S"]}}' % text


# ---------------------------------------------------------------- names of fields

EVENTS = {
    "actor": [{"login": "ann", "id": 1}, {"login": "bob", "id": None}, None],
    "commit": [{"at": {"time": "2024-01-15T09:00Z"}}] * 3,
    "n": [1, 2, 3],
}


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl"])
def test_dots_name_the_fields_of_nested_columns(tmp_path: Path, name: str) -> None:
    path = write_table(tmp_path, pa.table(EVENTS), name)
    loaded = load_path(path, Columns("actor.login", "commit.at.time", ("actor.id", "n")))
    assert [(owner, item_id) for owner, _, item_id in loaded.items] == [(b"ann", b"1\x1f1"), (b"bob", b"\x1f2")]
    value = json.loads(loaded.items[b"ann", 1_705_309_200_000_000, b"1\x1f1"])
    assert value == {"actor": {"login": "ann", "id": 1}, "commit": {"at": {"time": "2024-01-15T09:00Z"}}}
    assert loaded.reasons == [(3, "owner is missing")]
    for wrong in ("actor.name", "actor.login.x", "who.login"):
        with pytest.raises(InvalidRequest, match=f"'{wrong}' is not a column of the file"):
            load_path(path, Columns(wrong, "n"))


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl", "rows.csv"])
def test_a_column_with_a_dot_in_its_name_wins(tmp_path: Path, name: str) -> None:
    rows: dict[str, list[Any]] = {"a.b": ["x"], "at": [1]}
    if name != "rows.csv":
        rows["a"] = [{"b": "y"}]
    loaded = load_path(write_table(tmp_path, pa.table(rows), name), Columns("a.b", "at"))
    assert list(loaded.items) == [(b"x", 1, b"")]


def test_a_column_of_the_id_may_appear_late_in_a_file_of_json_lines(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    lines = [f'{{"who":"a","at":{at}}}\n' for at in range(9_000)]
    path.write_text("".join([*lines, '{"who":"a","at":9000,"reply":{"to":"m1"}}\n']))
    items = load_path(path, Columns("who", "at", ("reply.to",))).items
    assert len(items) == 9_001
    assert (b"a", 9_000, b"m1") in items
    with pytest.raises(InvalidRequest, match="--id 'to' is not a column of the file: it has who, at, reply"):
        load_path(path, Columns("who", "at", ("to",)))
