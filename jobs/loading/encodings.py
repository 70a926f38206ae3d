"""Read text files of any encoding as UTF-8. `chardet` recognises the encoding; if it is not sure, the user names it.

All encodings but UTF-16 and UTF-32 agree on what comes before the first byte above 127, so the choice is made there,
from the bytes that follow, as they are; no file is read twice for this.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import BufferedReader
from typing import Any

from ...cluster.errors import InvalidRequest
from .unpacking import Blocks

_BLOCK_BYTES = 256 << 10
_RECOGNISED = (
    *("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"),
    *("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp874"),
    *("cp932", "euc_jis_2004", "gb18030", "big5hkscs", "cp949", "koi8-r", "cp866", "cp850", "iso8859-2", "mac-roman"),
)
# Any bytes are text in some code page, so `chardet` always answers. Below any of these limits it is often wrong.
_LEAST_WORDS = 8  # different ones that are no valid UTF-8
_LEAST_LEAD = 1.05  # how much more likely its answer is than any that reads differently
_LEAST_CONFIDENCE = 0.02  # all code pages get about half of this where nearly all text is ASCII
_MOST_UTF8_WORDS = 0.25  # for each other word: more are no chance, but rows of UTF-8
_MAX_SHOWN = 8
_SHOWN_CHARS = 40
_BEYOND_ASCII = re.compile(rb"[\x80-\xff]")
_WORD = re.compile(rb"(?:(?:[\x81-\xfe][0-9]){2}|[A-Za-z\x80-\xff])+")  # some characters of GB18030 contain digits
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
    return BufferedReader(
        Blocks(file, _blocks(file, [encoding] if encoding else _RECOGNISED, name, notes)), _BLOCK_BYTES
    )


def _blocks(file: Any, possible: Sequence[str], name: str, notes: list[str]) -> Iterator[bytes]:
    """`possible`: the encodings in which the text so far reads the same. Later text may distinguish them."""
    decoder, is_first = _decoder(possible[0]), True
    while block := file.read(_BLOCK_BYTES):
        if is_first and len(possible) > 1 and block.startswith(codecs.BOM_UTF8):
            possible = ["utf-8"]  # the file names it itself, even if some of its rows are damaged
        may_be_wide = is_first and b"\0" in block  # UTF-16 and UTF-32 have such bytes
        if len(possible) > 1 and (may_be_wide or not block.isascii()) and not _agree(block, possible):
            start = 0 if may_be_wide else _end_of_ascii_lines(block)
            block += file.read(_BLOCK_BYTES)
            possible = _recognised(block[start:], possible, name, notes)
            decoder = _decoder(possible[0])
        if decoder is not None:
            block = decoder.decode(block).encode("utf-8", "surrogateescape")
        yield block.removeprefix(codecs.BOM_UTF8) if is_first else block
        is_first = False
    if decoder is not None:
        yield decoder.decode(b"", final=True).encode("utf-8", "surrogateescape")


def _end_of_ascii_lines(block: bytes) -> int:
    found = _BEYOND_ASCII.search(block)
    assert found is not None
    return block.rfind(b"\n", 0, found.start()) + 1


def _decoder(encoding: str) -> codecs.IncrementalDecoder | None:
    is_utf8 = encoding in ("utf-8", "utf-8-sig", "ascii")
    return None if is_utf8 else codecs.getincrementaldecoder(encoding)("timetier.invalid")


def _agree(text: bytes, encodings: Sequence[str]) -> bool:
    first = text.decode(encodings[0], "replace")
    return all(text.decode(other, "replace") == first for other in encodings[1:])


def _recognised(sample: bytes, possible: Sequence[str], name: str, notes: list[str]) -> list[str]:
    """Return the encoding of a sample, followed by those in which it reads the same. Raises InvalidRequest."""
    from chardet import detect_all

    answers = detect_all(
        sample,
        max_bytes=len(sample),
        include_encodings=possible,
        compat_names=False,
        ignore_threshold=True,
        no_match_encoding=None,
    )
    likelihood = {answer["encoding"]: answer["confidence"] for answer in answers if answer["encoding"]}
    best = next(iter(likelihood), "")
    if best.startswith("utf") and likelihood[best] > 0.5:  # it has checked the bytes, and does not guess
        alike, note = [best], f"read as {best}"
    elif sample.isascii():  # with a NUL
        return list(possible)
    else:
        alike = [each for each in likelihood if _agree(sample, [best, each])]
        rivals = [each for each in likelihood if each not in alike]
        beyond_ascii = dict.fromkeys(word for word in _WORD.findall(sample) if not word.isascii())
        words = sorted((word for word in beyond_ascii if word.decode(errors="ignore").encode() != word), key=len)
        is_mixed = len(beyond_ascii) - len(words) > _MOST_UTF8_WORDS * len(words)
        needed = max([_LEAST_CONFIDENCE, *(_LEAST_LEAD * likelihood[each] for each in rivals)])
        is_declared = answers[0]["mime_type"] != "text/plain"  # by HTML in some field, which says nothing of the file
        if len(words) < _LEAST_WORDS or likelihood.get(best, 0) < needed or is_mixed or is_declared:
            words = words or [b""]
            word = next((word for word in reversed(words) if rivals and not _agree(word, [best, rivals[0]])), words[-1])
            raise _not_certain(name, word, [*likelihood, *(each for each in possible if not each.startswith("utf"))])
        note = f"read as {best} (no valid UTF-8), such as {words[-1].decode(best, 'replace')[:_SHOWN_CHARS]!r}"
    if _decoder(best):  # a file is opened more than once, and later text may correct the choice
        notes[:] = [*(each for each in notes if not each.startswith(tuple(f"read as {one}" for one in possible))), note]
    return alike


def _not_certain(name: str, word: bytes, encodings: Sequence[str]) -> InvalidRequest:
    readings: dict[str, str] = {}
    for encoding in encodings:
        with suppress(UnicodeDecodeError):
            readings.setdefault(word.decode(encoding)[:_SHOWN_CHARS], encoding)
    choices = [f"{encoding} ({text!r})" for text, encoding in readings.items()][:_MAX_SHOWN]
    return InvalidRequest(
        f"{name} is not UTF-8, and its encoding is not certain: pass --encoding with the one that reads correctly, "
        f"such as {', '.join([*choices, 'utf-8 (rejects the rows that are not)'])}"
    )
