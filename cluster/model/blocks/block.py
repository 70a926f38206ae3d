"""The format of cold files: blocks of rows in plain Arrow.

A cold file is an Arrow IPC *file* with zstd buffers: any program that reads Arrow can read it in place. It has rows of
one table and one cold group. Each record batch is a *block*: rows of one bucket and one window, sorted by
(owner, timestamp, id), to which a link refers by offset, length and CRC32C. So a reader of one timeline needs one
positioned read, and neither the file's head nor its footer: the columns are the same in every file of a format.

The file is self-describing. The schema's metadata has format, table, cold group, run, file and the timestamps' unit.
The footer's metadata has the index, a JSON object: `blocks` is a list of [bucket, window_start, window_end, generation,
rows, offset, length, crc32c], in the order of the record batches. With it a file can be verified, and its owners
found, without any link: the index ends with the checksums of the parts before and after the blocks (`file_layout.py`),
and the schema's metadata has the file's name, so that a wrongly named file is detected. The index also says which
blocks of other files these replace (`PartialWindow`); only readers without links need that.

A block is encoded once, when it is added (`ipc_file.py`), most in stripes (`striping.py`). A reader accepts buffers
with any compression that Arrow supports, or none: each batch specifies its own.
"""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from struct import Struct, calcsize
from typing import Any, Literal, NamedTuple

import google_crc32c
import msgspec
import numpy as np
import pyarrow as pa

from ...errors import Corrupt, InvalidRequest
from ..config import defaults
from ..keys import item_key, item_keys
from ..messages import RowColumns, SpanColumns
from ..timelines.packed_items import pack_fields
from .binary_column import BinaryColumn
from .ipc_file import head_of, tail_of
from .link import FORMAT, Block
from .rows import Rows, batch_of
from .striping import Striping

SCHEMA = pa.schema(
    [
        ("owner", pa.binary()),
        ("timestamp", pa.int64()),
        ("id", pa.binary()),
        ("value", pa.binary()),
        ("version", pa.int64()),
        ("written", pa.int64()),
    ]
)
PARTIAL = 0  # the generation, in a file's index, of the blocks of a `PartialWindow`
MAX_BLOCK_BYTES = 32 << 20  # limit of an encoded block; half of a frame's
BLOCK_RAW_BYTES = defaults.SINK_BLOCK_KB << 10  # of a block's rows before encoding

_SCHEMA_MESSAGE: bytes = SCHEMA.serialize().to_pybytes()
_READ_OPTIONS = pa.ipc.IpcReadOptions(use_threads=False)
_FEW = 256  # rows; up to this number array operations are slower
_U64 = Struct(">Q")
_I32 = Struct("<i")
_SIGN = 1 << 63
_NO_ID = item_key(0)[8:]  # end of an item key without an id
_INDEX = b"timetier.index"
_FORMAT = b"timetier.format"
_TABLE = b"timetier.table"
_FILE = b"timetier.file"
_CHECKSUMS = ',"head":"%08x","tail":"%08x"}'  # end of the index: checksums of head and tail


def checksum(data: bytes | memoryview) -> int:
    """Return the CRC32C of `data`."""
    return int(google_crc32c.value(bytes(data)))


def verify(data: bytes, crc: int) -> None:
    """Raise Corrupt unless the CRC32C of `data` is `crc`."""
    found = checksum(data)
    if found != crc:
        raise Corrupt(f"{len(data)} bytes have checksum {found:08x}, not {crc:08x}", reason="checksum")


class IndexEntry(NamedTuple):
    """Entry of one block in a file's own index."""

    bucket: int
    window_start: int
    window_end: int
    generation: int
    rows: int
    offset: int
    length: int
    crc: int


class PartialWindow(msgspec.Struct, frozen=True, omit_defaults=True):
    """In a file's index: a window whose blocks there do not simply replace all of lower generations.

    It has blocks in other files too, or it was just merged. One of its new files also has `files`: all that its link
    names, and `replaces`: start, end and last generation of the windows whose blocks in any other file are dead.
    """

    bucket: int
    window_start: int
    window_end: int
    generation: int
    files: tuple[str, ...] = ()
    replaces: tuple[tuple[int, int, int], ...] = ()


class FileIndex(NamedTuple):
    """A cold file's own metadata and index."""

    table: bytes
    metadata: dict[str, str]
    blocks: list[IndexEntry]


class EncodedBlock(NamedTuple):
    """A block and its bytes. `block.file` is "" if it is in no file yet."""

    block: Block
    data: bytes


def encode_blocks(
    rows: Rows,
    bucket: int,
    block_rows: int,
    block_bytes: int,
    striping: Striping | None = None,
) -> list[EncodedBlock]:
    """Encode rows of one window, sorted by (owner, key), as blocks of at most so many rows and raw bytes.

    `striping`: that of the table's earlier blocks. Raises InvalidRequest if the rows are not sorted, or one of them
    is too large for a block.
    """
    found, lengths, striping = [], rows.lengths(), striping or Striping()
    for low, high in rows.cuts(block_rows, block_bytes, lengths):
        part, its_lengths = rows if high - low == len(rows) else rows.part(low, high), lengths[:, low:high]
        try:
            data = striping.message_of(batch_of(part, SCHEMA, its_lengths), part, its_lengths)
        except ValueError as error:
            raise InvalidRequest(f"bucket {bucket}: {error}") from None
        if len(data) > MAX_BLOCK_BYTES:
            raise InvalidRequest(f"bucket {bucket}: a block has {len(data)} bytes; make blocks smaller")
        block = Block(
            file="",
            offset=0,
            length=len(data),
            crc=checksum(data),
            rows=len(part),
            low=min(part.keys),
            high=max(part.keys) + b"\x00",  # the next greater byte string
            first_owner=part.owners[0],
            last_owner=part.owners[-1],
            written=(min(part.written), max(part.written)),
        )
        found.append(EncodedBlock(block, data))
    return found


class FileBuilder:
    """Collects blocks of one table and one cold group, and creates a file from them.

    `file`: the name that it will have. `per_second`: units of the table's timestamps in a second. The same calls
    produce the same bytes.
    """

    def __init__(self, file: str, *, table: bytes, per_second: int, cold_group: int, run: str) -> None:
        self.file = file
        self.entries: list[IndexEntry] = []
        self.partial_windows: list[PartialWindow] = []
        self._messages: list[bytes] = []
        self._schema = SCHEMA.with_metadata(
            {
                _FORMAT: str(FORMAT).encode(),
                _TABLE: table,
                b"timetier.timestamp_per_second": str(per_second).encode(),
                b"timetier.cold_group": str(cold_group).encode(),
                b"timetier.run": run.encode(),
                _FILE: file.encode(),
            }
        )
        self.size = len(head_of(self._schema))

    def add(
        self,
        rows: Rows,
        *,
        bucket: int,
        window_start: int,
        window_end: int,
        generation: int,
        block_rows: int,
        block_bytes: int = BLOCK_RAW_BYTES,
    ) -> list[Block]:
        """Add the rows of one window, sorted by (owner, key), as one or more blocks. Returns the blocks for a link.

        Raises InvalidRequest if the rows are not sorted, or one of them is too large for a block.
        """
        place = {"bucket": bucket, "window_start": window_start, "window_end": window_end, "generation": generation}
        encoded = encode_blocks(rows, bucket, block_rows, block_bytes)
        return [self.add_encoded(data, block, **place) for block, data in encoded]

    @property
    def block_bytes(self) -> int:
        """Size of the blocks so far."""
        return self.size - self.entries[0].offset if self.entries else 0

    def add_encoded(
        self, message: bytes, block: Block, *, bucket: int, window_start: int, window_end: int, generation: int
    ) -> Block:
        """Add an encoded block, such as one of another file of this format. Returns the block for a link."""
        entry = IndexEntry(bucket, window_start, window_end, generation, block.rows, self.size, len(message), block.crc)
        self.entries.append(entry)
        self._messages.append(message)
        self.size += len(message)
        return msgspec.structs.replace(block, file=self.file, offset=entry.offset, file_block_bytes=0)

    def finish(self) -> bytes:
        """Return the file. Raises Corrupt if Arrow can't read it."""
        fields: dict[str, Any] = {"columns": IndexEntry._fields, "blocks": self.entries}
        if self.partial_windows:
            fields["partial"] = msgspec.to_builtins(self.partial_windows)
        body = json.dumps(fields, separators=(",", ":"))
        index = (body.removesuffix("}") + _CHECKSUMS % (0, 0)).encode()
        tail = tail_of(self._schema, self._messages, {_INDEX: index})
        data = b"".join([head_of(self._schema), *self._messages, self._with_checksums(tail, index)])
        if read_index(data).blocks != self.entries:
            raise Corrupt(f"{self.file} was not written correctly", reason="content")
        return data

    def _with_checksums(self, tail: bytes, index: bytes) -> bytes:
        """Return the tail, with the checksums of the file's head and of itself in the index (see `file_layout.py`)."""
        end = tail.rindex(index) + len(index)
        start = end - len(_CHECKSUMS % (0, 0))
        head = checksum(head_of(self._schema)) if self.entries else 0
        crc = checksum(tail[:start] + (_CHECKSUMS % (head, 0)).encode() + tail[end:])
        return tail[:start] + (_CHECKSUMS % (head, crc)).encode() + tail[end:]


def decode_block(data: bytes, format: int = FORMAT) -> DecodedBlock:
    """Decode the bytes of a block, as given by a link. Raises Corrupt if they are invalid, whatever their checksum."""
    if format != FORMAT:
        raise Corrupt(f"the block has format {format}; this version reads format {FORMAT}", reason="format")
    try:
        # With one thread: distributing the buffers of a block to several costs more than it saves.
        with pa.ipc.open_stream(pa.BufferReader(_SCHEMA_MESSAGE + data), options=_READ_OPTIONS) as reader:
            return DecodedBlock(reader.read_next_batch())
    except (pa.ArrowException, OSError, ValueError, EOFError, StopIteration) as error:
        raise Corrupt(f"{len(data)} bytes are not a block: {error}", reason="content") from None


class DecodedBlock:
    """Rows of one block, stored as Arrow columns; only requested rows are converted to Python objects."""

    __slots__ = ("_batch", "_id_at", "_owner_at", "_timestamps", "_value_at", "_versions", "_written", "nbytes", "rows")

    def __init__(self, batch: Any) -> None:
        columns = batch.columns  # read once, since each access creates new objects: that matters if a part has few rows
        if len(columns) != len(SCHEMA) or any(column.null_count for column in columns):
            raise ValueError("columns are missing or have gaps")
        batch.validate(full=True)
        self.rows: int = batch.num_rows
        self.nbytes: int = batch.get_total_buffer_size() + 2_000  # approximate size of the objects around the buffers
        self._batch = batch
        owner, timestamp, item_id, value, version, written = columns
        self._owner_at = _binary(owner)
        self._id_at = _binary(item_id)
        self._value_at = _binary(value)
        self._timestamps = _int64s(timestamp)
        self._versions = _int64s(version)
        self._written = _int64s(written)

    @staticmethod
    def of_buffers(buffers: Sequence[memoryview], ends: Sequence[int]) -> DecodedBlock:
        """Return consecutive rows, without a `batch`. Raises ValueError, TypeError.

        `buffers`: their parts of the nine that are not for nulls. `ends`: where these end in the whole buffers.
        """
        owner_offsets, owners, timestamps, id_offsets, ids, value_offsets, values, versions, written = buffers
        block = DecodedBlock.__new__(DecodedBlock)
        block.rows = rows = len(timestamps) // 8
        block.nbytes = sum(map(len, buffers)) + 2_000
        block._timestamps = _numbers(timestamps, "q", 0, rows)
        block._versions = _numbers(versions, "q", 0, rows)
        block._written = _numbers(written, "q", 0, rows)
        block._owner_at = _part_of_column(owner_offsets, owners, ends[1], rows)
        block._id_at = _part_of_column(id_offsets, ids, ends[4], rows)
        block._value_at = _part_of_column(value_offsets, values, ends[6], rows)
        return block

    @property
    def batch(self) -> Any:
        """The rows as an Arrow record batch with the columns of SCHEMA, by owner, timestamp and id."""
        return self._batch

    def rows_of(self, owner: bytes, low: bytes = b"", before: bytes = b"", limit: int = 0) -> RowColumns:
        """Return (keys, values, versions, written) of the owner's items with low <= key < before, *newest first*.

        `before`: b"" = no bound. `limit`: maximum number of items, the newest ones; 0 = all.
        """
        first, last = self.places_of(owner, low, before, limit)
        return (
            self._keys_of(first, last)[::-1],
            self._value_at.part(first, last)[::-1],
            self._versions[first:last].tolist()[::-1],
            self._written[first:last].tolist()[::-1],
        )

    def places_of(self, owner: bytes, low: bytes = b"", before: bytes = b"", limit: int = 0) -> tuple[int, int]:
        """Return where the items of `rows_of` are: the first index, and the one after the last."""
        first, last = self._span(owner)
        if before:
            last = self._position(before, first, last)
        if low:
            first = self._position(low, first, last)
        return max(first, last - limit) if limit else first, last

    def owners(self) -> Counter[bytes]:
        """Return the owners that have rows, with the number of these."""
        return Counter(self._owner_at.part(0, self.rows))

    def raw_bytes(self) -> int:
        """Return `Rows.raw_bytes` of all rows, without converting them."""
        owners, ids, values = (one.columns(0, self.rows)[1] for one in (self._owner_at, self._id_at, self._value_at))
        keys = self.rows * len(item_key(0)) + len(ids) + ids.count(0)  # a key has two bytes for each zero of its id
        return len(owners) + keys + len(values)

    def all_rows(self) -> Rows:
        """Return all rows, in their order: by owner, then oldest first."""
        return Rows(
            self._owner_at.part(0, self.rows),
            self._keys_of(0, self.rows),
            self._value_at.part(0, self.rows),
            self._versions.tolist(),
            self._written.tolist(),
        )

    def columns_of(self, owner: bytes) -> bytes:
        """Return the owner's rows as plain columns: bytes for `OwnerRows`."""
        first, last = self._span(owner)
        columns = _Columns(
            last - first,
            bytes(self._timestamps[first:last]),
            *self._id_at.columns(first, last),
            *self._value_at.columns(first, last),
            bytes(self._versions[first:last]),
            bytes(self._written[first:last]),
        )
        return _encoder.encode(columns)

    def _span(self, owner: bytes) -> tuple[int, int]:
        """Return the range of the owner's rows: first index, and the one after the last."""
        first = self._owner_at.place_of(owner, 0)
        return first, self._owner_at.place_of(owner + b"\x00", first)

    def _position(self, key: bytes, first: int, last: int) -> int:
        """Return where an item key belongs among the rows first .. last-1, which have one owner."""
        if len(key) >= _U64.size:
            timestamp = _U64.unpack_from(key)[0] - _SIGN
            first = bisect_left(self._timestamps, timestamp, first, last)  # without a Python call for each step
            last = bisect_right(self._timestamps, timestamp, first, last)
        return bisect_left(range(self.rows), key, lo=first, hi=last, key=self._key_at)

    def _key_at(self, at: int) -> bytes:
        return item_key(self._timestamps[at], self._id_at.element(at))

    def _keys_of(self, first: int, last: int) -> list[bytes]:
        """Return the item keys of rows first .. last-1."""
        timestamps = self._timestamps[first:last]
        if self._id_at.has_data(first, last):
            ids = self._id_at.part(first, last)
            if b"\x00" in b"".join(ids):  # which a key has escaped
                return list(map(item_key, timestamps.tolist(), ids))
            return [_U64.pack(at + _SIGN) + its + _NO_ID for at, its in zip(timestamps.tolist(), ids, strict=True)]
        if last - first <= _FEW:
            return [_U64.pack(timestamp + _SIGN) + _NO_ID for timestamp in timestamps.tolist()]
        return item_keys(np.frombuffer(timestamps, dtype=np.int64))


class BlockRun:
    """The rows first .. last-1 of a block, at least one, all of one owner. They stay in its columns."""

    __slots__ = ("_block", "_first", "_last")

    def __init__(self, block: DecodedBlock, first: int, last: int) -> None:
        self._block, self._first, self._last = block, first, last

    def __len__(self) -> int:
        return self._last - self._first

    @property
    def oldest_key(self) -> bytes:
        return self._block._key_at(self._first)

    @property
    def newest_key(self) -> bytes:
        return self._block._key_at(self._last - 1)

    @property
    def value_bytes(self) -> int:
        return self._block._value_at.size(self._first, self._last)

    def versions(self) -> tuple[int, int]:
        """Return the least and the greatest version."""
        versions = np.frombuffer(self._block._versions[self._first : self._last], np.int64)
        return int(versions.min()), int(versions.max())

    def newest(self, count: int) -> BlockRun:
        return BlockRun(self._block, self._last - count, self._last)

    def columns(self, *, only_times: bool) -> SpanColumns:
        block, first, last = self._block, self._first, self._last
        timestamps = bytes(block._timestamps[first:last])
        if only_times:
            return SpanColumns(timestamps)
        ids = block._id_at.columns(first, last) if block._id_at.has_data(first, last) else (b"", b"")
        return SpanColumns(timestamps, *ids, *block._value_at.columns(first, last))

    def keys_and_items(self) -> tuple[list[bytes], list[bytes]]:
        """Return the item keys and the packed items, oldest first."""
        block, first, last = self._block, self._first, self._last
        ids = block._id_at.part(first, last) if block._id_at.has_data(first, last) else [b""] * len(self)
        numbers = block._timestamps, block._versions, block._written
        timestamps, versions, written = (column[first:last].tolist() for column in numbers)
        items = pack_fields(timestamps, block._value_at.part(first, last), ids, versions, written)
        return block._keys_of(first, last), items


class _Columns(msgspec.Struct, array_like=True):
    """Rows of one owner: int64 columns; ids and values, joined, with int32 offsets as in the block."""

    rows: int
    timestamps: bytes
    id_offsets: bytes
    ids: bytes
    value_offsets: bytes
    values: bytes
    versions: bytes
    written: bytes


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Columns)


class OwnerRows(DecodedBlock):
    """A block with the rows of one owner only, from plain columns.

    Opening an Arrow batch takes longer than everything else that a reader does with the few rows of most owners.
    """

    __slots__ = ("_owner",)

    def __init__(self, data: bytes, owner: bytes) -> None:
        """`data`: from `columns_of`. Raises Corrupt if it is malformed."""
        try:
            columns = _decoder.decode(data)
            rows = self.rows = columns.rows
            self._timestamps = _numbers(columns.timestamps, "q", 0, rows)
            self._versions = _numbers(columns.versions, "q", 0, rows)
            self._written = _numbers(columns.written, "q", 0, rows)
            self._id_at = _from_first(_numbers(columns.id_offsets, "i", 0, rows + 1), columns.ids)
            self._value_at = _from_first(_numbers(columns.value_offsets, "i", 0, rows + 1), columns.values)
        except (msgspec.MsgspecError, ValueError, TypeError) as error:
            raise Corrupt(f"{len(data)} bytes are not the rows of an owner: {error}", reason="content") from None
        self.nbytes = len(data) + 2_000
        self._owner = owner

    @property
    def batch(self) -> Any:
        return batch_of(self.all_rows(), SCHEMA)

    def all_rows(self) -> Rows:
        keys, values, versions, written = self.rows_of(self._owner)
        return Rows([self._owner] * self.rows, keys[::-1], values[::-1], versions[::-1], written[::-1])

    def _span(self, owner: bytes) -> tuple[int, int]:
        return (0, self.rows) if owner == self._owner else (0, 0)


def _numbers(data: Any, format: Literal["i", "q"], first: int, count: int) -> memoryview:
    """Return the numbers of an Arrow buffer (None for an empty one) without copying. `format`: see `memoryview.cast`.

    A search accesses a dozen of them, one at a time: NumPy takes several times as long for that.
    """
    size = calcsize(format)
    numbers = memoryview(data if data is not None else b"")[size * first : size * (first + count)].cast(format)
    if len(numbers) != count:
        raise ValueError("a column is shorter than its rows")
    return numbers


def _int64s(column: Any) -> memoryview:
    return _numbers(column.buffers()[1], "q", column.offset, len(column))


def _binary(column: Any) -> BinaryColumn:
    _, offsets, data = column.buffers()
    return BinaryColumn(_numbers(offsets, "i", column.offset, len(column) + 1), data if data is not None else b"")


def _part_of_column(offsets: memoryview, data: memoryview, end: int, rows: int) -> BinaryColumn:
    """Return a column of consecutive rows. `end`: the offset after the last, which is stored with the next rows."""
    return _from_first(_numbers(offsets.tobytes() + _I32.pack(end), "i", 0, rows + 1), data)


def _from_first(offsets: memoryview, data: bytes | memoryview) -> BinaryColumn:
    """Return a column whose data begin with its first element. Raises ValueError if they don't match the offsets."""
    if offsets[-1] - offsets[0] != len(data):
        raise ValueError("a column is not as long as its offsets say")
    return BinaryColumn(offsets, data, offsets[0])


def read_index(source: Any) -> FileIndex:
    """Read the index of a cold file. `source`: its path as str, its bytes, or a file object.

    Raises Corrupt if it is not a cold file, OSError.
    """
    try:
        opened = pa.BufferReader(source) if isinstance(source, bytes) else _open_arrow(source)
        with opened, pa.ipc.open_file(opened) as reader:
            about = dict(reader.schema.metadata or {})
            index = reader.metadata.get(_INDEX) if reader.metadata is not None else None
            batches = reader.num_record_batches
        if about.get(_FORMAT) != str(FORMAT).encode() or index is None:
            raise Corrupt("this Arrow file is not a cold file of a format that this version reads", reason="format")
        entries = [IndexEntry(*entry) for entry in msgspec.json.decode(index, type=_IndexBody).blocks]
        metadata = {key.decode(): value.decode() for key, value in about.items()}
    except (pa.ArrowException, msgspec.MsgspecError, TypeError, ValueError) as error:
        raise Corrupt(f"this is not a cold file: {error}", reason="content") from None
    except OSError as error:
        if error.errno is None:  # Arrow's error for an invalid footer
            raise Corrupt(f"this is not a cold file: {error}", reason="content") from None
        raise
    if len(entries) != batches:
        raise Corrupt(f"the index lists {len(entries)} blocks, but the file has {batches}", reason="content")
    return FileIndex(about.get(_TABLE, b""), metadata, entries)


def read_partial_windows(source: Any) -> list[PartialWindow]:
    """Read `partial` from the index of a cold file that `read_index` accepts. Raises Corrupt, OSError."""
    with _open_arrow(source) as opened, pa.ipc.open_file(opened) as reader:
        index = json.loads(reader.metadata[_INDEX])
    try:
        return msgspec.convert(index.get("partial", []), list[PartialWindow])
    except msgspec.ValidationError as error:
        raise Corrupt(f"this is not a cold file: {error}", reason="content") from None


def _open_arrow(source: Any) -> Any:
    return pa.memory_map(source) if isinstance(source, str) else pa.PythonFile(source, "r")


class _IndexBody(msgspec.Struct):
    blocks: list[tuple[int, int, int, int, int, int, int, int]]
