"""Enforces what a token demands of each value: its `max_value_bytes`, and its subject as the author (*pure*)."""

from __future__ import annotations

from functools import lru_cache

import msgspec

from ....errors import Forbidden, TooLarge
from ....model.keys import MAX_VALUE_BYTES
from ..schema.surrogates import without_half_pairs
from .rights import DerivedRights, Rights


class _Author:
    """A custom type, which makes msgspec call the decode hook for every occurrence of the author field.

    JSON parsers disagree on which of several duplicate fields wins, so all of them must be checked.
    """


def check_size(rights: Rights | None, size: int) -> None:
    """Raise TooLarge unless the token may write a value of `size` bytes."""
    if isinstance(rights, DerivedRights) and (limit := rights.max_value_bytes) and size > limit:
        raise TooLarge(f"{rights.title} writes values of at most {limit} bytes", limit=limit)


def check_value(rights: Rights, value: object) -> None:
    """Raise Forbidden or TooLarge unless the token may write `value`, which is bytes or a streamed body.

    The size of a streamed body is checked while it arrives.
    """
    if isinstance(value, bytes):
        check_size(rights, len(value))
    if not isinstance(rights, DerivedRights) or not rights.author_field:
        return
    if not isinstance(value, bytes) or len(value) > MAX_VALUE_BYTES:
        message = f"a token with an `author_field` writes values of at most {MAX_VALUE_BYTES} bytes"
        raise TooLarge(message, limit=MAX_VALUE_BYTES)
    subject = rights.subject

    def require_subject(_: type, found: object) -> _Author:
        if found != subject:
            raise ValueError("another author")
        return _Author()

    try:
        msgspec.json.decode(
            without_half_pairs(value).decode(), type=_object_with(rights.author_field), dec_hook=require_subject
        )
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise Forbidden(
            f"{rights.title} may write only JSON objects whose field {rights.author_field!r} is {subject!r}"
        ) from None


@lru_cache(maxsize=256)
def _object_with(field: str) -> type[msgspec.Struct]:
    return msgspec.defstruct("Authored", [("author", _Author)], rename={"author": field})
