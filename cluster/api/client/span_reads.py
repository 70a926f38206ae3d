"""Reads of many spans in one call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from ...access.requests.columns import has_head
from ...access.requests.pages import Page
from ...access.requests.read_requests import SEND_AGAIN
from ...access.requests.spans import PartRequest, SpanQueries, page_of
from ...base.support.callers import Callers
from ...errors import Corrupt, TimeTierError, Unavailable, with_results
from ...infra.scripting.view import View
from ...model.messages import SpanPart

_ALONE_AT_ONCE = 8


class SpanReader(NamedTuple):
    """How a store that talks to the nodes reads spans.

    `read_parts`: the first part of each, in shared messages; `SEND_AGAIN` stands for one that needs its own message,
    which `read_part` sends. `read_span`: that of the store.
    """

    loop: asyncio.AbstractEventLoop
    view: View
    read_parts: Callable[[list[PartRequest]], Awaitable[list[SpanPart | TimeTierError]]]
    read_part: Callable[[PartRequest], Awaitable[SpanPart]]
    read_span: Callable[..., Awaitable[Page]]


async def read_all_spans(reader: SpanReader, queries: SpanQueries, *, heads: bool) -> list[Page]:
    """Read the newest page of each span, of at most a few MB as it is stored. Errors: see `errors.with_results`."""
    spans, limit = queries.spans(), queries.limits[0]
    requests = [PartRequest(span, limit) for span in spans if not span.is_empty]
    parts = iter(await reader.read_parts(requests) if requests else ())
    found: dict[int, Page | TimeTierError] = {}
    left: list[tuple[int, bool]] = []  # and whether a part of its own may do
    for index, span in enumerate(spans):
        part = None if span.is_empty else next(parts)
        if isinstance(part, SpanPart) and (heads or not has_head(part.items)):
            found[index] = page_of(span, part)
        elif isinstance(part, TimeTierError) and part is not SEND_AGAIN:
            found[index] = part
        else:
            left.append((index, heads and part is not None))

    async def work() -> None:
        while left:
            index, is_one_part = left.pop()
            try:
                if is_one_part:
                    found[index] = page_of(spans[index], await reader.read_part(PartRequest(spans[index], limit)))
                else:
                    found[index] = await reader.read_span(spans[index], limit, heads=heads)
            except TimeTierError as error:
                found[index] = error
                if isinstance(error, Unavailable) and not error.group:  # each might take a time-out of its own
                    found.update((other, error) for other, _ in left)
                    left.clear()

    if left:
        await Callers.of(reader.loop).to_loop()
        await asyncio.gather(*[work() for _ in range(min(len(left), _ALONE_AT_ONCE))])
    results = [found[index] for index in range(len(spans))]
    pages = [page for page in results if isinstance(page, Page)]
    for one in results:
        if isinstance(one, TimeTierError):
            raise with_results(one, results) if len(spans) > 1 and isinstance(one, Corrupt | Unavailable) else one
    return pages
