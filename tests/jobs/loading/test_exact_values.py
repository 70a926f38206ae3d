"""Values arrive as they were written: the digits of JSON numbers, and the quotes and backslashes of CSV."""

from __future__ import annotations

import csv
import json

import pytest
from fakes.memory_table import MemoryTable, load_path
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import Escapes, FileOptions
from timetier.jobs.loading.rows import Columns

COLUMNS = Columns("who", "at", (), "v")
NUMBERS = "[1.123456789012345678,12345678901234567.89,1.10,0.1,1E5,1e-07,1e-999,-0.0,123456789012345678901234567890]"
TEXTS = ['{"text":"hi"}', 'say "hi, you"', "C:\\", r"\\host\dir", r'{"a":"x\"y","b":1}', 'two\n"lines", \\', "plain"]


def texts_of(loaded):
    assert not loaded.rejects
    return [value.decode() for _, value in sorted(loaded.items.items())]


@pytest.mark.parametrize("form", ["%s\n", "[%s]"])
@pytest.mark.parametrize("other", ["1", "NaN"])
def test_json_numbers_keep_their_digits(tmp_path, form, other):
    path = tmp_path / "rows.json"
    path.write_text(form % f'{{"who":"a","at":1,"v":{NUMBERS},"other":{other}}}')
    assert texts_of(load_path(path, COLUMNS)) == [NUMBERS]
    assert NUMBERS in texts_of(load_path(path, Columns("who", "at")))[0]
    load_path(path, Columns("v", "at"))
    assert NUMBERS in (tmp_path / "rejects.jsonl").read_text()


def test_an_id_does_not_lose_its_fraction(tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text('{"who":"a","at":1,"id":17.00}\n{"who":"a","at":1,"id":17.00000000000000000001}\n')
    loaded = load_path(path)
    assert (list(loaded.items), loaded.report.rejected) == ([(b"a", 1, b"17")], 1)


def test_times_that_differ_beyond_the_digits_of_a_float_are_different(tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(f'{{"who":"a","at":1700000000.12345678{last},"id":1}}\n' for last in "122"))
    report = load_path(path).report
    assert (report.overwritten, report.duplicates) == (1, 1)


def test_a_document_that_is_cut_between_records_is_not_whole(tmp_path):
    path = tmp_path / "rows.json"
    path.write_text('[{"who":"a","at":1,"v":1},')
    assert load_path(path, COLUMNS).report.left_out == 1


@pytest.mark.parametrize("plain_rows", [0, 3_000])
@pytest.mark.parametrize("texts", [TEXTS, TEXTS[:1]])
@pytest.mark.parametrize(
    "dialect",
    [
        {},
        {"quoting": csv.QUOTE_ALL},
        {"escapechar": "\\", "doublequote": False},
        {"escapechar": "\\", "doublequote": False, "quoting": csv.QUOTE_ALL},
        {"escapechar": "\\", "quoting": csv.QUOTE_NONE, "lineterminator": "\n"},
    ],
    ids=["standard", "all enclosed", "cqlsh", "MySQL", "no quotes"],
)
def test_csv_is_read_as_its_writer_means_it(tmp_path, dialect, texts, plain_rows):
    path, texts = tmp_path / "rows.csv", ["x"] * plain_rows + texts
    with path.open("w", newline="") as file:
        csv.writer(file, **dialect).writerows([["who", "at", "v"], *(["a", at, v] for at, v in enumerate(texts))])
    loaded = load_path(path, COLUMNS)
    assert texts_of(loaded) == texts
    assert any("--escapes" in note for note in loaded.report.notes) == ("escapechar" in dialect)


def test_empty_rows_of_a_spreadsheet_are_no_rows(tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("who,at,v\n,,\na,1,x\n,,\n")
    assert texts_of(load_path(path, COLUMNS)) == ["x"]


def test_the_option_says_what_backslashes_mean(tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text('who,at,v\na,1,x\\"y\na,2,"\\\\z"\n')
    read: dict[Escapes, list[str]] = {"none": [r"x\"y", r"\\z"], "enclosed": [r"x\"y", r"\z"], "all": ['x"y', r"\z"]}
    assert {one: texts_of(load_path(path, COLUMNS, files=FileOptions(escapes=one))) for one in read} == read


@pytest.mark.parametrize("name", ["Zoë", "Ann"])
def test_messenger_is_read_as_it_is_meant_and_not_beside_what_0_8_has_loaded(tmp_path, name):
    sender, text = (meant.encode().decode("latin-1") for meant in (name, "café 😀"))
    message = {"sender_name": sender, "timestamp_ms": 1_700_000_000_000, "content": text}
    path, columns = tmp_path / "message_1.json", Columns("sender_name", "timestamp_ms", (), "content")
    path.write_text(json.dumps({"participants": [{"name": sender}], "messages": [message]}))
    assert load_path(path, columns).items == {(name.encode(), 1_700_000_000_000_000, b""): "café 😀".encode()}
    table = MemoryTable()
    table.items[sender.encode(), 1_700_000_000_000_000, b""] = text.encode()
    with pytest.raises(InvalidRequest, match=r"release 0\.8"):
        load_file(table, path, columns)
