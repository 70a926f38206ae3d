"""`TypedTable`: a plain table whose values are encoded on their way in, and decoded on their way out."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Any

from ...errors import BadValue, Corrupt, InvalidRequest
from ...keys import MAX_BATCH_ITEMS
from ...timelines.chunks import REFERENCE, chunks_around
from ..batches import Batch
from ..changes import BaseWatch, Change
from ..consumers.consumer import AsyncConsumer
from ..table import AsyncTable
from ..types import Item, Page, in_put_order
from .encodings import Encoding, bad_value, encoding_of

_UNCHANGED = Encoding("bytes", lambda value: value, lambda stored: stored)


def with_values(plain: AsyncTable, values: Any, bad_values: str = "raise") -> AsyncTable[Any]:
    """Return a table for the arguments `values` and `bad_values` of `store.table`. Raises InvalidRequest."""
    if bad_values not in ("raise", "return"):
        raise InvalidRequest(f"bad_values={bad_values!r}: pass 'raise' or 'return'")
    encoding = encoding_of(values)
    if encoding is None and bad_values == "raise":
        return plain
    return TypedTable(plain, values, encoding or _UNCHANGED, bad_values)  # bytes in chunks can be bad, too


def _of_plain(name: str) -> Any:
    return property(attrgetter(f"plain.{name}"))


class TypedTable(AsyncTable[Any]):
    """Calls with values convert them; all others are those of `plain`. Arguments are left for `plain` to check."""

    # `write` is inherited: it makes other calls.
    delete = _of_plain("delete")
    delete_many = _of_plain("delete_many")
    delete_timeline = _of_plain("delete_timeline")
    delete_range = _of_plain("delete_range")
    count = _of_plain("count")
    mark = _of_plain("mark")
    owners = _of_plain("owners")
    changes = _of_plain("changes")
    dataset = _of_plain("dataset")
    ray_dataset = _of_plain("ray_dataset")
    cold_dataset = _of_plain("cold_dataset")
    cold_ray_dataset = _of_plain("cold_ray_dataset")
    explain = _of_plain("explain")

    def __init__(self, plain: AsyncTable, values: Any, encoding: Encoding, bad_values: str = "raise") -> None:
        self.plain = plain
        self.encoding = encoding
        self.bad_values = bad_values
        self._values = values
        # The arguments of `store.table`, without a default that earlier releases could not unpickle.
        self.options = (values,) if bad_values == "raise" else (values, bad_values)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.plain, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return with_values, (self.plain, *self.options)

    def __repr__(self) -> str:
        bad_values = "" if self.bad_values == "raise" else f", bad_values={self.bad_values!r}"
        return f"{AsyncTable.__name__}({self.name!r}, values={self._values!r}{bad_values})"

    async def put(self, owner: Any, timestamp: Any, value: Any, **options: Any) -> Any:
        return await self.plain.put(owner, timestamp, self.encoding.encode(value), **self.encoding.keyed(options))

    async def put_many(self, items: Any, **options: Any) -> Any:
        return await self.plain.put_many(self._encoded(items, 2), **self.encoding.keyed(options))

    async def append(self, owner: Any, value: Any, **options: Any) -> Any:
        return await self.plain.append(owner, self.encoding.encode(value), **self.encoding.keyed(options))

    async def append_many(self, items: Any, **options: Any) -> Any:
        return await self.plain.append_many(self._encoded(items, 1), **self.encoding.keyed(options))

    async def apply(self, owner: Any, batch: Any, **options: Any) -> Any:
        return await self.plain.apply(owner, encoded_batch(self.encoding, batch), **self.encoding.keyed(options))

    async def pop(self, owner: Any, timestamp: Any, **options: Any) -> Any:
        return self._decoded(owner, await self.plain.pop(owner, timestamp, **options))

    async def get(self, owner: Any, timestamp: Any, **options: Any) -> Any:
        return self._decoded(owner, await self.plain.get(owner, timestamp, **options))

    async def get_many(self, keys: Any) -> Any:
        keys = _listed(keys)
        if isinstance(keys, list):
            keys = [_listed(key, 3) if isinstance(key, Iterator) else key for key in keys]
        return await self._each(self.plain.get_many(keys), lambda: [next(iter(key)) for key in keys])

    async def timeline(self, owner: Any, **options: Any) -> Any:
        return self._decoded(owner, await self.plain.timeline(owner, **options))

    async def timelines(self, owners: Any, **options: Any) -> Any:
        owners = _listed(owners)
        return await self._each(self.plain.timelines(owners, **options), lambda: owners)

    async def iterate(self, owner: Any, **options: Any) -> AsyncIterator[Any]:
        async for item in self.plain.iterate(owner, **options):
            yield self.decode(owner, item)  # one at a time, so that the items before a bad one come

    async def feed(self, owners: Any, **options: Any) -> Any:
        feed = await self.plain.feed(owners, **options)
        return feed._replace(items=[self.decode(item.owner, item) for item in feed.items])

    def watch(self, owners: Any, **options: Any) -> BaseWatch[Any]:
        return TypedWatch(self.plain.watch(owners, **options), self.decode)

    def consume(self, group: Any, **options: Any) -> AsyncConsumer[Any]:
        consumer = self.plain.consume(group, **options)
        consumer.decode = self.decode
        return consumer

    def decode(self, owner: Any, item: Any) -> Any:
        """Return an `Item`, `FeedItem` or `Change` with its value decoded. Raises BadValue, or returns it in there."""
        if self.bad_values == "raise":
            return self.encoding.decode(self.name, owner, item)
        try:
            return self.encoding.decode(self.name, owner, item)
        except BadValue as error:
            bad = BadValue(error.message, **error.fields)  # without the traceback, which would keep the page alive
        except Exception as error:  # a validator of the program's type can raise anything at a value it doesn't expect
            bad = bad_value(self.name, owner, item, f"is not {self.encoding.name}: it raises {type(error).__name__}")
        return item._replace(value=bad)

    def check_stored(self, item_id: bytes, value: bytes) -> None:
        """Raise InvalidRequest for an item that no read could decode. Parts of large values don't decode alone."""
        if not value.startswith(REFERENCE) and chunks_around(Item(0, value, item_id, 0, 0)) is None:
            self.encoding.check_stored(value)

    def _encoded(self, items: Any, place: int) -> Any:
        """Encode the element `place` of each item, only as far as the plain call reads."""

        def one(number: int, item: Any) -> Any:
            if isinstance(item, str | bytes) or not isinstance(item, Iterable):
                return item
            parts = list(islice(in_put_order(item), place + 3))
            if len(parts) > place:
                parts[place] = self.encoding.encode(parts[place], f"item {number}: ")
            return tuple(parts)

        return (one(*pair) for pair in enumerate(items)) if isinstance(items, Iterable) else items

    def _decoded(self, owner: Any, found: Any) -> Any:
        """Decode an item or a page; None and errors stay as they are."""
        if isinstance(found, Page):
            return found._replace(items=[self.decode(owner, item) for item in found.items])
        return self.decode(owner, found) if isinstance(found, Item) else found

    async def _each(self, reading: Awaitable[Iterable[Any]], owners: Callable[[], list[Any]]) -> list[Any]:
        """Decode the results of a read of many, also those that come with `Corrupt`."""
        try:
            results = await reading
        except Corrupt as error:
            decoded = []
            for owner, result in zip(owners(), error.results, strict=False):
                try:
                    decoded.append(self._decoded(owner, result))
                except BadValue as bad:
                    decoded.append(bad)
            raise Corrupt(error.message, **error.fields | {"results": decoded}) from None
        return list(map(self._decoded, owners(), results))


def encoded_batch(encoding: Encoding, batch: Any) -> Any:
    """Return a batch with encoded values. Raises InvalidRequest."""
    if not isinstance(batch, Batch):
        return batch
    return Batch(
        [
            one._replace(value=encoding.encode(one.value, f"operation {number}: "))
            if one.kind in ("put", "append")
            else one
            for number, one in enumerate(batch.operations)
        ]
    )


def _listed(many: Any, most: int = MAX_BATCH_ITEMS) -> Any:
    """Return a list that can be read twice, with at most one element too many; or the argument if it is no list."""
    return many if isinstance(many, str | bytes) or not isinstance(many, Iterable) else list(islice(many, most + 1))


class TypedWatch(BaseWatch[Any]):
    """Decodes the changes of a plain watch. One that raises `BadValue` counts as returned, and the watch goes on."""

    def __init__(self, plain: BaseWatch, decode: Callable[[Any, Any], Any]) -> None:
        self._plain = plain
        self._decode = decode

    @property
    def is_over(self) -> bool:
        return self._plain.is_over

    @property
    def marks(self) -> dict[str | bytes, str]:
        return self._plain.marks

    @property
    def versions(self) -> dict[str | bytes, int]:
        return self._plain.versions

    async def begin(self) -> None:
        await self._plain.begin()

    async def wait(self) -> bool:
        return await self._plain.wait()

    async def aclose(self) -> None:
        await self._plain.aclose()

    def take(self) -> Change[Any] | None:
        change: Change[Any] | None = self._plain.take()
        if change is not None and change.kind == "put":
            change = self._decode(change.owner, change)
        return change
