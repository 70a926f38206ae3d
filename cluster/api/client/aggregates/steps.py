"""Reads the spans of an aggregate in steps, so that it holds some MB at a time, and nodes serve others in between."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import cache
from typing import TYPE_CHECKING

from ....access.requests.columns import has_head
from ....access.requests.read_requests import SEND_AGAIN
from ....access.requests.spans import COUNTED_AT_ONCE, PartRequest, TimelineSpan
from ....errors import TimeTierError
from ....model.keys import decode_token
from ....model.messages import ITEM_COLUMNS, SPANS_IN_COLUMNS, TIME_COLUMN, SpanPart
from ....model.timelines.heads import MARKER, REFERENCE
from ..span_reads import SpanReader
from .query import AggregateQuery
from .results import Period

if TYPE_CHECKING:
    from .summaries import Piece

AroundStep = Callable[[int], AbstractAsyncContextManager[object]]
"""Is entered for each step, with the number of periods that are held."""

_LEAST_LIMIT = 16  # items asked for of each owner in a step of many
_FEW_PERIODS = 1_000  # a millisecond of work
_GROWTH = 8  # of the owners in a step


async def aggregate(reader: SpanReader, query: AggregateQuery, around_step: AroundStep) -> list[Period]:
    """Return the periods of a query. Raises the error of a read, BadValue, TooLarge, or InvalidRequest for its zone."""
    if not _import_summaries.cache_info().currsize:
        await asyncio.to_thread(_import_summaries)
    from .summaries import Summaries

    summaries, steps = Summaries(query), _Steps(reader, query)
    while steps.waiting:
        async with around_step(len(summaries)):
            await asyncio.to_thread(summaries.add, await steps.next())
    async with around_step(len(summaries)):
        return summaries.periods() if len(summaries) <= _FEW_PERIODS else await asyncio.to_thread(summaries.periods)


@cache
def _import_summaries() -> None:
    """Arrow takes so long to import that an event loop must not wait for it."""
    from . import summaries  # noqa: F401


class _Steps:
    """The spans that are left. A step is at most `COUNTED_AT_ONCE` items: of one owner, or of many that have few.

    An owner that has more than its share of a step is read again by itself, so a step never cuts where `count` doesn't.
    """

    def __init__(self, reader: SpanReader, query: AggregateQuery) -> None:
        spans = [TimelineSpan(timeline, query.after, query.before) for timeline in query.owners]
        self.waiting = deque((owner, span) for owner, span in enumerate(spans) if not span.is_empty)
        self._reader, self._needs_values = reader, bool(query.fields)
        self._alone = 1  # so many of the first spans get a step each
        self._owners = 1  # of the next step of many, going by the owners before

    async def next(self) -> list[Piece]:
        from .summaries import Piece

        count = 1 if self._alone else min(self._owners, len(self.waiting))
        self._alone = max(self._alone - 1, 0)
        asked = [self.waiting.popleft() for _ in range(count)]
        requests = [PartRequest(span, COUNTED_AT_ONCE // count, self._form()) for _, span in asked]
        pieces, again, longest = [], [], 0
        for (owner, span), request, part in zip(asked, requests, await self._reader.read_parts(requests), strict=True):
            if part is SEND_AGAIN and count == 1:
                part = await self._reader.read_part(request)
            if isinstance(part, TimeTierError):
                if part is not SEND_AGAIN:
                    raise part
                again.append((owner, span))
                continue
            longest = max(longest, COUNTED_AT_ONCE if part.end else part.count)
            has_large = self._needs_values and _may_have_large_values(part)
            if count > 1 and (part.end or has_large):
                again.append((owner, span))
                continue
            piece, end = Piece(owner, part.items, part.columns), part.end
            if has_large:
                page = await self._reader.read_span(span, COUNTED_AT_ONCE)
                piece, end = Piece(owner, page.items[::-1]), b"" if page.next is None else decode_token(page.next)
            pieces.append(piece)
            if end and not span.beyond(end).is_empty:
                again.append((owner, span.beyond(end)))
        self.waiting.extendleft(reversed(again))
        self._alone += len(again)
        most = COUNTED_AT_ONCE // max(2 * longest, _LEAST_LIMIT)
        self._owners = max(min(_GROWTH * self._owners, most), 1)
        return pieces

    def _form(self) -> int:
        if not SPANS_IN_COLUMNS.is_open(self._reader.view.routing.topology.cluster_version):
            return 0
        return ITEM_COLUMNS if self._needs_values else TIME_COLUMN


def _may_have_large_values(part: SpanPart) -> bool:
    """Return whether a part may have values that are stored elsewhere: see `has_head`."""
    # JSON has neither of the first bytes, and the search for one byte is the quickest.
    marked = (mark[:1] in run.values and mark in run.values for run in part.columns for mark in (MARKER, REFERENCE))
    has_chunks = any(b"timetier:" in run.ids for run in part.columns)
    return has_head(part.items) or any(marked) or has_chunks
