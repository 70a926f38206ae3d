"""The formats of an export load back byte for byte, and its file appears whole or not at all."""

from __future__ import annotations

import csv
import io
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from fakes.memory_table import Key, load_path
from hypothesis import example, given, settings
from hypothesis import strategies as st
from servers.minio_server import S3Server
from support.seeds import seeded
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.model.keys import MAX_TIMESTAMP, MAX_VALUE_BYTES, MIN_TIMESTAMP
from timetier.jobs import export
from timetier.jobs.export import FORMATS, SCHEMA, ExportFile
from timetier.jobs.loading.options import FileOptions, TimeOptions
from timetier.jobs.loading.rows import Columns
from timetier.jobs.loading.time_numbers import EPOCH_UNITS

each_format = pytest.mark.parametrize("file_format", FORMATS)

PARTS = [*"\0\t\r\n \"'\\,;=+-@\x1b\x1f\x85\u2028\ufeff\uff1dé{[", "\r\n", '\\"', "007", "1e5", "null", "NaN", "YQ=="]
BYTES = st.binary(max_size=20) | st.lists(st.sampled_from(PARTS), max_size=6).map(lambda parts: "".join(parts).encode())
TIMESTAMPS = st.integers(MIN_TIMESTAMP, MAX_TIMESTAMP) | st.sampled_from([MIN_TIMESTAMP, MAX_TIMESTAMP, 20240115, 2024])
ITEMS = st.dictionaries(st.tuples(BYTES.filter(bool), TIMESTAMPS, BYTES), BYTES, max_size=8)


def batches_of(items: dict[Key, bytes], rows: int = 3) -> list[pa.RecordBatch]:
    records = [dict(zip(SCHEMA.names, (*key, value), strict=True)) for key, value in items.items()]
    return list(pa.Table.from_pylist(records, SCHEMA).to_batches(rows)) if records else []


def exported(items: dict[Key, bytes], file_format: str) -> bytes:
    return b"".join(FORMATS[file_format].join(FORMATS[file_format].encode(batches_of(items))))


def out_and_in(items: dict[Key, bytes], file_format: str, unit: str = "us") -> dict[Key, bytes]:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / f"items.{file_format}"
        path.write_bytes(exported(items, file_format))
        loaded = load_path(
            path,
            Columns("owner", "timestamp", ("id",), "value"),
            per_second=EPOCH_UNITS[unit],
            times=TimeOptions(unit),
            files=FileOptions(encoding=None if file_format == "parquet" else "utf-8"),
        )
    assert loaded.reasons == []
    return loaded.items


@pytest.mark.long
@each_format
@settings(max_examples=50)
@given(items=ITEMS, unit=st.sampled_from(list(EPOCH_UNITS)))
@example(items={}, unit="s")
@example(items={(b"a", 1, b""): b'\n1,2,3,4,5,6,\\"', (b'\\"', 1, b'"'): b"\\"}, unit="s")  # no escaped quotes
@example(items={(b"\xf8", 1, b"\xfb"): b"\xf8"}, unit="s")  # base64 that begins with +
def test_any_items_come_back_byte_for_byte(file_format: str, items: dict[Key, bytes], unit: str) -> None:
    assert out_and_in(items, file_format, unit) == items


@pytest.mark.long
@each_format
@pytest.mark.parametrize("part", [b"\0", b"\x1f", b'"', b'="', b"\xff", b"x\\\n" * 20 + b"\r\n\r\n", "é".encode()])
def test_the_largest_items_come_back(file_format: str, part: bytes) -> None:
    items = {(b"\xff" * 255, MIN_TIMESTAMP, b"\x1f" * 255): part * (MAX_VALUE_BYTES // len(part)), (b"b", 0, b""): b""}
    assert out_and_in(items, file_format) == items


def test_text_stays_readable_and_other_bytes_are_base64() -> None:
    items = {(b" a ", -1, b"x\x1fy"): "é\n".encode(), (b"\xff", 2, b""): b"\0"}
    assert [json.loads(line) for line in exported(items, "jsonl").splitlines()] == [
        {"owner": " a ", "timestamp": -1, "id": "x\x1fy", "value": "é\n"},
        {"owner": None, "timestamp": 2, "id": "", "value": None, "owner_base64": "/w==", "value_base64": "AA=="},
    ]
    assert exported(items, "csv").decode() == (
        'owner,timestamp,id,value,owner_base64,id_base64,value_base64\r\n a ,-1,x\x1fy,"é\n",,,\r\n,2,,,/w==,,AA==\r\n'
    )


@pytest.mark.parametrize("text", ["+1", "-1", "-12.50", "-.5", "-1.5e-07"])
def test_a_plain_number_stays_a_number_in_a_csv_file(text: str) -> None:
    items = {(text.encode(), 1, text.encode()): text.encode()}
    assert exported(items, "csv").decode().splitlines()[1] == f"{text},1,{text},{text},,,"
    assert out_and_in(items, "csv") == items


@pytest.mark.parametrize(
    "text", [b"=1+1", b"+A1", b"-1+1", b"-1\n", b"-e1", b"-", b"@SUM(A1)", b"\t=1", b"\r=1", b" =1", b"\xf8"]
)
def test_no_cell_of_a_csv_file_is_a_formula(text: bytes) -> None:
    items = {(text, 1, text): text}
    (row,) = csv.DictReader(io.StringIO(exported(items, "csv").decode(), newline=""))
    assert not any(cell.startswith(tuple("=+-@\t\r ")) for cell in row.values())
    assert row["owner"] == row["id"] == row["value"] == ("'" + text.decode() if text.isascii() else "")
    assert out_and_in(items, "csv") == items


@each_format
def test_bytes_leave_while_batches_come(file_format: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "ROW_GROUP_BYTES", 25_000)
    items = {(b"a", at, b""): seeded.randbytes(10_000) for at in range(20)}
    encode, join = FORMATS[file_format]
    pieces = list(join(encode(batches_of({key: value})[0] for key, value in items.items())))
    assert max(map(len, pieces)) < 40_000
    if file_format == "parquet":
        assert pa.parquet.read_table(io.BytesIO(b"".join(pieces)))["value"].to_pylist() == list(items.values())


# ---------------------------------------------------------------- the file


def failing(error: BaseException) -> Iterator[bytes]:
    yield b"half"
    raise error


@pytest.mark.parametrize("error", [Unavailable("no replica"), KeyboardInterrupt()])
def test_a_failure_leaves_the_old_file_and_nothing_else(tmp_path: Path, error: BaseException) -> None:
    (tmp_path / "old.csv").write_bytes(b"old")
    for name in ("old.csv", "new.csv"):
        with pytest.raises(type(error)):
            ExportFile(str(tmp_path / name), overwrite=True).write(failing(error))
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"old.csv": b"old"}


@pytest.mark.parametrize("name", ["old.csv", "new.csv", "folder/new.csv"])
def test_an_unfinished_export_has_no_name_that_a_kill_could_leave(tmp_path: Path, name: str) -> None:
    def files() -> dict[str, bytes]:
        return {str(path.relative_to(tmp_path)): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    def pieces() -> Iterator[bytes]:
        yield b"half"
        assert files() == {"old.csv": b"old"}
        yield b", and the rest"

    (tmp_path / "old.csv").write_bytes(b"old")
    assert ExportFile(str(tmp_path / name), overwrite=True).write(pieces()) == 18
    assert files() == {"old.csv": b"old", name: b"half, and the rest"}


@pytest.mark.parametrize("has_links", [True, False])
def test_a_file_that_appears_meanwhile_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool) -> None:
    def no_link(*_: str, **__: int) -> None:
        raise PermissionError("no hard links")

    def pieces() -> Iterator[bytes]:
        yield b"mine"
        assert not path.exists()
        path.write_bytes(b"theirs")

    if not has_links:
        monkeypatch.setattr(os, "link", no_link)
    path = tmp_path / "a.csv"
    with pytest.raises(InvalidRequest, match="--overwrite"):
        ExportFile(str(path), overwrite=False).write(pieces())
    ExportFile(str(tmp_path / "b.csv"), overwrite=False).write([b"b"])
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"a.csv": b"theirs", "b.csv": b"b"}
    assert (tmp_path / "b.csv").stat().st_mode & 0o777 == 0o600


def test_only_files_are_replaced(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe.csv")
    for path in (tmp_path, tmp_path / "pipe.csv"):
        with pytest.raises(InvalidRequest, match="is a folder or a device"):
            ExportFile(str(path), overwrite=True).check()
    (tmp_path / "file").write_bytes(b"old")
    (tmp_path / "link").symlink_to("file")
    ExportFile(str(tmp_path / "link"), overwrite=True).write([b"new"])
    assert (tmp_path / "link").is_symlink() and (tmp_path / "file").read_bytes() == b"new"


def test_an_object_appears_whole_or_not_at_all(s3_server: S3Server) -> None:
    url = s3_server.new_url()
    uri = f"{url}/a.csv?region={s3_server.region}&scheme=http&endpoint_override=127.0.0.1:{s3_server.port}"
    assert ExportFile(uri, overwrite=False).ending == ".csv"
    assert ExportFile(uri, overwrite=False).write([b"fir", b"st"]) == 5
    with pytest.raises(InvalidRequest, match="--overwrite"):
        ExportFile(uri, overwrite=False).write([b"second"])
    with pytest.raises(Unavailable):
        ExportFile(uri, overwrite=True).write(failing(Unavailable("no replica")))
    assert s3_server.get(f"{url}/a.csv") == b"first"
    ExportFile(uri, overwrite=True).write([b"third."])
    assert {name: size for name, size in s3_server.objects(url).items() if name} == {"a.csv": 6}


def test_keys_in_an_address_are_not_shown() -> None:
    place = "bucket/a.csv?region=us-east-1&endpoint_override=127.0.0.1:9"
    assert ExportFile(f"s3://KEY:hush-hush@{place}", overwrite=False).uri == f"s3://{place}"


# ---------------------------------------------------------------- pieces of several shares


@pytest.mark.parametrize("groups", [0, 1, 14, 15, 200])
def test_joined_row_groups_are_read_by_others(groups: int, tmp_path: Path) -> None:
    import duckdb  # they take long to import
    import polars

    shares = [
        {(b"o%d" % at, row, b""): seeded.randbytes(at % 7 * 300) for row in range(1 + at % 5)} for at in range(groups)
    ]
    parquet, path = FORMATS["parquet"], tmp_path / "joined.parquet"
    path.write_bytes(b"".join(parquet.join(piece for items in shares for piece in parquet.encode(batches_of(items)))))
    expected = [(*key, value) for items in shares for key, value in items.items()]
    assert pa.parquet.ParquetFile(path).metadata.num_row_groups == groups
    assert [tuple(row.values()) for row in pa.parquet.read_table(path).to_pylist()] == expected
    assert polars.read_parquet(path).rows() == expected
    found = duckdb.execute("SELECT * FROM read_parquet(?) WHERE owner = 'o13'", [str(path)])
    assert found.fetchall() == [row for row in expected if row[0] == b"o13"]
