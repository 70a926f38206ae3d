"""Spans of time of one timeline, from either end (*pure*, scripts of `effects.py`)."""

from __future__ import annotations

from typing import NamedTuple

from ..errors import TimeTierError
from ..keys import encode_token, item_key
from ..messages import OK, Message, ReadSpan, SpanPart
from ..scripting.effects import Script
from ..scripting.view import View
from ..timelines.packed_items import Item
from .transport.read_requests import ReadQueries
from .transport.reads_and_writes import ReadBatch, read_pages
from .types import Page

_PAGE_BYTES = 16 << 20  # size of values after which a page may be short of its limit
_ATTEMPTS = 4  # to get a page with items; an empty one with a token is right too, but of less use
_COUNTED = 10_000  # items counted in one step


class TimelineSpan(NamedTuple):
    """Items of a timeline with after <= item key < before (b"" = no bound), from the newest or the `oldest` on."""

    timeline: bytes
    after: bytes
    before: bytes
    oldest: bool = False

    def beyond(self, end: bytes) -> TimelineSpan:
        """Return the rest of the span after a response that reaches up to `end`."""
        return self._replace(after=end) if self.oldest else self._replace(before=end)


def read_span(view: View, span: TimelineSpan, limit: int, timeout_s: float) -> Script[Page]:
    """Read a page: all of its items are of one version. Raises the error of the read."""
    if span.before and span.after >= span.before:  # no item, but a version
        results = yield from read_pages(view, ReadQueries([span.timeline], [span.before], [1]), timeout_s)
        if results.errors:
            raise results.errors[0]
        return Page([], results.versions[0], None)
    for _ in range(_ATTEMPTS):
        page = yield from _join_parts(view, span, limit, timeout_s)
        if page.items or page.next is None:
            break
    return page


def _join_parts(view: View, span: TimelineSpan, limit: int, timeout_s: float) -> Script[Page]:
    """Read parts until the page is full. If the timeline changes first, the page ends there, even without items."""
    first = part = yield from _read_part(view, span, limit, timeout_s)
    items: list[Item] = []
    while part.version == first.version and part.horizon == first.horizon:  # expiry makes no new version
        items += part.items if span.oldest else reversed(part.items)
        if not part.end:
            return Page(items, first.version, None)
        span = span.beyond(part.end)
        if len(items) >= limit or sum([len(item.value) for item in items]) >= _PAGE_BYTES:
            break
        part = yield from _read_part(view, span, limit - len(items), timeout_s)
    return Page(items, first.version, _token(items, span))


def count_span(view: View, span: TimelineSpan, timeout_s: float) -> Script[int]:
    """Count the items of a span, in steps. Raises the error of a read."""
    count = 0
    while not span.before or span.after < span.before:
        part = yield from _read_part(view, span, _COUNTED, timeout_s, counted=True)
        count += part.count
        if not part.end:
            break
        span = span.beyond(part.end)
    return count


def version_if_short(view: View, span: TimelineSpan, most: int, timeout_s: float) -> Script[int | None]:
    """Return a current version at which a span has at most `most` items; None if it has more, or changes meanwhile."""
    version = None
    while True:
        part = yield from _read_part(view, span, min(most + 1, _COUNTED), timeout_s, counted=True)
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


def _read_part(
    view: View, span: TimelineSpan, limit: int, timeout_s: float, *, counted: bool = False
) -> Script[SpanPart]:
    batch = _SpanBatch(view, span, limit, timeout_s, counted=counted)
    (result,) = yield from batch.run()
    if isinstance(result, TimeTierError):
        raise result
    assert batch.part is not None, "a batch without an error has a response"
    return batch.part


class _SpanBatch(ReadBatch):
    """One request for a part of a span. `part`: the response."""

    def __init__(self, view: View, span: TimelineSpan, limit: int, timeout_s: float, *, counted: bool) -> None:
        super().__init__(view, ReadQueries([span.timeline], [span.before], [limit]), timeout_s)
        self.part: SpanPart | None = None
        self._span = span
        self._limit = limit
        self._counted = counted

    def message(self, indices: list[int], timeout_ms: int) -> ReadSpan:
        epoch = self.view.routing.topology.epoch
        return ReadSpan(epoch, *self._span[:3], self._limit, self._span.oldest, self._counted, timeout_ms)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        if not isinstance(answer, SpanPart):
            return False
        if answer.outcome != OK:
            damage = answer.damages[0] if answer.damages else None
            self._not_ok(node, 0, answer.outcome, damage)
            return True
        self.part = answer
        self.results[0] = True
        self.view.remember(self._span.timeline, answer.version)
        return True
