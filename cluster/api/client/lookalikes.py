"""Owners that look the same as another one but are other bytes, and so have other timelines. *Pure*.

The store compares owners byte by byte. The same text can be written in several ways: "é" is one character in the form
NFC and two in NFD, a blank or a zero-width character at the end is not seen, and a file in Latin-1 has other bytes.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from typing import Literal

from ...model.keys import MAX_OWNER_BYTES

_FORMS: tuple[Literal["NFC", "NFD", "NFKC"], ...] = ("NFC", "NFD", "NFKC")
_ENDINGS = ("", " ", "\n", "\r", "\r\n", "\t", "\x00", "\u00a0", "\u200b")
_BEGINNINGS = ("", " ", "\ufeff")
_UNSEEN = ("Cc", "Cf", "Zs", "Zl", "Zp")  # Unicode categories that are invisible at either end of a text


def lookalikes(owner: bytes) -> list[bytes]:
    """Return other owners that look the same: the few dozen variants that occur in practice."""
    found = dict.fromkeys(name for text in _readings(owner) for name in _variants(text))
    found.pop(owner, None)
    return [name for name in found if 0 < len(name) <= MAX_OWNER_BYTES]


def escaped_owner(owner: bytes) -> str:
    """Return an owner in quotes, with an escape for each character that is not ASCII."""
    try:
        return ascii(owner.decode())
    except UnicodeDecodeError:
        return repr(owner)


def _readings(owner: bytes) -> Iterator[str]:
    try:
        yield owner.decode()
    except UnicodeDecodeError:
        yield owner.decode("latin-1")


def _variants(text: str) -> Iterator[bytes]:
    bare = _bare(text)
    for form in _FORMS:
        core = unicodedata.normalize(form, bare)
        for ending in _ENDINGS:
            yield (core + ending).encode()
        for beginning in _BEGINNINGS:
            yield (beginning + core).encode()
        yield unicodedata.normalize(form, text).encode()
    with suppress(UnicodeEncodeError):
        yield unicodedata.normalize("NFC", bare).encode("latin-1")


def _bare(text: str) -> str:
    """Return a text without zero-width characters, and without invisible ones at its ends."""
    seen = "".join([c for c in text if unicodedata.category(c) not in ("Cc", "Cf")])
    while seen and unicodedata.category(seen[0]) in _UNSEEN:
        seen = seen[1:]
    while seen and unicodedata.category(seen[-1]) in _UNSEEN:
        seen = seen[:-1]
    return seen
