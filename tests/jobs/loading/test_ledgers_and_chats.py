"""Statements and chats load whole and in order, and loading them again changes nothing."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from fakes.memory_table import MemoryTable, accounted, in_utc
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading import csv_files
from timetier.jobs.loading.key_memory import KeyMemory, owner_digests
from timetier.jobs.loading.load import LoadReport, load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.rows import Columns
from timetier.jobs.loading.time_texts import read_text

BANK = Columns("IBAN", "Date", ("Text", "Amount"), "Amount")
CHAT = Columns("name", "time", ("line",), "text")
HEADER, BUS = "IBAN,Date,Text,Amount\n", "X,2024-03-14,Bus,-2.80\n"


class Loads:
    """Loads texts into one table."""

    def __init__(self, folder: Path) -> None:
        self.table = MemoryTable()
        self._folder = folder

    def __call__(self, columns: Columns, *texts: str, **options: Any) -> LoadReport:
        paths = [self._folder / f"{at}{'.txt' if columns is CHAT else '.csv'}" for at in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_bytes(text.encode())
        options["times"] = in_utc(options.get("times"))
        report = load_file(self.table, find_places(list(map(str, paths))), columns, **options)
        assert accounted(report) == report.rows
        return report

    def values(self) -> list[str]:
        return [value.decode() for _, value in sorted(self.table.items.items())]

    def ids(self) -> list[bytes]:
        return [item_id for _, _, item_id in sorted(self.table.items)]


@pytest.fixture
def load(tmp_path: Path) -> Loads:
    return Loads(tmp_path)


def chat_of(names: list[str], end: str = "\n") -> str:
    return "".join(f"14/03/2024, 20:49 - {name}: {line}{end}" for line, name in enumerate(names, 1))


def test_equal_payments_are_kept_however_often_their_statements_are_loaded(load: Loads) -> None:
    assert load(BANK, HEADER + BUS * 2).merged == 1
    report = load(BANK, HEADER + BUS * 2, repeats="keep", strict=True)
    assert (report.loaded, report.unchanged, report.merged) == (1, 1, 0)
    later = HEADER + "X,2024-03-15,Bus,-2.80\n" + BUS * 2
    report = load(BANK, HEADER + BUS * 2, later, repeats="keep", strict=True)
    assert (report.loaded, report.unchanged, report.duplicates) == (1, 2, 2)
    assert load.ids() == [b"Bus\x1f-2.80", b"Bus\x1f-2.80\x1f#000002", b"Bus\x1f-2.80"]


def test_kept_rows_stay_in_order_over_chunks_and_both_passes(load: Loads, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("timetier.jobs.loading.load.KEEP_BYTES", 0)
    numbers = [str(number) for number in range(csv_files.CHUNK_RECORDS + 20)]
    load(Columns("who", "at", (), "n"), "who,at,n\n" + "".join(f"a,2024-03-14,{n}\n" for n in numbers), repeats="keep")
    assert load.values() == numbers


def test_keys_are_counted_as_a_counter_does() -> None:
    chance, memory, seen = random.Random(1), KeyMemory(), Counter[bytes]()
    for size in (1, 50, 9_000, 700):
        keys, expected = [b"%d" % chance.randrange(5_000) for _ in range(size)], []
        for key in keys:
            seen[key] += 1
            expected.append(seen[key])
        assert memory.count(owner_digests(keys)).tolist() == expected


def test_a_repeat_whose_number_does_not_fit_in_its_id_is_rejected(load: Loads) -> None:
    report = load(BANK, HEADER + f"X,2024-03-14,{'t' * 245},-2.80\n" * 2, repeats="keep")
    assert (report.loaded, report.rejected) == (1, 1)


def test_a_strict_load_merges_rows_of_one_file_only_if_told_to(load: Loads) -> None:
    assert load(BANK, HEADER + BUS * 2, strict=True).dry_run
    assert load(BANK, HEADER + BUS, HEADER + BUS * 2, strict=True).dry_run
    assert not load.table.items
    assert not load(BANK, HEADER + BUS, HEADER + BUS, strict=True).dry_run, "files may overlap"
    assert not load(BANK, HEADER + BUS * 2, strict=True, repeats="merge").dry_run
    assert load.values() == ["-2.80"]


def test_a_fixed_owner_needs_no_column(load: Loads) -> None:
    report = load(Columns("", "Date"), "Date,Text\n2024-03-14,Bus\n", fixed_owner="my account")
    assert [(key[0], value) for key, value in load.table.items.items()] == [(b"my account", b'{"Text":"Bus"}')]
    assert not any("folders" in note for note in report.notes)
    for owner in ("", "x" * 256, "\udcff"):
        with pytest.raises(InvalidRequest, match="--fixed-owner"):
            load(Columns("", "Date"), "Date\n2024-03-14\n", fixed_owner=owner)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_lines_of_one_minute_stay_in_order(load: Loads, end: str) -> None:
    load(CHAT, chat_of(["Ann"] * 120, end))
    assert load.values() == [str(line) for line in range(1, 121)]


def test_lines_of_a_room_stay_in_order(load: Loads) -> None:
    load(CHAT, chat_of([f"Person {number}" for number in range(12)]), fixed_owner="room")
    assert load.values() == [str(line) for line in range(1, 13)]


def test_lines_that_sort_rightly_keep_their_plain_numbers(load: Loads) -> None:
    load(CHAT, chat_of(["Ann", *["Bob"] * 8, "Ann", "Cem"]))
    assert load.ids() == [b"%d" % line for line in (1, 10, *range(2, 10), 11)]


@pytest.mark.parametrize(
    ("first", "pasted"),
    [
        ("14/03/2024, 20:49 - ", "\n[13/03/2024, 09:00] Bob: yes"),
        ("[14/03/2024, 20:49:10] ", "\n[13/03/2024, 09:00] Bob: yes"),
        ("14/03/2024, 20:49 - ", "\nthis\r13/03/2024, 09:00 - Bob: yes"),
    ],
)
def test_a_pasted_message_stays_with_who_pasted_it(load: Loads, first: str, pasted: str) -> None:
    report = load(CHAT, f"{first}Ann: look{pasted}\nodd, no?\n")
    assert load.values() == [f"look{pasted}\nodd, no?"]
    assert any("pasted" in note for note in report.notes)


@pytest.mark.parametrize("subject", ['"Trip: Rome"', "“Trip: Rome”", "„Trip: Rome“"])
def test_a_notice_with_a_colon_makes_no_owner(load: Loads, subject: str) -> None:
    lines = ['Ann "Bee" Cole: say "hi"', f"Ann changed the subject to {subject}"]
    report = load(CHAT, "".join(f"14/03/2024, 20:49 - {line}\n" for line in lines))
    assert [owner for owner, _, _ in load.table.items] == [b'Ann "Bee" Cole']
    assert report.reasons == {"owner is missing": 1}


@pytest.mark.parametrize("chunk_rows", [2, 3, 100])
@pytest.mark.parametrize("is_newest_first", [False, True])
@pytest.mark.parametrize("clocks", ["01:30 02:10 02:40 02:00 02:30 03:00 03:30", "01:30 01:50 02:10 02:40 03:00 03:30"])
def test_the_repeated_hour_is_in_order_from_either_end(
    load: Loads, monkeypatch: pytest.MonkeyPatch, clocks: str, is_newest_first: bool, chunk_rows: int
) -> None:
    monkeypatch.setattr(csv_files, "CHUNK_RECORDS", chunk_rows)
    rows = [f"m,2024-10-27 {clock},{number}\n" for number, clock in enumerate(clocks.split())]
    text = "meter,at,n\n" + "".join(rows[::-1] if is_newest_first else rows)
    load(Columns("meter", "at", (), "n"), text, times=TimeOptions(zone="Europe/Berlin"))
    assert load.values() == [str(number) for number in range(len(rows))]


def test_hourly_rows_with_the_newest_first_have_both_hours(load: Loads) -> None:
    rows = [f"m,2024-10-27 0{hour}:00,{5 - at}\n" for at, hour in enumerate([4, 3, 2, 2, 1])]
    load(Columns("meter", "at", (), "n"), "meter,at,n\n" + "".join(rows), times=TimeOptions(zone="Europe/Berlin"))
    assert load.values() == list("12345")


def test_a_row_of_an_unsorted_file_is_in_the_first_hour(load: Loads) -> None:
    rows = ["m,2024-11-05 10:00,later\n", "m,2024-10-27 02:30,night\n"]
    load(Columns("meter", "at", (), "n"), "meter,at,n\n" + "".join(rows), times=TimeOptions(zone="Europe/Berlin"))
    assert min(load.table.items)[1] == read_text("2024-10-27T00:30Z").seconds * 1_000_000


@pytest.mark.parametrize("text", ["2024-W11-6_20.49", "2024W116_20.49", "2024-W11-6T20.49", "2024-W11-6_20:49"])
def test_a_time_after_a_week_date_has_minutes(text: str) -> None:
    assert read_text(text) == read_text("2024-03-16 20:49")
