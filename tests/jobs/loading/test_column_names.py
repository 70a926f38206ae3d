"""Columns are found by names in another spelling, and what a column holds is judged by all of its rows."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pytest
from fakes.memory_table import MemoryTable, load_path, write_table
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading import load as load_module
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.rows import Columns

FORMATS = ["rows.csv", "rows.jsonl", "rows.parquet"]
ACCOUNT = Columns("account", "created_at")


@pytest.mark.parametrize("name", FORMATS)
def test_the_one_column_that_matches_is_taken_and_told(tmp_path: Path, name: str) -> None:
    rows = pa.table({"ACCOUNT": ["a"], "Created At": [1], "No, internal": ["x"], "Text": ["hi"]})
    path = write_table(tmp_path, rows, name)
    loaded = load_path(path, Columns("account", "created_at", ("no, internal",)))
    assert loaded.items == {(b"a", 1, b"x"): b'{"Text":"hi"}'}
    assert "--owner 'account' is the column 'ACCOUNT'" in loaded.report.notes
    assert load_path(path, Columns("account", "createdAt", (), "text")).items == {(b"a", 1, b""): b"hi"}


@pytest.mark.parametrize("name", FORMATS)
def test_an_exact_name_wins_and_two_that_match_are_refused(tmp_path: Path, name: str) -> None:
    path = write_table(tmp_path, pa.table({"ACCOUNT": ["a"], "Account": ["b"], "created_at": [1]}), name)
    assert list(load_path(path, Columns("Account", "created_at")).items) == [(b"b", 1, b"")]
    with pytest.raises(InvalidRequest, match="'account' is not a column of the file: it has ACCOUNT, Account"):
        load_path(path, ACCOUNT)


@pytest.mark.parametrize("name", FORMATS[1:])
def test_nested_fields_match_too(tmp_path: Path, name: str) -> None:
    path = write_table(tmp_path, pa.table({"Actor": [{"Login": "a"}], "at": [1]}), name)
    assert list(load_path(path, Columns("actor.login", "at")).items) == [(b"a", 1, b"")]


def test_each_file_has_its_own_spelling_header_and_list(tmp_path: Path) -> None:
    (tmp_path / "0.jsonl").write_text('{"bot": "x"}')
    (tmp_path / "1.csv").write_text("Statement, January\nACCOUNT;Created At\na;1\n")
    (tmp_path / "2.json").write_text(json.dumps({"rows": [{"Account": "b", "createdAt": 2}]}, indent=1))
    (tmp_path / "3.jsonl").write_text('{"bot": "x"}')
    table = MemoryTable()
    assert load_file(table, tmp_path, ACCOUNT).reasons == {"owner is missing": 2}
    assert list(table.items) == [(b"a", 1, b""), (b"b", 2, b"")]


@pytest.mark.parametrize("name", FORMATS)
def test_a_later_file_settles_the_order_of_dates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(load_module, "KEEP_BYTES", 0)  # both passes must agree
    write_table(tmp_path, pa.table({"account": ["a"], "created_at": ["01.02.2024"]}), f"1-{name}")
    with pytest.raises(InvalidRequest, match="several readings"):
        load_file(MemoryTable(1), tmp_path, ACCOUNT)
    write_table(tmp_path, pa.table({"account": ["b"], "created_at": ["14.03.2024"]}), f"2-{name}")
    table = MemoryTable(1)
    report = load_file(table, tmp_path, ACCOUNT)
    assert list(table.items) == [(b"a", 1_706_745_600, b""), (b"b", 1_710_374_400, b"")]
    assert report.notes == ["the dates in column 'created_at' are read as day, month, year, as '14.03.2024' shows"]


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("owner", [" ada", "ada\t", "ada\xa0"])
def test_owners_keep_their_blanks_with_a_note(tmp_path: Path, name: str, owner: str) -> None:
    path = write_table(tmp_path, pa.table({"account": ["ada", "a b", owner], "created_at": [1, 2, 3]}), name)
    loaded = load_path(path, ACCOUNT)
    assert [key[0] for key in loaded.items] == [b"ada", b"a b", owner.encode()]
    assert loaded.report.notes[-1] == f"owners keep the blanks around them: {owner!r} is another timeline than 'ada'"


@pytest.mark.long
def test_a_field_that_is_spelled_as_given_only_in_late_rows_is_refused_and_loses_no_id(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    early = "".join(f'{{"account": "a", "created_at": 1, "eventId": {row}}}\n' for row in range(12_000))
    path.write_text(early + '{"account": "a", "created_at": 1, "event_id": "late"}\n')
    with pytest.raises(InvalidRequest, match="the first rows have 'eventId', later ones 'event_id'"):
        load_path(path, Columns("account", "created_at", ("event_id",)))
