"""Values of up to 64 MiB, by the public calls of a table. `chunks.py` has the stored form.

A writer uploads the chunks, then *commits*: one batch writes the item and deletes the chunks that it replaces, on
condition of a version at which the new chunks still existed. So anybody may delete chunks that no item refers to: the
clock decides when, never whether that is safe. Chunks never change, so a reader that finds all of them has the value.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from ...errors import InvalidRequest, OutcomeUnknown, Rejected, TimeTierError, TooLarge, Unavailable, VersionConflict
from ...keys import MAX_VALUE_BYTES, MIN_TIMESTAMP, check_id, encode_token, item_key
from ...packed_items import V
from ..batches import Applied, Batch, Operation
from ..bounds import Bound, after_key
from ..sync_store import Table
from ..table import AsyncTable
from ..times import Time, checked_timestamp
from ..types import Appended, Item, Page
from .chunks import (
    MAX_ID_BYTES,
    MAX_LARGE_BYTES,
    REFERENCE,
    Chunks,
    Place,
    Span,
    chunks_around,
    chunks_of,
    needs_chunks,
    span_above,
    without,
)
from .encodings import bad_value
from .typed_table import TypedTable, encoded_batch

P = ParamSpec("P")
T = TypeVar("T")

ABANDONED_S = 3_600  # age at which a reader deletes chunks that no item refers to
_CHUNKS_A_CALL = 4
_READS_AT_ONCE = 32
_PAGE_BYTES = 16 << 20
_MOST_SWEPT = 100
_IN_USE = 1 << 63  # in place of the time of chunks whose item has been seen
_ATTEMPTS = 100
_PARTS_AT_ONCE = 4  # of a page that is read again because the timeline changed before any item was found


class AsyncLargeValues(Generic[V]):
    """A view of a `table`, of any kind of values, in which a value may have up to 64 MiB.

    A value over 1 MiB is stored as several items of its timeline, and appears, changes and goes atomically. Use this
    view for all reads and writes of such a timeline: the table itself shows the parts. Ids have at most 224 bytes. The
    calls are those of the table, and small values are stored as ever, at the same cost; only a deletion reads first.
    A small put over a large value leaves its bytes until the item is deleted, or `timeline` removes them. Tables with
    `keep_last` take no large values. Through a gateway, large values need the rights to read, write and delete.
    """

    def __init__(self, table: AsyncTable[V]) -> None:
        self.table = table
        self._plain: AsyncTable[Any] = table.plain if isinstance(table, TypedTable) else table
        self._encoding = table.encoding if isinstance(table, TypedTable) else None

    async def put(
        self, owner: str | bytes, timestamp: Time, value: V, *, id: bytes | str = b"", if_version: int | None = None
    ) -> int:
        """See `Table.put`, and `apply`."""
        return (await self.apply(owner, Batch[V]().put(timestamp, value, id=id), if_version=if_version)).version

    async def append(
        self, owner: str | bytes, value: V, *, timestamp: Time | None = None, if_version: int | None = None
    ) -> Appended:
        """See `Table.append`, and `apply`."""
        batch = Batch[V]().append(value, timestamp=timestamp)
        return (await self.apply(owner, batch, if_version=if_version)).appended[0]

    async def delete(
        self, owner: str | bytes, timestamp: Time, *, id: bytes | str = b"", if_version: int | None = None
    ) -> int:
        """See `Table.delete`."""
        return (await self.apply(owner, Batch[V]().delete(timestamp, id=id), if_version=if_version)).version

    async def apply(self, owner: str | bytes, batch: Batch[V], *, if_version: int | None = None) -> Applied:
        """See `Table.apply`. A batch may have several large values; it is applied once they all are uploaded.

        An upload makes versions of its own, even if it fails, and with `if_version` any other write meanwhile is a
        conflict. The appends of such a batch take their places when the upload begins. `Unavailable` is raised if
        the timeline is deleted meanwhile, or if others write to it without any pause.
        """
        stored = batch if self._encoding is None else encoded_batch(self._encoding, batch)
        if not isinstance(stored, Batch):
            return await self._plain.apply(owner, stored)  # for its error
        return await _Write(self._plain, owner, if_version).run(list(stored.operations))

    async def get(self, owner: str | bytes, timestamp: Time, *, id: bytes | str = b"") -> Item[V] | None:
        """See `Table.get`."""
        for _ in range(_ATTEMPTS):
            item = await self._plain.get(owner, timestamp, id=id)
            if item is None or item.value == REFERENCE:
                return None
            if whole := await self._whole(owner, item, {}):
                return self._decoded(owner, whole)
        raise _too_busy(owner)

    async def timeline(
        self,
        owner: str | bytes,
        *,
        limit: int = 20,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Page[V]:
        """See `Table.timeline`. It deletes the parts that it meets of uploads that were given up over an hour ago.

        A page with large values takes several reads. `Unavailable` is raised if the timeline changes between them in
        each of 100 attempts.
        """
        met: dict[Chunks, int] = {}
        for _ in range(_ATTEMPTS):
            if page := await self._page(owner, (after, before), limit, oldest_first, met):
                return Page([self._decoded(owner, item) for item in page.items], page.version, page.next)
        raise _too_busy(owner)

    async def iterate(
        self,
        owner: str | bytes,
        *,
        limit_per_page: int = 1_000,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> AsyncIterator[Item[V]]:
        """See `Table.iterate`."""
        while True:
            page = await self.timeline(
                owner, limit=limit_per_page, before=before, after=after, oldest_first=oldest_first
            )
            for item in page.items:
                yield item
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)

    async def delete_range(
        self,
        owner: str | bytes,
        *,
        after: Bound | None = None,
        before: Bound | None = None,
        if_version: int | None = None,
    ) -> int:
        """See `Table.delete_range`."""
        batch = Batch[V]().delete_range(after=after, before=before)
        return (await self.apply(owner, batch, if_version=if_version)).version

    async def delete_timeline(self, owner: str | bytes, *, if_version: int | None = None) -> int:
        """See `Table.delete_timeline`."""
        return await self._plain.delete_timeline(owner, if_version=if_version)

    def _decoded(self, owner: str | bytes, item: Item[Any]) -> Item[V]:
        return item if self._encoding is None else self._encoding.decode(self._plain.name, owner, item)

    async def _page(
        self, owner: str | bytes, span: Span, limit: int, oldest_first: bool, met: dict[Chunks, int]
    ) -> Page | None:
        """Read a page of whole items; None if it has to be read again.

        `met`: the chunks that reads skip from now on, with the time at which one of them was written.
        """
        items: list[Item] = []
        unused: list[Item] = []  # reserved places
        held: dict[Place, bytes] = {}
        version, size, per_second = -1, 0, self._plain.policy.per_second

        async def read(part: Span, count: int) -> Page:
            after, before = part
            return await self._plain.timeline(owner, limit=count, after=after, before=before, oldest_first=oldest_first)

        ahead: list[tuple[Span, Page]] = []
        if met:  # reads that are sent together mostly see one version, even of a busy timeline
            parts = without(span, [chunks.span for chunks in met], per_second)
            first = (parts if oldest_first else parts[::-1])[:_PARTS_AT_ONCE]
            ahead = list(zip(first, await asyncio.gather(*[read(part, limit) for part in first]), strict=True))
        while parts := without(span, [chunks.span for chunks in met], per_second) if met else [span]:
            after, before = parts[0 if oldest_first else -1]
            left = limit - len(items) if items else limit  # the first read checks it
            known = [page for part, page in ahead if part == (after, before) and len(page.items) <= left]
            raw = known[0] if known else await read((after, before), left)
            if version < 0:
                version = raw.version
            elif raw.version != version:
                return _short_page(items, version)
            latest = {}
            for item in raw.items:
                if len(item.id) > MAX_ID_BYTES and (chunks := chunks_around(item)):
                    met[chunks], latest[item.timestamp, item.id] = item.written_us, item.value
            held |= latest
            for item in raw.items:
                if item.value == REFERENCE:
                    unused.append(item)
                elif not latest or (item.timestamp, item.id) not in latest:
                    if item.value.startswith(REFERENCE):
                        whole = None if size >= _PAGE_BYTES else await self._whole(owner, item, held)
                        if whole is None:
                            return _short_page(items, version)
                        if chunks := chunks_of(item):
                            met[chunks] = _IN_USE
                        item = whole
                    items.append(item)
                    size += len(item.value)
            held = latest
            rest = raw.next or (None if len(parts) == 1 else before if oldest_first else after)
            if rest is None:
                return Page(items, await self._sweep(owner, met, unused, version), None)
            if len(items) >= limit or size >= _PAGE_BYTES or (items and not met and not unused):
                return _short_page(items, await self._sweep(owner, met, unused, version))
            span = (rest, span[1]) if oldest_first else (span[0], rest)
        return Page(items, await self._sweep(owner, met, unused, version), None)

    async def _whole(self, owner: str | bytes, item: Item, held: dict[Place, bytes]) -> Item | None:
        """Return an item with the value that it refers to; None if it has been replaced or deleted meanwhile."""
        chunks = chunks_of(item)
        if chunks is None:
            return item
        places = chunks.places[1:]
        parts = {place: held[place] for place in places if place in held}
        missing = [place for place in places if place not in parts]
        for start in range(0, len(missing), _CHUNKS_A_CALL):
            for found in await self._plain.get_many([(owner, *at) for at in missing[start : start + _CHUNKS_A_CALL]]):
                if found is None:
                    if chunks_of(await self._plain.get(owner, item.timestamp, id=item.id)) != chunks:
                        return None
                    problem = "lacks parts: they were deleted without LargeValues, or are not loaded yet"
                    raise bad_value(self._plain.name, owner, item, problem)
                parts[found.timestamp, found.id] = found.value
        return item._replace(value=b"".join([parts[place] for place in places]))

    async def _sweep(self, owner: str | bytes, met: dict[Chunks, int], unused: list[Item], version: int) -> int:
        """Delete what dead writers have left, if the timeline still has `version`. Return its version then."""
        if not met and not unused:
            return version
        old_us = (time.time() - ABANDONED_S) * 1e6
        old = [chunks for chunks, written_us in met.items() if written_us < old_us][:_MOST_SWEPT]
        dead = [(item.timestamp, item.id) for item in unused if item.written_us < old_us][:_MOST_SWEPT]
        with suppress(TimeTierError):  # a later reader will, one that may delete
            heads = await self._plain.get_many([(owner, chunks.timestamp, chunks.id) for chunks in old])
            for chunks, head in zip(old, heads, strict=True):
                dead += chunks.places if chunks_of(head) != chunks else []
            if dead:
                return (await self._plain.apply(owner, Batch(_deletions(dead)), if_version=version)).version
        return version


class _Write:
    """One batch on its way. `_version`: the caller's condition, moved on by the writes of the upload."""

    def __init__(self, table: AsyncTable[Any], owner: str | bytes, if_version: int | None) -> None:
        self._table = table
        self._owner = owner
        self._version = if_version
        self._uploads: dict[int, Chunks] = {}  # by the number of their operation
        self._reserved: list[Appended] = []

    async def run(self, operations: list[Operation]) -> Applied:
        """Apply the operations."""
        for one in operations:
            if one.kind == "put":
                _check_length(one.id)
            if isinstance(one.value, bytes) and len(one.value) > MAX_LARGE_BYTES:
                message = f"value has {len(one.value)} bytes, the limit is {MAX_LARGE_BYTES} bytes"
                raise TooLarge(message, limit=MAX_LARGE_BYTES)
        if not any(needs_chunks(one.value) for one in operations):
            replaced = await self._replaced(operations) if any(one.kind == "delete" for one in operations) else []
            return await self._apply(self._sparing_chunks(operations) + replaced)
        if self._table.policy.keep_last:
            raise InvalidRequest(f"table {self._table.name!r} has keep_last, which would count a large value's parts")
        try:
            version = await self._commit(await self._upload(operations))
        except (Rejected, Unavailable):  # after any other error the commit may still need the chunks
            left = [place for chunks in self._uploads.values() for place in chunks.places]
            left += [(place.timestamp, place.id) for place in self._reserved]
            with suppress(TimeTierError):  # then a reader will
                await self._table.delete_many([(self._owner, *place) for place in left])
            raise
        return Applied(version, [place._replace(version=version) for place in self._reserved])

    async def _upload(self, operations: list[Operation]) -> list[Operation]:
        """Write the chunks. Return the operations that commit them: appends have become puts."""
        try:
            if appends := [one._replace(value=REFERENCE) for one in operations if one.kind == "append"]:
                self._reserved = (await self._apply(appends)).appended
            places = iter(self._reserved)
            for number, one in enumerate(operations):
                if one.kind == "append":
                    place = next(places)
                    one = Batch().put(place.timestamp, one.value, id=place.id).operations[0]
                if needs_chunks(one.value):
                    one = one._replace(value=await self._write_chunks(number, one))
                operations[number] = one
        except OutcomeUnknown as error:
            raise Unavailable(f"the upload of a large value has failed, and it was not written: {error}") from None
        return operations

    async def _write_chunks(self, number: int, put: Operation) -> bytes:
        """Write the chunks of a put, and return the value that refers to them."""
        starts = range(0, len(put.value), MAX_VALUE_BYTES)
        _check_length(put.id)  # that of an append is known only now
        chunks = Chunks(*self._place(put), secrets.token_hex(8).encode(), len(starts))
        batch = Batch().put(chunks.timestamp, b"", id=chunks.places[0][1])
        for (timestamp, chunk_id), start in zip(chunks.places[1:], starts, strict=True):
            batch.put(timestamp, put.value[start : start + MAX_VALUE_BYTES], id=chunk_id)
            if len(batch.operations) >= _CHUNKS_A_CALL or start == starts[-1]:
                await self._apply(batch.operations)
                self._uploads[number], batch = chunks, Batch()
        return chunks.reference

    async def _commit(self, operations: list[Operation]) -> int:
        """Apply the operations at a version at which the uploads are whole. Return the new version."""
        table, owner, sparing = self._table, self._owner, self._sparing_chunks(operations)
        firsts = [(owner, *chunks.places[0]) for chunks in self._uploads.values()]
        for attempt in range(_ATTEMPTS):
            version = self._version
            if version is None:
                version = (await table.timeline(owner, limit=1, before=MIN_TIMESTAMP)).version
            found, replaced = await asyncio.gather(table.get_many(firsts), self._replaced(operations))
            if None in found:
                raise Unavailable("a large value was not written: it was deleted during its upload, or has expired")
            try:
                return (await table.apply(owner, Batch(sparing + replaced), if_version=version)).version
            except VersionConflict:
                if self._version is not None:
                    raise
            await asyncio.sleep(random.uniform(0, 0.002 * attempt))
        raise _too_busy(owner)

    async def _apply(self, operations: list[Operation]) -> Applied:
        applied = await self._table.apply(self._owner, Batch(operations), if_version=self._version)
        self._version = None if self._version is None else applied.version
        return applied

    async def _replaced(self, operations: list[Operation]) -> list[Operation]:
        """Return deletions of the chunks of the items that the operations replace or delete."""
        final = {self._place(one): one.value for one in operations if one.kind in ("put", "delete")}
        deleted = list({self._place(one) for one in operations if one.kind == "delete"})
        old = set(self._uploads.values())
        if old:
            old.update(filter(None, map(chunks_of, await self._table.get_many([(self._owner, *at) for at in final]))))
        for start in range(0, len(deleted), _READS_AT_ONCE):
            old.update(*await asyncio.gather(*map(self._chunks_at, deleted[start : start + _READS_AT_ONCE])))
        dead = [chunks for chunks in old if final[chunks.timestamp, chunks.id] != chunks.reference]
        return _deletions([place for chunks in dead for place in chunks.places])

    async def _chunks_at(self, place: Place) -> list[Chunks]:
        """Return all chunks of an item, also those of earlier values and of uploads, which it does not refer to."""
        found = []
        for after, before in span_above(after_key(place, self._table.policy.per_second)):
            start: Bound = after
            while True:
                page = await self._table.timeline(self._owner, limit=1, after=start, before=before, oldest_first=True)
                if not page.items and page.next is not None:
                    start = page.next
                    continue
                if not page.items or (chunks := chunks_around(page.items[0])) is None:
                    break
                found += [chunks] if chunks.id == place[1] else []
                start = chunks.span[1]
        return found

    def _sparing_chunks(self, operations: list[Operation]) -> list[Operation]:
        """Cut out of deleted spans the chunks of the item at their lower bound, and those that are put after them."""
        per_second, sparing = self._table.policy.per_second, list[Operation]()
        for number, one in enumerate(operations):
            holes = []
            if one.kind in ("clear", "delete_range"):
                holes = [chunks.span for later, chunks in self._uploads.items() if later > number]
                holes += span_above(after_key(one.after, per_second))
            if not holes or (one.kind == "delete_range" and one.after is None and one.before is None):
                sparing.append(one)
                continue
            parts = without((one.after, one.before), holes, per_second)
            sparing += [one._replace(kind="delete_range", after=after, before=before) for after, before in parts]
        return sparing

    def _place(self, operation: Any) -> Place:
        return checked_timestamp(operation.timestamp, self._table.policy.per_second), check_id(operation.id)


def _check_length(id: bytes | str) -> None:
    raw = check_id(id)
    if len(raw) > MAX_ID_BYTES:
        raise TooLarge(f"id has {len(raw)} bytes, the limit is {MAX_ID_BYTES} with large values", limit=MAX_ID_BYTES)


def _deletions(places: Sequence[Place]) -> list[Operation]:
    batch = Batch()
    for timestamp, id in places:
        batch.delete(timestamp, id=id)
    return batch.operations


def _short_page(items: list[Item], version: int) -> Page | None:
    return Page(items, version, encode_token(item_key(items[-1].timestamp, items[-1].id))) if items else None


def _too_busy(owner: str | bytes) -> Unavailable:
    return Unavailable(f"the timeline of owner {owner!r} changed during each of {_ATTEMPTS} attempts: try again")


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
        owner: str | bytes,
        *,
        limit_per_page: int = 1_000,
        before: Bound | None = None,
        after: Bound | None = None,
        oldest_first: bool = False,
    ) -> Iterator[Item[V]]:
        """See `Table.iterate`."""
        while True:
            page = self.timeline(owner, limit=limit_per_page, before=before, after=after, oldest_first=oldest_first)
            yield from page.items
            if page.next is None:
                return
            before, after = (before, page.next) if oldest_first else (page.next, after)
