"""Reads from the store that are charged to the gateway's memory quotas.

The size of a result is unknown until it arrives. A read therefore first reserves the largest possible size in
`Limits.reading`. Once the result is there, the request is charged for the actual size. Large values are fetched last.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

from ....access.requests.columns import has_head
from ....access.requests.keyed_writes import IdempotencyKey
from ....access.requests.pages import Page
from ....access.requests.spans import COUNTED_AT_ONCE, TimelineSpan
from ....access.requests.write_requests import WriteRequest
from ....errors import Unavailable
from ....model.keys import MAX_VALUE_BYTES
from ....model.messages import ITEM_BYTES
from ....model.timelines.packed_items import Item
from ...client.feeds import FeedQuery, MergedItems
from ...client.item_conditions import pop_once
from ...client.table import AsyncTable, unit_of, with_unit
from ...client.whole_values import PAGE_BYTES, memory_from
from .limits import Call
from .requests import Request

_NODE_PAGE_BYTES = 4 << 20  # the most that a node returns for a page, a span or a feed
_SUMMARY_BYTES = 500  # memory and JSON of a period, and of each of its fields
_FEED_PAGES = 3  # what a feed with a budget of one page holds at most: see `FeedQuery`


def page_bytes(limit: int, most: int = _NODE_PAGE_BYTES) -> int:
    """Return an upper bound on the memory of one page of up to `limit` items."""
    return min(limit * MAX_VALUE_BYTES, most) + limit * ITEM_BYTES


def bytes_of(items: Sequence[Item]) -> int:
    return sum([len(item.value) + len(item.id) for item in items]) + len(items) * ITEM_BYTES


class ReadReservation:
    """A context manager that reserves `size` bytes for the result of a read, waiting for quota if necessary."""

    __slots__ = ("_call", "_size")

    def __init__(self, call: Call, size: int) -> None:
        self._call, self._size = call, size

    async def __aenter__(self) -> None:
        call = self._call
        if not call.limits.reading.try_acquire(call, self._size):
            await call.acquire_queued(call.limits.reading, self._size, None)

    async def __aexit__(self, *_: object) -> None:
        self._call.limits.reading.release(self._call)


@contextlib.asynccontextmanager
async def scan_slot(call: Call, size: int = 0) -> AsyncIterator[None]:
    """Acquire a scan slot and a `ReadReservation`, for a read that may be slow: a span, feed, count or listing."""
    await call.acquire_queued(call.limits.scans, 1, None)
    try:
        async with ReadReservation(call, size) if size else contextlib.nullcontext():
            yield
    finally:
        call.limits.scans.release(call)


@contextlib.asynccontextmanager
async def aggregate_step(call: Call, fields: int, periods: int) -> AsyncIterator[None]:
    """Charge the `periods` so far, and hold a scan slot for one step only: other scans get their turn in between."""
    if not call.connection.connected:
        raise Unavailable("the connection was closed")
    await call.reserve(periods * (1 + fields) * _SUMMARY_BYTES)
    async with scan_slot(call, page_bytes(COUNTED_AT_ONCE, PAGE_BYTES + _NODE_PAGE_BYTES)):
        with memory_from(call.reserve_large):
            yield
    call.release_large()


def counted_table(request: Request) -> AsyncTable:
    """Return the request's table with memory accounting. Use it for a single call of `timeline`, `feed` or `pop`."""
    store: Any = _CountedStore(request)
    table = with_unit(request.table, unit_of(request.table))
    table.store = store
    return table


class _CountedStore:
    """Wraps the store methods that `timeline`, `feed` and `pop` use, and charges their results to the request."""

    def __init__(self, request: Request) -> None:
        self._store, self._call = request.store, request.call
        self.policies, self.view = request.store.policies, request.store.view
        self._size = request.call.reserved

    async def read_page(self, timeline: bytes, before: bytes, limit: int) -> Page:
        while True:
            async with ReadReservation(self._call, page_bytes(limit)):
                page = await self._store.read_page(timeline, before, limit, heads=True)
                await self._count(page.items)
            if (whole := await self._whole_page(timeline, page)) is not None:
                return whole

    async def read_span(self, span: TimelineSpan, limit: int) -> Page:
        while True:
            async with scan_slot(self._call, page_bytes(limit, PAGE_BYTES + _NODE_PAGE_BYTES)):
                page = await self._store.read_span(span, limit, heads=True)
                await self._count(page.items)
            if (whole := await self._whole_page(span.timeline, page)) is not None:
                return whole

    async def read_feed(self, query: FeedQuery) -> MergedItems:
        with memory_from(self._call.reserve_large_json):
            return await self._store.whole_values.feed(query, self._read_stored_feed)

    async def _read_stored_feed(self, query: FeedQuery) -> MergedItems:
        self._call.release_large()  # of an earlier attempt
        routing = self._store.view.routing
        nodes = routing.by_first_cache_node if routing.topology.cache_nodes else routing.first_storage_nodes
        pages = len(set(nodes(query.timelines)))
        if pages > _FEED_PAGES:
            pages, query = _FEED_PAGES, query._replace(max_bytes=page_bytes(query.limit))
        async with scan_slot(self._call, pages * page_bytes(query.limit)):
            feed = await self._store.read_feed(query, heads=True)
            await self._count([item for _, item in feed.rows])
        return feed

    async def _count(self, items: Sequence[Item]) -> None:
        self._size += bytes_of(items) * 4 // 3  # typical size as JSON
        await self._call.reserve(self._size)

    async def _whole_page(self, timeline: bytes, page: Page) -> Page | None:
        if not has_head(page.items):
            return page
        with memory_from(self._call.reserve_large_json):
            return await self._store.whole_values.join_page(timeline, page)

    # ------------------------------------------------------------ pop

    async def read_with_version(self, timeline: bytes, key: bytes, *, heads: bool = True) -> tuple[Item | None, int]:
        while True:
            async with ReadReservation(self._call, MAX_VALUE_BYTES):
                item, version = await self._store.read_with_version(timeline, key, heads=True)
                if item is None:
                    return None, version
                # Reserve for the worst-case JSON now, because the item must be sent once it is deleted.
                await self._call.reserve(6 * bytes_of([item]))
            if heads:
                return item, version
            if (whole := await self._whole_page(timeline, Page([item], version, None))) is not None:
                return whole.items[0], version

    async def write_one(self, request: WriteRequest) -> int:
        # The response may carry the item that an earlier attempt popped.
        async with ReadReservation(self._call, MAX_VALUE_BYTES):
            return await self._store.write_one(request)

    async def pop_once(self, request: WriteRequest, key: IdempotencyKey) -> Item | None:
        store: Any = self
        with memory_from(self._call.reserve_large_json):
            return await pop_once(store, self.read_with_version, self._store.whole_values, request, key)
