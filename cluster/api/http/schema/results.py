"""Converts the results of table calls to JSON types (*pure*). `http/client/store.py` converts them back."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec import UNSET

from ....model.keys import MAX_VALUE_BYTES
from . import types
from .large_json import Deferred
from .names import split


def value_fields(value: bytes) -> tuple[Any, types.Base64]:
    """Return `value` and `value_base64`, for a `large_json.Document`."""
    return split(value) if len(value) <= MAX_VALUE_BYTES else (Deferred(value), UNSET)


def item(found: Any) -> types.Item:
    timestamp, value, item_id, version, written_us = found
    return types.Item(str(timestamp), version, written_us, *split(item_id), *value_fields(value))


def items(found: Iterable[Any]) -> list[types.Item]:
    new: Any = types.Item
    try:  # pages are the hot path, and most are text throughout
        return [
            new(str(t), version, at, i.decode(), UNSET, v.decode() if len(v) <= MAX_VALUE_BYTES else Deferred(v))
            for t, v, i, version, at in found
        ]
    except UnicodeDecodeError:
        return list(map(item, found))


def page(found: Any) -> types.Page:
    return types.Page(items(found.items), found.version, found.next)


def appended(found: Any) -> types.Appended:
    return types.Appended(str(found.timestamp), found.version, *split(found.id))


def policy(found: Any) -> types.Policy:
    return types.Policy(
        per_second=found.per_second,
        cold_after=str(found.cold_after),
        window=str(found.window),
        retention=str(found.retention),
        keep_last=found.keep_last,
        idle_after=str(found.idle_after),
        max_ahead=str(found.max_ahead),
        max_behind=str(found.max_behind),
        has_times=found.has_times,
    )
