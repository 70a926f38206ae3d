"""One request for a span of time of a timeline (*pure*)."""

from __future__ import annotations

from ..errors import InvalidRequest
from ..keys import MAX_BATCH_ITEMS
from ..messages import OK, ReadSpan, SpanPart
from ..timelines.packed_items import array_head
from .lookups import NO_PAGE, damages_of, is_page_read, outcome_of, raw
from .pages.page import CachedPage
from .reader.requests import PartAnswer, Read

MAX_SPAN_BYTES = 4 << 20  # items of one response: a slow node has to send it before its caller times out
SEARCH_SHARE = 0.5  # of a request's time, to look for a first item; then the caller is told how far there is none


class SpanRead:
    """The state of one request.

    `read`: a strong read for it, if no page in memory has the span. `found`: the items of the response, packed.
    """

    def __init__(self, message: ReadSpan, now: float, deadline: float) -> None:
        """Raises InvalidRequest for a limit or a bound that no client sends."""
        after, before = message.after, message.before
        is_valid = is_page_read(after, message.limit) and is_page_read(before, message.limit)
        if not is_valid or (before and after >= before):
            raise InvalidRequest(
                f"malformed ReadSpan: limit {message.limit} (1 to {MAX_BATCH_ITEMS}), from {after!r} to {before!r}"
            )
        limit = message.limit
        self.read = Read(
            message.timeline, before, limit, deadline, MAX_SPAN_BYTES, part=limit, after=after, oldest=message.oldest
        )
        self.read.searches_until = now + SEARCH_SHARE * (deadline - now)
        self.found = array_head(0)
        self._message = message

    def answer(self, page: CachedPage, outcome: int) -> SpanPart:
        """Return the response from a proven page, or with `NO_PAGE` from the answer of `read`.

        `outcome`: why nothing could be read, else OK.
        """
        read, message = self.read, self._message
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
        self.found = array_head(len(part)) + part.packed
        return SpanPart(OK, part.version, len(part), end, raw(self.found), horizon=part.horizon)
