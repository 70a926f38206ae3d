"""The exports of databases give the texts and nulls that the database had, or a refusal that names the option."""

from __future__ import annotations

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from fakes.memory_table import load_path
from timetier.benchmarks.systems import servers
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading.options import FileOptions
from timetier.jobs.loading.rows import Columns

COLUMNS = Columns("who", "at")


def texts_of(path: Path, **options: Any) -> list[str | None]:
    loaded = load_path(path, COLUMNS, files=FileOptions(**options))
    assert not loaded.rejects
    return [json.loads(value)["v"] for _, value in sorted(loaded.items.items())]


def file_of(folder: Path, cells: list[str], separator: str = "\t", end: str = "\n") -> Path:
    rows = [("who", "at", "v"), *(("a", str(at), cell) for at, cell in enumerate(cells))]
    path = folder / "rows.csv"
    path.write_bytes("".join(separator.join(row) + end for row in rows).encode())
    return path


@pytest.mark.full
@pytest.mark.skipif(servers.postgres_programs() is None, reason="PostgreSQL is not installed")
def test_what_postgresql_copies_arrives_as_it_was(tmp_path: Path) -> None:
    texts = ["one\ntwo", "a\tb,c", "C:\\new\\", "\\N", None, "", '"open', '"all"', 'x\\"y', "\\.", " é😀 ", "\r\n\r"]
    texts += ["".join(map(chr, range(1, 128))), '{"a":"x\\ny"}']
    columns = ("who", "at", "v")
    forms: dict[str, dict[str, Any]] = {
        "format text": {"escapes": "database", "columns": columns},
        "format text, delimiter ',', null 'NULL'": {"escapes": "database", "columns": columns, "null": "NULL"},
        "format csv, header": {"escapes": "none", "null": ""},
        "format csv, header, force_quote *, null '\\N'": {"escapes": "none", "null": "\\N"},
    }
    rows = """select 'a' as who, timestamptz '2024-03-01 10:00Z' + at * interval '1.5 s' as at, v
        from json_array_elements_text(:'texts') with ordinality as given (v, at)"""
    server = servers.Postgres(settings={"shared_buffers": "16MB", "timezone": "Asia/Kolkata"})
    with TemporaryDirectory() as parent, ExitStack() as stack:  # the server's user can't reach `tmp_path`
        (folder := Path(parent, "server")).mkdir()
        stack.callback(server.stop)
        server.start(folder)
        variables = {f"PG{name.upper()}": str(value) for name, value in server.client.items()}
        for number, form in enumerate(forms):
            copied = subprocess.run(
                [f"{servers.postgres_programs()}/psql", "-Xq", "-vON_ERROR_STOP=1", f"-vtexts={json.dumps(texts)}"],
                input=f"copy ({rows}) to stdout ({form})".encode(),
                env=variables | {"PGCLIENTENCODING": "UTF8"},
                stdout=subprocess.PIPE,
                check=True,
            )
            (tmp_path / f"{number}.csv").write_bytes(copied.stdout)
    for number, options in enumerate(forms.values()):
        assert texts_of(tmp_path / f"{number}.csv", **options) == texts, options
    with pytest.raises(InvalidRequest, match="--escapes database"):
        texts_of(tmp_path / "0.csv", columns=columns)
    assert texts_of(tmp_path / "2.csv", null="") == texts


@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("cell", "text"),
    [
        (r"one\ntwo\t\r", "one\ntwo\t\r"),
        (r"C:\\temp\\", "C:\\temp\\"),
        (r"\N", None),
        (r"\\N", r"\N"),
        (r'"one\ntwo"', '"one\ntwo"'),
        ('"word"', '"word"'),
        (r"it\'s \01", "it's \x001"),  # ClickHouse
        ("one\\\ntwo\\\tx\ry\r\\\n", "one\ntwo\tx\ry\r\n"),  # MySQL
    ],
)
def test_the_text_format_needs_its_option(tmp_path: Path, cell: str, text: str | None, end: str) -> None:
    path = file_of(tmp_path, ["plain", cell], end=end)
    assert texts_of(path, escapes="database") == ["plain", text]
    with pytest.raises(InvalidRequest, match=r"--escapes database .* --escapes none"):
        texts_of(path)


@pytest.mark.parametrize("separator", ["\t", ","])
def test_a_null_is_noticed_also_late_and_makes_no_timeline(tmp_path: Path, separator: str) -> None:
    path = file_of(tmp_path, ["plain"] * 2_000, separator)
    path.write_text(path.read_text() + separator.join([r"\N", "1", "x\n"]))
    with pytest.raises(InvalidRequest, match=r"--null '\\N'"):
        texts_of(path)
    for options in (FileOptions(escapes="database"), FileOptions(null=r"\N")):
        assert load_path(path, COLUMNS, files=options).reasons == [(2_002, "owner is missing")]


def test_only_a_field_without_quotes_is_null(tmp_path: Path) -> None:
    path = file_of(tmp_path, [r"\N", r'"\N"', '"a,\\N,\n"""', r"C:\dir"], ",")
    assert texts_of(path, null=r"\N") == [None, r"\N", 'a,\\N,\n"', r"C:\dir"]
    assert texts_of(path, escapes="none")[:2] == [r"\N", r"\N"]
    path = file_of(tmp_path, [r"\N", r'"\\N"', r'"a\",\\N,"'], ",")
    assert texts_of(path, escapes="enclosed", null=r"\N") == [None, r"\N", r'a",\N,']
    with pytest.raises(InvalidRequest, match="line 2 has the field"):
        texts_of(path, escapes="enclosed")


@pytest.mark.parametrize(
    ("separator", "cells"), [("\t", [r"C:\new", r"C:\dir"]), (",", [r"C:\new\table"]), (",", [r"\\host\share"])]
)
def test_backslashes_of_other_programs_need_no_option(tmp_path: Path, separator: str, cells: list[str]) -> None:
    assert texts_of(file_of(tmp_path, cells, separator)) == cells


def test_a_last_record_without_its_end_is_cut_off(tmp_path: Path) -> None:
    path = file_of(tmp_path, ["whole", "2000"])
    path.write_bytes(path.read_bytes()[:-2])
    loaded = load_path(path, COLUMNS, files=FileOptions(escapes="database"))
    assert loaded.reasons == [(3, "malformed CSV: the file ends within a record")]
