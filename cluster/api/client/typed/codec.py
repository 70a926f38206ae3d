"""`Codec`: encodes the values of a typed table's calls on their way in, and decodes them on their way out.

Arguments that make no sense are passed on as they are, for the table to refuse.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar, cast
from uuid import UUID

from ....access.requests.keyed_writes import IdempotencyKey
from ....access.requests.pages import Page
from ....errors import BadValue, Corrupt, InvalidRequest, Unavailable, with_results
from ....model.keys import MAX_BATCH_ITEMS, TEXT_OR_BYTES
from ....model.timelines.packed_items import Item
from ..batches import Batch
from ..types import in_put_order
from .encodings import Encoding, bad_value, encoding_of

T = TypeVar("T")


def codec_of(table: str, values: Any, bad_values: str) -> Codec | None:
    """Return the codec for the arguments of `store.table`, None for plain bytes. Raises InvalidRequest."""
    if bad_values not in ("raise", "return"):
        raise InvalidRequest(f"bad_values={bad_values!r}: pass 'raise' or 'return'")
    encoding = encoding_of(values)
    if encoding is None and bad_values == "return":  # `aggregate` decodes the values of any table
        encoding = Encoding("bytes", _as_it_is, _as_it_is)
    return None if encoding is None else Codec(table, values, encoding, bad_values)


def _as_it_is(value: T) -> T:
    return value


class Codec:
    """The encoding of one table, and what its reads do with a value that does not decode."""

    def __init__(self, table: str, values: Any, encoding: Encoding, bad_values: str) -> None:
        self._table = table
        self.encoding = encoding
        self.bad_values = bad_values
        # The arguments of `store.table`, without a default that earlier releases could not unpickle.
        self.options = {"values": values} | ({} if bad_values == "raise" else {"bad_values": bad_values})

    def keyed(self, key: str | UUID | None) -> IdempotencyKey | None:
        """Return an idempotency key that knows which of these values are equal. Raises InvalidRequest."""
        checked = IdempotencyKey.of(key)
        return None if checked is None else checked.with_(unordered_form=self.encoding.unordered_form)

    def encoded_items(self, items: Any, place: int) -> Any:
        """Encode the element `place` of each item, only as far as the call reads."""

        def one(number: int, item: Any) -> Any:
            if isinstance(item, TEXT_OR_BYTES) or not isinstance(item, Iterable):
                return item
            parts = list(islice(in_put_order(item), place + 3))
            if len(parts) > place:
                parts[place] = self.encoding.encode(parts[place], f"item {number}: ")
            return tuple(parts)

        return (one(*pair) for pair in enumerate(items)) if isinstance(items, Iterable) else items

    def encoded_batch(self, batch: Any) -> Any:
        """Return a batch with encoded values. Raises InvalidRequest."""
        if not isinstance(batch, Batch):
            return batch
        return Batch(
            [
                one._replace(value=self.encoding.encode(one.value, f"operation {number}: "))
                if one.kind in ("put", "append")
                else one
                for number, one in enumerate(batch.operations)
            ]
        )

    def decode(self, owner: Any, item: Any) -> Any:
        """Return an `Item`, `FeedItem` or `Change` with its value decoded. Raises BadValue, or returns it in there."""
        if self.bad_values == "raise":
            return self.encoding.decode(self._table, owner, item)
        try:
            return self.encoding.decode(self._table, owner, item)
        except BadValue as error:
            bad = BadValue(error.message, **error.fields)  # without the traceback, which would keep the page alive
        except Exception as error:  # a validator of the program's type can raise anything at a value it doesn't expect
            if self._decodes(item):
                raise
            bad = bad_value(self._table, owner, item, f"is not {self.encoding.name}: it raises {type(error).__name__}")
        return item._replace(value=bad)

    def decode_all(self, owner: Any, items: list[Item[Any]]) -> Iterator[Item[Any]]:
        """Like `decode` for each item, when it is taken: so the items before a bad one come."""
        from_bytes, new = self.encoding.from_bytes, tuple.__new__  # `_replace` costs more than decoding does
        for item in items:
            timestamp, stored, item_id, version, written_us = item
            try:
                decoded = new(Item, (timestamp, from_bytes(stored), item_id, version, written_us))
            except Exception:
                if self._decodes(item):
                    raise
                decoded = None  # `decode` says what is wrong
            yield decoded or self.decode(owner, item)

    def _decodes(self, item: Any) -> bool:
        """Try a value again. If that works, the first error was none of the value's, but a signal handler's."""
        try:
            self.encoding.from_bytes(item.value)
        except Exception:
            return False
        return True

    def decoded(self, owner: Any, found: T) -> T:
        """Decode an item or a page; None and errors stay as they are."""
        if isinstance(found, Page):
            return cast(T, Page(list(self.decode_all(owner, found.items)), found.version, found.next))
        return cast(T, self.decode(owner, found)) if isinstance(found, Item) else found

    async def read_items(self, keys: Any, read: Callable[[Any], Awaitable[list[Any]]]) -> list[Any]:
        """Return what `read` finds for the `keys` of `get_many`, decoded."""
        keys = _listed(keys)
        if isinstance(keys, list):
            keys = [_listed(key, 3) if isinstance(key, Iterator) else key for key in keys]
        return await self._each(read(keys), lambda: [next(iter(key)) for key in keys])

    async def read_pages(self, owners: Any, read: Callable[[Any], Awaitable[list[Any]]]) -> list[Any]:
        """Return what `read` finds for the `owners` of `timelines`, decoded."""
        owners = _listed(owners)
        return await self._each(read(owners), lambda: owners)

    async def _each(self, reading: Awaitable[Iterable[Any]], owners: Callable[[], list[Any]]) -> list[Any]:
        """Decode the results of a read of many, also those that come with an error."""
        try:
            results = await reading
        except (Corrupt, Unavailable) as error:
            decoded = []
            for owner, result in zip(owners(), error.results, strict=False):
                try:
                    decoded.append(self.decoded(owner, result))
                except BadValue as bad:
                    decoded.append(bad)
            raise with_results(error, decoded) from None
        return list(map(self.decoded, owners(), results))


def _listed(many: Any, most: int = MAX_BATCH_ITEMS) -> Any:
    """Return a list that can be read twice, with at most one element too many; or the argument if it is no list."""
    is_list = isinstance(many, Iterable) and not isinstance(many, TEXT_OR_BYTES)
    return list(islice(many, most + 1)) if is_list else many
