"""Recognise the code page of text that is not UTF-8.

Any bytes are text in some code page, so most wrong ones must be ruled out first: those that put a symbol or a letter of
another script into a word, or a capital after a small letter. `chardet` ranks the rest by how often each language has
such letters. The choice is left to the user if the best two read differently and are close, or if there are few words
to judge by and several readings.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache

_TITLES = {
    "utf-16-le": "UTF-16",
    "utf-16-be": "UTF-16",
    "utf-32-le": "UTF-32",
    "utf-32-be": "UTF-32",
    "cp932": "Shift-JIS",
    "cp949": "Korean (cp949)",
    "cp950": "Big5",
    "mac-roman": "Mac Roman",
    "iso8859-2": "ISO 8859-2",
}
_WINDOWS = ("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp874")
_OTHERS = ("cp932", "euc-jp", "gb18030", "cp950", "cp949", "koi8-r", "cp866", "cp850", "iso8859-2", "mac-roman")
_SUPERSETS = {"big5hkscs": "cp950", "euc_jis_2004": "euc-jp", "shift_jis_2004": "cp932"}  # what `chardet` may answer
_COMMON = {"cp1252": 1.5}  # by far the most common one, where the letters alone leave it open
_RARE = re.compile(rb"[\xd0\xdd\xde\xf0\xfd\xfe]")  # but not with these: Icelandic there, Turkish or Czech elsewhere
_CLEAR = 1.2  # how much more likely the best one must be than any that reads differently
_FEW_WORDS = 3  # with fewer, `chardet` is often sure and wrong
_SAMPLE_BYTES = 16 << 10
_MAX_SHOWN = 4

_WORD = re.compile(r"[^\W\d_]+")
_USUAL_SYMBOLS = frozenset("€£¥§°²³µ·½¼¾©®™–—‘’“”„…•«»¡¿ªº×±\xa0")  # noqa: RUF001
_WITHIN_WORDS = frozenset("’‘-–·\xad\xa0")  # noqa: RUF001


def title(encoding: str) -> str:
    """Return the common name of an encoding."""
    return _TITLES.get(encoding) or re.sub(r"^cp(?=125\d|874)", "Windows-", encoding)


@dataclass(frozen=True)
class Recognised:
    """What was found out about text that is not UTF-8.

    * `encoding`: None if it is not certain; "utf-8" if the lines don't look like text at all.
    * `readings`: how a piece of the text reads in it, or else in the possible ones.
    * `alike`: code pages in which all of the text reads the same. Later text may distinguish them.
    """

    encoding: str | None
    readings: dict[str, str] = field(default_factory=dict)
    alike: list[str] = field(default_factory=list)


def recognise(sample: bytes, among: Sequence[str] = (*_WINDOWS, *_OTHERS)) -> Recognised:
    """Recognise the encoding of lines that are not UTF-8."""
    from chardet import detect_all

    if len(sample) > _SAMPLE_BYTES:
        sample = sample[:_SAMPLE_BYTES].rpartition(b"\n")[0] or sample[:_SAMPLE_BYTES]
    implausible = {encoding: _implausible_share(_decoded(sample, encoding)) for encoding in among}
    least = min(implausible.values())
    possible = [encoding for encoding, share in implausible.items() if share <= least + 0.02]
    others = {char for char in _decoded(sample, possible[0]) if not char.isascii()}
    may_be_letters = any(_words(_decoded(sample, encoding)) for encoding in possible if encoding in _WINDOWS)
    if others <= _USUAL_SYMBOLS and not least and not may_be_letters:  # such as quotes, which those of Windows share
        return _certain(sample, possible[0], possible)
    if least > 0.2 or not any(_words(_decoded(sample, encoding)) for encoding in possible):
        return Recognised("utf-8")
    ranked: dict[str, float] = {}
    common = {} if _RARE.search(sample) else _COMMON
    for found in detect_all(sample, include_encodings=possible, compat_names=False, ignore_threshold=True):
        name = found["encoding"] or ""
        encoding = _SUPERSETS.get(name, name)
        if encoding in possible:
            ranked[encoding] = max(ranked.get(encoding, 0), found["confidence"] * common.get(encoding, 1))
    order = sorted(ranked, key=lambda encoding: -ranked[encoding]) or possible
    text = _decoded(sample, order[0])
    is_few = len(_words(text)) < _FEW_WORDS
    if is_few:
        order = list(dict.fromkeys([*order, *possible]))
    readings = {_decoded(sample, encoding): encoding for encoding in reversed(order)}  # the best one of each reading
    rivals = [encoding for encoding in order[1:] if encoding in readings.values()]
    if not rivals or (not is_few and ranked and ranked[order[0]] >= _CLEAR * ranked[rivals[0]]):
        return _certain(sample, order[0], possible)
    return Recognised(None, _readings(sample, [order[0], *(rivals if is_few else rivals[: _MAX_SHOWN - 1])]))


def _certain(sample: bytes, best: str, possible: Sequence[str]) -> Recognised:
    text = _decoded(sample, best)
    alike = [encoding for encoding in possible if encoding in _WINDOWS and _decoded(sample, encoding) == text]
    encoding = alike[0] if best in alike else best
    return Recognised(encoding, _readings(sample, [encoding]), alike if best in alike else [])


def _decoded(sample: bytes, encoding: str) -> str:
    return sample.decode(encoding, "replace")


def _words(text: str) -> set[str]:
    """Return the words with letters beyond ASCII, without single letters."""
    return {word for word in _WORD.findall(text) if len(word) > 1 and not word.isascii()}


def _readings(sample: bytes, encodings: list[str]) -> dict[str, str]:
    """Return how one piece of the sample reads in each encoding: one that distinguishes them, and a long one."""
    pieces = {piece.strip()[:40] for piece in re.split(rb"[^A-Za-z\x80-\xff ]", sample) if not piece.isascii()}

    def worth(piece: bytes) -> tuple[int, int, bytes]:
        return len({_decoded(piece, encoding) for encoding in encodings}), len(piece), piece

    chosen = max(pieces, key=worth, default=b"")
    return {encoding: _decoded(chosen, encoding) for encoding in encodings}


def _implausible_share(text: str) -> float:
    """Return the share of characters beyond ASCII that are implausible in their context."""
    count = wrong = 0
    for at, char in enumerate(text):
        if char.isascii():
            continue
        count += 1
        before, after = text[at - 1 : at], text[at + 1 : at + 2]
        wrong += _is_implausible(char, before, after)
    return wrong / max(1, count)


@cache
def _is_implausible(char: str, before: str, after: str) -> bool:
    category = unicodedata.category(char)
    if category in ("Cc", "Cn", "Co") or char == "\ufffd":
        return True
    if category[0] == "L":
        scripts = {_script(each) for each in (before, char, after) if each.isalpha()}
        capital_within = (before.islower() and char.isupper()) or (char.islower() and after.isupper())
        return ("LATIN" in scripts and len(scripts) > 1) or capital_within
    if category in ("Mn", "Mc", "Nd"):  # only some scripts have these
        return before.isascii() and before.isalpha()
    if before.isalpha() and after.isalpha():
        return char not in _WITHIN_WORDS
    return category in ("Sm", "So", "Sk", "No", "Sc") and char not in "®©™°€" and (before.isalpha() or after.isalpha())


def _script(letter: str) -> str:
    return unicodedata.name(letter, "?").partition(" ")[0]
