"""Read files of timelines as a stream of chunks: Parquet, Arrow IPC (file and stream), CSV and JSON."""

from __future__ import annotations

import csv
import lzma
import re
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from io import BufferedReader, StringIO, TextIOWrapper
from pathlib import Path, PurePath
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ...cluster.base.support.arrow_cells import period_starts, period_unit
from ...cluster.errors import InvalidRequest
from .chat_files import is_chat, read_chat
from .columnar_files import CHUNK_BYTES, CHUNK_ROWS, ParquetBatches, read_arrow
from .csv_files import SAMPLE_CHARS, distinct, find_layout, read_csv
from .encodings import as_utf8
from .json_files import find_records, read_json
from .json_scanner import MalformedJson
from .options import FIXED_OWNER, FileOptions
from .places import InputPlace
from .rejects import Rejects
from .unpacking import COMPRESSED_SUFFIXES, keep_copy, unpacked

Format = Literal["parquet", "arrow", "csv", "tsv", "jsonl", "whatsapp"]

_SUFFIXES: dict[str, Format] = {
    ".parquet": "parquet",
    ".pq": "parquet",
    ".arrow": "arrow",
    ".arrows": "arrow",
    ".feather": "arrow",
    ".ipc": "arrow",
    ".csv": "csv",
    ".tsv": "tsv",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "jsonl",
}


@dataclass(frozen=True)
class ColumnChunk:
    """Rows as Arrow columns. `rows`: int64[n], the row number (for text files: the line number) of each row."""

    batch: pa.RecordBatch
    rows: npt.NDArray[np.int64]


@dataclass(frozen=True)
class RecordChunk:
    """Rows as JSON objects. `rows`: the line number of each row."""

    records: list[dict[str, Any]]
    rows: list[int]


@dataclass(frozen=True)
class Source:
    """An open file.

    * `names`: its columns, or None if each row has its own.
    * `notes`: what was assumed to read the file, each one sentence; complete when the last chunk has been read.
    * `layout`: how the columns were found ("separated by commas"), for messages about a missing one.
    * `in_utc`: columns of times that name no zone, but whose type is in UTC by definition.
    """

    names: list[str] | None
    chunks: Iterator[ColumnChunk | RecordChunk]
    notes: list[str] = field(default_factory=list)
    layout: str = ""
    in_utc: frozenset[str] = frozenset()


def open_source(
    place: InputPlace | Path, rejects: Rejects, options: FileOptions | None = None, wanted: Sequence[str] = ()
) -> Source:
    """Open a file. Rows that can't be parsed go to `rejects`.

    `wanted`: the columns that the caller needs (`Columns.used`); they identify the header line, the separator
    and the list of records.

    Raises InvalidRequest, here or from the chunks, when the file as a whole can't be read. Its field `is_empty` is set
    if that is only because the file has nothing in it.
    """
    if isinstance(place, Path):
        place = InputPlace.of(place)
    options = options or FileOptions()
    if place.path is not None and not place.path.is_file():
        file_format(place.name, options.format)
        raise InvalidRequest(f"{place.name} is not a file: pass an existing one")
    notes = list(place.notes)
    wanted = [name for name in wanted if name not in place.constants]
    kind: str = options.format or "file"
    try:
        kind = _recognised_format(place, options.format, notes)
        if options.columns and kind not in ("csv", "tsv"):
            raise InvalidRequest(f"{place.name} is read as {kind}, which names its columns: --columns is only for CSV")
        if kind == "parquet":
            source = _open_parquet(place, wanted, notes)
        elif kind == "arrow":
            source = _open_arrow(place, rejects, wanted, notes)
        elif kind == "jsonl":
            source = _open_json(place, rejects, options, wanted, notes)
        elif kind == "whatsapp":
            chat = read_chat(_open_utf8(place, options, notes), rejects, wanted, notes)
            source = Source(None, (RecordChunk(*chunk) for chunk in chat), notes)
        else:
            source = _open_csv(place, rejects, options, wanted, notes, "\t" if kind == "tsv" else ",")
    except _UNREADABLE as error:
        raise _unreadable(place.name, kind, error) from None
    return _with_constants(replace(source, chunks=_with_clear_errors(place.name, kind, source.chunks)), place.constants)


# What readers raise for a damaged file, compressed ones included.
_UNPACKING_ERRORS = (EOFError, lzma.LZMAError, zipfile.BadZipFile, zlib.error)
_UNREADABLE = (MalformedJson, csv.Error, pa.ArrowException, OSError, *_UNPACKING_ERRORS)


def _unreadable(name: str, kind: str, error: Exception) -> InvalidRequest:
    text = " ".join(str(error).split())
    return InvalidRequest(
        f"{name} can't be read as {kind}: {text}; check that it is complete, and that its format is right (--format)"
    )


def _with_clear_errors(
    name: str, kind: str, chunks: Iterator[ColumnChunk | RecordChunk]
) -> Iterator[ColumnChunk | RecordChunk]:
    try:
        yield from chunks
    except _UNREADABLE as error:
        raise _unreadable(name, kind, error) from None


def _with_constants(source: Source, constants: dict[str, str | None]) -> Source:
    """Add columns of one value to all rows, except where the file itself has them."""
    missing = {name: value for name, value in constants.items() if name not in (source.names or ())}
    if not missing:
        return source
    if of_folders := [name for name in missing if name != FIXED_OWNER]:
        source.notes.append(f"{', '.join(of_folders)}: from the names of folders")

    def chunks() -> Iterator[ColumnChunk | RecordChunk]:
        for chunk in source.chunks:
            if isinstance(chunk, ColumnChunk):
                batch = chunk.batch
                arrays = [pa.repeat(pa.scalar(value, pa.string()), batch.num_rows) for value in missing.values()]
                names = [*batch.schema.names, *missing]
                yield ColumnChunk(pa.RecordBatch.from_arrays([*batch.columns, *arrays], names), chunk.rows)
            else:
                yield RecordChunk([{**missing, **record} for record in chunk.records], chunk.rows)

    return replace(source, names=source.names and [*source.names, *missing], chunks=chunks())


# ---------------------------------------------------------------- formats


def file_format(name: str, given: str | None) -> Format:
    """Return the format of a file: `given`, or else by its suffix. Raises InvalidRequest."""
    known = get_args(Format)
    if given is not None:
        if given not in known:
            raise InvalidRequest(f"unknown --format {given!r}: pass one of {', '.join(known)}")
        return given  # type: ignore[return-value]  # checked on the line above
    suffixes = [suffix.lower() for suffix in PurePath(name).suffixes]
    while suffixes and suffixes[-1] in COMPRESSED_SUFFIXES:
        suffixes.pop()
    found = _SUFFIXES.get(suffixes[-1]) if suffixes else None
    if found is None:
        raise InvalidRequest(
            f"{name}: can't determine the format from the suffix {PurePath(name).suffix!r}: pass --format with one of "
            f"{', '.join(known)}"
        )
    return found


def _recognised_format(place: InputPlace, given: str | None, notes: list[str]) -> Format:
    """Return the format of a file: `given`, or else by what it begins with or by its suffix. Raises InvalidRequest."""
    if given is not None:
        return file_format(place.name, given)
    file, _ = unpacked(place.open())
    with closing(file):
        beginning = file.read(64)
    binary = beginning if _CONTROL_BYTE.search(beginning) else b""  # a header may begin with ORCID or PAR1
    for magic, program in _OTHER_FORMATS.items():
        if binary.startswith(magic):
            raise InvalidRequest(f"{place.name} is {program}")
    by_content = next((kind for magic, kind in _MAGIC.items() if binary.startswith(magic)), None)
    try:
        by_suffix = file_format(place.name, None)
    except InvalidRequest:
        if by_content is None and _JSON_BEGINNING.match(beginning):
            by_content = "jsonl"
        elif by_content is None and is_chat(beginning):
            by_content = "whatsapp"
        if not beginning:
            raise InvalidRequest(f"{place.name} is empty", is_empty=True) from None
        if by_content is None:
            raise
        by_suffix = None
    if by_content not in (None, by_suffix):
        notes.append(f"read as {by_content} (by its content)")
    return by_content or by_suffix  # type: ignore[return-value]


_JSON_BEGINNING = re.compile(rb"\s*(?:\{|\[\s*[{\[])")  # logs and chats begin with a date in brackets
_CONTROL_BYTE = re.compile(rb"[\x00-\x08\x0e-\x1b]")
_MAGIC: dict[bytes, Format] = {b"PAR1": "parquet", b"ARROW1": "arrow"}
_OTHER_FORMATS = {
    b"PK\x03\x04": "an Excel workbook or another archive: save its sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook: save its sheet as CSV",
    b"SQLite format 3": "an SQLite database: export its table as CSV",
    b"Obj\x01": "an Avro file: convert it to Parquet or JSON lines",
    b"ORC": "an ORC file: convert it to Parquet",
}


def _open_parquet(place: InputPlace, wanted: Sequence[str], notes: list[str]) -> Source:
    with ExitStack() as on_error:
        batches = ParquetBatches(on_error.enter_context(_random_access(place, pa.OSFile)), place.name, wanted)
        names, chunks = _tidy(batches.schema, _numbered(iter(batches)), wanted, place.name, notes)
        if not names and not batches.rows:  # as pandas writes an empty frame
            raise InvalidRequest(f"{place.name} is empty: it has neither rows nor columns", is_empty=True)
        on_error.pop_all()
    return Source(names, chunks, notes, in_utc=batches.int96)


def _open_arrow(place: InputPlace, rejects: Rejects, wanted: Sequence[str], notes: list[str]) -> Source:
    with ExitStack() as on_error:
        schema, batches = read_arrow(on_error.enter_context(_random_access(place, pa.memory_map)), place.name, rejects)
        names, chunks = _tidy(schema, _numbered(batches), wanted, place.name, notes)
        on_error.pop_all()
    return Source(names, chunks, notes)


def _random_access(place: InputPlace, open_local: Callable[[str], pa.NativeFile]) -> pa.NativeFile:
    """Open a file for a reader that needs all positions of it: a compressed one is unpacked to a temporary file."""
    file, is_packed = unpacked(place.open())
    if place.path is not None and not is_packed:
        file.close()
        return open_local(str(place.path))
    if isinstance(file, pa.NativeFile):
        return file
    with closing(file):
        return pa.PythonFile(keep_copy(file)(), "r")


def _tidy(
    schema: pa.Schema, chunks: Iterator[ColumnChunk], wanted: Sequence[str], file: str, notes: list[str]
) -> tuple[list[str], Iterator[ColumnChunk]]:
    """Leave out the row numbers that pandas adds to a table whose index has no name, and make names distinct.

    Periods of pandas become the times at which they begin.
    """
    places = []
    periods = {column.name: unit for column in schema if (unit := period_unit(column, file)) is not None}
    for at, column in enumerate(schema):
        if _PANDAS_INDEX.fullmatch(column.name) and pa.types.is_integer(column.type) and column.name not in wanted:
            notes.append(f"the column {column.name} was left out: it has only the row numbers of pandas")
        else:
            places.append(at)
    names = distinct([schema.names[at] for at in places], wanted, file, notes)
    if names == schema.names and not periods:
        return names, chunks

    def tidy() -> Iterator[ColumnChunk]:
        for chunk in chunks:
            arrays = [chunk.batch.column(at) for at in places]
            for at, place in enumerate(places):
                if schema.names[place] in periods:
                    arrays[at] = period_starts(arrays[at], periods[schema.names[place]])
            yield ColumnChunk(pa.RecordBatch.from_arrays(arrays, names), chunk.rows)

    return names, tidy()


_PANDAS_INDEX = re.compile(r"__index_level_[0-9]+__")


def _numbered(batches: Iterator[pa.RecordBatch]) -> Iterator[ColumnChunk]:
    """Split batches into chunks of bounded size, with row numbers from 1."""
    row = 1
    for batch in batches:
        if not batch.num_rows:
            continue
        rows = max(1, min(CHUNK_ROWS, CHUNK_BYTES * batch.num_rows // max(1, _bytes_of(batch))))
        for start in range(0, batch.num_rows, rows):
            piece = batch.slice(start, rows)
            yield ColumnChunk(piece, np.arange(row, row + piece.num_rows, dtype=np.int64))
            row += piece.num_rows


def _bytes_of(batch: pa.RecordBatch) -> int:
    try:
        return int(batch.nbytes)
    except pa.ArrowTypeError:  # for views, before pyarrow 24; the fallback counts the whole buffers that they point to
        return int(batch.get_total_buffer_size())


# ---------------------------------------------------------------- text


def _open_utf8(place: InputPlace, options: FileOptions, notes: list[str]) -> BufferedReader:
    file, _ = unpacked(place.open())
    return as_utf8(file, options.encoding, place.name, notes)


def _open_json(
    place: InputPlace, rejects: Rejects, options: FileOptions, wanted: Sequence[str], notes: list[str]
) -> Source:
    def open_file() -> BufferedReader:
        return _open_utf8(place, options, notes)

    where = find_records(open_file, options.records, wanted, place.name, notes)
    chunks = read_json(open_file, where, rejects, notes, wanted, options.max_record_mb << 20)
    return Source(None, (RecordChunk(*chunk) for chunk in chunks), notes)


def _open_csv(
    place: InputPlace, rejects: Rejects, options: FileOptions, wanted: Sequence[str], notes: list[str], usual: str
) -> Source:
    def open_text() -> TextIOWrapper:
        # Invalid UTF-8 becomes surrogates, so that it is detected in its record.
        file = _open_utf8(place, options, notes)
        return TextIOWrapper(file, encoding="utf-8", errors="surrogateescape", newline="")

    with open_text() as file:
        lines = StringIO(file.read(SAMPLE_CHARS), newline="").readlines()
        if len(lines) > 1 and file.read(1):
            del lines[-1]  # it may be cut
    layout = find_layout(lines, usual, options, wanted, place.name)
    notes += layout.notes

    def chunks() -> Iterator[ColumnChunk]:
        for columns, rows in read_csv(open_text, layout, rejects, notes, place.name, options.max_record_mb << 20):
            arrays = [pa.array(column, pa.string()) for column in columns]
            yield ColumnChunk(pa.RecordBatch.from_arrays(arrays, layout.names), np.array(rows, dtype=np.int64))

    return Source(layout.names, chunks(), notes, layout.describe())
