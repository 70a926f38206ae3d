"""Bytes and times on the wire (*pure*).

In a URL, a name is percent-encoded. In JSON, it is text if it is valid UTF-8. Otherwise it goes into a separate field,
such as `owner_base64`. Names have no escape syntax of their own, so a user cannot choose a name that aliases another.
"""

from __future__ import annotations

import re
from urllib.parse import quote

from msgspec import UNSET, UnsetType

from ....errors import InvalidRequest

_is_number = re.compile(r"-?[0-9]{1,40}").fullmatch


def split(raw: bytes) -> tuple[str | UnsetType, bytes | UnsetType]:
    """Return the text field and the base64 field for `raw`. Exactly one of them is set.

    >>> split(b"alice"), split(b"\\xff")
    (('alice', UNSET), (UNSET, b'\\xff'))
    """
    try:
        return raw.decode(), UNSET
    except UnicodeDecodeError:
        return UNSET, raw


def joined(name: str, text: str | UnsetType, raw: bytes | UnsetType, default: bytes | None = None) -> bytes:
    """Return the bytes of the fields `name` and `name_base64`. Raises InvalidRequest unless just one is set."""
    if raw is UNSET:
        if text is not UNSET:
            return text.encode()
        if default is not None:
            return default
    elif text is UNSET:
        return raw
    raise InvalidRequest(f"pass either `{name}` or `{name}_base64`")


def time_of(text: str) -> int | str:
    """Convert a numeric timestamp to int. Leave dates and page tokens as text, for the table to parse."""
    return int(text) if _is_number(text) else text


def quoted(raw: bytes) -> str:
    """Percent-encode a name for a URL's path or query."""
    return quote(raw, safe="")
