"""Read chats that WhatsApp exports as text: a date, a name and a message, which may continue on the next lines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from .csv_files import CHUNK_CHARS, CHUNK_RECORDS, MAX_RECORD_CHARS
from .rejects import Rejects

_NUMBERS = r"\d{1,4}(?P<dash>[-./])\d{1,2}(?P=dash)\d{1,4},? \d{1,2}[:.]\d\d(?:[:.]\d\d)?"
_DATE = r"\d{1,4}(?P<dash>[-./])\s?\d{1,2}(?P=dash)\s?\d{1,4}"
_CLOCK = r"\d{1,2}(?:[:.]|\s?h\s?)\d\d(?:[:.]\d\d)?"
_WORDS = r"[^\d\]:-]{0,20}?"  # also unknown ones: such a message is rejected, not added to the one before
# The first message selects the narrowest form that fits it, so that few dates within messages are taken for new ones.
_FORMS = [
    re.compile(rf"\[?(?P<time>{time})(?:\] | - )(?:(?P<name>[^:]{{1,100}}): )?(?P<text>.*)", re.DOTALL)
    for time in (
        rf"{_NUMBERS}(?: [AaPp]\.?[Mm]\.?)?",
        rf"{_NUMBERS}(?:\s?[AaPp]\.?\s?[Mm]\.?)?",
        rf"{_DATE}(?!\d){_WORDS}{_CLOCK}{_WORDS}",
        rf"{_CLOCK}{_WORDS} {_DATE}",
    )
]
_BIDI_CONTROLS = dict.fromkeys(map(ord, "\u200e\u200f\u202a\u202c\ufeff"))
_NARROW_SPACE = "\u202f"  # before AM and PM


def is_chat(beginning: bytes) -> bool:
    """Return whether a file begins with a message."""
    return _match_message(beginning.split(b"\n")[0].decode(errors="replace"), _FORMS) is not None


def _match_message(line: str, forms: list[re.Pattern[str]]) -> re.Match[str] | None:
    plain = line.translate(_BIDI_CONTROLS).replace(_NARROW_SPACE, " ")
    return next(filter(None, (form.match(plain) for form in forms)), None)


def read_chat(file: BinaryIO, rejects: Rejects) -> Iterator[tuple[list[dict[str, Any]], list[int]]]:
    """Yield the messages in chunks, as objects with `line`, `time`, `name` and `text`, with their line numbers.

    Notices of the app have no name. `line` distinguishes messages of one person in the same minute.
    """
    records: list[dict[str, Any]] = []
    numbers: list[int] = []
    size = 0
    number = 0
    forms = _FORMS
    while line := file.readline(MAX_RECORD_CHARS):
        number += 1
        text = line.decode(errors="replace").rstrip("\r\n")
        size += len(line)
        if found := _match_message(text, forms):
            forms = _FORMS[: _FORMS.index(found.re) + 1] if forms is _FORMS else forms
            if len(records) >= CHUNK_RECORDS or size >= CHUNK_CHARS:
                yield records, numbers
                records, numbers, size = [], [], 0
            records.append({"line": number, **{name: found[name] for name in ("time", "name", "text")}})
            numbers.append(number)
        elif records and size < CHUNK_CHARS:
            records[-1]["text"] += "\n" + text
        elif text.strip():
            rejects.add(number, "no message of a chat", text)
    if records:
        yield records, numbers
