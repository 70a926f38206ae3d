"""The field `value_json`, which embeds a JSON value directly in a body or result instead of as a string (*pure*).

The value is validated but never parsed into objects, so numbers keep all their digits. Reads and writes have the same
limits. A value written as `value_json` can therefore be read as `value_json`, and no writer can make a page too deeply
nested for its readers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from itertools import count
from typing import Any

import msgspec
from msgspec import UNSET, Raw, Struct

from ....errors import InvalidRequest, TooLarge
from ....model.keys import MAX_BATCH_ITEMS, MAX_VALUE_BYTES
from . import types
from .names import joined
from .surrogates import why_invalid

FIELD = b'"value_json"'
MAX_DEPTH = 32  # some parsers refuse a document of more than 64 levels

_BRACKETS_AND_QUOTES = bytes.maketrans(b"{}", b"[]"), bytes(set(range(256)) - set(b'[]{}"'))
_AS_TEXT = "send its text as `value`"
_checked = msgspec.json.Decoder(Raw).decode
_items_seen: ContextVar[Iterator[int]] = ContextVar("items_seen")


def value_of(item: types.PutItem | types.AppendItem | types.PutOperation | types.AppendOperation) -> bytes:
    """Return the bytes to store for an item of a body. Raises InvalidRequest or TooLarge."""
    if (item.value is UNSET) + (item.value_base64 is UNSET) + (item.value_json is UNSET) != 2:
        raise InvalidRequest("pass either `value` or `value_base64` or `value_json`")
    if item.value_json is UNSET:
        return joined("value", item.value, item.value_base64)
    if len(item.value_json) > MAX_VALUE_BYTES:
        raise TooLarge(f"a `value_json` has more than {MAX_VALUE_BYTES} bytes: {_AS_TEXT}", limit=MAX_VALUE_BYTES)
    value = bytes(item.value_json)
    if _is_too_deep(value):
        raise InvalidRequest(f"a `value_json` is nested more than {MAX_DEPTH} levels deep: {_AS_TEXT}")
    try:
        value.decode()
    except UnicodeDecodeError:
        raise InvalidRequest("a `value_json` is not UTF-8") from None
    return value


def embed(items: Iterable[Any]) -> None:
    """Move the `value` of each item or change of a result to `value_json`, if it is JSON within the bounds."""
    for item in items:
        if item is None or type(item.value) is not str:  # not UTF-8, or large
            continue
        value = item.value.encode()
        try:
            _checked(value)
        except (msgspec.DecodeError, RecursionError):
            continue
        if not _is_too_deep(value):
            # A line break would end an event. In valid JSON it can only be white space.
            item.value, item.value_json = UNSET, Raw(value.translate(None, b"\r\n"))


def check_item_count(body: bytes) -> None:
    """Reject a write with too many items before it is parsed. Counting brackets would not work with `value_json`."""
    _items_seen.set(seen := count())
    try:
        msgspec.json.decode(body, type=_CountedBody)
    except RecursionError:
        raise InvalidRequest(f"the body's JSON is nested more than {MAX_DEPTH} levels deep") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        if next(seen) <= MAX_BATCH_ITEMS:
            raise InvalidRequest(why_invalid(body, error)) from None
        message = f"the body has more than {MAX_BATCH_ITEMS} items: split the call"
        raise TooLarge(message, limit=MAX_BATCH_ITEMS) from None


class _CountedItem(Struct, gc=False):
    def __post_init__(self) -> None:
        if next(_items_seen.get()) >= MAX_BATCH_ITEMS:
            raise ValueError  # msgspec's `max_length` is checked only at the end of a list


class _CountedBody(Struct):
    items: tuple[_CountedItem, ...] = ()
    operations: tuple[_CountedItem, ...] = ()


def _is_too_deep(value: bytes) -> bool:
    """Return whether valid JSON has more than MAX_DEPTH levels."""
    if value.count(b"[") + value.count(b"{") <= MAX_DEPTH:
        return False
    marks = value.replace(b"\\\\", b"").replace(b'\\"', b"").translate(*_BRACKETS_AND_QUOTES)
    brackets = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    for _ in range(MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # the innermost level
    return bool(brackets)
