"""Helpers to extract keys and values from the answers of reads."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import Message, decode, encode
from timetier.cluster.model.timelines.packed_items import Item, unpack_items
from timetier.cluster.nodes.cache.reader.requests import ItemAnswer

M = TypeVar("M", bound=Message)


def keys_of(items: Iterable[Item]) -> list[bytes]:
    """Return item keys."""
    return [item_key(item.timestamp, item.id) for item in items]


def values_of(items: Iterable[Item | None]) -> list[bytes | None]:
    """Return values, None where there is no item."""
    return [None if item is None else item.value for item in items]


def item_of(answer: ItemAnswer) -> Item | None:
    return unpack_items(answer.packed, 1)[0] if answer.packed else None


def travelled(message: M) -> M:
    """Return a message as its receiver sees it: a node packs its items for the encoder only."""
    found = decode(encode(message))
    assert isinstance(found, type(message))
    return found
