"""What a load says: the first example of each reason, rows of one key that differ, several files, and dry runs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from fakes.memory_table import MemoryTable, accounted
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading import load as load_module
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.report import MAX_EXAMPLES, LoadReport, Notes
from timetier.jobs.loading.rows import Columns

COLUMNS = Columns("who", "at")


def write(folder: Path, name: str, *lines: str) -> str:
    (folder / name).write_text("".join(f"{line}\n" for line in lines))
    return str(folder / name)


def load_all(table: MemoryTable, names: list[str], columns: Columns = COLUMNS, **options: Any) -> LoadReport:
    report = load_file(table, find_places(names), columns, **{"repeats": "merge", **options})
    assert accounted(report) == report.rows
    return report


def test_the_first_row_of_each_reason_is_shown_without_a_file_of_rejects(tmp_path: Path) -> None:
    path = write(tmp_path, "rows.csv", "who,at,v", "a,1,x", "a,soon,y", ",2,z", "a,later,w", f"a,,{'long' * 100}")
    report = load_all(MemoryTable(), [path])
    assert (report.rows, report.loaded, report.rejected) == (5, 1, 4)
    assert report.reasons == {"time can't be read": 2, "owner is missing": 1, "time is missing": 1}
    first, second, third = report.examples
    assert (first["reason"], first["row"]) == ("time can't be read", 3)
    assert "soon" in first["detail"]
    assert json.loads(first["record"]) == {"who": "a", "at": "soon", "v": "y"}
    assert (second["reason"], second["row"]) == ("owner is missing", 4)
    assert len(third["record"]) == 200


def test_rows_of_one_key_that_differ_are_named_with_the_fields_to_tell_them_apart(tmp_path: Path) -> None:
    rows = [{"who": "a", "at": 5, "path": path, "n": n} for path, n in (("x", 1), ("y", 1), ("y", 1), ("x", 2))]
    path = write(tmp_path, "rows.jsonl", *map(json.dumps, rows))
    report = load_all(MemoryTable(), [path])
    assert (report.loaded, report.duplicates, report.overwritten, report.conflicting_keys) == (1, 1, 2, 1)
    key = {"owner": "a", "timestamp": 5, "id": ""}
    assert report.conflicts == [
        {"row": 2, **key, "replaced": {"row": 1}, "differs_in": ["path"]},
        {"row": 4, **key, "replaced": {"row": 3}, "differs_in": ["path", "n"]},
    ]


@pytest.mark.parametrize("keep_bytes", [load_module.KEEP_BYTES, 0], ids=["read once", "read twice"])
def test_several_files_are_one_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keep_bytes: int) -> None:
    monkeypatch.setattr(load_module, "KEEP_BYTES", keep_bytes)
    names = [
        write(tmp_path, "1.csv", "who,at,v", "a,1,x", "a,2,x"),
        write(tmp_path, "2.jsonl", '{"who":"a","at":2,"v":"y"}', '{"who":"b"}', '{"who":"b","at":3}'),
        write(tmp_path, "3.csv", "at,who,v", "2,a,z", "1,a,x", "soon,a,x"),
    ]
    table = MemoryTable()
    rejects = tmp_path / "rejects"
    report = load_all(table, names, rejects=rejects)
    assert table.items == {(b"a", 1, b""): b'{"v":"x"}', (b"a", 2, b""): b'{"v":"z"}', (b"b", 3, b""): b"{}"}
    assert (report.files, report.rows, report.loaded, report.timelines) == (3, 8, 3, 2)
    assert (report.duplicates, report.overwritten, report.rejected) == (1, 2, 2)
    assert report.file == f"{names[0]} and 2 more"
    assert [(example["file"], example["row"]) for example in report.examples] == [(names[1], 2), (names[2], 4)]
    assert [json.loads(line)["file"] for line in rejects.read_text().splitlines()] == [*names[1:], *names[:2]]
    places = [(entry["file"], entry["row"], entry["replaced"]) for entry in report.conflicts]
    assert places == [(names[1], 1, {"file": names[0], "row": 3}), (names[2], 2, {"file": names[1], "row": 1})]


def test_an_unusable_file_among_several_is_named_and_nothing_is_written(tmp_path: Path) -> None:
    names = [write(tmp_path, "1.csv", "who,at", "a,1"), write(tmp_path, "2.csv", "who,when", "a,1")]
    table = MemoryTable()
    with pytest.raises(InvalidRequest, match=r"2\.csv.*'at' is not a column.*who, when \(separated by commas\)"):
        load_all(table, names)
    assert not table.items


def test_a_column_of_the_id_may_be_in_a_later_file(tmp_path: Path) -> None:
    texts = ['{"who":"a","at":5}', '{"who":"a","at":6,"id":"x"}']
    names = [write(tmp_path, f"{number}.jsonl", text) for number, text in enumerate(texts)]
    table = MemoryTable()
    load_all(table, names, Columns("who", "at", ("id",)))
    assert list(table.items) == [(b"a", 5, b""), (b"a", 6, b"x")]
    with pytest.raises(InvalidRequest, match="--id 'no' is not a column of any of the files"):
        load_all(MemoryTable(), names, Columns("who", "at", ("id", "no")))


def test_a_dry_run_shows_what_would_be_loaded_and_writes_nothing(tmp_path: Path) -> None:
    path = write(tmp_path, "rows.csv", "who,at,v", *(f"a,{at},x" for at in (7, 3, 5, 9, 8, 8)), "a,soon,x")
    table = MemoryTable(retention=0)
    table.items[b"a", 3, b""] = b'{"v":"x"}'
    report = load_all(table, [path], dry_run=True)
    assert (table.puts, len(table.items), report.dry_run) == (0, 1, True)
    assert (report.rows, report.loaded, report.unchanged, report.duplicates, report.rejected) == (7, 4, 1, 1, 1)
    assert (report.first_time, report.last_time) == (3, 9)
    assert report.sample[0] == {"owner": "a", "timestamp": 7, "id": "", "value": '{"v":"x"}'}
    assert len(report.sample) == 3
    report = load_all(table, [path])
    assert (table.puts, report.loaded, report.dry_run, report.sample) == (4, 4, False, [])


@pytest.mark.parametrize("bad", ["a,soon,x", "a,7,other"], ids=["rejected", "overwritten"])
def test_a_strict_load_writes_all_rows_or_none(tmp_path: Path, bad: str) -> None:
    table = MemoryTable()
    partial = write(tmp_path, "partial.csv", "who,at,v", "a,7,x", "a,8,x", bad)
    report = load_all(table, [partial], strict=True)
    assert (table.puts, report.dry_run, report.left_out) == (0, True, 1)
    whole = write(tmp_path, "whole.csv", "who,at,v", "a,7,x", "a,8,x", "a,8,x")
    report = load_all(table, [whole], strict=True, repeats="merge")
    assert (table.puts, report.dry_run, report.left_out) == (2, False, 0)


def test_a_column_with_a_comma_in_its_name_can_be_part_of_the_id(tmp_path: Path) -> None:
    csv = write(tmp_path, "rows.csv", 'who,at,"No, internal",path', "a,1,7,x")
    lines = write(tmp_path, "rows.jsonl", '{"who":"a","at":1,"No, internal":"7","path":"x"}')
    for path in (csv, lines):
        for ids in (("No, internal", "path"), ("No, internal", " path,")):
            table = MemoryTable()
            load_all(table, [path], Columns("who", "at", ids))
            assert table.items == {(b"a", 1, b"7\x1fx"): b"{}"}
        with pytest.raises(InvalidRequest, match="--id 'No'"):
            load_all(MemoryTable(), [csv], Columns("who", "at", ("No,path",)))


def test_only_the_first_conflicts_are_listed(tmp_path: Path) -> None:
    path = write(tmp_path, "rows.csv", "who,at,v", *(f"a,{n // 2},{n}" for n in range(100)))
    report = load_all(MemoryTable(), [path])
    assert (report.overwritten, len(report.conflicts)) == (50, MAX_EXAMPLES)
    assert all(entry["replaced"]["row"] == entry["row"] - 1 for entry in report.conflicts)


def test_notes_that_hold_for_all_files_are_said_once() -> None:
    notes = Notes(3)
    for name in ("a", "b", "c"):
        notes.add(name, ["read as UTF-16", "separator ;"] if name != "b" else ["read as UTF-16", "title rows skipped"])
    assert notes.sentences() == ["read as UTF-16", "a and 1 more: separator ;", "b: title rows skipped"]
    many = Notes(100)
    for number in range(100):
        many.add(str(number), [f"note {number}"])
    assert many.sentences()[-1] == "80 more notes about files"
