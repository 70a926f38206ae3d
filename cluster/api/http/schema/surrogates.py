"""Halves of surrogate pairs in JSON (*pure*).

JavaScript cuts text at UTF-16 units, often within an emoji, and `JSON.stringify` then escapes the half that is left.
UTF-8 can't hold it, and msgspec may report it as a truncated document.
"""

from __future__ import annotations

import re

# Escaped backslashes and whole pairs are matched too, so that no match begins inside one.
_ESCAPES = re.compile(rb"\\\\|\\u[dD][89abAB]\w\w\\u[dD][c-fC-F]\w\w|(\\u[dD][89a-fA-F][0-9a-fA-F]{2})")


def without_half_pairs(document: bytes) -> bytes:
    """Return the JSON with the replacement character for each half."""
    if b"\\ud" not in document and b"\\uD" not in document:
        return document
    return _ESCAPES.sub(lambda found: rb"\ufffd" if found[1] else found[0], document)


def why_invalid(document: bytes, error: Exception) -> str:
    """Return the message for a body that msgspec has refused with `error`."""
    if any(word in str(error) for word in ("truncated", "surrogate", "escape")) and any(
        found[1] for found in _ESCAPES.finditer(document)
    ):
        return "the body has half of a surrogate pair, as in text that was cut within an emoji: use toWellFormed()"
    return f"the body is invalid: {error}"
