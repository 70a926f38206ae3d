"""`load --value`: one column of an ordinary file is the value."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from fakes.memory_table import load_path, load_rows, write_table
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import MAX_VALUE_BYTES
from timetier.jobs.loading import item_fields
from timetier.jobs.loading.rows import Columns

COLUMNS = Columns("who", "at", value="body")
each_kind = pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl"])


def table_of(cells: Any) -> pa.Table:
    return pa.table({"who": ["a"] * len(cells), "at": range(len(cells)), "body": cells, "other": [1] * len(cells)})


@pytest.mark.parametrize("name", ["rows.parquet", "rows.jsonl", "rows.csv"])
def test_text_is_stored_as_it_is(tmp_path: Path, name: str) -> None:
    texts = ["", " é\n", "'=1", "null", '{"a": 1}', "YQ=="]
    loaded = load_path(write_table(tmp_path, table_of(texts), name), COLUMNS)
    assert list(loaded.items.values()) == [text.encode() for text in texts]


@pytest.mark.parametrize(
    ("cells", "value"),
    [
        (pa.array([b"\xff\0"]), b"\xff\0"),
        (pa.array(["x"]).dictionary_encode(), b"x"),
        (pa.array(['{"a": 1}'], pa.json_()), b'{"a": 1}'),
    ],
)
def test_bytes_and_wrapped_text_too(tmp_path: Path, cells: pa.Array, value: bytes) -> None:
    assert load_rows(tmp_path, {"who": ["a"], "at": [1], "body": cells}, COLUMNS).items == {(b"a", 1, b""): value}


@each_kind
def test_other_cells_become_json_and_dots_name_a_field(tmp_path: Path, name: str) -> None:
    path = write_table(tmp_path, table_of([{"n": [1, 2], "text": "hi"}]), name)  # old pyarrow sorts fields
    for column, value in {"body": b'{"n":[1,2],"text":"hi"}', "body.text": b"hi", "other": b"1", "who": b"a"}.items():
        assert list(load_path(path, Columns("who", "at", value=column)).items.values()) == [value]


@each_kind
def test_a_missing_or_long_value_rejects_its_row_and_a_wrong_name_the_file(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(item_fields, "MAX_LARGE_VALUE_BYTES", MAX_VALUE_BYTES)
    path = write_table(tmp_path, table_of([None, "x" * (MAX_VALUE_BYTES + 1), "good"]), name)
    loaded = load_path(path, COLUMNS)
    assert [reason.split(":")[0] for _, reason in loaded.reasons] == [
        "value is missing",
        "value is longer than 1048576 bytes",
    ]
    assert list(loaded.items.values()) == [b"good"]
    with pytest.raises(InvalidRequest, match="--value 'text' is not a column"):
        load_path(path, Columns("who", "at", value="text"))


def test_base64_counts_only_with_value_and_must_be_valid(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("who,at,body,who_base64\na,1,x,Yg==\na,2,y,\na,3,z,é\n")
    loaded = load_path(path, COLUMNS)
    assert loaded.items == {(b"b", 1, b""): b"x", (b"a", 2, b""): b"y"}
    assert loaded.reasons == [(4, "a column is not valid base64: who_base64")]
    assert {owner for owner, _, _ in load_path(path, Columns("who", "at")).items} == {b"a"}


def test_the_report_shows_values_that_are_neither_json_nor_text(tmp_path: Path) -> None:
    rows = {"who": ["a", "a"], "at": [1, 1], "body": [b"[1]", b"\xff"]}
    report = load_rows(tmp_path, rows, COLUMNS, dry_run=True, repeats="merge").report
    assert (report.sample[0]["value"], report.conflicts[0]["differs_in"]) == ("\\xff", ["value"])


def test_a_long_field_at_the_beginning_of_a_csv_file(tmp_path: Path) -> None:
    csv.field_size_limit(131_072)  # as in a new process
    loaded = load_path(write_table(tmp_path, table_of(["x" * 200_000]), "rows.csv"), COLUMNS)
    assert list(loaded.items.values()) == [b"x" * 200_000]
