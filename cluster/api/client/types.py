"""The items and pages that applications pass and get back (*pure*)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, NamedTuple

from ...access.requests.pages import Page  # noqa: F401  (see `former_paths.py`)
from ...base.support.public_names import public
from ...model.keys import NO_ID, Identifier
from ...model.timelines.packed_items import V
from ...model.timelines.times import Time
from .bounds import Place


@public
class Put(NamedTuple, Generic[V]):
    """An item to write, for `Table.put_many`.

    >>> Put("alice", 1_700_000_000_000_000, b"hello")
    Put(owner='alice', timestamp=1700000000000000, value=b'hello', id=b'')
    """

    owner: Identifier
    timestamp: Place
    value: V
    id: Identifier = NO_ID

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave out an id that was left out: other releases don't know its class."""
        return type(self), self[:3] if self.id is NO_ID else self[:]


def in_put_order(item: Any) -> Any:
    """Return a named tuple that has its id before its value, as rows of datasets do, as a `Put`; else the argument."""
    if getattr(item, "_fields", ())[2:] == ("id", "value"):
        return Put(item[0], item[1], item.value, item.id)
    return item


@public
class GatewayAccess(NamedTuple):
    """How to reach a gateway: `timetier.connect(url, token=token)`, or any HTTP client."""

    url: str
    token: str


@public
class IssuedLink(NamedTuple):
    """What `issue_link` returns: the `url`, its `path` for another address of the gateways, and when it `expires`."""

    url: str
    path: str
    expires: float

    def __repr__(self) -> str:
        return f"IssuedLink(url=..., path=..., expires={self.expires})"  # for logs


@public
class IssuedToken(NamedTuple):
    """What `issue_token` returns: the text of the `token`, and when it `expires`, in seconds since 1970."""

    token: str
    expires: float

    def __repr__(self) -> str:
        return f"IssuedToken(token=..., expires={self.expires})"  # for logs


@public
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


@public
class Erasure(dict[str, int | None]):
    """A dict with the number of items that `erase_owner` has found in each table that it has erased from.

    `kept` is a dict of the same kind for the other tables in which the owner still has items. A number is None if the
    items could not be counted.
    """

    def __init__(self, erased: Mapping[str, int | None], kept: Mapping[str, int | None] | None = None) -> None:
        super().__init__(erased)
        self.kept = dict(kept or {})
