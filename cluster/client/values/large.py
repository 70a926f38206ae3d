"""Compatibility code: `LargeValues`, a view that writes through its table, and also reads values in chunks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar
from uuid import UUID

from ...errors import BadValue, InvalidRequest
from ...keys import Identifier, check_id
from ...timelines.chunks import chunks_at, escaped, span_above
from ...timelines.packed_items import Item, V
from ..batches import Applied, Batch, Operation, batch_request
from ..bounds import Bound, Place, after_key, refuse_digits, time_and_id
from ..idempotency.call_digests import batch_rows, with_digest
from ..keyed_writes import IdempotencyKey
from ..sync_store import Table
from ..table import AsyncTable
from ..times import Time
from ..types import Appended, Page
from ..watch_marks import condition_of
from .chunk_reads import PageReader, read_item, without

P = ParamSpec("P")
T = TypeVar("T")


class AsyncLargeValues(Generic[V]):
    """A view of a `table`, for programs that were written when only this view took values over 1 MiB.

    Its calls are those of the table, at the same cost. It also reassembles the values that earlier releases stored as
    several items, which the table itself shows until the sink has converted them. New programs need only the table.
    """

    def __init__(self, table: AsyncTable[V]) -> None:
        self.table = table

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.table,)  # the attributes differ between releases

    @property
    def _plain(self) -> AsyncTable[Any]:
        return self.table.plain or self.table

    async def put(
        self,
        owner: Identifier,
        timestamp: Place,
        value: V,
        *,
        id: Identifier = b"",
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> int:
        """See `Table.put`."""
        batch = Batch[V]().put(timestamp, value, id=id)
        return (await self.apply(owner, batch, if_version=if_version, idempotency_key=idempotency_key)).version

    async def append(
        self,
        owner: Identifier,
        value: V,
        *,
        timestamp: Time | None = None,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> Appended:
        """See `Table.append`."""
        batch = Batch[V]().append(value, timestamp=timestamp)
        return (await self.apply(owner, batch, if_version=if_version, idempotency_key=idempotency_key)).appended[0]

    async def delete(
        self,
        owner: Identifier,
        timestamp: Place,
        *,
        id: Identifier = b"",
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> int:
        """See `Table.delete`."""
        batch = Batch[V]().delete(timestamp, id=id)
        return (await self.apply(owner, batch, if_version=if_version, idempotency_key=idempotency_key)).version

    async def apply(
        self,
        owner: Identifier,
        batch: Batch[V],
        *,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> Applied:
        """See `Table.apply`."""
        if_version = condition_of(if_version, self._plain.store.cluster_id)
        stored = batch if self.table.codec is None else self.table.codec.encoded_batch(batch)
        if isinstance(stored, Batch):  # else the table refuses it
            idempotency_key = self._key_for(owner, stored, if_version, IdempotencyKey.of(idempotency_key))
            stored = Batch([safe for one in stored.operations for safe in self._apart_from_chunks(one)])
        return await self._plain.apply(owner, stored, if_version=if_version, idempotency_key=idempotency_key)

    async def get(self, owner: Identifier, timestamp: Place, *, id: Identifier = b"") -> Item[V] | None:
        """See `Table.get`."""
        item = await read_item(self._plain, owner, timestamp, id)
        return None if item is None else self._decoded(owner, item)

    async def timeline(
        self,
        owner: Identifier,
        *,
        limit: int = 20,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Page[V]:
        """See `Table.timeline`. A page of a busy timeline with unconverted values may be short or empty."""
        page = await PageReader(self._plain, owner, limit, oldest_first).read((after, before))
        return Page([self._decoded(owner, item) for item in page.items], page.version, page.next)

    async def iterate(
        self,
        owner: Identifier,
        *,
        limit_per_page: int = 1_000,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> AsyncIterator[Item[V]]:
        """See `Table.iterate`."""
        while True:
            page = await PageReader(self._plain, owner, limit_per_page, oldest_first).read((after, before))
            for item in page.items:
                yield self._decoded(owner, item)
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)

    async def delete_range(
        self,
        owner: Identifier,
        *,
        after: Bound | None = None,
        before: Bound | None = None,
        if_version: int | str | None = None,
        idempotency_key: str | UUID | None = None,
    ) -> int:
        """See `Table.delete_range`."""
        batch = Batch[V]().delete_range(after=after, before=before)
        return (await self.apply(owner, batch, if_version=if_version, idempotency_key=idempotency_key)).version

    async def delete_timeline(
        self, owner: Identifier, *, if_version: int | str | None = None, idempotency_key: str | UUID | None = None
    ) -> int:
        """See `Table.delete_timeline`."""
        return await self._plain.delete_timeline(owner, if_version=if_version, idempotency_key=idempotency_key)

    def _decoded(self, owner: Identifier, item: Item[Any]) -> Item[V]:
        if not isinstance(item.value, BadValue):
            return item if self.table.codec is None else self.table.codec.decode(owner, item)
        if self.table.codec is None or self.table.codec.bad_values == "raise":
            raise item.value
        return item

    def _key_for(
        self, owner: Identifier, batch: Batch[Any], if_version: int | None, key: IdempotencyKey | None
    ) -> IdempotencyKey | None:
        """Return the key with the digest of a batch as it was given: `_apart_from_chunks` depends on the unit."""
        if key is None:
            return None
        batch_request(b"", batch, -1, self._plain.policy.per_second)  # checks the operations
        if self.table.codec is not None:
            key = self.table.codec.keyed(key)
        return with_digest(key, self._plain.name, batch_rows(owner, batch.operations), if_version)

    def _apart_from_chunks(self, one: Operation) -> list[Operation]:
        """Return operations with the same effect that neither tear a value in chunks nor look like one."""
        per_second = self._plain.policy.per_second
        if one.kind == "delete_range":  # the chunks of the item at its lower bound lie within it
            refuse_digits(one.after, one.before)
            spans = without((one.after, one.before), span_above(after_key(one.after, per_second)), per_second)
            return [one._replace(after=after, before=before) for after, before in spans]
        if one.kind == "put" and chunks_at(0, check_id(time_and_id(one.timestamp, one.id)[1])):
            raise InvalidRequest(f"id={one.id!r} is reserved for the chunks of a large value: pass another one")
        return [one._replace(value=escaped(one.value)) if isinstance(one.value, bytes) else one]


def _blocking(
    method: Callable[Concatenate[AsyncLargeValues[V], P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[LargeValues[V], P], T]:
    @wraps(method)
    def call(self: LargeValues[V], /, *arguments: P.args, **named: P.kwargs) -> T:
        return self.table.store.run(method(AsyncLargeValues(self.table.asynchronous), *arguments, **named))

    return call


class LargeValues(Generic[V]):
    """`AsyncLargeValues` for a synchronous `table`."""

    def __init__(self, table: Table[V]) -> None:
        self.table = table

    put = _blocking(AsyncLargeValues[V].put)
    append = _blocking(AsyncLargeValues[V].append)
    apply = _blocking(AsyncLargeValues[V].apply)
    delete = _blocking(AsyncLargeValues[V].delete)
    delete_range = _blocking(AsyncLargeValues[V].delete_range)
    delete_timeline = _blocking(AsyncLargeValues[V].delete_timeline)
    get = _blocking(AsyncLargeValues[V].get)
    timeline = _blocking(AsyncLargeValues[V].timeline)

    def iterate(
        self,
        owner: Identifier,
        *,
        limit_per_page: int = 1_000,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Iterator[Item[V]]:
        """See `Table.iterate`."""
        view = AsyncLargeValues(self.table.asynchronous)
        while True:
            reader = PageReader(view._plain, owner, limit_per_page, oldest_first)
            page = self.table.store.run(reader.read((after, before)))
            yield from (view._decoded(owner, item) for item in page.items)
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)
