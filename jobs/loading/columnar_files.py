"""Read all rows of Parquet and Arrow files, with all their digits.

pyarrow alone would end without an error at an empty page of Parquet, at the end of the first of two joined files, and
where a stream was cut between two batches. It verifies checksums only on request, and reads Spark's timestamps (INT96)
either without their nanoseconds or without their century.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import groupby
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.ipc
import pyarrow.parquet

from ...cluster.errors import InvalidRequest
from .rejects import Rejects

CHUNK_ROWS = 8_192
CHUNK_BYTES = 16 << 20

_READ_BUFFER_BYTES = 1 << 20
_ARROW_MAGIC = b"ARROW1"


def _refuse_joined(file: pa.NativeFile, end_of_rows: int, magic: bytes, name: str) -> None:
    """Raise InvalidRequest if one file ends and another begins after the rows: the footer knows only one of them."""
    for start in range(end_of_rows, file.size(), _READ_BUFFER_BYTES):
        if 2 * magic in file.read_at(min(_READ_BUFFER_BYTES + 2 * len(magic), file.size() - start), start):
            raise InvalidRequest(f"{name} consists of several files that were joined, as by cat: load those files")


# ---------------------------------------------------------------- Parquet


class ParquetBatches:
    """The batches of a Parquet file, which is closed after the last. Too few rows raise InvalidRequest.

    `rows`: how many the footer names. `int96`: the columns of Spark's timestamps. `wanted`: those that the load uses.
    """

    def __init__(self, file: pa.NativeFile, name: str, wanted: Sequence[str]) -> None:
        self._file, self._name, self._wanted = file, name, wanted
        self._reader = self._open("us")  # INT96 reaches from 4713 BC to far beyond the year 9999
        footer = self._reader.metadata
        self._groups = [footer.row_group(group) for group in range(footer.num_row_groups)]
        self.schema: pa.Schema = self._reader.schema_arrow
        self.rows: int = max(footer.num_rows, sum(group.num_rows for group in self._groups))  # some write 0 as total
        columns = [footer.schema.column(at) for at in range(footer.num_columns)]
        self.int96 = frozenset(column.path for column in columns if column.physical_type == "INT96")
        sizes = (group.column(at).total_compressed_size for group in self._groups for at in range(len(columns)))
        _refuse_joined(file, sum(sizes), b"PAR1", name)

    def _open(self, int96_unit: str) -> Any:
        # Without pre-buffering and with a buffer per column, a row group of any size is read in pieces.
        return pa.parquet.ParquetFile(
            self._file,
            buffer_size=_READ_BUFFER_BYTES,
            pre_buffer=False,
            coerce_int96_timestamp_unit=int96_unit,
            page_checksum_verification=True,
        )

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        count = 0
        with closing(self._file):
            batches = self._read(self._reader)
            if self.int96:
                batches = map(self._with_nanoseconds, batches, self._read(self._open("ns")))
            for batch in batches:
                count += batch.num_rows
                yield batch
        if count < self.rows:
            raise InvalidRequest(
                f"{self._name} has {self.rows:,} rows by its footer, but pyarrow reads only {count:,}, as it does if a "
                "page is empty: write the file anew with another program, such as DuckDB"
            )

    def _read(self, reader: Any) -> Iterator[pa.RecordBatch]:
        row_bytes = [max(1, group.total_byte_size // max(1, group.num_rows)) for group in self._groups]
        # For each row group, so that one with a large value doesn't have all others read row by row.
        batch_rows = [max(1, min(CHUNK_ROWS, CHUNK_BYTES >> size.bit_length())) for size in row_bytes]
        for rows, alike in groupby(range(len(self._groups)), batch_rows.__getitem__):
            yield from reader.iter_batches(batch_size=rows, row_groups=list(alike), use_threads=False)

    def _with_nanoseconds(self, coarse: pa.RecordBatch, fine: pa.RecordBatch) -> pa.RecordBatch:
        names: Sequence[str] = coarse.schema.names
        arrays = [
            _exact(coarse.column(at), fine.column(at), keeps_type=name in self._wanted or name not in self.int96)
            for at, name in enumerate(names)
        ]
        return pa.RecordBatch.from_arrays(arrays, names)


def _exact(coarse: pa.Array, fine: pa.Array, *, keeps_type: bool = True) -> pa.Array:
    """Combine a column whose INT96 were read as microseconds with the same in nanoseconds, which may have overflowed.

    If nanoseconds can't hold the times, they become text with nine digits after the second. `keeps_type`: not if
    microseconds hold them.
    """
    kind = coarse.type
    if kind == fine.type:
        return coarse
    if pa.types.is_timestamp(kind):
        coarse = _unwrapped(coarse, fine)
        try:
            coarse.cast(fine.type)
        except pa.ArrowInvalid:
            # Both overflow alike, so the difference is right.
            nanos = pc.subtract(fine.cast(pa.int64()), pc.multiply(coarse.cast(pa.int64()), 1_000))
            if keeps_type and not pc.max(nanos).as_py():
                return coarse
            digits = pc.utf8_lpad(nanos.cast(pa.string()), 3, "0")
            return pc.binary_join_element_wise(coarse.cast(pa.string()), digits, "")
        return fine
    nulls = coarse.is_null()
    if pa.types.is_struct(kind):
        fields = [_exact(coarse.field(at), fine.field(at)) for at in range(kind.num_fields)]
        return pa.StructArray.from_arrays(fields, [field.name for field in kind], mask=nulls)
    values = _exact(coarse.values, fine.values)
    if pa.types.is_map(kind):
        return pa.MapArray.from_arrays(coarse.offsets, values.field(0), values.field(1), mask=nulls)
    if pa.types.is_fixed_size_list(kind):
        return pa.FixedSizeListArray.from_arrays(values, kind.list_size, mask=nulls)
    return type(coarse).from_arrays(coarse.offsets, values, mask=nulls)


def _unwrapped(coarse: pa.Array, fine: pa.Array) -> pa.Array:
    """Correct the times before 1970 of pyarrow 21 and earlier, which read as microseconds are 2**64 nanoseconds late.

    Its nanoseconds of the day are negative. A true time of those centuries has no nanoseconds, as no program holds it.
    """
    micros, nanos = coarse.cast(pa.int64()), fine.cast(pa.int64())
    is_late = pc.and_(pc.greater(micros, 2**63 // 1_000), pc.less_equal(micros, 2**64 // 1_000))
    if not pc.any(pc.and_(is_late, pc.not_equal(nanos, pc.multiply(micros, 1_000)))).as_py():
        return coarse
    return pc.if_else(is_late, pc.divide(pc.subtract(nanos, 999), 1_000), micros).cast(coarse.type)


# ---------------------------------------------------------------- Arrow


def read_arrow(file: pa.NativeFile, name: str, rejects: Rejects) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    """Return the schema and the batches of an IPC file or of streams. The file is closed after the last batch."""
    if file.read_at(len(_ARROW_MAGIC), 0) == _ARROW_MAGIC:
        _refuse_joined(file, _end_of_first_stream(file), _ARROW_MAGIC, name)
        reader = pa.ipc.open_file(file)
        return reader.schema, _of_file(file, reader)
    file.seek(0)
    reader = pa.ipc.open_stream(file)
    return reader.schema, _of_streams(file, reader, name, rejects)


def _end_of_first_stream(file: pa.NativeFile) -> int:
    """Return where the stream within an IPC file ends; the file's size if its writer has made no valid one."""
    file.seek(8)
    try:
        count = sum(1 for _ in pa.ipc.MessageReader.open_stream(file))
    except (pa.ArrowException, OSError):
        count = 0
    return int(file.tell() if count else file.size())


def _of_file(file: pa.NativeFile, reader: Any) -> Iterator[pa.RecordBatch]:
    with closing(file):
        yield from (reader.get_batch(index) for index in range(reader.num_record_batches))


def _of_streams(file: pa.NativeFile, reader: Any, name: str, rejects: Rejects) -> Iterator[pa.RecordBatch]:
    schema, rows = reader.schema, 0
    with closing(file):
        while True:
            end_of_rows = file.tell()
            for batch in reader:
                end_of_rows = file.tell()
                rows += batch.num_rows
                yield batch
            file.seek(max(end_of_rows, file.tell() - 4))
            if file.read(4) != bytes(4):  # how its marker ends
                rejects.add(rows + 1, "cut off", "", "the stream has no end marker, so rows may be missing")
            if file.tell() == file.size():
                return
            reader = pa.ipc.open_stream(file)
            if reader.schema != schema:
                raise InvalidRequest(f"{name} has several streams, with different columns: give each a file of its own")
