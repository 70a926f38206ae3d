"""A load gives all rows of its files with all their digits, or it fails and has written nothing."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import struct
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet
import pytest
from fakes.memory_table import MemoryTable, load_path, write_table
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import FileOptions
from timetier.jobs.loading.places import find_places
from timetier.jobs.loading.rows import Columns

COLUMNS = Columns("who", "at")
CSV = "who,at,v\na,1,x\na,2,y\n"


def written(path: Path, content: str | bytes) -> Path:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def values(path: Path, **options: Any) -> list[Any]:
    loaded = load_path(path, COLUMNS, **options)
    assert not loaded.rejects
    return [json.loads(value) for _, value in sorted(loaded.items.items())]


def refusal(path: Path, **options: Any) -> str:
    table = MemoryTable()
    with pytest.raises(InvalidRequest) as error:
        load_file(table, path, COLUMNS, **options)
    assert not table.items
    return error.value.message


def parquet(columns: dict[str, Any], **options: Any) -> bytes:
    file = io.BytesIO()
    pa.parquet.write_table(pa.table(columns), file, **{"compression": None, "use_dictionary": False, **options})
    return file.getvalue()


# ---------------------------------------------------------------- Parquet and Arrow


def test_parquet_with_an_empty_page_gives_all_rows_or_none(tmp_path: Path) -> None:
    """pyarrow writes no empty page, so the second of two pages of one column is turned into one."""
    rows = {"who": [7] * 8_200, "at": range(8_200)}
    content = parquet(rows, data_page_size=8 * 8_192, write_statistics=False)
    of_eight_values = b"\x2c\x15\x10"  # in the header of a page, in Thrift's compact form
    assert content.count(of_eight_values) == 2
    path = written(tmp_path / "rows.parquet", content.replace(of_eight_values, b"\x2c\x15\x00"))
    assert "has 8,200 rows by its footer, but pyarrow reads only 8,192" in refusal(path)


def test_a_page_of_parquet_must_match_its_checksum(tmp_path: Path) -> None:
    content = parquet({"who": ["a"], "at": [1], "v": [2_000]}, write_page_checksum=True, write_statistics=False)
    assert values(written(tmp_path / "rows.parquet", content)) == [{"v": 2_000}]
    damaged = content.replace(struct.pack("<q", 2_000), struct.pack("<q", 6_096))
    assert "checksum" in refusal(written(tmp_path / "rows.parquet", damaged))


NANOS = 1_705_309_200_123_456_789
NESTED: dict[str, tuple[Any, Any]] = {
    "plain": (lambda kind: kind, lambda cell: cell),
    "struct": (lambda kind: pa.struct({"t": kind}), lambda cell: {"t": cell}),
    "lists": (lambda kind: pa.list_(pa.large_list(kind)), lambda cell: [[cell, None], None]),
    "map": (lambda kind: pa.map_(pa.string(), kind), lambda cell: {"t": cell}),
}


@pytest.mark.parametrize("shape", NESTED)
@pytest.mark.parametrize(
    ("kind", "count", "text"),
    [
        (pa.timestamp("ns"), NANOS, "2024-01-15 09:00:00.123456789"),
        (pa.timestamp("ns"), -1, "1969-12-31 23:59:59.999999999"),
        (pa.time64("ns"), 32_400_123_456_789, "09:00:00.123456789"),
    ],
    ids=["INT96", "before 1970", "time of day"],
)
def test_values_keep_their_nanoseconds(tmp_path: Path, shape: str, kind: Any, count: int, text: str) -> None:
    type_of, cell_of = NESTED[shape]
    rows = {"who": ["a"] * 2, "at": [1, 2], "v": pa.array([None, cell_of(count)], type_of(kind))}
    path = written(tmp_path / "rows.parquet", parquet(rows, use_deprecated_int96_timestamps=True))
    assert values(path) == [{"v": None}, {"v": cell_of(text)}]


def test_times_of_spark_keep_both_their_nanoseconds_and_their_century(tmp_path: Path) -> None:
    times = pa.array([NANOS, 1], pa.timestamp("ns"))
    rows = {"who": ["a", "b"], "at": times, "v": times, "w": pa.StructArray.from_arrays([times], ["t"])}
    content = parquet(rows, use_deprecated_int96_timestamps=True, store_schema=False)
    first_day, last_day = (struct.pack("<qi", 1, julian_day) for julian_day in (2_440_588, 5_373_484))
    path = written(tmp_path / "rows.parquet", content.replace(first_day, last_day))
    texts = ["2024-01-15 09:00:00.123456789", "9999-12-31 00:00:00.000000001"]
    assert values(path) == [{"v": text, "w": {"t": text}} for text in texts]
    assert list(load_path(path, COLUMNS, per_second=10**9).items) == [(b"a", NANOS, b"")]


def test_times_before_1970_that_an_old_pyarrow_has_written_keep_their_century(tmp_path: Path) -> None:
    rows = {"who": ["a"], "at": [1], "v": pa.array([1], pa.timestamp("ns"))}
    content = parquet(rows, use_deprecated_int96_timestamps=True, store_schema=False)
    written_so, negative = (struct.pack("<qi", nanos, 2_440_588) for nanos in (1, -1_000))
    path = written(tmp_path / "rows.parquet", content.replace(written_so, negative))
    assert values(path) == [{"v": "1969-12-31 23:59:59.999999000"}]


def part(folder: Path, name: str, owner: str) -> bytes:
    return write_table(folder, pa.table({"who": [owner] * 4, "at": [1, 2, 3, 4]}), name).read_bytes()


@pytest.mark.parametrize("name", ["rows.parquet", "rows.arrow"])
def test_joined_files_are_refused(tmp_path: Path, name: str) -> None:
    assert "joined" in refusal(written(tmp_path / name, part(tmp_path, name, "a") + part(tmp_path, name, "b")))


def test_joined_streams_are_all_read(tmp_path: Path) -> None:
    content = part(tmp_path, "rows.arrows", "a") + part(tmp_path, "rows.arrows", "b")
    assert len(values(written(tmp_path / "rows.arrows", content))) == 8
    other = write_table(tmp_path, pa.table({"at": [1], "who": ["c"]}), "rows.arrows").read_bytes()
    assert "different columns" in refusal(written(tmp_path / "rows.arrows", content + other))


# ---------------------------------------------------------------- files that are cut off


def whole_file(folder: Path, name: str) -> bytes:
    if name == "rows.json":
        return b'{"n":[1],"rows":[{"who":"a","at":1},{"who":"a","at":2}]}'
    if name.startswith("rows.csv."):
        codec = name.removeprefix("rows.csv.")
        return lzma.compress(CSV.encode()) if codec == "xz" else bytes(pa.compress(CSV.encode(), codec))
    return part(folder, name, "a")


@pytest.mark.parametrize(
    "name",
    [
        *(f"rows.{suffix}" for suffix in ("parquet", "arrow", "arrows", "json")),
        *(f"rows.csv.{codec}" for codec in ("gzip", "zstd", "lz4", "xz")),
    ],
)
def test_no_file_that_is_cut_off_passes_for_whole(tmp_path: Path, name: str) -> None:
    content = whole_file(tmp_path, name)
    assert values(written(tmp_path / name, content))
    for size in range(1, len(content)) if len(content) < 200 else range(0, len(content), 8):
        try:
            report = load_path(written(tmp_path / name, content[:size]), COLUMNS).report
        except InvalidRequest:
            continue
        assert report.rejected, size


def test_a_list_of_records_that_is_named_must_exist(tmp_path: Path) -> None:
    path = written(tmp_path / "rows.json", '{"rows":[{"who":"a","at":1}],"none":[]}')
    assert "--records 'row' is not in the document" in refusal(path, files=FileOptions(records="row"))
    assert values(path, files=FileOptions(records="none")) == []


def test_rows_above_the_header_are_no_title(tmp_path: Path) -> None:
    assert "line 1 looks like a row" in refusal(written(tmp_path / "rows.csv", "a,3,z\n" + CSV))
    assert len(values(written(tmp_path / "rows.csv", "From,2024-01-01,\n" + CSV))) == 2


def test_a_damaged_line_of_a_chat_is_rejected(tmp_path: Path) -> None:
    lines = [b"2024-01-15, 09:00 - Ada: Hi", b"2024-01-15, 09:01 - Bo: caf\xe9", b"noir"]
    path = written(tmp_path / "chat.txt", b"\n".join(lines))
    loaded = load_path(path, Columns("name", "time", value="text"), files=FileOptions(encoding="utf-8"))
    assert list(loaded.items.values()) == [b"Hi"]
    assert loaded.reasons == [(2, "not UTF-8"), (3, "no message of a chat")]


# ---------------------------------------------------------------- sound exports

INFLUX = "#group,false,false,true\n#datatype,string,long,{}\n#default,,,\n,who,at,v\n,a,{},{}\n"
EXPORTS = {
    "a repeated header": "who,at,v\na,1,x\nwho,at,v\na,2,y\n",
    "joined files of Excel": '\ufeff"who","at","v"\r\na,1,x\r\n\ufeff"who","at","v"\r\na,2,y\r\n',
    "joined files of pandas": ",who,at,v\n0,a,1,x\n,who,at,v\n0,a,2,y\n",
    "with blanks": "who, at, v\na, 1, x\nwho, at, v\na, 2, y\n",
    "tables of InfluxDB": INFLUX.format("double", 1, "x") + "\n" + INFLUX.format("long", 2, "y"),
}


@pytest.mark.parametrize("kind", EXPORTS)
def test_a_header_may_be_repeated(tmp_path: Path, kind: str) -> None:
    assert values(written(tmp_path / "rows.csv", EXPORTS[kind])) == [{"v": "x"}, {"v": "y"}]


@pytest.mark.parametrize("header", ["v,at,who", "who,at,v,w"])
def test_a_header_with_other_columns_is_refused(tmp_path: Path, header: str) -> None:
    assert "line 4 is the header of a further table" in refusal(written(tmp_path / "rows.csv", f"{CSV}{header}\n"))


def test_a_row_may_have_the_names_of_columns_as_its_texts(tmp_path: Path) -> None:
    assert values(written(tmp_path / "rows.csv", "who,at,v\nwho,1,at\n")) == [{"v": "at"}]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("1.csv.gz", gzip.compress(b"", mtime=0)),
        ("1.csv.bz2", bz2.compress(b"")),
        ("1.csv.zst", bytes(pa.compress(b"", "zstd"))),
        ("1.gz", gzip.compress(b"", mtime=0)),
        ("1.csv", b""),
        ("1.csv", b"\xef\xbb\xbf\r\n"),
        ("1.csv", b"who,at,v\n"),
        ("1.parquet", parquet({})),
    ],
    ids=lambda each: each if isinstance(each, str) else len(each),
)
def test_an_empty_part_is_skipped(tmp_path: Path, name: str, content: bytes) -> None:
    written(tmp_path / name, content)
    written(tmp_path / "2.csv", CSV)
    report = load_file(MemoryTable(), find_places([f"{tmp_path}/*"]), COLUMNS)
    assert (report.rows, report.loaded) == (2, 2)


def test_a_file_may_be_compressed_twice(tmp_path: Path) -> None:
    content = gzip.compress(gzip.compress(b'{"who":"a","at":1}') + gzip.compress(b'{"who":"a","at":2}'))
    assert values(written(tmp_path / "stream-1.gz", content)) == [{}, {}]


def test_half_an_emoji_is_replaced_except_in_the_owner(tmp_path: Path) -> None:
    records = [{"who": "a", "at": 1, "v": "😀 cut \ud83d"}, {"who": "a\ud83d", "at": 2}]
    loaded = load_path(written(tmp_path / "rows.jsonl", "\n".join(map(json.dumps, records))), COLUMNS)
    assert [json.loads(value) for value in loaded.items.values()] == [{"v": "😀 cut \ufffd"}]
    assert loaded.reasons == [(2, "malformed JSON: who has half of a surrogate pair")]
    assert "U+FFFD" in loaded.report.notes[0]
