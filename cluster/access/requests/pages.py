"""`Page`, and how the results of reads become pages (*pure*)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, NamedTuple

from ...base.support.public_names import public
from ...model.keys import encode_token, item_key
from ...model.timelines.packed_items import Item, V
from .columns import page_tokens
from .read_requests import PageResults


@public
class Page(NamedTuple, Generic[V]):
    """A page of one timeline: its `items`, and the timeline's `version` at which they were read.

    `next`: the token for the next page (see `Table.timeline`). A page can be short or empty: continue until `next` is
    None.
    """

    items: list[Item[V]]
    version: int
    next: str | None


_new_page: Callable[[tuple[list[Item], int, str | None]], Page] = partial(tuple.__new__, Page)  # like `_make`, but in C


def to_pages(results: PageResults) -> list[Page[Any]]:
    tokens = page_tokens(results.items, bytes(results.more))
    if tokens is None:
        tokens = [
            encode_token(item_key(items[-1].timestamp, items[-1].id)) if more else None
            for items, more in zip(results.items, results.more, strict=True)
        ]
    return list(map(_new_page, zip(results.items, results.versions, tokens, strict=True)))
