"""Spans of time of one timeline, from either end (*pure*, scripts of `effects.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import encode_token, item_key
from ...model.messages import (
    ITEM_COLUMNS,
    OK,
    TIME_COLUMN,
    WITH_IDS,
    Message,
    ReadSpan,
    ReadSpans,
    SpanPart,
    SpanParts,
    pack_u32,
)
from ...model.timelines.packed_items import Item
from .batch import MAX_MESSAGE_ITEMS, Response
from .first_round import ask_first_choices, time_left_s
from .pages import Page
from .read_requests import ReadQueries
from .reads_and_writes import ReadBatch, read_pages
from .write_requests import picked

_PAGE_BYTES = 16 << 20  # size of values after which a page may be short of its limit
_ATTEMPTS = 4  # to get a page with items; an empty one with a token is right too, but of less use
COUNTED_AT_ONCE = 10_000  # items counted in one step
NO_LIMIT = 1 << 62  # of a count


class TimelineSpan(NamedTuple):
    """Items of a timeline with after <= item key < before (b"" = no bound), from the newest or the `oldest` on."""

    timeline: bytes
    after: bytes
    before: bytes
    oldest: bool = False

    @property
    def is_empty(self) -> bool:
        return bool(self.before) and self.after >= self.before

    def beyond(self, end: bytes) -> TimelineSpan:
        """Return the rest of the span after a response that reaches up to `end`."""
        return self._replace(after=end) if self.oldest else self._replace(before=end)


class SpanQueries(ReadQueries):
    """Queries for pages that also have a lower bound each: `after`, as in `TimelineSpan`."""

    __slots__ = ("after",)

    def __init__(self, pages: ReadQueries, after: list[bytes]) -> None:
        super().__init__(pages.timelines, pages.keys, pages.limits)
        self.after = after

    def __getitem__(self, index: Any) -> Any:
        found = super().__getitem__(index)
        return SpanQueries(found, self.after[index]) if isinstance(index, slice) else found

    def spans(self) -> list[TimelineSpan]:
        return list(map(TimelineSpan, self.timelines, self.after, self.keys))


class PartRequest(NamedTuple):
    """A request for the first `limit` items of a span that is not empty. `counted`: only for their number.

    If that is `WITH_IDS`, for the number of those that have an id. `ITEM_COLUMNS` and `TIME_COLUMN` ask for items, and
    allow columns in their place.
    """

    span: TimelineSpan
    limit: int
    counted: int = False

    @property
    def items_sent(self) -> int:
        """What it counts for in the limit of a message."""
        return 1 if self.counted in (True, WITH_IDS) else self.limit


def whole_page(span: TimelineSpan, limit: int, first: SpanPart) -> Page | None:
    """Return the page of `read_span`, if its first part has all of it."""
    if first.end and len(first.items) < limit:
        return None
    return page_of(span, first)


def page_of(span: TimelineSpan, first: SpanPart) -> Page:
    """Return the first part of a span as a page, however short."""
    items = first.items if span.oldest else first.items[::-1]
    return Page(items, first.version, _token(items, span.beyond(first.end)) if first.end else None)


def read_span(
    view: View, span: TimelineSpan, limit: int, timeout_s: float, first: SpanPart | None = None
) -> Script[Page]:
    """Read a page: all of its items are of one version. Raises the error of the read.

    `first`: its first part, if that was read already.
    """
    if span.is_empty:  # no item, but a version
        results = yield from read_pages(view, ReadQueries([span.timeline], [span.before], [1]), timeout_s)
        if results.errors:
            raise results.errors[0]
        return Page([], results.versions[0], None)
    for _ in range(_ATTEMPTS):
        first = first or (yield from read_part(view, span, limit, timeout_s))
        page = yield from _join_parts(view, span, limit, timeout_s, first)
        if page.items or page.next is None:
            break
        first = None
    return page


def _join_parts(view: View, span: TimelineSpan, limit: int, timeout_s: float, first: SpanPart) -> Script[Page]:
    """Read parts until the page is full. If the timeline changes first, the page ends there, even without items."""
    part = first
    items: list[Item] = []
    while part.version == first.version and part.horizon == first.horizon:  # expiry makes no new version
        items += part.items if span.oldest else reversed(part.items)
        if not part.end:
            return Page(items, first.version, None)
        span = span.beyond(part.end)
        if len(items) >= limit or sum([len(item.value) for item in items]) >= _PAGE_BYTES:
            break
        part = yield from read_part(view, span, limit - len(items), timeout_s)
    return Page(items, first.version, _token(items, span))


def count_span(view: View, span: TimelineSpan, timeout_s: float, limit: int = NO_LIMIT) -> Script[int]:
    """Count the items of a span, in steps, up to `limit`. Raises the error of a read."""
    count = 0
    while count < limit and not span.is_empty:
        part = yield from read_part(view, span, min(limit - count, COUNTED_AT_ONCE), timeout_s, counted=True)
        count += part.count
        if not part.end:
            break
        span = span.beyond(part.end)
    return count


def version_if_short(view: View, span: TimelineSpan, most: int, timeout_s: float) -> Script[int | None]:
    """Return a current version at which a span has at most `most` items; None if it has more, or changes meanwhile."""
    version = None
    while True:
        part = yield from read_part(view, span, min(most + 1, COUNTED_AT_ONCE), timeout_s, counted=True)
        most -= part.count
        if most < 0 or version not in (None, part.version):
            return None
        version, span = part.version, span.beyond(part.end)
        if not part.end or span.after >= span.before:
            return version


def _token(items: list[Item], rest: TimelineSpan) -> str:
    """Return the token for the next page."""
    if items:
        return encode_token(item_key(items[-1].timestamp, items[-1].id))
    # After a long run of deleted items: the end lies right above one of them.
    return encode_token((rest.after if rest.oldest else rest.before).removesuffix(b"\x00"))


def read_parts(view: View, requests: Sequence[PartRequest], timeout_s: float) -> Script[list[SpanPart | TimeTierError]]:
    """Read the first part of each span. The result is `SEND_AGAIN` for one that has to be read by itself."""
    began, responses = view.now(), list[Response]()
    if sum([request.items_sent for request in requests]) <= MAX_MESSAGE_ITEMS:
        timelines = [request.span.timeline for request in requests]
        responses = yield from ask_first_choices(view, timelines, partial(_message, view, requests), timeout_s)
    batch = _SpanBatch(view, requests, time_left_s(view, responses, began, timeout_s))
    results = yield from batch.run(responses)
    return [result if isinstance(result, TimeTierError) else batch.parts[at] for at, result in enumerate(results)]


def read_part(
    view: View, span: TimelineSpan, limit: int, timeout_s: float, *, counted: int = False
) -> Script[SpanPart]:
    """Read the first part of one span: see `PartRequest`. Raises the error of the read."""
    (result,) = yield from read_parts(view, [PartRequest(span, limit, counted)], timeout_s)
    if isinstance(result, TimeTierError):
        raise result
    return result


def _message(
    view: View, requests: Sequence[PartRequest], indices: Sequence[int], timeout_ms: int
) -> ReadSpan | ReadSpans:
    epoch = view.routing.topology.epoch
    if len(indices) == 1:
        (timeline, low, high, is_oldest), limit, count = requests[indices[0]]
        columns = count if count in (ITEM_COLUMNS, TIME_COLUMN) else 0
        rest = timeout_ms, False, count == WITH_IDS, columns
        return ReadSpan(epoch, timeline, low, high, limit, is_oldest, bool(count) and not columns, *rest)
    spans, limits, counted = zip(*picked(requests, indices), strict=True)
    timelines, after, before, oldest = map(list, zip(*spans, strict=True))
    return ReadSpans(epoch, timelines, after, before, pack_u32(limits), bytes(oldest), bytes(counted), timeout_ms)


class _SpanBatch(ReadBatch):
    """Requests for a part of a span each. `parts`: the responses, by index."""

    def __init__(self, view: View, requests: Sequence[PartRequest], timeout_s: float) -> None:
        self._timelines = [request.span.timeline for request in requests]
        super().__init__(view, ReadQueries(self._timelines, [b""] * len(requests)), timeout_s)
        self.parts: dict[int, SpanPart] = {}
        self.may_defer = len(requests) > 1
        self._requests = requests

    def cost(self, index: int) -> tuple[int, int]:
        request = self._requests[index]
        return request.items_sent, len(request.span.timeline) + len(request.span.after) + len(request.span.before)

    def message(self, indices: list[int], timeout_ms: int) -> ReadSpan | ReadSpans:
        return _message(self.view, self._requests, indices, timeout_ms)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        parts = answer.parts if isinstance(answer, SpanParts) else [answer] if isinstance(answer, SpanPart) else []
        if len(parts) != len(indices):
            return False
        for index, part in zip(indices, parts, strict=True):
            if part.outcome == OK:
                self.parts[index] = part
                self.results[index] = True
                self.view.remember(self._timelines[index], part.version)
            else:
                self._not_ok(node, index, part.outcome, part.damages[0] if part.damages else None)
        return True
