"""One request for a span of time of a timeline (*pure*)."""

from __future__ import annotations

from collections.abc import Collection

from ..errors import InvalidRequest
from ..keys import MAX_BATCH_ITEMS
from ..messages import OK, ReadSpan, SpanPart
from ..timelines.packed_items import array_head
from .client_reads import ClientRead
from .lookups import NO_PAGE, FeedLookup, damages_of, is_page_read, outcome_of, raw
from .pages.page import CachedPage
from .pages.page_cache import PageCache
from .read_stats import ReadStats
from .reader.requests import PartAnswer, Read

MAX_SPAN_BYTES = 4 << 20  # items of one response: a slow node has to send it before its caller times out
SEARCH_SHARE = 0.5  # of a request's time, to look for a first item; then the caller is told how far there is none


class _SpanLookup(FeedLookup):
    def __init__(self, cache: PageCache, read: Read) -> None:
        super().__init__(cache, [read.timeline])
        self._read = read
        if not self.rest and not read.is_covered_by(self.pages[0]):
            self.drop(list(self.pages))

    def replace(self, index: int, page: CachedPage) -> bool:
        return self._read.is_covered_by(page) and super().replace(index, page)


class SpanRead(ClientRead):
    """A page in memory answers it only if it has the whole span."""

    def __init__(self, message: ReadSpan, cache: PageCache, now: float, deadline: float) -> None:
        after, before = message.after, message.before
        is_valid = is_page_read(after, message.limit) and is_page_read(before, message.limit)
        if not is_valid or (before and after >= before):
            raise InvalidRequest(
                f"malformed ReadSpan: limit {message.limit} (1 to {MAX_BATCH_ITEMS}), from {after!r} to {before!r}"
            )
        limit = message.limit
        self._read = Read(
            message.timeline, before, limit, deadline, MAX_SPAN_BYTES, part=limit, after=after, oldest=message.oldest
        )
        self._read.searches_until = now + SEARCH_SHARE * (deadline - now)
        self.timelines, self.outcomes = [message.timeline], bytearray(1)
        self.lookup = _SpanLookup(cache, self._read)
        self._message = message
        self._count, self._found = 0, array_head(0)  # the items of the response

    def reads_of(self, indices: list[int]) -> Collection[Read]:
        return [self._read] if indices else ()

    def count(self, stats: ReadStats) -> None:
        if not (self._message.counted or self._message.own):
            stats.count_found(self.timelines, [0] * self._count, self._found)

    def answer(self) -> SpanPart:
        read, message, page, outcome = self._read, self._message, self.lookup.pages[0], self.outcomes[0]
        if page is not NO_PAGE:
            part = read.part_of(page)
        elif isinstance(read.answer, PartAnswer):
            part = read.answer.page
        else:
            outcome = outcome if outcome != OK else outcome_of(read)
            return SpanPart(outcome, -1, 0, b"", [], damages_of({0: read}))
        if message.oldest:
            end = part.high if part.high and (not message.before or part.high < message.before) else b""
        else:
            end = part.low if part.low > message.after else b""
        if message.counted:
            return SpanPart(OK, part.version, len(part), end, [], horizon=part.horizon)
        self._count, self._found = len(part), array_head(len(part)) + part.packed
        return SpanPart(OK, part.version, len(part), end, raw(self._found), horizon=part.horizon)
