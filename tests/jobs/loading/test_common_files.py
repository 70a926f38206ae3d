"""Files as common programs write them load to the items that a reader of the file expects, without any option.

Each of these kinds has tests of its own beside this file; here they go through the whole loader."""

from __future__ import annotations

import codecs
import gzip
import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import polars
import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet
import pytest
from fakes.memory_table import MemoryTable, accounted, in_utc
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading import load as load_module
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import FileOptions, TimeOptions
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.rows import Columns

Rows = list[tuple[str, str, str, dict[str, Any]]]
USER = Columns("user", "at")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

TWO_DAYS: Rows = [("ada", "2024-01-15", "", {"x": "1"}), ("ben", "2024-01-16", "", {"x": "2"})]
TWO_NUMBERS: Rows = [(owner, day, "", {"x": int(value["x"])}) for owner, day, _, value in TWO_DAYS]
MORNING_AND_EVENING: Rows = [("ada", "2024-01-15T09:00", "", {}), ("ben", "2024-02-03T18:30:15", "", {})]
STATEMENT: Rows = [
    ("DE00", "2024-01-15", "", {"Begünstigter": "Café Süd", "Betrag": "-12.50"}),
    ("DE00", "2024-01-31", "", {"Begünstigter": "Firma", "Betrag": "2345.67"}),
]
GERMAN = "Überweisung für Gebühren der Bäckerei Müller in Köln: größere Beträge zurück – 5 €"  # noqa: RUF001
STATEMENT_TEXT = (
    "IBAN,Buchungstag,Begünstigter,Betrag\nDE00,2024-01-15,Café Süd,-12.50\nDE00,2024-01-31,Firma,2345.67\n"
)


def loaded(path: Path, columns: Columns = USER, per_second: int = 1_000_000, **options: Any) -> Rows:
    """Load a file; return its items with readable times, sorted. Fail if a row was rejected."""
    table, again = MemoryTable(per_second), MemoryTable(per_second)
    options["times"] = in_utc(options.get("times"))
    report = load_file(table, find_places([str(path)]), columns, **options)
    assert accounted(report) == report.rows
    assert report.reasons == {}, report.examples
    with mock.patch.object(load_module, "KEEP_BYTES", 0):  # so that the file is read twice
        load_file(again, find_places([str(path)]), columns, **options)
    assert again.items == table.items
    return sorted(
        (owner.decode(), _iso(timestamp, per_second), item_id.decode(), json.loads(value))
        for (owner, timestamp, item_id), value in table.items.items()
    )


def _iso(timestamp: int, per_second: int) -> str:
    moment = EPOCH + timedelta(microseconds=timestamp * 1_000_000 // per_second)
    return moment.replace(tzinfo=None).isoformat()


def same(found: Rows, expected: Rows) -> None:
    full = [(owner, datetime.fromisoformat(at).isoformat(), item_id, value) for owner, at, item_id, value in expected]
    assert found == sorted(full)


def lines(*texts: str, end: str = "\n") -> bytes:
    return "".join(text + end for text in texts).encode()


TIMES: dict[str, tuple[list[str], Rows]] = {
    "seconds": (["1705309200", "1706985015"], MORNING_AND_EVENING),
    "milliseconds": (["1705309200000", "1706985015000"], MORNING_AND_EVENING),
    "microseconds": (["1705309200000000", "1706985015000000"], MORNING_AND_EVENING),
    "nanoseconds": (["1705309200000000000", "1706985015000000000"], MORNING_AND_EVENING),
    "digits of a day": (["20240115", "20240116"], [("ada", "2024-01-15", "", {}), ("ben", "2024-01-16", "", {})]),
    "digits of a second": (["20240115090000", "20240203183015"], MORNING_AND_EVENING),
    "BigQuery": (["2024-01-15 09:00:00 UTC", "2024-02-03 18:30:15 UTC"], MORNING_AND_EVENING),
    "Snowflake": (["2024-01-15 01:00:00.000 -0800", "2024-02-03 10:30:15.000 -0800"], MORNING_AND_EVENING),
    "Excel": (["2024-01-15 9:00", "2024-02-03 18:30:15"], MORNING_AND_EVENING),
    "slashes": (["2024/01/15 09:00:00", "2024/02/03 18:30:15"], MORNING_AND_EVENING),
    "Go": (["2024-01-15 09:00:00 +0000 UTC", "2024-02-03 18:30:15 +0000 UTC"], MORNING_AND_EVENING),
    "RFC 2822": (["Mon, 15 Jan 2024 09:00:00 GMT", "Sat, 03 Feb 2024 18:30:15 GMT"], MORNING_AND_EVENING),
    "nginx": (["15/Jan/2024:10:00:00 +0100", "03/Feb/2024:19:30:15 +0100"], MORNING_AND_EVENING),
}


@pytest.mark.parametrize("kind", TIMES)
@pytest.mark.parametrize("suffix", [".csv", ".jsonl"])
def test_times_are_read_as_they_were_meant(tmp_path: Path, kind: str, suffix: str) -> None:
    texts, expected = TIMES[kind]
    path = tmp_path / f"rows{suffix}"
    if suffix == ".csv":
        path.write_bytes(
            lines("user,at", *(f'{name},"{text}"' for name, text in zip(("ada", "ben"), texts, strict=True)))
        )
    else:
        cells = [int(text) if text.isdecimal() else text for text in texts]
        path.write_bytes(lines(*(json.dumps({"user": n, "at": t}) for n, t in zip(("ada", "ben"), cells, strict=True))))
    same(loaded(path), expected)


TEXT_FILES: dict[str, tuple[str, bytes, Columns, Rows]] = {
    "semicolons": (
        "rows.csv",
        lines("user;at;x", "ada;2024-01-15;1,5", "ben;2024-01-16;2,5"),
        USER,
        [("ada", "2024-01-15", "", {"x": "1,5"}), ("ben", "2024-01-16", "", {"x": "2,5"})],
    ),
    "tabs in CSV": ("rows.csv", lines("user\tat\tx", "ada\t2024-01-15\t1", "ben\t2024-01-16\t2"), USER, TWO_DAYS),
    "empty columns of Excel": (
        "rows.csv",
        lines("user,at,x,,", "ada,2024-01-15,1,,", "ben,2024-01-16,2,,", end="\r\n"),
        USER,
        TWO_DAYS,
    ),
    "index of pandas": ("rows.csv", lines(",user,at,x", "0,ada,2024-01-15,1", "1,ben,2024-01-16,2"), USER, TWO_DAYS),
    "a quote that is never closed": (
        "rows.tsv",
        lines("user\tat\tx", 'ada\t2024-01-15\t"Hello', "ben\t2024-01-16\tok", 'cyd\t2024-01-17\tBye"'),
        USER,
        [
            ("ada", "2024-01-15", "", {"x": '"Hello'}),
            ("ben", "2024-01-16", "", {"x": "ok"}),
            ("cyd", "2024-01-17", "", {"x": 'Bye"'}),
        ],
    ),
    "a quoted word in front": (
        "rows.tsv",
        lines("user\tat\tx", 'ada\t2024-01-15\t"Hello" she said', "ben\t2024-01-16\tok"),
        USER,
        [("ada", "2024-01-15", "", {"x": '"Hello" she said'}), ("ben", "2024-01-16", "", {"x": "ok"})],
    ),
    "Windows-1252": (
        "rows.csv",
        f"user,at,x\nada,2024-01-15,{GERMAN}\n".encode("cp1252"),
        USER,
        [("ada", "2024-01-15", "", {"x": GERMAN})],
    ),
    "UTF-16 of Excel": (
        "rows.tsv",
        codecs.BOM_UTF16_LE + STATEMENT_TEXT.replace(",", "\t").replace("\n", "\r\n").encode("utf-16-le"),
        Columns("IBAN", "Buchungstag"),
        STATEMENT,
    ),
    "UTF-16 of PowerShell": (
        "rows.jsonl",
        '{"user":"ada","at":"2024-01-15","x":1}\r\n{"user":"ben","at":"2024-01-16","x":2}\r\n'.encode("utf-16"),
        USER,
        TWO_NUMBERS,
    ),
    "JSON array, one object a line": (
        "rows.json",
        lines("[", '{"user":"ada","at":"2024-01-15","x":1},', '{"user":"ben","at":"2024-01-16","x":2}', "]"),
        USER,
        TWO_NUMBERS,
    ),
    "JSON array on one line": (
        "rows.json",
        b'[{"user":"ada","at":"2024-01-15","x":1},{"user":"ben","at":"2024-01-16","x":2}]',
        USER,
        TWO_NUMBERS,
    ),
    "JSON array, indented": (
        "rows.json",
        json.dumps(
            [{"user": "ada", "at": "2024-01-15", "x": 1}, {"user": "ben", "at": "2024-01-16", "x": 2}], indent=2
        ).encode(),
        USER,
        TWO_NUMBERS,
    ),
    "a list within a JSON object": (
        "rows.json",
        json.dumps(
            {
                "name": "Hiking",
                "messages": [{"user": "ada", "at": "2024-01-15", "x": 1}, {"user": "ben", "at": "2024-01-16", "x": 2}],
            },
            indent=1,
        ).encode(),
        USER,
        TWO_NUMBERS,
    ),
    "NaN of Python": (
        "rows.jsonl",
        lines('{"user":"ada","at":"2024-01-15","x":NaN}', '{"user":"ben","at":"2024-01-16","x":0.5}'),
        USER,
        [("ada", "2024-01-15", "", {"x": None}), ("ben", "2024-01-16", "", {"x": 0.5})],
    ),
    "whole numbers that pandas wrote as floats": (
        "rows.jsonl",
        lines('{"user":101,"at":"2024-01-15","reply_to":null}', '{"user":102,"at":"2024-01-16","reply_to":17.0}'),
        Columns("user", "at", ("reply_to",)),
        [("101", "2024-01-15", "", {}), ("102", "2024-01-16", "17", {})],
    ),
    "a blank after each comma": (
        "rows.csv",
        lines("user, at, id", "ada, 2024-01-15, 1"),
        Columns("user", " at", (" id",)),
        [("ada", "2024-01-15", " 1", {})],
    ),
    "a comma in a name": (
        "rows.csv",
        lines('user,at,"No, internal"', "ada,2024-01-15,1"),
        Columns("user", "at", ("No, internal",)),
        [("ada", "2024-01-15", "1", {})],
    ),
    "gzip": ("rows.csv.gz", gzip.compress(lines("user,at,x", "ada,2024-01-15,1", "ben,2024-01-16,2")), USER, TWO_DAYS),
    "gzip of JSON": (
        "rows.json.gz",
        gzip.compress(lines('{"user":"ada","at":"2024-01-15","x":1}', '{"user":"ben","at":"2024-01-16","x":2}')),
        USER,
        TWO_NUMBERS,
    ),
}


@pytest.mark.parametrize("kind", TEXT_FILES)
def test_text_files_are_read_as_they_were_meant(tmp_path: Path, kind: str) -> None:
    name, content, columns, expected = TEXT_FILES[kind]
    (tmp_path / name).write_bytes(content)
    same(loaded(tmp_path / name, columns), expected)


NINE: list[Any] = [datetime(2024, 1, 15, 9), datetime(2024, 1, 15, 10)]


def _uuids() -> pa.Array:
    ids = [bytes(15) + bytes([number]) for number in (1, 2)]
    return pa.ExtensionArray.from_storage(pa.uuid(), pa.array(ids, pa.binary(16)))


TABLES: dict[str, tuple[Callable[[], dict[str, Any]], Rows]] = {
    "whole numbers that pandas wrote as floats": (
        lambda: {"user": [101.0, 102.0], "at": NINE, "x": [None, 17.0]},
        [("101", "2024-01-15T09:00", "", {"x": None}), ("102", "2024-01-15T10:00", "", {"x": 17.0})],
    ),
    "UUIDs as owners": (
        lambda: {"user": _uuids(), "at": NINE},
        [
            ("00000000-0000-0000-0000-000000000001", "2024-01-15T09:00", "", {}),
            ("00000000-0000-0000-0000-000000000002", "2024-01-15T10:00", "", {}),
        ],
    ),
    "durations in nanoseconds": (
        lambda: {"user": ["a", "b"], "at": NINE, "took": pa.array([1_500_000_000, 2_000_000_000], pa.duration("ns"))},
        [("a", "2024-01-15T09:00", "", {"took": "PT1.5S"}), ("b", "2024-01-15T10:00", "", {"took": "PT2S"})],
    ),
    "maps": (
        lambda: {
            "user": ["a", "b"],
            "at": NINE,
            "labels": pa.array([[("color", "red")], [("size", "L")]], pa.map_(pa.string(), pa.string())),
        },
        [
            ("a", "2024-01-15T09:00", "", {"labels": {"color": "red"}}),
            ("b", "2024-01-15T10:00", "", {"labels": {"size": "L"}}),
        ],
    ),
    "NaN": (
        lambda: {"user": ["a", "b"], "at": NINE, "loss": [float("nan"), 0.5]},
        [("a", "2024-01-15T09:00", "", {"loss": None}), ("b", "2024-01-15T10:00", "", {"loss": 0.5})],
    ),
    "index of pandas": (
        lambda: {"user": ["a", "b"], "at": NINE, "__index_level_0__": [17, 21]},
        [("a", "2024-01-15T09:00", "", {}), ("b", "2024-01-15T10:00", "", {})],
    ),
}


@pytest.mark.parametrize("kind", TABLES)
@pytest.mark.parametrize("suffix", [".parquet", ".arrow"])
def test_types_of_other_programs_become_their_usual_text(tmp_path: Path, kind: str, suffix: str) -> None:
    make, expected = TABLES[kind]
    table, path = pa.table(make()), tmp_path / f"rows{suffix}"
    if suffix == ".parquet":
        pa.parquet.write_table(table, path)
    else:
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    same(loaded(path), expected)


def test_times_of_spark_keep_their_year(tmp_path: Path) -> None:
    far = [datetime(9999, 12, 31), datetime(2024, 1, 15)]
    table = pa.table({"user": ["a", "b"], "at": far, "until": far, "order": [{"paid": NINE[0]}, {"paid": NINE[1]}]})
    pa.parquet.write_table(table, tmp_path / "rows.parquet", use_deprecated_int96_timestamps=True)
    rows = loaded(tmp_path / "rows.parquet")
    assert [at for _, at, _, _ in rows] == ["9999-12-31T00:00:00", "2024-01-15T00:00:00"]
    assert [value["until"][:10] for *_, value in rows] == ["9999-12-31", "2024-01-15"]
    assert [value["order"]["paid"][11:16] for *_, value in rows] == ["09:00", "10:00"]


def test_categories_of_polars_can_be_owners_and_values(tmp_path: Path) -> None:
    frame = polars.DataFrame({"user": ["ada", "ben"], "at": ["2024-01-15", "2024-01-16"], "kind": ["x", "y"]})
    path = tmp_path / "rows.arrow"
    frame.with_columns(polars.col("kind").cast(polars.Categorical)).write_ipc(path)
    same(loaded(path), [("ada", "2024-01-15", "", {"kind": "x"}), ("ben", "2024-01-16", "", {"kind": "y"})])
    by_kind = [("x", "2024-01-15", "", {"user": "ada"}), ("y", "2024-01-16", "", {"user": "ben"})]
    same(loaded(path, Columns("kind", "at")), by_kind)


def test_seconds_with_a_fraction_follow_one_rule(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_bytes(
        lines(*(f'{{"user":"a","at":{at}}}' for at in ("1705309200.75", "1705309201.0", '"1705309202.0001"')))
    )
    expected = ["2024-01-15T09:00:00", "2024-01-15T09:00:01", "2024-01-15T09:00:02"]
    assert [at for _, at, _, _ in loaded(path, per_second=1)] == expected
    exact = ["2024-01-15T09:00:00.750000", "2024-01-15T09:00:01", "2024-01-15T09:00:02.000100"]
    assert [at for _, at, _, _ in loaded(path)] == exact


def test_a_column_that_comes_late_can_be_the_id(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_bytes(lines(*(f'{{"user":"a","at":{at}}}' for at in range(8_192)), '{"user":"a","at":8192,"id":"m1"}'))
    rows = loaded(path, Columns("user", "at", ("id",)))
    assert len(rows) == 8_193
    assert [item_id for _, _, item_id, _ in rows if item_id] == ["m1"]


def test_what_can_be_read_in_two_ways_is_refused_with_the_option_that_settles_it(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_bytes(lines("user,at", "a,03/04/2024", "b,05/06/2024"))
    with pytest.raises(InvalidRequest, match="time-format"):
        loaded(path)
    days = [at for _, at, _, _ in loaded(path, times=TimeOptions(format="%d/%m/%Y"))]
    assert days == ["2024-04-03T00:00:00", "2024-06-05T00:00:00"]


def test_options_settle_what_is_not_recognised(tmp_path: Path) -> None:
    path = tmp_path / "rows.txt"
    path.write_bytes("user|at\nЛия|1999\nЛия|2001\n".encode("koi8-r"))
    options = FileOptions(format="csv", encoding="koi8-r", separator="|")
    rows = loaded(path, files=options, times=TimeOptions(unit="year", zone="Europe/Moscow"))
    assert [owner for owner, *_ in rows] == ["Лия", "Лия"]
    assert [at[:10] for _, at, _, _ in rows] in (["1999-01-01", "2001-01-01"], ["1998-12-31", "2000-12-31"])


CHATS = {
    "%d.%m.%y, %H:%M:%S": "\u200e[15.01.24, 09:00:00] Ada: Hi: all\nmore\n\u200e[03.02.24, 18:30:15] Bo: [x] - y\n",
    "%m/%d/%y, %I:%M:%S %p": "1/15/24, 9:00:00\u202fAM - Ada: Hi: all\nmore\n2/3/24, 6:30:15\u202fPM - Bo: [x] - y\n",
}


@pytest.mark.parametrize("form", CHATS)
def test_chats_of_whatsapp_are_read(tmp_path: Path, form: str) -> None:
    path = tmp_path / "chat.txt"
    path.write_text(CHATS[form], encoding="utf-8")
    expected = [("Ada", "2024-01-15T09:00", "1", {"text": "Hi: all\nmore"})]
    expected += [("Bo", "2024-02-03T18:30:15", "3", {"text": "[x] - y"})]
    same(loaded(path, Columns("name", "time", ("line",)), times=TimeOptions(format=form)), expected)
    if form.startswith("%m"):
        same(loaded(path, Columns("name", "time", ("line",))), expected)
    else:  # 15.01.24 may be in 2015
        with pytest.raises(InvalidRequest, match="--time-format"):
            loaded(path, Columns("name", "time"))


def test_notices_in_a_chat_and_lines_before_it_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "chat.txt"
    path.write_text("Chat\n2024-01-15, 09:00 - Ada joined\n2024-01-15, 09:00 - Ada: Hi\n")
    table = MemoryTable()
    report = load_file(table, path, Columns("name", "time"), files=FileOptions(format="whatsapp"), times=in_utc())
    assert (report.loaded, report.reasons) == (1, {"no message of a chat": 1, "owner is missing": 1})


PERIODS = {
    "D": ("2024-01-15T00:00:00", 19_737),
    "M": ("2024-01-01T00:00:00", 648),
    "h": ("2024-01-15T09:00:00", 473_697),
}


@pytest.mark.parametrize("freq", PERIODS)
def test_periods_of_pandas_are_read_as_their_beginning(tmp_path: Path, freq: str) -> None:
    expected, count = PERIODS[freq]
    metadata = {"ARROW:extension:name": "pandas.period", "ARROW:extension:metadata": json.dumps({"freq": freq})}
    fields = [pa.field("user", pa.string()), *(pa.field(name, pa.int64(), metadata=metadata) for name in ("at", "x"))]
    table = pa.table([["ada", "ben"], [count, count + 1], [count, None]], schema=pa.schema(fields))
    path = tmp_path / "rows.parquet"
    pa.parquet.write_table(table, path)
    first, second = loaded(path)
    assert first[1] == expected
    assert first[3]["x"].startswith(expected[:10])
    assert second[3] == {"x": None}


def test_periods_without_a_simple_length_are_refused(tmp_path: Path) -> None:
    metadata = {"ARROW:extension:name": "pandas.period", "ARROW:extension:metadata": '{"freq": "W-SUN"}'}
    schema = pa.schema([pa.field("user", pa.string()), pa.field("at", pa.int64(), metadata=metadata)])
    path = tmp_path / "rows.parquet"
    pa.parquet.write_table(pa.table([["ada"], [2_820]], schema=schema), path)
    with pytest.raises(InvalidRequest, match="to_timestamp"):
        loaded(path)


@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize(
    "document",
    [
        {"user": {"0": "ada", "1": "ben"}, "at": {"0": 1, "1": 2}},
        {"user": {"x": "ada", "y": "ben"}, "at": {"x": 1, "y": 2}},
        {"ada": {"at": 1}, "ben": {"at": 2}},
        {"columns": ["user", "at"], "index": [0], "data": [["ada", 1]]},
        {"user": {str(at): "ada" * 20 for at in range(20_000)}, "at": {str(at): at for at in range(20_000)}},
    ],
)
@pytest.mark.medium
def test_records_by_column_or_key_are_refused_with_the_way_out(tmp_path: Path, document: Any, indent: int) -> None:
    path = tmp_path / "rows.json"
    path.write_text(json.dumps(document, indent=indent))
    with pytest.raises(InvalidRequest, match=r"rows\.json .* orient='records'.* jq "):
        loaded(path)


def test_malformed_json_is_refused_with_the_name_of_the_file(tmp_path: Path) -> None:
    path = tmp_path / "rows.json"
    path.write_text("[15.01.24, 09:00:00] ada: hello\n")
    with pytest.raises(InvalidRequest, match=r"rows\.json can't be read as jsonl"):
        loaded(path)


def test_a_file_without_the_columns_is_named_with_how_to_leave_it_out(tmp_path: Path) -> None:
    (tmp_path / "general").mkdir()
    (tmp_path / "general" / "1.csv").write_text("user,at\nada,2024-01-15\n")
    (tmp_path / "users.csv").write_text("id\nada\n")
    with pytest.raises(InvalidRequest, match=r"users\.csv.*leave this file out.*pattern"):
        loaded(tmp_path)
    same(loaded(tmp_path / "*" / "*.csv"), [("ada", "2024-01-15", "", {})])


def test_a_day_on_which_only_bots_wrote_does_not_stop_a_load(tmp_path: Path) -> None:
    """Objects of JSON lack what they don't have, so the columns are looked for in all files together."""
    (tmp_path / "1.json").write_text('[{"bot_id": "b1", "at": 1705309200.75}]')
    (tmp_path / "2.json").write_text('[{"user": "ada", "at": 1705309200.75}]')
    (tmp_path / "users.json").write_text('[{"id": "ada"}]')
    table = MemoryTable()
    report = load_file(table, find_places([str(tmp_path)]), USER)
    assert list(table.items) == [(b"ada", 1_705_309_200_750_000, b"")]
    assert report.reasons == {"owner is missing": 2}
    with pytest.raises(InvalidRequest, match="--owner 'who' is not a column of any of the files"):
        loaded(tmp_path, Columns("who", "at"))


def test_lines_of_blanks_are_skipped(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("user,at,x\nada,2024-01-15,1\n   \nben,2024-01-16,2\n \n")
    same(loaded(path), TWO_DAYS)
