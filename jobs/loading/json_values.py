"""Decode and encode JSON so that a number keeps its digits. *Pure*."""

from __future__ import annotations

import json
import math
import re
from typing import Any

import msgspec

_NOT_FINITE = re.compile(rb"NaN|Infinity")
_CONSTANTS = {"NaN": None, "Infinity": math.inf, "-Infinity": -math.inf}


class WrittenNumber(float):
    """A number that would be written in another way as a float, such as 1.10 or 12345678901234567.89."""

    __slots__ = ("text",)
    text: str


def _number(text: str) -> float:
    number = float(text)
    if (repr(number) == text and "e" not in text) or math.isinf(number):
        return number
    written = WrittenNumber(number)
    written.text = text
    return written


def _as_written(cell: object) -> msgspec.Raw:
    if not isinstance(cell, WrittenNumber):
        raise TypeError(f"JSON has no {type(cell).__name__}")
    return msgspec.Raw(cell.text)


def as_written_or_text(cell: object) -> object:
    """The `enc_hook` for showing any record."""
    return _as_written(cell) if isinstance(cell, WrittenNumber) else str(cell)


_decode = msgspec.json.Decoder(float_hook=_number).decode
encode_json = msgspec.json.Encoder(enc_hook=_as_written).encode  # writes null for NaN, and for infinities


def decode_json(text: bytes) -> Any:
    """Decode JSON, also the NaN and infinities that Python and others write. Raises ValueError.

    NaN becomes null. Infinities, and numbers too large for a float, become infinite floats, for which a row is rejected
    if an item needs them.
    """
    try:
        return _decode(text)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        # Without a type to validate, only a number out of range raises ValidationError.
        if not isinstance(error, msgspec.ValidationError) and not _NOT_FINITE.search(text):
            raise ValueError(str(error)) from None
    try:
        record = json.loads(text, parse_float=_number, parse_constant=_CONSTANTS.__getitem__)
        # Encoding it again refuses what the stricter decoder would have refused, such as half a surrogate pair.
        encode_json(record)
    except RecursionError as error:
        raise ValueError(str(error)) from None
    return record


def as_read_by_0_8(value: bytes) -> bytes:
    """Return a value as release 0.8 has stored it, with its numbers as floats."""
    try:
        return msgspec.json.encode(msgspec.json.decode(value))
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return value
