"""Times of day as phones and banks write them: in many languages, and in a column of their own."""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from fakes.memory_table import MemoryTable, load_path, write_table
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.rows import Columns

CHAT = Columns("name", "time", ("line",), "text")
TWO = Columns("owner", "date,time")
FORMATS = ["rows.csv", "rows.jsonl", "rows.parquet"]
CLOCKS = {
    "20:49": "8:49 p. m.|8:49\u202fp.\xa0m.|8:49 P.M.|8:49pm|8:49:00 p. m.|8.49 ip.|8:49 μ.μ.|ÖS 8:49|du. 8:49|8:49 CH|"
    "٨:٤٩ م|下午8:49|晚上8:49|오후 8:49|8:49 abends|8:49 da noite|20 h 49|20:49 Uhr|klo 20.49|20.49",
    "00:05": "12:05 a. m.|午前0:05|凌晨12:05|晚上12:05|12:05 nachts|12:05 de la noche",
    "12:05": "12:05 p. m.|午後0:05|中午12:05|12:05 nachm.",
    "01:05": "1:05 nachts|de. 1:05",
    "11:05": "中午11:05|11:05 vorm.",
}


def times_of(loaded: Any) -> list[str]:
    return sorted(f"{datetime(1970, 1, 1) + timedelta(microseconds=key[1]):%F %H:%M}" for key in loaded.items)


def chat(folder: Path, text: str, **times: str) -> Any:
    (folder / "chat.txt").write_text(text, encoding="utf-8")
    return load_path(folder / "chat.txt", CHAT, times=TimeOptions(**times))


@pytest.mark.parametrize(("wanted", "clock"), [(at, one) for at, all_ in CLOCKS.items() for one in all_.split("|")])
def test_a_chat_has_the_times_of_its_language(tmp_path: Path, wanted: str, clock: str) -> None:
    days = ["14/3/2024,", "2024-03-14", "2024. 3. 14.", "14\u200f/3\u200f/2024،"]
    for day in days:
        for start in (f"{day} {clock} - ", f"[{day} {clock}] "):
            loaded = chat(tmp_path, f"{start}Ana: a - b\nmore\n{start}Bo: c\n")
            assert times_of(loaded) == [f"2024-03-14 {wanted}"] * 2, day
            assert sorted(loaded.items.values()) == [b"a - b\nmore", b"c"]


def test_the_time_may_come_first(tmp_path: Path) -> None:
    assert times_of(chat(tmp_path, "[8:49 p. m., 14/3/2024] Ana: hola\n")) == ["2024-03-14 20:49"]


def test_the_formats_that_an_unclear_date_is_offered_read_the_afternoon(tmp_path: Path) -> None:
    text = "4/3/2024, 8:49 p. m. - Ana: hola\n"
    with pytest.raises(InvalidRequest, match="several readings") as refused:
        chat(tmp_path, text)
    formats = re.findall(r"--time-format '(.*?)'", str(refused.value))
    found = [times_of(chat(tmp_path, text, format=one)) for one in formats]
    assert found == [["2024-03-04 20:49"], ["2024-04-03 20:49"]]


def test_an_unknown_word_rejects_its_message_and_a_date_in_a_message_stays_text(tmp_path: Path) -> None:
    loaded = chat(tmp_path, "14.03.2024, 8:49 abends - Ana: a\n14.03.2024, 9:49 spät - Bo: b\n")
    assert (list(loaded.items.values()), loaded.report.rejected) == ([b"a"], 1)
    loaded = chat(tmp_path, "14.03.2024, 20:49 - Ana: a\n15.03.2024 20:00 Uhr - Kino\n")
    assert list(loaded.items.values()) == [b"a\n15.03.2024 20:00 Uhr - Kino"]


@pytest.mark.parametrize("name", FORMATS)
def test_date_and_time_come_from_two_columns(tmp_path: Path, name: str) -> None:
    days = ["01.02.2024", "14.03.2024", "15.03.2024", None, "16.03.2024", "2024-03-17"]
    clocks = ["8:49 p. m.", "9 AM", None, "10:00", "25:00", "1030"]
    path = write_table(tmp_path, pa.table({"owner": ["a"] * 6, "Date": days, "Time": clocks, "n": ["x"] * 6}), name)
    loaded = load_path(path, TWO, times=TimeOptions(zone="Europe/Berlin"))
    assert times_of(loaded) == ["2024-02-01 19:49", "2024-03-14 08:00", "2024-03-14 23:00"]
    assert set(loaded.items.values()) == {b'{"n":"x"}'}
    assert loaded.report.reasons == {"time is missing": 1, "time can't be read": 2}
    assert any("midnight" in note for note in loaded.report.notes)
    assert times_of(load_path(path, TWO, times=TimeOptions(format="%Y-%m-%d %H%M"))) == ["2024-03-17 10:30"]
    with pytest.raises(InvalidRequest, match="--time 'hour' is not a column"):
        load_path(path, Columns("owner", "Date,hour"))


@pytest.mark.parametrize("day", [date(2024, 3, 14), datetime(2024, 3, 14), 20240314, "3/14/2024 0:00"], ids=str)
def test_the_two_columns_may_have_types(tmp_path: Path, day: object) -> None:
    for clock in (time(8, 49), timedelta(minutes=529), datetime(1899, 12, 30, 8, 49), "084900", "0 days 08:49:00"):
        path = write_table(tmp_path, pa.table({"owner": ["a"], "date": [day], "time": [clock]}), "rows.parquet")
        assert times_of(load_path(path, TWO)) == ["2024-03-14 08:49"], clock


@pytest.mark.parametrize("name", FORMATS)
def test_a_column_with_a_comma_in_its_name_is_one(tmp_path: Path, name: str) -> None:
    path = write_table(tmp_path, pa.table({"owner": ["a"], "Date, Time": ["2024-03-14 20:49"]}), name)
    assert times_of(load_path(path, TWO)) == ["2024-03-14 20:49"]


def test_a_later_file_settles_the_order_of_dates_in_two_columns(tmp_path: Path) -> None:
    for day in ("01", "14"):
        (tmp_path / f"{day}.csv").write_text(f"owner,date,time\na,{day}/02/2024,8:49 p. m.\n")
    load_file(table := MemoryTable(1_000_000), tmp_path, TWO, times=TimeOptions(zone="UTC"))
    assert times_of(table) == ["2024-02-01 20:49", "2024-02-14 20:49"]
    assert "--time DATE,TIME" in load_file(table, tmp_path, Columns("owner", "time")).examples[0]["detail"]


def from_cells(folder: Path, **cells: object) -> list[str]:
    rows = pa.table({"owner": ["a"]} | {name: [cell] for name, cell in cells.items()})
    return times_of(load_path(write_table(folder, rows, "rows.parquet"), Columns("owner", ",".join(cells))))


@pytest.mark.parametrize("clock", ["Sa 12:49", "SA 12:49", "12:49 Sa.", "em 8:49"])
def test_a_weekday_or_a_preposition_is_no_half_of_the_day(tmp_path: Path, clock: str) -> None:
    assert from_cells(tmp_path, at=f"2024-03-16 {clock}") == []
    assert from_cells(tmp_path, at="16.03.2024 12:49 SA") == ["2024-03-16 00:49"]
    assert from_cells(tmp_path, at="16.03.2024 8:49 em") == ["2024-03-16 20:49"]


@pytest.mark.parametrize("text", ["20240314 20.49", "2024-03-14 20,49", "2024-03-14T20:49.30", "20240314T2049.5"])
def test_only_seconds_have_a_fraction(tmp_path: Path, text: str) -> None:
    assert from_cells(tmp_path, at=text) == []
    assert from_cells(tmp_path, at="20240314T204900.5") == ["2024-03-14 20:49"]


def test_a_fraction_after_a_comma_is_no_hour(tmp_path: Path) -> None:
    assert from_cells(tmp_path, at="2024-03-14_8:49:07,12 PM") == ["2024-03-14 20:49"]


def test_a_decimal_number_is_no_time_of_day(tmp_path: Path) -> None:
    assert from_cells(tmp_path, date="2024-03-14", time=Decimal("8.50")) == []


@pytest.mark.parametrize("first", ["20:49", "8:49 PM"])
def test_a_time_that_is_typed_in_a_message_does_not_split_it(tmp_path: Path, first: str) -> None:
    loaded = chat(tmp_path, f"3/14/24, {first} - Ana: plan\n3/15/24 8:00pm - dinner\n")
    assert list(loaded.items.values()) == [b"plan\n3/15/24 8:00pm - dinner"]
