"""Turns rows, as replicas store and send them, into Arrow columns: for backups and datasets (*pure*)."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from ..keys import ITEM_KEY_END, MIN_TIMESTAMP, ROW_HEAD_BYTES, TIMESTAMP_BYTES, VERSION_BYTES
from ..messages import DELETE

Numbers = npt.NDArray[np.int64]


def item_columns(row_keys: list[bytes], rows: list[bytes]) -> dict[str, Any]:
    """Return the columns of items but for those that name the timeline; see `TimelineState` for the arguments."""
    names = pa.array(row_keys, pa.binary())
    values = pa.array(rows, pa.binary())
    escaped_ids = pc.binary_slice(names, TIMESTAMP_BYTES, -len(ITEM_KEY_END) - VERSION_BYTES)
    return {
        "timestamp": numbers_at(names, 0, ">i8") ^ MIN_TIMESTAMP,
        "id": pc.replace_substring(escaped_ids, b"\x00\xff", b"\x00"),
        "deleted": numbers_at(values, ROW_HEAD_BYTES - 1, "u1") == DELETE,
        "value": pc.binary_replace_slice(values, 0, ROW_HEAD_BYTES, b""),
        "version": numbers_at(pc.binary_replace_slice(names, 0, -VERSION_BYTES, b""), 0, ">i8"),
        "written": numbers_at(values, 0, "<i8"),
    }


def parents(counts: Any) -> Numbers:
    """Return for each child the row of its parent, given how many children each row has."""
    return np.repeat(np.arange(len(counts)), np.asarray(counts))


def numbers_at(column: Any, offset: int, dtype: str) -> Numbers:
    """Return the number that each cell has at an offset. Raises ValueError if a cell is too short."""
    width = np.dtype(dtype).itemsize
    fixed = pc.binary_slice(column, offset, offset + width).cast(pa.binary(width))
    return np.frombuffer(fixed.buffers()[1] or b"", dtype, len(column)).astype(np.int64)
