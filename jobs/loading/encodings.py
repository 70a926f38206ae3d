"""Read text files of any encoding as UTF-8.

A byte-order mark and the zero bytes of UTF-16 identify the encoding for certain, and so does text that is valid UTF-8.
All other encodings agree on what comes before the first byte above 127, so the choice is made there, from the text that
follows; no file is read twice for this.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator, Sequence
from io import BufferedReader
from typing import Any

from ...cluster.errors import InvalidRequest
from .code_pages import recognise, title
from .unpacking import Blocks

SAMPLE_BYTES = 1 << 20

_BLOCK_BYTES = 256 << 10
_BYTE_ORDER_MARKS = {  # the longer ones first: the mark of UTF-32 begins like that of UTF-16
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_INVALID = "\udcff"  # encodes to a byte that no UTF-8 has, so that the row is rejected


def _keep_invalid(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return _INVALID, error.end


codecs.register_error("timetier.invalid", _keep_invalid)


def as_utf8(file: Any, encoding: str | None, name: str, notes: list[str]) -> BufferedReader:
    """Return the text of a binary file as a stream of UTF-8 without a byte-order mark.

    What can't be decoded becomes invalid UTF-8. `encoding`: None to recognise it, which adds a note unless it is UTF-8.
    Reading raises InvalidRequest if the encoding is ambiguous.
    """
    if encoding is not None:
        try:
            encoding = codecs.lookup(encoding).name
            "".encode(encoding)
        except (LookupError, ValueError):
            raise InvalidRequest(
                f"unknown --encoding {encoding!r}: pass a name such as utf-8, utf-16, cp1252 or shift_jis"
            ) from None
    return BufferedReader(Blocks(file, _blocks(file, encoding, name, notes)), _BLOCK_BYTES)


def _blocks(file: Any, encoding: str | None, name: str, notes: list[str]) -> Iterator[bytes]:
    block = file.read(_BLOCK_BYTES)
    marked = next(((mark, each) for mark, each in _BYTE_ORDER_MARKS.items() if block.startswith(mark)), None)
    if marked and (encoding is None or encoding.replace("_", "-") in (marked[1], marked[1][:6], "utf-8-sig")):
        block = block[len(marked[0]) :]
        encoding = marked[1]
        if encoding != "utf-8":
            _add_note(notes, f"read as {title(encoding)} (by its byte-order mark)")
    elif encoding is None and (encoding := _by_zero_bytes(block)):
        _add_note(notes, f"read as {title(encoding)} (by its zero bytes)")
    alike: list[str] = []
    while encoding is None:  # so far all encodings agree
        if not block:
            return
        if not block.isascii():
            block += file.read(SAMPLE_BYTES)
            encoding, alike = _recognised(block, name, notes)
            break
        yield block
        block = file.read(_BLOCK_BYTES)
    if encoding in ("utf-8", "utf-8-sig", "ascii"):
        while block:
            yield block
            block = file.read(_BLOCK_BYTES)
        return
    decoder = codecs.getincrementaldecoder(encoding)("timetier.invalid")
    while block:
        if _differ(block, alike):
            encoding, alike = _recognised(block, name, notes, alike)  # so far these agreed
            decoder = codecs.getincrementaldecoder(encoding)("timetier.invalid")
        yield decoder.decode(block).encode("utf-8", "surrogateescape")
        block = file.read(_BLOCK_BYTES)
    yield decoder.decode(b"", final=True).encode("utf-8", "surrogateescape")


def _add_note(notes: list[str], text: str) -> None:
    if text not in notes:  # as a file is opened more than once
        notes.append(text)


def _by_zero_bytes(beginning: bytes) -> str | None:
    """Recognise UTF-16 without a byte-order mark: every second byte of Latin text, digits and line ends is zero."""
    pairs = len(beginning) // 2
    first, second = beginning[: 2 * pairs : 2].count(0), beginning[1 : 2 * pairs : 2].count(0)
    if max(first, second) * 10 < pairs or min(first, second) * 10 > max(first, second) or not pairs:
        return None
    return "utf-16-le" if second > first else "utf-16-be"


def _recognised(block: bytes, name: str, notes: list[str], among: Sequence[str] = ()) -> tuple[str, list[str]]:
    """Return the encoding of text that is not ASCII, and those in which it reads the same.

    Lines that are valid UTF-8 outweigh those that are not. `among`: the only possible encodings, if some are excluded.
    """
    is_cut = len(block) > SAMPLE_BYTES
    if is_cut:  # perhaps within a character
        block = block[:-3] + re.sub(rb"[\xc2-\xf4][\x80-\xbf]*\Z", b"", block[-3:])
    lines = [line for line in re.split(rb"[\r\n]+", block) if not line.isascii()]
    if len(lines) > 1 and is_cut:
        del lines[-1]  # it may be cut
    invalid = [line for line in lines if (_differ(line, among) if among else not _is_utf8(line))]
    if 2 * len(invalid) <= len(lines) and not among:
        return "utf-8", []
    found = recognise(b"\n".join(invalid), *([among] if among else []))
    if found.encoding is None:
        raise InvalidRequest(
            f"{name} is not UTF-8, and its encoding is not certain: pass --encoding with the one that reads correctly: "
            + ", ".join(f"{each} ({text!r})" for each, text in found.readings.items())
        )
    encoding = among[0] if among and found.encoding == "utf-8" else found.encoding
    if encoding != "utf-8":
        notes[:] = [note for note in notes if "(no valid UTF-8)" not in note]
        notes.append(f"read as {title(encoding)} (no valid UTF-8), such as {found.readings.get(encoding, '')!r}")
    return encoding, found.alike


def _differ(text: bytes, encodings: Sequence[str]) -> bool:
    return len(encodings) > 1 and len({text.decode(each, "replace") for each in encodings}) > 1


def _is_utf8(line: bytes) -> bool:
    try:
        line.decode()
    except UnicodeDecodeError:
        return False
    return True
