"""Assembles Arrow IPC files from record batches that were encoded one by one.

Arrow's own writer needs the footer's metadata before the first batch, but ours has the position and
checksum of each batch. So each batch is encoded once, as a separate message, and the file is: magic, schema message,
the unchanged messages, end of stream, footer, magic
(https://arrow.apache.org/docs/format/Columnar.html#ipc-file-format).

Footers are always written by Arrow: for a file with the same number of empty batches, whose positions, which are known
exactly, are then replaced by the real ones. They are structs of fixed size, so nothing else moves.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ...errors import Corrupt

MAGIC = b"ARROW1\x00\x00"
COMPRESSION, LEVEL = "zstd", 3  # bytes per event of the sample: LZ4 29.4; zstd 1, 3, 9: 18.2, 17.3, 16.6
_OPTIONS = pa.ipc.IpcWriteOptions(compression=pa.Codec(COMPRESSION, LEVEL), use_threads=False)
_END_OF_STREAM = b"\xff\xff\xff\xff\x00\x00\x00\x00"
_PREFIX_BYTES = 8  # of a message: continuation marker and length of the metadata
_PLACE = np.dtype([("offset", "<i8"), ("metadata", "<i4"), ("_", "<i4"), ("body", "<i8")])  # `Block` of File.fbs


def message_of(batch: pa.RecordBatch, options: pa.ipc.IpcWriteOptions | None = None) -> bytes:
    """Encode a batch as an IPC message, which is the same in a stream and in a file. `options`: another encoding."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema, options=options or _OPTIONS) as writer:
        writer.write_batch(batch)
        end = sink.tell()
    data: bytes = sink.getvalue()[len(batch.schema.serialize()) : end].to_pybytes()
    return data


def head_of(schema: pa.Schema) -> bytes:
    """Return the part of a file before the first batch."""
    message: bytes = schema.serialize().to_pybytes()
    return MAGIC + message


def tail_of(schema: pa.Schema, messages: Sequence[bytes], metadata: dict[bytes, bytes]) -> bytes:
    """Return the part of a file after the last batch: end of stream and footer. `metadata`: of the footer.

    Raises Corrupt if Arrow's footer is not as expected, which may happen with a new version of it.
    """
    sink = pa.BufferOutputStream()
    empty = pa.record_batch([pa.nulls(0, column.type) for column in schema], schema=schema)  # imports no pandas
    with pa.ipc.new_file(sink, schema, options=_OPTIONS, metadata=metadata) as writer:
        for _ in messages:
            writer.write_batch(empty)
    stub: bytes = sink.getvalue().to_pybytes()
    start = len(head_of(schema))
    if not messages:
        return stub[start:]
    lone = message_of(empty)
    end = start + len(lone) * len(messages)
    tail = stub[end:]
    was, real = _places(start, [lone] * len(messages)), _places(start, messages)
    if stub[start:end] != lone * len(messages) or not tail.startswith(_END_OF_STREAM) or tail.count(was) != 1:
        raise Corrupt(f"pyarrow {pa.__version__} writes files in an unknown way", reason="content")
    return tail.replace(was, real)


def _places(start: int, messages: Sequence[bytes]) -> bytes:
    """Return the footer's entries for messages that follow each other from `start` on."""
    lengths = np.fromiter(map(len, messages), dtype=np.int64, count=len(messages))
    places: npt.NDArray[np.void] = np.zeros(len(messages), dtype=_PLACE)
    places["metadata"] = [_PREFIX_BYTES + int.from_bytes(message[4:8], "little") for message in messages]
    places["offset"] = start + np.cumsum(lengths) - lengths
    places["body"] = lengths - places["metadata"]
    return places.tobytes()
