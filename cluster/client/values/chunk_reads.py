"""Compatibility code: reads of a timeline that may have values in chunks (`chunks.py`), by a table's public calls.

Chunks never change, so a reader that finds all of them has the value, however much later it reads them. An item
that lacks chunks is returned with a `BadValue` as its value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from ...errors import BadValue
from ...keys import MAX_BATCH_ITEMS, Identifier, encode_token, item_key
from ...timelines.chunks import MAX_ID_BYTES, REFERENCE, Place, chunks_around, chunks_of, is_reserved, unescaped
from ...timelines.packed_items import Item
from ..bounds import Bound, after_key, before_key
from ..table import AsyncTable
from ..typed.encodings import bad_value
from ..types import Page

Span = tuple[Bound | None, Bound | None]  # after and before

_CHUNKS_A_CALL = 4
_PAGE_BYTES = 16 << 20  # size of values after which a page may be short of its limit
_SPANS_AT_ONCE = 8
_ATTEMPTS = 100  # to get a page with items; an empty one with a token is right too, but of less use


async def read_item(table: AsyncTable, owner: Identifier, timestamp: Bound, id: Identifier) -> Item | None:
    """Read an item with its whole value."""
    while True:  # again only if a write has replaced a value in chunks
        item = await table.get(owner, timestamp, id=id)
        if item is None or is_reserved(item):
            return None
        if whole := await _joined(table, owner, item):
            return whole


class PageReader:
    """Reads one page without chunks and reserved places. It takes several reads to pass them, all of one version."""

    def __init__(self, table: AsyncTable, owner: Identifier, limit: int, oldest_first: bool) -> None:
        self._table = table
        self._owner = owner
        self._limit = limit
        self._oldest_first = oldest_first
        self._holes: set[tuple[Place, Place]] = set()  # around the chunks that were met, which further reads skip
        self._reserved: set[Place] = set()  # not skipped, as they may become items

    async def read(self, span: Span) -> Page:
        """Return the first page of a span."""
        first = await self._read(span, self._limit)
        if not any(len(item.id) > MAX_ID_BYTES or item.value.startswith(REFERENCE) for item in first.items):
            return first
        page, attempts = await self._attempt(span, [(span, first)]), 1
        while page is None or (not page.items and page.next is not None and attempts < _ATTEMPTS):
            # Reads that are sent together mostly see one version, even of a busy timeline.
            spans = self._between_chunks(span)[:_SPANS_AT_ONCE] or [span]
            count = min(self._limit + len(self._reserved), MAX_BATCH_ITEMS)
            pages = await asyncio.gather(*[self._read(one, count) for one in spans])
            page, attempts = await self._attempt(span, list(zip(spans, pages, strict=True))), attempts + 1
        return page

    async def _attempt(self, span: Span, ahead: list[tuple[Span, Page]]) -> Page | None:
        """Continue the reads `ahead` while the version is the same. None: the first item has been replaced."""
        items: list[Item] = []
        part, stored = ahead[0]
        version, size = stored.version, 0
        while True:
            for item in stored.items:
                if chunks := chunks_around(item):
                    self._holes.add(chunks.span)
                elif is_reserved(item):
                    self._reserved.add((item.timestamp, item.id))
                elif not self._is_full(items, size) and (whole := await _joined(self._table, self._owner, item)):
                    items.append(whole)
                    size += 0 if isinstance(whole.value, BadValue) else len(whole.value)
                else:
                    return _short_page(items, version) if items else None
            end = 1 if self._oldest_first else 0
            if stored.next is None and part[end] is span[end]:
                return Page(items, version, None)
            reached = stored.next or part[end]
            span = (reached, span[1]) if self._oldest_first else (span[0], reached)
            if not (rest := self._between_chunks(span)):
                return Page(items, version, None)
            if self._is_full(items, size):
                return _short_page(items, version)
            part = rest[0]
            known = [page for one, page in ahead if one == part]
            stored = known[0] if known else await self._read(part, self._limit - len(items))
            if stored.version != version:
                token = encode_token(before_key(reached, self._table.policy.per_second))
                return _short_page(items, version) if items else Page([], version, token)

    def _is_full(self, items: list[Item], size: int) -> bool:
        return len(items) >= self._limit or size >= _PAGE_BYTES

    def _between_chunks(self, span: Span) -> list[Span]:
        spans = without(span, self._holes, self._table.policy.per_second)
        return spans if self._oldest_first else spans[::-1]

    async def _read(self, span: Span, limit: int) -> Page:
        after, before = span
        return await self._table.timeline(
            self._owner, limit=limit, after=after, before=before, oldest_first=self._oldest_first
        )


def without(span: Span, holes: Iterable[tuple[Place, Place]], per_second: int) -> list[Span]:
    """Return the parts of a span that lie outside of `holes`, oldest first. Raises InvalidRequest for a bad bound."""
    after, before = span
    end, parts = before_key(before, per_second), list[Span]()
    for low, high in sorted(holes):
        start = after_key(after, per_second)
        if start <= item_key(*high) and (not end or item_key(*low) < end):
            if start < item_key(*low):
                parts.append((after, low))
            if end and end <= item_key(*high) + b"\x00":
                return parts
            after = high
    return [*parts, (after, before)]


async def _joined(table: AsyncTable, owner: Identifier, item: Item[Any]) -> Item[Any] | None:
    """Return an item with the value that it refers to; None if it has been replaced or deleted meanwhile."""
    chunks = chunks_of(item)
    if chunks is None:
        return item._replace(value=unescaped(item.value))
    addresses, values = [(owner, *place) for place in chunks.places[1:]], []
    for start in range(0, len(addresses), _CHUNKS_A_CALL):
        for chunk in await table.get_many(addresses[start : start + _CHUNKS_A_CALL]):
            if chunk is None:
                if chunks_of(await table.get(owner, item.timestamp, id=item.id)) != chunks:
                    return None
                problem = "lacks parts: they were deleted without LargeValues, or are not loaded yet"
                return item._replace(value=bad_value(table.name, owner, item, problem))
            values.append(chunk.value)
    return item._replace(value=b"".join(values))


def _short_page(items: list[Item], version: int) -> Page:
    return Page(items, version, encode_token(item_key(items[-1].timestamp, items[-1].id)))
