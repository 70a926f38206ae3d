"""The table's results as JSON types (*pure*). The way back is the light client's, which has the Python types."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec import UNSET

from . import types
from .names import split


def item(found: Any) -> types.Item:
    timestamp, value, item_id, version, written_us = found
    return types.Item(str(timestamp), version, written_us, *split(item_id), *split(value))


def items(found: Iterable[Any]) -> list[types.Item]:
    new = types.Item
    try:  # pages are the hot path, and most are text throughout
        return [new(str(t), version, at, i.decode(), UNSET, v.decode()) for t, v, i, version, at in found]
    except UnicodeDecodeError:
        return list(map(item, found))


def page(found: Any) -> types.Page:
    return types.Page(items(found.items), found.version, found.next)


def appended(found: Any) -> types.Appended:
    return types.Appended(str(found.timestamp), found.version, *split(found.id))


def policy(found: Any) -> types.Policy:
    cold_after, window, retention = str(found.cold_after), str(found.window), str(found.retention)
    limits = found.keep_last, str(found.idle_after), str(found.max_ahead), str(found.max_behind)
    return types.Policy(found.per_second, cold_after, window, retention, *limits)
