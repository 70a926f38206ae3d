"""Gives the calls of a store whole values: uploads what is too large for a row, and replaces heads by their values.

Parts don't travel in the store's batchers, so small calls never queue behind them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from ...access.chunks.conversion import Conversion
from ...access.large.manifests import note_of_pop
from ...access.large.reading import read_value, read_values, require_changed
from ...access.large.upload import Upload, large_in, timestamp_for_parts, write_large
from ...access.requests.columns import has_head
from ...access.requests.pages import Page
from ...access.requests.read_requests import ItemResults, PageResults, ReadQueries
from ...access.requests.single_calls import write_one
from ...access.requests.write_requests import PlainPuts, WriteRequest, bytes_in
from ...base.support.callers import Callers
from ...errors import Corrupt, InvalidRequest, TimeTierError, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import MAX_BATCH_BYTES, MAX_VALUE_BYTES, encode_token, item_key, parts_timeline
from ...model.timelines.heads import head_of, is_in_chunks, is_reference, length_of
from ...model.timelines.packed_items import Item
from .feeds import FeedQuery, MergedItems

T = TypeVar("T")

Outcomes = list[int | TimeTierError]

PAGE_BYTES = 16 << 20  # size of values after which a page is short of its limit
_UPLOADS_AT_ONCE = 4  # further ones wait
_READS_AT_ONCE = 8

_reserve: ContextVar[Callable[[int], Awaitable[None]] | None] = ContextVar("reserve", default=None)


@contextmanager
def memory_from(reserve: Callable[[int], Awaitable[None]]) -> Iterator[None]:
    """Let the calls in this block `reserve` the bytes of large values before they read them. It may wait, or raise."""
    token = _reserve.set(reserve)
    try:
        yield
    finally:
        _reserve.reset(token)


def joined_bytes(items: Sequence[Item]) -> int:
    """Return the size of the values that `WholeValues.join` returns for stored items."""
    size = 0
    for item in items:
        if size < PAGE_BYTES:
            size += length_of(item.value)
    return size


def needs_upload(request: WriteRequest) -> bool:
    """Return whether a request has a value that must be stored in parts."""
    return has_head(request.values) or (request.size_bytes > MAX_VALUE_BYTES and bool(large_in(request)))


def are_small(requests: Sequence[WriteRequest]) -> bool:
    """Return whether requests need no upload, and fit into one call."""
    if type(requests) is PlainPuts:
        return not has_head(requests.values)
    size = bytes_in(requests)
    if size <= MAX_VALUE_BYTES:
        return not has_head([request.values for request in requests])
    return size <= MAX_BATCH_BYTES and not any(map(needs_upload, requests))


class WholeValues:
    """The large values of one store. `run`: runs a script on its transport. Needs a running event loop.

    A method that joins a page returns None if even its first item has changed since: the caller reads it again. That
    takes a run of the collector between the two reads, so writers alone can't keep a reader from its result.
    """

    def __init__(self, view: View, run: Callable[[Script[Any]], Awaitable[Any]]) -> None:
        self._to_loop = Callers.of(asyncio.get_running_loop()).to_loop
        self._view = view
        self._run = run
        self._uploads = asyncio.Semaphore(_UPLOADS_AT_ONCE)
        self._reads = asyncio.Semaphore(_READS_AT_ONCE)
        self._streamed: dict[int, Upload] = {}  # by the identity of a head: equal bytes from a user are just a value

    # ------------------------------------------------------------ writing

    async def write_one(self, request: WriteRequest) -> int:
        """Apply a request with large values, and return its version. Raises its error."""
        await self._to_loop()
        if any(map(is_reference, request.values)):
            raise InvalidRequest(
                "this value is reserved: earlier releases stored it in the place of a large one. Write the whole "
                "value, or pass all rows of an old export to write() or `timetier load`"
            )
        if (upload := self._streamed.get(id(request.values[0]))) is not None:
            script = upload.commit(request, keep_parts=True)
        else:
            script = write_large(self._view, request, self._view.settings.timeout_s)
        async with self._uploads:
            version: int = await self._run(script)
        return version

    @asynccontextmanager
    async def streamed(self, timeline: bytes, key: bytes, read: Callable[[], Awaitable[bytes]]) -> AsyncIterator[bytes]:
        """Upload what `read` returns until that is nothing. Give an object to pass as the value of one put or append.

        The parts are deleted if the block does not write it. `key`: see `timestamp_for_parts`.
        """
        view = self._view
        upload = Upload(view, timeline, timestamp_for_parts(view, key), view.settings.timeout_s)
        try:
            while data := await read():
                async with self._uploads:  # not while it waits for a slow sender
                    await self._run(upload.add(data))
            head = upload.end_value().encode()
            self._streamed[id(head)] = upload
            try:
                yield head
            finally:
                del self._streamed[id(head)]
        finally:
            await self._run(upload.abandon())

    async def write_all(
        self, requests: Sequence[WriteRequest], write_small: Callable[[Sequence[WriteRequest]], Awaitable[Outcomes]]
    ) -> Outcomes:
        """Apply requests that are not all small. `write_small`: sends some that need no upload."""
        await self._to_loop()
        each = list(requests)
        pieces: list[list[int]] = []
        large, room = [], 0
        for index, request in enumerate(each):
            if needs_upload(request):
                large.append(index)
                continue
            if request.size_bytes > room:
                pieces.append([])
                room = MAX_BATCH_BYTES
            pieces[-1].append(index)
            room -= request.size_bytes
        outcomes: dict[int, int | TimeTierError] = {}
        for piece in pieces:
            found = await _or_error(write_small([each[index] for index in piece]))
            outcomes.update(zip(piece, found if isinstance(found, list) else [found] * len(piece), strict=True))
        uploaded = await asyncio.gather(*[_or_error(self.write_one(each[index])) for index in large])
        outcomes.update(zip(large, uploaded, strict=True))
        return [outcomes[index] for index in range(len(each))]

    async def keep_for_pop(self, timeline: bytes, stored: Item) -> None:
        """Keep the parts of a large value that is about to be popped under an idempotency key."""
        if (head := head_of(stored.value)) is not None:
            note = note_of_pop(head.upload, head.first).put(parts_timeline(timeline))
            await self._run(write_one(self._view, note, self._view.settings.timeout_s))

    # ------------------------------------------------------------ reading

    async def join(self, rows: Sequence[tuple[bytes, Item]]) -> list[Item]:
        """Return the first of some stored items, each given with its timeline, with their whole values.

        The result ends after `PAGE_BYTES`, or before an item whose parts were collected. It is empty if some were
        stored in chunks, which are converted now. Raises the error of a read.
        """
        await self._to_loop()
        if in_chunks := [(timeline, item) for timeline, item in rows if is_in_chunks(item.id, item.value)]:
            await self._convert(in_chunks)
            return []
        items: list[Item] = []
        heads, size = {}, 0
        for timeline, item in rows:
            if size >= PAGE_BYTES:
                break
            if (head := head_of(item.value)) is not None:
                heads[len(items)] = timeline, head
            items.append(item)
            size += length_of(item.value)
        view, timeout_s = self._view, self._view.settings.timeout_s
        if (reserve := _reserve.get()) is not None:
            await reserve(size)
        async with self._reads:
            values = await self._run(read_values(view, list(heads.values()), timeout_s))
        for (index, (timeline, head)), value in zip(heads.items(), values, strict=True):
            item = items[index]
            if value is None:
                await self._run(require_changed(view, timeline, item_key(item.timestamp, item.id), head, timeout_s))
                return items[:index]
            items[index] = item._replace(value=value)
        return items

    async def _convert(self, rows: Sequence[tuple[bytes, Item]]) -> None:
        view = self._view
        for timeline, item in rows:
            conversion = Conversion(view, timeline, view.settings.timeout_s, lambda: int(view.wall_s() * 1e6))
            async with self._uploads:
                await self._run(conversion.of_item((item.timestamp, item.id)))

    async def read_range(self, timeline: bytes, item: Item, span: range) -> bytes | None:
        """Return some bytes of the large value of a stored item; None if the item has changed and they are gone."""
        view, timeout_s, head = self._view, self._view.settings.timeout_s, head_of(item.value)
        assert head is not None, "the caller has a small value already"
        async with self._reads:
            data: bytes | None = await self._run(read_value(view, timeline, head, timeout_s, span.start, span.stop))
        if data is None:
            await self._run(require_changed(view, timeline, item_key(item.timestamp, item.id), head, timeout_s))
        return data

    async def join_page(self, timeline: bytes, page: Page) -> Page | None:
        """Return a page with whole values, which may be shorter."""
        items = await self.join([(timeline, item) for item in page.items])
        if len(items) == len(page.items):
            return page._replace(items=items)
        return Page(items, page.version, encode_token(item_key(items[-1].timestamp, items[-1].id))) if items else None

    async def feed(self, query: FeedQuery, read: Callable[[FeedQuery], Awaitable[MergedItems]]) -> MergedItems:
        """Return a feed with whole values, which may be shorter. `read`: reads it as it is stored."""
        while True:
            feed = await read(query)
            if not has_head([item for _, item in feed.rows]):
                return feed
            try:
                items = await self.join([(query.timelines[index], item) for index, item in feed.rows])
            except Unavailable as error:
                if not (query.is_partial and "timeline" in error.fields):
                    raise
                unreadable = query.timelines.index(error.fields["timeline"])
                query = query._replace(left_out=frozenset((*feed.missing, unreadable)))
                continue
            if rows := [(index, item) for (index, _), item in zip(feed.rows, items, strict=False)]:
                return MergedItems(rows, feed.more or len(rows) < len(feed.rows), feed.missing)

    async def join_pages(
        self, queries: ReadQueries, results: PageResults, read: Callable[[ReadQueries], Awaitable[PageResults]]
    ) -> None:
        """Put whole values into the results of queries. `read`: reads stored pages again."""
        more = results.more = bytearray(results.more)

        async def join_one(index: int) -> None:
            while has_head(stored := results.items[index]):
                if items := await self.join([(queries.timelines[index], item) for item in stored]):
                    results.items[index], more[index] = items, more[index] or len(items) < len(stored)
                    return
                again = await read(queries[index : index + 1])
                results.items[index], results.versions[index] = again.items[0], again.versions[0]
                more[index] = again.more[0]

        await self._to_loop()
        await _join_each(results, join_one)

    async def join_items(
        self, queries: ReadQueries, results: ItemResults, read: Callable[[ReadQueries], Awaitable[ItemResults]]
    ) -> None:
        """Put whole values into the results of queries. `read`: reads stored items again."""

        async def join_one(index: int) -> None:
            while (stored := results.items[index]) is not None and has_head([stored]):
                if items := await self.join([(queries.timelines[index], stored)]):
                    results.items[index] = items[0]
                    return
                again = await read(queries[index : index + 1])
                results.items[index], results.versions[index] = again.items[0], again.versions[0]

        await self._to_loop()
        await _join_each(results, join_one)


async def _join_each(results: PageResults | ItemResults, join_one: Callable[[int], Awaitable[None]]) -> None:
    """Join the results that have heads, a few at a time. Damage and outages fail only those that they concern."""
    left = iter([index for index, found in enumerate(results.items) if has_head([found])])
    errors = results.errors = dict(results.errors)

    async def work() -> None:
        for index in left:
            try:
                await join_one(index)
            except Corrupt as error:
                errors[index] = error
            except Unavailable as error:
                errors[index] = error
                if not error.group:  # each of the others might take a time-out of its own
                    errors.update(dict.fromkeys(left, error))

    workers = [asyncio.ensure_future(work()) for _ in range(min(len(results), _READS_AT_ONCE))]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()


async def _or_error(call: Awaitable[T]) -> T | TimeTierError:
    try:
        return await call
    except TimeTierError as error:
        return error
