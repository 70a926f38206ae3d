"""The items and pages that applications pass and get back (*pure*)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Generic, NamedTuple

from ..keys import Identifier, encode_token, item_key
from ..timelines.packed_items import Item, V
from ..timelines.times import Time
from ..transport.columns import page_tokens
from ..transport.read_requests import PageResults
from .bounds import Place


class Page(NamedTuple, Generic[V]):
    """A page of one timeline: its `items`, and the timeline's `version` at which they were read.

    `next`: the token for the next page (see `Table.timeline`), None at the end. Large items may shorten any page. With
    `oldest_first` so may concurrent writes, and behind very many deleted items it can even be empty.
    """

    items: list[Item[V]]
    version: int
    next: str | None


class Put(NamedTuple, Generic[V]):
    """An item to write, for `Table.put_many`.

    >>> Put("alice", 1_700_000_000_000_000, b"hello")
    Put(owner='alice', timestamp=1700000000000000, value=b'hello', id=b'')
    """

    owner: Identifier
    timestamp: Place
    value: V
    id: Identifier = b""


def in_put_order(item: Any) -> Any:
    """Return a named tuple that has its id before its value, as rows of datasets do, as a `Put`; else the argument."""
    if getattr(item, "_fields", ())[2:] == ("id", "value"):
        return Put(item[0], item[1], item.value, item.id)
    return item


class GatewayAccess(NamedTuple):
    """How to reach a gateway: `timetier.connect(url, token=token)`, or any HTTP client."""

    url: str
    token: str


class IssuedLink(NamedTuple):
    """What `issue_link` returns: the `url`, its `path` for another address of the gateways, and when it `expires`."""

    url: str
    path: str
    expires: float

    def __repr__(self) -> str:
        return f"IssuedLink(url=..., path=..., expires={self.expires})"  # for logs


class IssuedToken(NamedTuple):
    """What `issue_token` returns: the text of the `token`, and when it `expires`, in seconds since 1970."""

    token: str
    expires: float

    def __repr__(self) -> str:
        return f"IssuedToken(token=..., expires={self.expires})"  # for logs


class Appended(NamedTuple):
    """The `timestamp` and `id` that an appended item got, and the timeline's `version` after the write.

    It can be passed as `before` or `after`, and as the `timestamp` of `get`, `put` and `delete`.
    """

    timestamp: int
    id: bytes
    version: int


class ItemAddress(NamedTuple):
    """Address of an item, for `get_many` and `delete_many`; a plain tuple of two or three works too."""

    owner: Identifier
    timestamp: Place
    id: Identifier = b""


AddressLike = ItemAddress | tuple[Identifier, Place] | tuple[Identifier, Place, Identifier]
AppendLike = tuple[Identifier, V] | tuple[Identifier, V, Time | None]
PutLike = Put[V] | tuple[Identifier, Place, V] | tuple[Identifier, Place, V, Identifier]


_new_page: Callable[[tuple[list[Item], int, str | None]], Page] = partial(tuple.__new__, Page)  # like `_make`, but in C


def to_pages(results: PageResults) -> list[Page[Any]]:
    """Convert results to pages."""
    tokens = page_tokens(results.items, bytes(results.more))
    if tokens is None:
        tokens = [
            encode_token(item_key(items[-1].timestamp, items[-1].id)) if more else None
            for items, more in zip(results.items, results.more, strict=True)
        ]
    return list(map(_new_page, zip(results.items, results.versions, tokens, strict=True)))


class Erasure(dict[str, int | None]):
    """A dict with the number of items that `erase_owner` has found in each table that it has erased from.

    `kept` is a dict of the same kind for the other tables in which the owner still has items. A number is None if the
    items could not be counted.
    """

    def __init__(self, erased: Mapping[str, int | None], kept: Mapping[str, int | None] | None = None) -> None:
        super().__init__(erased)
        self.kept = dict(kept or {})
