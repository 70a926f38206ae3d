"""The work of `timetier export`: batches of items become the bytes of a file, which appears whole or not at all.

Parquet holds bytes as they are. In JSON lines and CSV an owner, id or value is text if it can be; else the column
`NAME_base64` has its bytes, which `timetier load --value` prefers. Text itself is never escaped, so that other programs
read it as it is, and the loader need not tell an export from other files.
"""

from __future__ import annotations

import base64
import csv
import io
import os
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.fs
import pyarrow.parquet

from ..cluster.base.support import system_calls
from ..cluster.base.support.durable_file import sync_folder
from ..cluster.base.support.nameless_file import give_name, open_nameless
from ..cluster.errors import InvalidRequest, Unavailable
from ..cluster.infra.object_stores.files import BucketFiles
from ..cluster.operations.backup.archive.redacted_uri import RedactedUri
from ..cluster.operations.backup.archive.target import Target
from .loading.item_fields import BASE64_SUFFIX

SCHEMA = pa.schema({"owner": pa.binary(), "timestamp": pa.int64(), "id": pa.binary(), "value": pa.binary()})
ROW_GROUP_BYTES = 16 << 20

# Bytes with control characters are no text: spreadsheets drop them, and JSON takes six bytes for each, which the
# loader's limit on a line would not allow for. The loader joins the parts of an id with 0x1F.
_CONTROLS = rb"\x00-\x08\x0b\x0c\x0e-\x1e\x7f"
_NO_TEXT = {"owner": rb"[%s\x1f]" % _CONTROLS, "id": rb"[%s]" % _CONTROLS, "value": rb"[%s\x1f]" % _CONTROLS}
_PLAIN_NUMBER = r"[+-](?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?\Z"
_SIGNS = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"  # some spreadsheets take the wide forms too
_FORMULA = re.compile(rf"(?!{_PLAIN_NUMBER})(?:[\t\r\n]|\s*{_SIGNS})")


class Tally:
    """Counts items, and notes the size of the longest value."""

    def __init__(self) -> None:
        self.items = 0
        self.longest_value = 0

    def add(self, other: Tally) -> None:
        """Add the tally of other owners."""
        self.items += other.items
        self.longest_value = max(self.longest_value, other.longest_value)

    def watch(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Pass the batches on."""
        for batch in batches:
            self.items += batch.num_rows
            self.longest_value = max(self.longest_value, pc.max(pc.binary_length(batch["value"])).as_py() or 0)
            yield batch


# ---------------------------------------------------------------- formats


def _row_groups(batches: Iterable[pa.RecordBatch]) -> Iterator[bytes]:
    """Yield an Arrow stream for each row group: only the writer of a Parquet file can encode them."""
    group: list[pa.RecordBatch] = []
    size = 0
    for batch in batches:
        group.append(batch.select(SCHEMA.names).cast(SCHEMA))
        size += batch.get_total_buffer_size()
        if size >= ROW_GROUP_BYTES:
            yield _arrow_stream(group)
            group, size = [], 0
    if group:
        yield _arrow_stream(group)


def _arrow_stream(batches: list[pa.RecordBatch]) -> bytes:
    sink = io.BytesIO()
    with pa.ipc.new_stream(sink, SCHEMA, options=pa.ipc.IpcWriteOptions(compression="lz4")) as writer:
        writer.write_table(pa.Table.from_batches(batches))
    return sink.getvalue()


def _parquet(row_groups: Iterable[bytes]) -> Iterator[bytes]:
    sink = io.BytesIO()  # the writer counts its position itself, so what it has written can be taken away
    # Without a dictionary of values, the size of a row group tells readers how much memory its rows take.
    options = {"compression": "zstd", "use_dictionary": ["owner"], "write_statistics": ["owner", "timestamp"]}
    with pa.parquet.ParquetWriter(sink, SCHEMA, **options) as writer:
        for group in row_groups:
            writer.write_table(pa.ipc.open_stream(group).read_all())
            yield sink.getvalue()
            sink.seek(0)
            sink.truncate()
    yield sink.getvalue()


def _json_lines(batches: Iterable[pa.RecordBatch]) -> Iterator[bytes]:
    encode = msgspec.json.Encoder().encode_lines
    for batch in batches:
        cells = {name: batch.column(name).to_pylist() for name in SCHEMA.names}
        texts = {name: _texts(cells[name], name) for name in _NO_TEXT}
        records: list[dict[str, Any]] = [
            {"owner": owner, "timestamp": timestamp, "id": item_id, "value": value}
            for timestamp, owner, item_id, value in zip(cells["timestamp"], *texts.values(), strict=True)
        ]
        for name in _NO_TEXT:
            for record, cell in zip(records, cells[name], strict=True):
                if record[name] is None:
                    record[name + BASE64_SUFFIX] = base64.b64encode(cell).decode()
        yield encode(records)


def _csv(batches: Iterable[pa.RecordBatch]) -> Iterator[bytes]:
    for batch in batches:
        columns = {name: batch.column(name).to_pylist() for name in SCHEMA.names}
        for name in _NO_TEXT:
            cells, texts = columns[name], _texts(columns[name], name)
            encoded = [""] * len(cells)
            for at, text in enumerate(texts):
                if text is None or _FORMULA.match(text):
                    texts[at] = _no_formula(text or "")
                    encoded[at] = _no_formula(base64.b64encode(cells[at]).decode())
            columns |= {name: texts, name + BASE64_SUFFIX: encoded}
        yield _csv_lines(zip(*columns.values(), strict=True))


def _joined_csv(pieces: Iterable[bytes]) -> Iterator[bytes]:
    yield _csv_lines([[*SCHEMA.names, *(name + BASE64_SUFFIX for name in _NO_TEXT)]])
    yield from pieces


def _texts(cells: list[bytes], column: str) -> list[str | None]:
    """Return bytes as text, None for those that are none."""
    has_controls = re.compile(_NO_TEXT[column]).search
    texts: list[str | None] = []
    for cell in cells:
        try:
            texts.append(None if has_controls(cell) else cell.decode())
        except UnicodeDecodeError:
            texts.append(None)
    return texts


def _no_formula(text: str) -> str:
    return "'" + text if _FORMULA.match(text) else text


def _csv_lines(rows: Iterable[Iterable[object]]) -> bytes:
    lines = io.StringIO(newline="")
    csv.writer(lines).writerows(rows)
    return lines.getvalue().encode()


class Format(NamedTuple):
    """`encode`: makes pieces of some items, in any process. `join`: makes the file of all pieces, in any order."""

    encode: Callable[[Iterable[pa.RecordBatch]], Iterator[bytes]]
    join: Callable[[Iterable[bytes]], Iterator[bytes]]


FORMATS = {
    "parquet": Format(_row_groups, _parquet),
    "jsonl": Format(_json_lines, iter),
    "csv": Format(_csv, _joined_csv),
}


# ---------------------------------------------------------------- the file


class ExportFile:
    """The file that a path or URI names. `uri`: without credentials; a path is absolute. Raises InvalidRequest."""

    def __init__(self, uri: str, *, overwrite: bool) -> None:
        target = Target.of(uri)
        self._filesystem = target.filesystem
        self._is_local = isinstance(target.filesystem, pa.fs.LocalFileSystem)
        self._path = os.path.realpath(target.path) if self._is_local else target.path  # a link stays one
        self._overwrite = overwrite
        self._redacted = RedactedUri(uri)
        self.uri = target.path if self._is_local else target.uri
        self.ending = Path(target.path).suffix.lower()
        self._folder = Target(target.filesystem, self._path.rpartition("/")[0], uri)

    def check(self) -> None:
        """Raise InvalidRequest if something is in the file's place, Unavailable if that can't be found out."""
        try:
            kind = self._filesystem.get_file_info(self._path).type
        except (OSError, pa.ArrowException) as error:
            raise self._unavailable(error) from None
        if kind not in (pa.fs.FileType.File, pa.fs.FileType.NotFound):
            raise InvalidRequest(f"{self.uri} is a folder or a device: pass the name of a file, or - for stdout")
        if kind == pa.fs.FileType.File and not self._overwrite:
            raise InvalidRequest(f"{self.uri} exists: pass another name, or --overwrite")

    def write(self, pieces: Iterable[bytes]) -> int:
        """Write the file whole or not at all, and return its size. Raises InvalidRequest, Unavailable."""
        if isinstance(self._filesystem, BucketFiles):
            return self._upload(pieces)
        nameless = open_nameless(Path(self._path).parent) if self._is_local else None
        if nameless is None:
            return self._write_hidden(lambda hidden: self._folder.write(hidden, pieces).size)
        try:
            with nameless:
                return self._write_nameless(nameless, pieces)
        except OSError as error:
            raise self._unavailable(error) from None

    def _write_nameless(self, file: BinaryIO, pieces: Iterable[bytes]) -> int:
        """Write a file of which a killed export leaves no part. Raises OSError too."""
        file.writelines(pieces)
        file.flush()
        system_calls.sync(file.fileno())
        path, size = Path(self._path), file.tell()

        def create(hidden: str) -> int:
            try:
                give_name(file, path.with_name(hidden))
            except OSError:  # the file system has no hard links
                file.seek(0)
                self._folder.write(hidden, iter(partial(file.read, ROW_GROUP_BYTES), b""))
            return size

        try:
            give_name(file, path)
        except OSError:  # it exists, and only a rename replaces it
            return self._write_hidden(create)
        sync_folder(path.parent)
        return size

    def _write_hidden(self, create: Callable[[str], int]) -> int:
        """Have the file created under another name, and rename it. Return the size that `create` returns."""
        hidden = f".timetier-export-{secrets.token_hex(8)}"  # `load` and Spark skip such names in a folder
        size = create(hidden)
        try:
            self._rename(hidden)
        except (OSError, pa.ArrowException) as error:
            raise self._unavailable(error) from None
        finally:
            self._folder.remove(hidden)
        return size

    def _upload(self, pieces: Iterable[bytes]) -> int:
        size = 0

        def checked() -> Iterator[bytes]:
            nonlocal size
            for piece in pieces:
                size += len(piece)
                yield piece
            self.check()  # the object appears only after this

        try:
            self._filesystem.write(self._path, checked())
        except (OSError, pa.ArrowException) as error:
            raise self._unavailable(error) from None
        return size

    def _rename(self, hidden: str) -> None:
        source, kind = f"{self._folder.path}/{hidden}", self._filesystem.type_name
        if self._is_local and not self._overwrite:
            with suppress(OSError):  # it exists by now, or the file system has no hard links
                os.link(source, self._path)  # unlike a rename, this never replaces a file
                return  # removing the hidden name makes the folder durable
        self.check()
        if kind == "abfs":  # most accounts of Azure can't rename
            self._filesystem.copy_file(source, self._path)
        else:
            self._filesystem.move(source, self._path)
        if self._is_local:
            sync_folder(Path(self._path).parent)

    def _unavailable(self, error: Exception) -> Unavailable:
        return Unavailable(f"can't write {self.uri}: {self._redacted.clear(str(error))}")
