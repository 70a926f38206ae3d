"""Files as people have them: encodings, separators, headers, JSON documents, compressed files, folders."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import zipfile
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.orc
import pyarrow.parquet
import pytest
from servers.minio_server import S3Server
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading import json_files, json_scanner
from timetier.jobs.loading.options import FileOptions
from timetier.jobs.loading.places import InputPlace, find_places
from timetier.jobs.loading.rejects import Rejects
from timetier.jobs.loading.sources import ColumnChunk, RecordChunk, Source, open_source

WANTED = ("u", "at")


class Read:
    """What a file gives: its rows, what was noted, and what was rejected."""

    def __init__(self, place: InputPlace | Path, wanted: tuple[str, ...] = WANTED, **options: Any) -> None:
        path = place if isinstance(place, Path) else place.path
        rejects = path.parent / f"{path.name}.rejects" if path else None
        with Rejects(rejects) as rejected:
            source = open_source(place, rejected, FileOptions(**options), wanted)
            self.rows = rows_of(source)
        self.names, self.notes = source.names, source.notes
        lines = rejects.read_text().splitlines() if rejects else []
        self.rejects = [(entry["row"], entry["reason"]) for entry in map(json.loads, lines)]


def rows_of(source: Source) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for chunk in source.chunks:
        rows += chunk.batch.to_pylist() if isinstance(chunk, ColumnChunk) else chunk.records
    return rows


def write(path: Path, content: str | bytes, encoding: str = "utf-8") -> Path:
    path.write_bytes(content.encode(encoding) if isinstance(content, str) else content)
    return path


ROWS = [{"u": "a", "at": "2024-01-15", "x": "1"}, {"u": "b", "at": "2024-01-16", "x": "2"}]


# ---------------------------------------------------------------- separators, headers, quotes


@pytest.mark.parametrize(("separator", "name"), [(";", "semicolons"), ("\t", "tabs"), ("|", "vertical bars")])
def test_the_separator_is_recognised_and_told(tmp_path: Path, separator: str, name: str) -> None:
    text = f"u{separator}at{separator}x\na{separator}2024-01-15{separator}1,5\n"
    read = Read(write(tmp_path / "rows.csv", text))
    assert read.rows == [{"u": "a", "at": "2024-01-15", "x": "1,5"}]
    assert read.notes == [f"read as separated by {name}"]
    assert Read(tmp_path / "rows.csv", separator=separator).notes == []


def test_a_separator_can_be_named(tmp_path: Path) -> None:
    path = write(tmp_path / "rows.csv", "u\tat\na\t2024-01-15\n")
    assert Read(path, separator="tab").names == ["u", "at"]
    with pytest.raises(InvalidRequest, match="pass one character, or 'tab'"):
        Read(path, separator="::")


def test_titles_above_the_header_are_left_out(tmp_path: Path) -> None:
    text = 'Statement;;\n"Account ""1""\n2";DE00;\n\nu;at;x\na;2024-01-15;1\nb;2024-01-16;2\n'
    read = Read(write(tmp_path / "rows.csv", text))
    assert read.rows == ROWS
    assert "4 lines above the header were left out" in read.notes


def test_quotes_after_a_backslash_and_blanks_after_separators_are_read(tmp_path: Path) -> None:
    text = r"""u,at,x
a,1,"say \"hi, you\""
b,2,"C:\\"
c,3,C:\dir
"""
    assert [row["x"] for row in Read(write(tmp_path / "rows.csv", text)).rows] == ['say "hi, you"', "C:\\", r"C:\dir"]
    text = 'u, at, x\na, 1, "x, y"\n'
    assert Read(write(tmp_path / "rows.csv", text)).rows == [{"u": "a", "at": "1", "x": "x, y"}]
    assert Read(tmp_path / "rows.csv", ("u", " at")).rejects == [(2, "wrong number of fields: 4 instead of 3")]


def test_excel_names_the_separator_in_the_first_line(tmp_path: Path) -> None:
    assert Read(write(tmp_path / "rows.csv", "sep=|\r\nu|at|x\r\na|2024-01-15|1\r\nb|2024-01-16|2\r\n")).rows == ROWS


def test_columns_without_names_and_data_are_left_out(tmp_path: Path) -> None:
    text = "u,at,x,,\na,2024-01-15,1,,\n" + "b,2024-01-16,2\n" * 2_000 + "c,2024-01-17,3,4,\n"
    read = Read(write(tmp_path / "rows.csv", text))
    assert read.rows == ROWS[:1] + ROWS[1:] * 2_000
    assert read.rejects == [(2003, "wrong number of fields: 5 instead of 3")]


@pytest.mark.parametrize("name", ["", "Unnamed: 0"])
def test_the_row_numbers_of_pandas_are_left_out(tmp_path: Path, name: str) -> None:
    read = Read(write(tmp_path / "rows.csv", f"{name},u,at,x\n17,a,2024-01-15,1\n21,b,2024-01-16,2\n"))
    assert read.rows == ROWS
    assert read.notes == ["the first column was left out: it has no name, and only row numbers"]
    rows = pa.table({"u": ["a"], "at": [1], "__index_level_0__": [17]})
    pa.parquet.write_table(rows, tmp_path / "rows.parquet")
    assert Read(tmp_path / "rows.parquet").rows == [{"u": "a", "at": 1}]
    assert Read(tmp_path / "rows.parquet", ("u", "__index_level_0__")).names == rows.column_names


def test_an_unnamed_column_with_data_is_kept(tmp_path: Path) -> None:
    assert Read(write(tmp_path / "rows.csv", ",u,at\nx,a,2024-01-15\n")).rows == [
        {"": "x", "u": "a", "at": "2024-01-15"}
    ]


def test_a_repeated_name_matters_only_for_columns_that_are_needed(tmp_path: Path) -> None:
    path = write(tmp_path / "rows.csv", "u,at,note,note\na,2024-01-15,x,y\n")
    read = Read(path)
    assert read.rows == [{"u": "a", "at": "2024-01-15", "note": "x", "note_2": "y"}]
    assert read.notes == ["another column named 'note' was loaded as 'note_2'"]
    with pytest.raises(InvalidRequest, match="more than one column is named 'note'"):
        Read(path, ("u", "note"))


def test_quotes_in_a_file_that_does_not_quote_are_text(tmp_path: Path) -> None:
    lines = ["u\tat\ttext", 'a\t1\t"Hello', "b\t2\tok", 'c\t3\tBye"', 'd\t4\t"all"', 'e\t5\t5" pipe']
    read = Read(write(tmp_path / "rows.tsv", "\n".join(lines)))
    assert [row["text"] for row in read.rows] == ['"Hello', "ok", 'Bye"', '"all"', '5" pipe']
    assert read.notes == ["quotes were read as text, as they don't enclose whole fields"]


def test_quoted_fields_between_tabs_may_span_lines(tmp_path: Path) -> None:
    text = 'u\tat\ttext\na\t1\t"two\nlines"\nb\t2\t"say ""hi"""\nc\t3\t"open\nd\t4\tok\ne\t5\tclose"\n'
    read = Read(write(tmp_path / "rows.tsv", text))
    assert [row["text"] for row in read.rows] == ["two\nlines", 'say "hi"', '"open', "ok", 'close"']


# ---------------------------------------------------------------- encodings


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("suffix", ["csv", "jsonl"])
def test_unicode_is_recognised(tmp_path: Path, encoding: str, suffix: str) -> None:
    text = "u,at,x\r\nä,1,€ 日本\r\n" if suffix == "csv" else '{"u":"ä","at":"1","x":"€ 日本"}\r\n'
    read = Read(write(tmp_path / f"rows.{suffix}", text.encode(encoding)))
    assert read.rows == [{"u": "ä", "at": "1", "x": "€ 日本"}]
    assert read.notes == [] if encoding == "utf-8-sig" else len(read.notes) == 1


GERMAN = ["Überweisung", "Gebühren für Bäckerei Müller", "Köln", "größere Beträge zurück"]
TEXTS = {
    "cp1252": GERMAN,
    "cp1250": ["Łódź", "Odsetki bieżące", "Śląsk", "Świętość", "Księgowość", "Pieniądze są dziś", "Miesiąc"],
    "cp1251": ["Оплата по счёту", "Москва", "Получатель платежа", "Перевод между счетами"],
    "cp1254": ["Açıklama", "Şükrü Yılmaz", "Muğla", "İşlem tarihi", "Alışveriş ödemesi", "Maaş"],  # noqa: RUF001
    "cp932": ["お支払い", "株式会社サンプル", "カード利用", "お振込み", "手数料", "給与", "電気料金", "ありがとう"],
}


def csv_of(cells: list[str]) -> str:
    return "u,at\n" + "".join(f"{cell},1\n" for cell in cells)


def test_a_code_page_is_recognised_also_after_much_ascii(tmp_path: Path) -> None:
    cells = ["plain"] * 50_000 + GERMAN
    read = Read(write(tmp_path / "rows.csv", csv_of(cells), "cp1252"))
    assert [row["u"] for row in read.rows] == cells
    assert read.notes == ["read as cp1252 (no valid UTF-8), such as 'Überweisung'"]


@pytest.mark.parametrize("encoding", TEXTS)
def test_common_code_pages_are_recognised(tmp_path: Path, encoding: str) -> None:
    path = write(tmp_path / "rows.csv", csv_of(TEXTS[encoding]), encoding)
    assert [row["u"] for row in Read(path).rows] == TEXTS[encoding]


@pytest.mark.long
def test_code_pages_that_agree_at_first_are_told_apart_later(tmp_path: Path) -> None:
    cells = [*GERMAN, *["plain"] * 400_000, *TEXTS["cp1250"]]
    read = Read(write(tmp_path / "rows.csv", csv_of(cells), "cp1250"))
    assert [row["u"] for row in read.rows] == cells
    assert [note.partition(" (")[0] for note in read.notes] == ["read as cp1250"]
    with pytest.raises(InvalidRequest, match=r"pass --encoding .*cp1250 \('Łódź'\)"):
        Read(write(tmp_path / "rows.csv", csv_of(cells[:-6]), "cp1250"))


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        *((text, "cp1250") for text in ("Gdańsk", "Kůň", "żona", "Čapek", "Đakovo")),
        *((text, "cp1252") for text in ("Noël", "Où", "Tromsø", "août")),
        ("Çağla", "cp1254"),
    ],
)
def test_few_words_are_left_to_the_user(tmp_path: Path, text: str, encoding: str) -> None:
    path = write(tmp_path / "rows.csv", csv_of([text]), encoding)
    with pytest.raises(InvalidRequest, match=f"pass --encoding .*'{text}'"):
        Read(path)
    assert Read(path, encoding=encoding).rows == [{"u": text, "at": "1"}]


@pytest.mark.parametrize("language", TEXTS)
def test_utf8_with_a_damaged_row_is_not_taken_for_a_code_page(tmp_path: Path, language: str) -> None:
    path = write(tmp_path / "rows.csv", csv_of(TEXTS[language]).encode() + b"caf\xe9 noir,1\n")
    with pytest.raises(InvalidRequest, match=r"pass --encoding .* utf-8 \(rejects"):
        Read(path)
    read = Read(path, encoding="utf-8")
    assert [row["u"] for row in read.rows] == TEXTS[language]
    assert [reason for _, reason in read.rejects] == ["not UTF-8"]


def test_turkish_names_do_not_become_icelandic(tmp_path: Path) -> None:
    names = ["Doğan", "Öztürk", "Şahin"]
    path = write(tmp_path / "rows.csv", "u,at\n" + "".join(f"{name},1\n" for name in names), "cp1254")
    try:
        assert [row["u"] for row in Read(path).rows] == names
    except InvalidRequest as error:
        assert "cp1254" in error.message


@pytest.mark.parametrize("before", ["", "x"])
def test_utf8_is_recognised_where_the_sample_ends_within_a_character(tmp_path: Path, before: str) -> None:
    record = {"u": "a", "at": 1, "x": before + "é" * 700_000}
    assert Read(write(tmp_path / "rows.jsonl", json.dumps(record, ensure_ascii=False))).rows == [record]


@pytest.mark.parametrize("plain", [0, 50])
def test_ascii_with_a_nul_is_text(tmp_path: Path, plain: int) -> None:
    cells = [*["plain"] * plain, "a\0b"]
    assert [row["u"] for row in Read(write(tmp_path / "rows.csv", csv_of(cells))).rows] == cells


def test_characters_of_four_bytes_are_read_and_offered(tmp_path: Path) -> None:
    cells = ["餐饮美食", "交通出行", "日用百货", "服饰装扮", "数码电器", "运动户外", "医疗健康", "优惠¥5", "生活服务😀"]
    assert [row["u"] for row in Read(write(tmp_path / "rows.csv", csv_of(cells), "gb18030")).rows] == cells
    with pytest.raises(InvalidRequest, match=r"gb18030 \('生活服务😀'\)"):
        Read(write(tmp_path / "rows.csv", csv_of(cells[-1:]), "gb18030"))


def test_a_code_page_is_recognised_among_numbers_and_english(tmp_path: Path) -> None:
    text = "u,at,x\n" + "".join(f"{cell},2024-03-01T10:00:00Z,card payment of -12.50 EUR\n" for cell in GERMAN * 5)
    assert [row["u"] for row in Read(write(tmp_path / "rows.csv", text, "cp1252")).rows] == GERMAN * 5


@pytest.mark.parametrize("before", [b'<meta charset="windows-1251">,1\n', csv_of(TEXTS["cp1250"]).encode()[5:]])
def test_html_or_utf8_within_a_code_page_leave_it_to_the_user(tmp_path: Path, before: bytes) -> None:
    content = b"u,at\n\xe4 " + before + csv_of(GERMAN).encode("cp1252")[5:]
    with pytest.raises(InvalidRequest, match="pass --encoding"):
        Read(write(tmp_path / "rows.csv", content))


def test_a_named_encoding_is_taken(tmp_path: Path) -> None:
    path = write(tmp_path / "rows.csv", "u,at\nЩит,1\n".encode("koi8-r"))
    assert Read(path, encoding="koi8-r").rows == [{"u": "Щит", "at": "1"}]
    with pytest.raises(InvalidRequest, match="unknown --encoding 'utf-9'"):
        Read(path, encoding="utf-9")
    with pytest.raises(InvalidRequest, match="unknown --encoding 'base64'"):
        Read(path, encoding="base64")


# ---------------------------------------------------------------- JSON documents

OBJECTS = ['{"u":"a","at":"2024-01-15","x":"1"}', '{"u":"b","at":"2024-01-16","x":"2"}']
ARRAY = f"[{','.join(OBJECTS)}]"


@pytest.mark.parametrize(
    "text",
    [
        ARRAY,
        "[\n" + ",\n".join(OBJECTS) + "\n]\n",
        json.dumps(ROWS, indent=2),
        "\n".join(json.dumps(row, indent=2) for row in ROWS),
        "".join(OBJECTS),
        "\x1e" + "\n\x1e".join(OBJECTS),
        f"[{OBJECTS[0]}]\n[{OBJECTS[1]}]",
        json.dumps({"name": "x", "members": [{"u": "a"}], "messages": ROWS}, indent=1),
        json.dumps({"ok": True, "messages": ROWS}),
        json.dumps({"chats": {"list": [{"id": 1, "messages": ROWS[:1]}, {"id": 2, "messages": ROWS[1:]}]}}, indent=1),
        f'{{"ok":true,"messages":[{OBJECTS[0]}]}}\n{{"ok":true,"messages":[{OBJECTS[1]}]}}\n',
    ],
    ids=[
        "array",
        "object a line",
        "indented",
        "indented objects",
        "joined",
        "sequence",
        "array a line",
        "list in object",
        "list in line",
        "list in lists",
        "pages",
    ],
)
def test_the_records_of_a_json_document_are_found(tmp_path: Path, text: str) -> None:
    assert Read(write(tmp_path / "rows.json", text)).rows == ROWS


def test_lists_between_which_only_the_user_can_choose_are_named(tmp_path: Path) -> None:
    path = write(tmp_path / "rows.json", json.dumps({"old": ROWS[:1], "new": {"all": ROWS[1:]}}, indent=1))
    with pytest.raises(InvalidRequest, match=r"pass --records with one: old \(at, u, x\); new.all \(at, u, x\)"):
        Read(path)
    assert Read(path, records="new.all").rows == ROWS[1:]


@pytest.mark.long
def test_a_bad_record_of_a_document_is_rejected_and_the_rest_is_read(tmp_path: Path) -> None:
    text = f'[{OBJECTS[0]}, {{"u":"a" "at":1}}, 7, {{"v":"{"z" * (5 << 20)}"}}, {OBJECTS[1]}, {{"u":"c","at'
    read = Read(write(tmp_path / "rows.json", text))
    assert read.rows == ROWS
    assert [(row, reason.split(":")[0]) for row, reason in read.rejects] == [
        (2, "malformed JSON"),
        (3, "not a JSON object"),
        (4, "malformed JSON"),
        (6, "malformed JSON"),
    ]


@pytest.mark.long
@pytest.mark.parametrize("first", ['{"u":"a","at":1,"x":"#"}', '\n{"x":"#","u":"a","at":1}', '{"x":"#"}\n{"x":"#"}'])
def test_overlong_first_lines_are_rejected_and_the_rest_is_read(tmp_path: Path, first: str) -> None:
    read = Read(write(tmp_path / "rows.jsonl", "\n".join([first.replace("#", "z" * (6 << 20)), *OBJECTS])))
    assert read.rows == ROWS
    assert read.rejects == [
        (number, "malformed JSON: the record is longer than 4 MiB (--max-record-mb)")
        for number, line in enumerate(first.split("\n"), 1)
        if line
    ]


@pytest.mark.full
def test_a_list_is_looked_for_only_so_far_in_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path / "rows.json", json.dumps({"picture": "z" * (8 << 20), "messages": ROWS}))
    assert Read(path).rows == ROWS
    monkeypatch.setattr(json_files, "_SEARCHED_MIB", 2)
    with pytest.raises(InvalidRequest, match=r"longer than 4 MiB, the limit .* first 2 MiB: pass --records"):
        Read(path)
    assert Read(path, records="messages").rows == ROWS
    many = [{**ROWS[0], "x": "z" * (1 << 20)}] * 6
    assert Read(write(path, json.dumps({"messages": many}))).rows == many
    assert Read(write(path, "".join(map(json.dumps, many)) + "\n" + OBJECTS[0])).rows == [*many, ROWS[0]]


def test_the_rest_of_an_overlong_string_is_not_examined() -> None:
    blocks = [b'[{"x":"', *[b"z" * 100] * 1_000, b"\\", b'"z', b'"},{}]']
    with mock.patch.object(json_scanner, "_STRUCTURE", wraps=json_scanner._STRUCTURE) as pattern:
        long, short = json_scanner.JsonScanner(blocks, 200).records(())
    assert (len(long) > 200, short) == (True, b"{}")
    assert pattern.finditer.call_count < 10


@pytest.mark.long
def test_an_overlong_header_is_refused_with_the_limit(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="longer than 4 MiB"):
        Read(write(tmp_path / "rows.csv", "u,at," + "z" * (5 << 20) + "\na,1,x\n"))


def test_an_object_that_has_the_columns_stays_a_record(tmp_path: Path) -> None:
    record = {"u": "a", "at": 1, "items": [{"u": "b", "at": 2}]}
    assert Read(write(tmp_path / "rows.json", json.dumps(record))).rows == [record]


def test_json_by_columns_is_refused_with_what_to_do(tmp_path: Path) -> None:
    path = write(tmp_path / "rows.json", '{"u":{"0":"a","1":"b"},"at":{"0":1,"1":2}}')
    with pytest.raises(InvalidRequest, match="orient='records', lines=True"):
        Read(path)


def test_a_json_array_is_read_as_records(tmp_path: Path) -> None:
    (chunk,) = open_source(write(tmp_path / "rows.json", ARRAY), Rejects()).chunks
    assert isinstance(chunk, RecordChunk) and chunk.records == ROWS


def test_nan_becomes_null_in_json(tmp_path: Path) -> None:
    text = '{"u":"a","at":1,"x":NaN}\n{"u":"a","at":1,"x":[NaN,"NaN"]}\n'
    assert [row["x"] for row in Read(write(tmp_path / "rows.jsonl", text)).rows] == [None, [None, "NaN"]]


# ---------------------------------------------------------------- places

CSV = "u,at,x\na,2024-01-15,1\nb,2024-01-16,2\n"


@pytest.mark.parametrize("codec", ["gzip", "zstd", "bz2", "lz4"])
def test_compressed_files_are_read(tmp_path: Path, codec: str) -> None:
    suffix = {"gzip": "gz", "zstd": "zst"}.get(codec, codec)
    path = tmp_path / f"rows.csv.{suffix}"
    with pa.CompressedOutputStream(str(path), codec) as file:
        file.write(CSV.encode())
    assert Read(path).rows == ROWS
    assert Read(path.rename(tmp_path / "rows.csv")).rows == ROWS
    cut = write(tmp_path / "cut.csv", (tmp_path / "rows.csv").read_bytes()[:-12])
    with pytest.raises(InvalidRequest, match="check that it is complete"):
        Read(cut)


@pytest.mark.parametrize("codec", [gzip, bz2, lzma])
@pytest.mark.parametrize("zeros", [3, pytest.param(300_000, marks=pytest.mark.long)])
def test_zero_bytes_after_compressed_data_are_skipped(tmp_path: Path, codec: Any, zeros: int) -> None:
    data = b"".join(codec.compress(part.encode()) + bytes(zeros) for part in (CSV[:20], CSV[20:]))
    assert Read(write(tmp_path / "rows.csv", data)).rows == ROWS
    for damaged in (data + b"more than padding", data[: -zeros - 5]):
        with pytest.raises(InvalidRequest, match="check that it is complete"):
            Read(write(tmp_path / "rows.csv", damaged))


@pytest.mark.parametrize("name", ["ORCID", "ORC", "PAR1", "ARROW1"])
def test_a_header_may_begin_like_a_binary_format(tmp_path: Path, name: str) -> None:
    assert Read(write(tmp_path / "rows.csv", f"{name},at\na,1\n"), (name, "at")).rows == [{name: "a", "at": "1"}]


def test_an_orc_file_is_refused(tmp_path: Path) -> None:
    pa.orc.write_table(pa.Table.from_pylist(ROWS), tmp_path / "rows.csv")
    with pytest.raises(InvalidRequest, match="is an ORC file"):
        Read(tmp_path / "rows.csv")


def archive_of(path: Path, members: list[tuple[str, str]]) -> str:
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in members:
            archive.writestr(name, text)
    return str(path)


@pytest.mark.parametrize("count", [5, 20])
def test_each_entry_of_an_archive_is_parsed_once(tmp_path: Path, count: int) -> None:
    name = archive_of(tmp_path / "rows.zip", [(f"{number}.csv", CSV) for number in range(count)])
    with mock.patch.object(zipfile.ZipInfo, "__init__", autospec=True, side_effect=zipfile.ZipInfo.__init__) as parse:
        assert [Read(place).rows for place in find_places([name])] == [ROWS] * count
    assert parse.call_count == count


def test_members_with_dots_in_front_or_with_one_name_are_all_read(tmp_path: Path) -> None:
    members = [("./", ""), ("./a.csv", "u,at\na,1"), ("../b.csv", "u,at\nb,1"), ("./.hidden", "x")]
    with pytest.warns(UserWarning, match="Duplicate name"):
        name = archive_of(tmp_path / "rows.zip", [*members, ("c.csv", "u,at\nd,1"), ("c.csv", "u,at\nc,1")])
    reads = [Read(place) for place in find_places([name])]
    assert [row["u"] for read in reads for row in read.rows] == ["a", "b", "d", "c"]
    assert ["several files of one name" in "".join(read.notes) for read in reads] == [False, False, True, True]


@pytest.mark.parametrize(
    "log", ["_delta_log/00000.json", "metadata/00001-a.metadata.json", ".hoodie/hoodie.properties"]
)
def test_tables_with_a_log_are_refused_with_how_to_export_them(tmp_path: Path, log: str) -> None:
    table = tmp_path / "lake" / "events"
    data = table / "day=1" / "part-0.parquet"
    for path in (data, table / log):
        path.parent.mkdir(parents=True)
    pa.parquet.write_table(pa.Table.from_pylist(ROWS), data)
    write(table / log, "{}")
    archive = archive_of(tmp_path / "t.zip", [(f"./events/{log}", "{}"), ("./events/day=1/part-0.parquet", "x")])
    for name in (table, table.parent, data.parent, table / "*" / "*.parquet", table.as_uri(), archive):
        with pytest.raises(InvalidRequest, match=r"/events is an? (Delta|Iceberg|Hudi) table, .* export it by "):
            find_places([str(name)])
    (place,) = find_places([str(data)])
    assert "also hold deleted and replaced rows" in Read(place).notes[0]
    (table / log).rename((table / log).with_name("other.csv"))
    assert find_places([str(data.parent)])[0].notes == ()


@pytest.mark.parametrize("folder", ["logs:old", "hour=09%3A00", "two words", "100%"])
def test_paths_are_taken_as_they_are_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / folder / "rows.parquet"
    path.parent.mkdir()
    pa.parquet.write_table(pa.Table.from_pylist(ROWS), path)
    for start in ("", f"{tmp_path}/", f"file://{tmp_path}/"):
        for end in ("", "/*.parquet", "/rows.parquet"):
            (place,) = find_places([start + folder + end])
            assert [row["u"] for row in rows_of(open_source(place, Rejects()))] == ["a", "b"]
    assert [place.path for place in find_places([path.as_uri()])] == [path]


def test_the_files_of_an_archive_are_read(tmp_path: Path) -> None:
    table = pa.Table.from_pylist(ROWS)
    pa.parquet.write_table(table, tmp_path / "rows.parquet")
    with zipfile.ZipFile(tmp_path / "rows.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("__MACOSX/._rows.csv", b"\0")
        archive.writestr("browse.html", "<html>")
        archive.writestr("day=1/rows.csv", CSV)
        archive.write(tmp_path / "rows.parquet", "rows.parquet")
    places = find_places([str(tmp_path / "rows.zip")])
    assert [place.name for place in places] == [
        f"{tmp_path}/rows.zip/{name}" for name in ("day=1/rows.csv", "rows.parquet")
    ]
    assert Read(places[0]).rows == [{**row, "day": "1"} for row in ROWS]
    assert Read(places[1]).rows == ROWS
    assert Read(places[0]).notes[0] == f"left out {tmp_path}/rows.zip/browse.html"


@pytest.mark.parametrize("suffix", ["csv", "parquet", "jsonl"])
def test_standard_input_can_be_read_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str) -> None:
    path = write(tmp_path / f"rows.{suffix}", CSV if suffix == "csv" else "\n".join(OBJECTS))
    if suffix == "parquet":
        pa.parquet.write_table(pa.Table.from_pylist(ROWS), path)
    with path.open() as file:
        monkeypatch.setattr("sys.stdin", file)
        (place,) = find_places(["-"])
    options: dict[str, Any] = {"format": "csv"} if suffix == "csv" else {}
    assert Read(place, **options).rows == Read(place, **options).rows == ROWS
    assert Read(place, **options).notes == ([] if options else [f"read as {suffix} (by its content)"])


def test_folders_give_their_files_and_columns(tmp_path: Path) -> None:
    for name in ("year=2024/month=01/b.csv", "year=2024/month=01/a.csv", "year=__HIVE_DEFAULT_PARTITION__/c.jsonl"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        write(tmp_path / name, CSV if name.endswith("csv") else "\n".join(OBJECTS))
    for name in ("_SUCCESS", ".a.csv.crc", "_temporary/0/d.csv"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        write(tmp_path / name, "x")
    write(tmp_path / "empty.csv", "")
    places = find_places([str(tmp_path)])
    assert [Path(place.name).name for place in places] == ["a.csv", "b.csv", "c.jsonl"]
    assert Read(places[0], ("u", "month")).rows == [{**row, "year": "2024", "month": "01"} for row in ROWS]
    assert Read(places[2], ("u", "year")).rows == [{**row, "year": None} for row in ROWS]


def test_patterns_are_expanded(tmp_path: Path) -> None:
    for name in ("a.csv", "b.csv", "b.json", "deep/er/c.csv", "all.csv/part-0", "[x].csv"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        write(tmp_path / name, CSV)

    def found(pattern: str) -> list[str]:
        return [place.name.removeprefix(f"{tmp_path}/") for place in find_places([f"{tmp_path}/{pattern}"])]

    assert found("[ab].csv") == ["a.csv", "b.csv"]
    assert found("*.csv") == ["[x].csv", "a.csv", "all.csv/part-0", "b.csv"]
    assert found("**/c.*") == ["deep/er/c.csv"]
    assert found("d*/*/?.csv") == ["deep/er/c.csv"]
    assert found("[x].csv") == ["[x].csv"]
    with pytest.raises(InvalidRequest, match="no file matches"):
        found("*.parquet")
    with pytest.raises(InvalidRequest, match="is not a file"):
        found("none.csv")


def test_addresses_of_pyarrow_are_read(tmp_path: Path) -> None:
    path = write(tmp_path / "rows.csv", CSV)
    (place,) = find_places([path.as_uri()])
    assert Read(place).rows == ROWS
    assert [place.name for place in find_places([f"{tmp_path.as_uri()}/*.csv"])] == [str(path)]
    with pytest.raises(InvalidRequest, match="neither a file nor a folder"):
        find_places([f"{tmp_path.as_uri()}/none.csv"])


def test_a_bucket_has_folders_of_spark_and_tables_with_a_log(tmp_path: Path, s3_server: S3Server) -> None:
    url = s3_server.new_url()
    pa.parquet.write_table(pa.Table.from_pylist(ROWS), tmp_path / "rows.parquet")
    s3_server.put(f"{url}/hour=09%3A00/rows.parquet", (tmp_path / "rows.parquet").read_bytes())
    address = f"{url}/hour=09%3A00?endpoint_override=127.0.0.1:{s3_server.port}&scheme=http&region={s3_server.region}"
    address = address.replace("s3://", f"s3://{s3_server.key_id}:{s3_server.secret}@")
    (place,) = find_places([address])
    assert Read(place).rows == [{**row, "hour": "09:00"} for row in ROWS]
    s3_server.put(f"{url}/_delta_log/00000.json", b"{}")
    with pytest.raises(InvalidRequest, match=f"^{url} is a Delta table"):
        find_places([address])


# ---------------------------------------------------------------- Spark's timestamps


def test_int96_reaches_beyond_the_year_2262(tmp_path: Path) -> None:
    far = pa.array([253402214400, 1705276800], pa.timestamp("s")).cast(pa.timestamp("us"))
    path = tmp_path / "rows.parquet"
    pa.parquet.write_table(pa.table({"u": ["a", "b"], "at": far, "x": far}), path, use_deprecated_int96_timestamps=True)
    rows = Read(path).rows
    assert [str(row["at"]) for row in rows] == ["9999-12-31 00:00:00", "2024-01-15 00:00:00"]
    assert [row["x"] for row in rows] == ["9999-12-31 00:00:00.000000000", "2024-01-15 00:00:00.000000000"]
