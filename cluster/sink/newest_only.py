"""Tables that keep only the newest items of each timeline: the others are deleted at each run of the sink. *Pure*.

Storage nodes list the timelines with the number of their items. Only those that have too many, or may have more in
blocks than was counted, are looked at.
"""

from __future__ import annotations

from ..client.items import erase_request
from ..client.owner_lists import list_timelines
from ..client.scripts import write
from ..effects import Script
from ..errors import TimeTierError
from ..keys import bucket_prefix
from ..view import View

_TIMELINES_A_PAGE = 1_000
_AT_ONCE = 32


def keep_newest(view: View, table: bytes, count: int, timeout_s: float) -> Script[int]:
    """Delete all but the newest `count` items of each timeline of a table. Return how many timelines had more.

    Raises the first error; what was done until then stays.
    """
    shortened = 0
    cursor = bucket_prefix(0)
    while cursor:
        listing = yield from list_timelines(view, table, b"", cursor, _TIMELINES_A_PAGE)
        cursor = listing.next
        long = [one.timeline for one in listing.found if one.items > count or one.has_more or not one.is_sure]
        for start in range(0, len(long), _AT_ONCE):
            requests = [erase_request(timeline, b"", b"", -1, count) for timeline in long[start : start + _AT_ONCE]]
            for outcome in (yield from write(view, requests, timeout_s)):
                if isinstance(outcome, TimeTierError):
                    raise outcome
            shortened += sum([not request.is_unchanged for request in requests])
    return shortened
