"""Requests for spans of time of timelines: one caller's, or a batch of them (*pure*)."""

from __future__ import annotations

from collections.abc import Collection

from ...errors import InvalidRequest
from ...model.keys import MAX_BATCH_ITEMS, MIN_ITEM_KEY_BYTES
from ...model.messages import (
    DEFERRED,
    INVALID,
    ITEM_COLUMNS,
    OK,
    TIME_COLUMN,
    WITH_IDS,
    ReadSpan,
    ReadSpans,
    SpanPart,
    SpanParts,
    unpack_u32,
)
from ...model.timelines.packed_items import array_head
from .client_reads import ClientRead, checked_count, share_of_answer
from .lookups import MAX_ANSWER_BYTES, FeedLookup, answer_bytes, damages_of, is_page_read, outcome_of, raw
from .pages.page import CachedPage
from .pages.page_cache import PageCache
from .pages.page_columns import NO_PAGE
from .pages.runs import ColumnPart
from .read_stats import ReadStats
from .reader.requests import PartAnswer, Read

MAX_SPAN_BYTES = 4 << 20  # items of one response: a slow node has to send it before its caller times out
SEARCH_SHARE = 0.5  # of a request's time, to look for a first item; then the caller is told how far there is none


class _SpanLookup(FeedLookup):
    """A page in memory answers a read only if it has all that is wanted of the span."""

    def __init__(self, cache: PageCache, timelines: list[bytes], reads: list[Read]) -> None:
        super().__init__(cache, timelines)
        self._reads = reads
        for index, page in enumerate(self.pages):
            if page is not NO_PAGE and not (_is_valid(reads[index]) and reads[index].is_covered_by(page)):
                self.pages[index] = NO_PAGE
                self.rest.append(index)

    def replace(self, index: int, page: CachedPage) -> bool:
        return self._reads[index].is_covered_by(page) and super().replace(index, page)


class _Spans(ClientRead):
    """What both requests share. `counted`: by read, what is wanted instead of items, as in `ReadSpans`."""

    def __init__(self, reads: list[Read], counted: bytes, cache: PageCache, *, own: bool) -> None:
        for read, form in zip(reads, counted, strict=True):
            read.in_columns = form not in (0, WITH_IDS) and not read.oldest
        self.timelines = [read.timeline for read in reads]
        self.outcomes = bytearray(len(reads))
        self.lookup = _SpanLookup(cache, self.timelines, reads)
        self._reads = reads
        self._counted = counted
        self._own = own
        self._sent: dict[int, CachedPage] = {}  # the items of the response, by read

    def reads_of(self, indices: list[int]) -> Collection[Read]:
        for index in indices:
            if not _is_valid(self._reads[index]):  # it must not fail the reads of other callers
                self.outcomes[index] = INVALID
        return [self._reads[index] for index in indices if self.outcomes[index] == OK]

    def count(self, stats: ReadStats) -> None:
        if not self._own:
            stats.count_parts(self.timelines, self._sent)

    def _part(self, index: int) -> SpanPart:
        """Return the response to one read."""
        read, page = self._reads[index], self.lookup.pages[index]
        form = self._counted[index]
        is_number = form not in (0, ITEM_COLUMNS, TIME_COLUMN)
        if page is not NO_PAGE:
            part = read.part_of(page)
        elif isinstance(long := read.answer, ColumnPart):
            columns = [] if is_number else long.columns(only_times=form == TIME_COLUMN)
            return SpanPart(OK, long.version, len(long), long.end, [], horizon=long.horizon, columns=columns)
        elif isinstance(read.answer, PartAnswer):
            part = read.answer.page
        elif self.outcomes[index] != OK:
            return _without_items(self.outcomes[index])
        else:
            return SpanPart(outcome_of(read), -1, 0, b"", [], damages_of({0: read}))
        if read.oldest:
            end = part.high if part.high and (not read.key or part.high < read.key) else b""
        else:
            end = part.low if part.low > read.after else b""
        count = len(part)
        if form == WITH_IDS:
            count = sum([len(key) > MIN_ITEM_KEY_BYTES for key in part.keys])
        if is_number:
            return SpanPart(OK, part.version, count, end, [], horizon=part.horizon)
        self._sent[index] = part
        return SpanPart(OK, part.version, count, end, raw(array_head(count) + part.packed), horizon=part.horizon)


class SpanRead(_Spans):
    """One caller's span. The response may end early, and says where to continue."""

    def __init__(self, message: ReadSpan, cache: PageCache, now: float, deadline: float) -> None:
        after, before, limit = message.after, message.before, message.limit
        read = Read(
            message.timeline, before, limit, deadline, MAX_SPAN_BYTES, part=limit, after=after, oldest=message.oldest
        )
        if not _is_valid(read):
            raise InvalidRequest(
                f"malformed ReadSpan: limit {limit} (1 to {MAX_BATCH_ITEMS}), from {after!r} to {before!r}"
            )
        read.searches_until = now + SEARCH_SHARE * (deadline - now)
        form = WITH_IDS if message.with_ids else message.counted
        form = message.columns if message.columns in (ITEM_COLUMNS, TIME_COLUMN) else form
        super().__init__([read], bytes([form]), cache, own=message.own)

    def answer(self) -> SpanPart:
        return self._part(0)


class SpansRead(_Spans):
    """The spans of several callers, who all wait for the slowest: what one step does not complete is deferred."""

    may_defer = True

    def __init__(self, message: ReadSpans, cache: PageCache, now: float, deadline: float) -> None:
        columns = message.after, message.before, unpack_u32(message.limits), message.oldest
        max_bytes = share_of_answer(checked_count(message.timelines, *columns, message.counted))
        reads = [
            Read(timeline, before, limit, deadline, max_bytes, part=limit, after=after, oldest=bool(oldest))
            for timeline, after, before, limit, oldest in zip(message.timelines, *columns, strict=True)
        ]
        super().__init__(reads, message.counted, cache, own=False)

    def answer(self) -> SpanParts:
        parts, room = [], MAX_ANSWER_BYTES
        for index, read in enumerate(self._reads):
            part = self._part(index)
            size = len(self._sent[index].packed) if index in self._sent else answer_bytes(read) if part.columns else 0
            if (part.end and part.count < read.limit) or size > room:
                self._sent.pop(index, None)
                part = _without_items(DEFERRED)
            else:
                room -= size
            parts.append(part)
        return SpanParts(parts)


def _is_valid(read: Read) -> bool:
    after, before = read.after, read.key
    return is_page_read(after, read.limit) and is_page_read(before, read.limit) and (not before or after < before)


def _without_items(outcome: int) -> SpanPart:
    return SpanPart(outcome, -1, 0, b"", [])
