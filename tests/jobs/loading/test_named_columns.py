"""Files whose columns the user has to name: CSV without a header line, and the exports of MongoDB."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import timetier
from fakes.memory_table import MemoryTable
from support.waiting import TIMEOUT_S
from timetier import InvalidRequest
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import FileOptions
from timetier.jobs.loading.rows import Columns

MANUAL = (Path(__file__).parents[3] / "docs/reference/files.md").read_text()
NAMED = FileOptions(columns=("Date", "Amount", "Text"))
BANK = Columns("", "Date", value="Text")
MONGO = '{"_id": {"$oid": "65a4"}, "user": "ann", "at": {"$date": "2024-01-15T09:30:00Z"}, "text": "hi"}\n'


@pytest.fixture
def load(tmp_path):
    def run(text, columns=BANK, name="file.csv", **options):
        (tmp_path / name).write_bytes(text.encode())
        table = MemoryTable()
        report = load_file(table, tmp_path / name, columns, fixed_owner=None if columns.owner else "me", **options)
        return report, [value.decode() for _, value in sorted(table.items.items())]

    return run


@pytest.mark.parametrize(
    "text",
    [
        "2024-03-28,-900,Rent\n2024-03-31,-3.40,Bakery\n",
        '\ufeff"28.03.2024";"-900,00";"Rent";\r\n"31.03.2024";"-3,40";"Bakery";\r\n',
        "2024-03-28\t-9,0,0\tRent\n\n2024-03-31\t-3\tBakery",
        "sep=|\n2024-03-28|-900|Rent\n2024-03-31|-3.40|Bakery\n",
        "2024-03-28, -900, Rent\n2024-03-31, -3.40, Bakery\n",
        "Date,Amount,Text\n2024-03-28,-900,Rent\n2024-03-31,-3.40,Bakery\n",
    ],
)
def test_a_file_without_a_header_loads_from_its_first_line(load, text):
    report, values = load(text, files=NAMED)
    assert (values, report.rows, report.rejected) == (["Rent", "Bakery"], 2, 0)


def test_the_lines_of_such_a_file_keep_their_numbers(load):
    report, values = load("Statement of March\n2024-03-28,-900,Rent\nPending,-3,Bakery\n", files=NAMED)
    assert (values, [example["row"] for example in report.examples]) == (["Rent"], [1, 3])


def test_a_first_line_that_looks_like_data_is_named_as_the_cause(load):
    with pytest.raises(InvalidRequest, match=r"looks like data.* --columns"):
        load("03/28/2024,-900.00,Rent\n03/31/2024,-3.40,Bakery\n")
    with pytest.raises(InvalidRequest) as raised:
        load("Day,Amount,Text\n2024-03-28,-900,Rent\n")
    assert "it has Day, Amount, Text (separated by commas)" in raised.value.message
    report, _ = load("2024-03-28,Rent\n2024-03-31,Bakery\n", Columns("", "2024-03-28"))
    assert any("--columns" in note for note in report.notes)


def test_names_that_do_not_fit_the_file_are_refused(load):
    with pytest.raises(InvalidRequest, match=r"has 4 fields .* --columns has 3 names"):
        load("1;2024-03-28;-900;Rent\n", files=NAMED)
    with pytest.raises(InvalidRequest, match="only for CSV"):
        load(MONGO, name="file.json", files=NAMED)


@pytest.mark.parametrize(("name", "text"), [("file.csv", "Date,Text\nsoon,x\n"), ("file.json", '{"Date": "soon"}')])
def test_the_fixed_owner_is_no_column(load, tmp_path, name, text):
    report, _ = load(text, Columns("", "Date"), name, rejects=tmp_path / "rejects")
    with pytest.raises(InvalidRequest) as raised:
        load(text, Columns("", "Day"), name)
    told = [json.dumps(report.examples), (tmp_path / "rejects").read_text(), raised.value.message]
    assert all("Date" in one and "fixed-owner" not in one for one in told)


@pytest.mark.parametrize(
    ("text", "columns", "ending"),
    [
        (MONGO, Columns("user", "at"), ".$date"),
        (MONGO, Columns("user", "at.$date", ("_id",)), ".$oid"),
        (MONGO, Columns("_id", "at.$date"), ".$oid"),
        (
            MONGO.replace('"2024-01-15T09:30:00Z"', '{"$numberLong": "1705311000000"}'),
            Columns("user", "at"),
            ".$date.$numberLong",
        ),
    ],
)
def test_for_an_export_of_mongodb_the_message_says_what_to_add(load, text, columns, ending):
    report, _ = load(text, columns, "file.json")
    assert f"add {ending} to" in report.examples[0]["detail"]


@pytest.mark.long
def test_the_recipes_of_the_manual_run(tmp_path):
    (tmp_path / "access.log").write_text('::1 - - [15/Jan/2024:09:30:00 +0100] "GET / HTTP/1.1" 200 5 "-" "curl/8"\n')
    (tmp_path / "bank.csv").write_text("2024-03-28,-900,Rent\n")
    (tmp_path / "posts.json").write_text(MONGO)
    recipes = re.findall(r"```sh\n(sed .*?)```", MANUAL, re.S)
    recipes += re.findall(r"^\| (?:bank statement without a header|`mongoexport`) \| `(.*)` \|", MANUAL, re.M)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    environment |= {"PATH": path, "TIMETIER_DATA": str(tmp_path / "data")}
    with timetier.local(tmp_path / "data", config={"buckets": 64, "client": {"timeout_s": 120}}) as store:
        for recipe in recipes:
            subprocess.run(["sh", "-c", recipe], cwd=tmp_path, env=environment, check=True, timeout=TIMEOUT_S)
        places = {"hits": "::1", "bank": "me", "posts": "ann"}
        assert [store.table(table).count(owner) for table, owner in places.items()] == [1, 1, 1]
