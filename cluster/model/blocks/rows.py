"""Preparation of rows for blocks: splitting, and conversion to Arrow columns (*pure*).

It works on whole columns, since the sink's speed is limited by the work that Python does for each row.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import compress, islice
from operator import lt
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

_TIMESTAMP_BYTES = 8  # length of the timestamp at the start of an item key,
_END_BYTES = 2  # and of the terminator of the id (see `keys.py`)

Lengths = npt.NDArray[np.int64]
"""From `Rows.lengths`: int64[3, rows]. They are slow to find, and so passed on."""


@dataclass(slots=True)
class Rows:
    """Items as parallel columns. `keys`: item keys; `written`: microseconds since 1970."""

    owners: list[bytes] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)
    written: list[int] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.keys)

    def append(self, owner: bytes, key: bytes, value: bytes, version: int, written: int) -> None:
        self.owners.append(owner)
        self.keys.append(key)
        self.values.append(value)
        self.versions.append(version)
        self.written.append(written)

    def extend(self, other: Rows) -> None:
        self.owners += other.owners
        self.keys += other.keys
        self.values += other.values
        self.versions += other.versions
        self.written += other.written

    def part(self, low: int, high: int) -> Rows:
        """Return rows low .. high-1."""
        cut = slice(low, high)
        return Rows(self.owners[cut], self.keys[cut], self.values[cut], self.versions[cut], self.written[cut])

    def only(self, keep: Sequence[bool]) -> Rows:
        """Return the rows whose flag in `keep` is set."""
        return Rows(
            list(compress(self.owners, keep)),
            list(compress(self.keys, keep)),
            list(compress(self.values, keep)),
            list(compress(self.versions, keep)),
            list(compress(self.written, keep)),
        )

    def raw_bytes(self) -> int:
        """Return the size of owners, keys and values before encoding."""
        return sum(map(len, self.owners)) + sum(map(len, self.keys)) + sum(map(len, self.values))

    def lengths(self) -> Lengths:
        """Return the sizes of each row's owner, key and value."""
        return np.stack([_lengths(self.owners), _lengths(self.keys), _lengths(self.values)])

    def cuts(self, block_rows: int, block_bytes: int, lengths: Lengths) -> Iterator[tuple[int, int]]:
        """Split into ranges of at most `block_rows` rows and `block_bytes` raw bytes (or one row).

        A range ends between two owners if it keeps at least half of its bytes: then an owner is in a single block.
        """
        count = len(self)
        ends = np.zeros(count + 1, dtype=np.int64)  # bytes of all rows before each
        lengths.sum(axis=0).cumsum(out=ends[1:])
        start = 0
        while start < count:
            size = int(ends[start])
            fits = int(ends.searchsorted(size + block_bytes, side="right")) - 1
            cut = min(max(fits, start + 1), start + block_rows)
            if cut >= count:
                yield start, count
                return
            owner_at = bisect_left(self.owners, self.owners[cut], lo=start, hi=cut)
            if owner_at > start and 2 * (int(ends[owner_at]) - size) >= int(ends[cut]) - size:
                cut = owner_at
            yield start, cut
            start = cut


def _lengths(column: list[bytes]) -> npt.NDArray[np.int64]:
    return np.fromiter(map(len, column), dtype=np.int64, count=len(column))


def batch_of(rows: Rows, schema: pa.Schema, lengths: Lengths | None = None) -> pa.RecordBatch:
    """Convert the rows of one block, at least one, to columns. Raises ValueError unless sorted by (owner, key)."""
    places = zip(rows.owners, rows.keys, strict=True)
    following = zip(islice(rows.owners, 1, None), islice(rows.keys, 1, None), strict=True)
    if not all(map(lt, places, following)):
        raise ValueError("the rows of a block are not sorted by (owner, timestamp, id)")
    of_owners, of_keys, of_values = rows.lengths() if lengths is None else lengths
    keys = _binary(rows.keys, of_keys)
    columns = [
        _binary(rows.owners, of_owners),
        _timestamps(keys),
        _ids(keys),
        _binary(rows.values, of_values),
        _int64(np.array(rows.versions, dtype=np.int64)),
        _int64(np.array(rows.written, dtype=np.int64)),
    ]
    return pa.record_batch(columns, schema=schema)


# Not by `pa.array`, which imports pandas where it is installed: that takes longer than a small run of the sink.


def _binary(column: list[bytes], lengths: npt.NDArray[np.int64]) -> Any:
    ends = np.zeros(len(column) + 1, dtype=np.int32)
    lengths.cumsum(dtype=np.int32, out=ends[1:])
    return pa.Array.from_buffers(pa.binary(), len(column), [None, pa.py_buffer(ends), pa.py_buffer(b"".join(column))])


def _int64(column: npt.NDArray[np.int64]) -> Any:
    return pa.Array.from_buffers(pa.int64(), len(column), [None, pa.py_buffer(column)])


def _timestamps(keys: Any) -> Any:
    import pyarrow.compute as pc  # slow, and nodes only read blocks

    heads = pc.binary_slice(keys, 0, _TIMESTAMP_BYTES)
    raw = np.frombuffer(heads.buffers()[2], dtype=">u8", count=len(keys)).astype(np.uint64)
    return _int64((raw ^ np.uint64(1 << 63)).view(np.int64))


def _ids(keys: Any) -> Any:
    import pyarrow.compute as pc  # as above

    ids = pc.binary_slice(keys, _TIMESTAMP_BYTES, -_END_BYTES)
    data = ids.buffers()[2]
    if data is not None and b"\x00" in data.to_pybytes():
        return pc.replace_substring(ids, b"\x00\xff", b"\x00")
    return ids
