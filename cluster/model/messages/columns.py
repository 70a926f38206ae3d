"""Columns of fixed length: packed little-endian arrays."""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable
from typing import Any

from ...base.support.lazy_numpy import np, npt
from ...errors import ProtocolError

# Not with NumPy: a single read has a dozen columns, and its overhead would exceed all other costs.
assert sys.byteorder == "little", "arrays have the machine's byte order; Ray runs on no other"


def pack_i64(values: Iterable[int] | npt.NDArray[Any]) -> bytes:
    """Encode an int64 column as bytes."""
    if type(values) is not list and isinstance(values, np.ndarray):
        return np.asarray(values, dtype="<i8").tobytes()
    return array("q", values if type(values) is list else list(values)).tobytes()


def unpack_i64(column: bytes) -> list[int]:
    """Decode an int64 column. Raises ProtocolError if its length is wrong."""
    if len(column) % 8:
        raise ProtocolError(f"an int64 column has {len(column)} bytes")
    return array("q", column).tolist()


def pack_u32(values: Iterable[int]) -> bytes:
    """Encode a uint32 column as bytes."""
    return array("I", values if type(values) is list else list(values)).tobytes()


def unpack_u32(column: bytes) -> list[int]:
    """Decode a uint32 column. Raises ProtocolError if its length is wrong."""
    if len(column) % 4:
        raise ProtocolError(f"a uint32 column has {len(column)} bytes")
    return array("I", column).tolist()
