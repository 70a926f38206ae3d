"""Joins Parquet files of one schema into one, without decoding their rows.

A file is a magic number, row groups, and a footer that says where these are. So row groups are copied as they are, and
only the footer is made anew. pyarrow can't change its offsets, so this reads and writes it: a struct in Thrift's
compact protocol, whose fields `parquet.thrift` of the Parquet format numbers.
"""

from __future__ import annotations

import struct
from typing import Any

MAGIC = b"PAR1"

_TRUE, _FALSE, _BYTE, _I16, _I32, _I64, _DOUBLE, _BINARY, _LIST, _STRUCT = 1, 2, 3, 4, 5, 6, 7, 8, 9, 12
_NUM_ROWS, _ROW_GROUPS = 3, 4  # of FileMetaData
_COLUMNS, _GROUP_OFFSET, _ORDINAL = 1, 5, 7  # of RowGroup
_CHUNK_OFFSETS, _META_DATA = (2, 4, 6), 3  # of ColumnChunk
_PAGE_OFFSETS = 9, 10, 11, 14  # of ColumnMetaData

_Struct = dict[int, tuple[int, Any]]
"""The type and the value of each field. A list is the type of its elements, and these."""


class JoinedParquet:
    """Yields the bytes of the joined file: `MAGIC`, the result of each `add`, and that of `footer`.

    `empty`: a file with the schema and no rows.
    """

    def __init__(self, empty: bytes) -> None:
        self._footer = _split(empty)[1]
        self._groups: list[bytes] = []
        self._rows = 0
        self._size = len(MAGIC)

    def add(self, file: bytes) -> bytes:
        """Return the row groups of a file, which has no page index: that would hold offsets too."""
        body, footer = _split(file)
        shift = self._size - len(MAGIC)
        for group in footer[_ROW_GROUPS][1][1]:
            group.pop(_ORDINAL, None)  # it has only 16 bits, and only encryption needs it
            _shift(group, [_GROUP_OFFSET], shift)
            for chunk in group[_COLUMNS][1][1]:
                _shift(chunk, _CHUNK_OFFSETS, shift)
                _shift(chunk[_META_DATA][1], _PAGE_OFFSETS, shift)
            self._groups.append(_encoded(_STRUCT, group))
        self._rows += footer[_NUM_ROWS][1]
        self._size += len(body)
        return body

    def footer(self) -> bytes:
        """Return the end of the joined file."""
        fields = self._footer | {_NUM_ROWS: (_I64, self._rows), _ROW_GROUPS: (_LIST, (_STRUCT, self._groups))}
        footer = _encoded(_STRUCT, fields)
        return footer + struct.pack("<I", len(footer)) + MAGIC


def _split(file: bytes) -> tuple[bytes, _Struct]:
    start = len(file) - 8 - struct.unpack("<I", file[-8:-4])[0]
    return file[len(MAGIC) : start], _Reader(file[start:-8]).value(_STRUCT)


def _shift(fields: _Struct, numbers: Any, shift: int) -> None:
    for number in numbers:
        if number in fields and fields[number][1]:  # 0 stands for none
            fields[number] = _I64, fields[number][1] + shift


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def value(self, kind: int) -> Any:
        if kind in (_I16, _I32, _I64):
            number = self._varint()
            return (number >> 1) ^ -(number & 1)
        if kind == _STRUCT:
            fields, number = {}, 0
            while head := self._take(1)[0]:
                number, kind = number + (head >> 4) if head >> 4 else self.value(_I16), head & 15
                fields[number] = kind, None if kind in (_TRUE, _FALSE) else self.value(kind)
            return fields
        if kind == _LIST:
            head = self._take(1)[0]
            return head & 15, [self.value(head & 15) for _ in range(head >> 4 if head >> 4 < 15 else self._varint())]
        return self._take(self._varint() if kind == _BINARY else {_TRUE: 1, _FALSE: 1, _BYTE: 1, _DOUBLE: 8}[kind])

    def _take(self, count: int) -> bytes:
        self._at += count
        return self._data[self._at - count : self._at]

    def _varint(self) -> int:
        number = bits = 0
        while (byte := self._take(1)[0]) & 128:
            number, bits = number | (byte & 127) << bits, bits + 7
        return number | byte << bits


def _encoded(kind: int, value: Any) -> bytes:
    if kind == _BINARY:
        return _varint(len(value)) + bytes(value)
    if isinstance(value, bytes):  # it is encoded already
        return value
    if kind == _STRUCT:
        pieces, last = [], 0
        for number, (its_kind, its) in sorted(value.items()):
            is_near = number - last <= 15
            pieces.append(
                bytes([(number - last) << 4 | its_kind]) if is_near else bytes([its_kind]) + _encoded(_I16, number)
            )
            pieces.append(b"" if its is None else _encoded(its_kind, its))
            last = number
        return b"".join(pieces) + b"\0"
    if kind == _LIST:
        its_kind, elements = value
        head = bytes([min(len(elements), 15) << 4 | its_kind]) + (
            _varint(len(elements)) if len(elements) >= 15 else b""
        )
        return head + b"".join(_encoded(its_kind, one) for one in elements)
    return _varint(value << 1 ^ value >> 63)


def _varint(number: int) -> bytes:
    digits = bytearray()
    while number > 127:
        digits.append(number & 127 | 128)
        number >>= 7
    return bytes([*digits, number])
