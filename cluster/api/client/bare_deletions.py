"""Deletions by a time alone, whose caller has left out the id.

They mean the item with the empty id. If their instant has items with an id, such as appended ones, the caller may have
meant one of those, and would take it for deleted. So the deletion is refused, whether or not the item with the empty id
is there: else its repetition would be refused after it has succeeded. Only a strong read can tell, as the items may be
cold or expired. Whoever talks to the nodes makes it before the write: a direct client, or the gateway.

Most timelines have no ids at all. So a call with many keys first counts the items with an id around them, in bulk.

A refusal holds at the version that was read. The write needs no condition: what it spares was written during the call.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import chain, groupby
from operator import itemgetter

from ...access.chunks.layout import chunks_at
from ...access.requests.batch import describe_timeline
from ...access.requests.item_refusals import named_by_key, refusal_of_request
from ...access.requests.pages import Page
from ...access.requests.read_requests import SEND_AGAIN
from ...access.requests.spans import PartRequest, TimelineSpan
from ...access.requests.write_requests import WriteRequest
from ...base.support.callers import Callers
from ...errors import Corrupt, InvalidRequest, Rejected, TimeTierError, Unavailable
from ...model.keys import MAX_BATCH_ITEMS, MAX_TIMESTAMP, item_key, split_item_key, timestamp_floor
from ...model.messages import APPEND, DELETE, ERASE, WIPE, WITH_IDS, SpanPart
from ...model.timelines.deleted_spans import span_of

ReadSpan = Callable[[TimelineSpan, int], Awaitable[Page]]
ReadParts = Callable[[list[PartRequest]], Awaitable[list[SpanPart | TimeTierError]]]
Errors = dict[int, TimeTierError]
"""By the index of a request."""
_Asked = tuple[int, bytes]  # the index of a request, and one of its keys

_READS_AT_ONCE = 64
_COUNTS_AT_ONCE = 1_000
_FEW_KEYS = 3  # of a call or a timeline: reading them one by one costs no more
_WAITED_S = 0.5
_INSTANT_BYTES = 8


async def check_bare_deletions(
    read: ReadSpan, count: ReadParts, requests: Sequence[WriteRequest], loop: asyncio.AbstractEventLoop | None = None
) -> Errors:
    """Return the errors of the requests that are refused, or could not be checked. These must not be applied.

    `loop`: the store's, if this may begin in a caller's thread.
    """
    loop = loop or asyncio.get_running_loop()
    asked = [(index, one) for index, request in enumerate(requests) for one in _doubtful_keys(request)]
    has_waited = False
    if len(asked) >= _FEW_KEYS:
        asked, has_waited = await _near_ids(count, requests, asked, loop.time)
    if len(asked) > 1:  # their reads run in tasks
        await Callers.of(loop).to_loop()
    refused, unread = await _read_all(read, requests, asked, has_waited, loop.time)
    return unread | {index: refusal_of_request(errors) for index, errors in refused.items()}


async def _near_ids(
    count: ReadParts, requests: Sequence[WriteRequest], asked: list[_Asked], now: Callable[[], float]
) -> tuple[list[_Asked], bool]:
    """Return the keys whose instant may have items with an id, and whether a count has waited in vain.

    One count covers all keys of a timeline, unless many other items lie between them. Then each key gets its own.
    """
    groups = [list(keys) for _, keys in groupby(asked, itemgetter(0))]
    left = deque(part for keys in groups for part in ([keys] if len(keys) >= _FEW_KEYS else _one_by_one(keys)))
    near: list[_Asked] = []
    has_waited = False
    while left and not has_waited:
        groups, began = [left.popleft() for _ in range(min(len(left), _COUNTS_AT_ONCE))], now()
        parts = await count([_count_of(requests[keys[0][0]].timeline, keys) for keys in groups])
        has_failed = any(isinstance(part, TimeTierError) and part is not SEND_AGAIN for part in parts)
        has_waited = has_failed and now() - began > _WAITED_S
        for keys, part in zip(groups, parts, strict=True):
            if not isinstance(part, SpanPart) or part.count or part.end:
                if len(keys) > 1:
                    left += _one_by_one(keys)
                else:
                    near += keys
    return sorted(chain(near, *left)), has_waited


def _one_by_one(keys: list[_Asked]) -> list[list[_Asked]]:
    return [[one] for one in keys]


def _count_of(timeline: bytes, keys: list[_Asked]) -> PartRequest:
    """Return the request for the number of items with an id from the instant of the first key to that of the last."""
    span = TimelineSpan(timeline, keys[0][1] + b"\0", _end_of_instant(keys[-1][1]))
    return PartRequest(span, min(2 * len(keys) - 1, MAX_BATCH_ITEMS), WITH_IDS)


def _end_of_instant(key: bytes) -> bytes:
    timestamp, _ = split_item_key(key)
    return timestamp_floor(timestamp + 1) if timestamp < MAX_TIMESTAMP else b""


async def _read_all(
    read: ReadSpan, requests: Sequence[WriteRequest], asked: list[_Asked], has_waited: bool, now: Callable[[], float]
) -> tuple[dict[int, list[Rejected]], Errors]:
    """Return by request the refusals of its deletions, and the errors of the requests that can't be read."""
    refused: dict[int, list[Rejected]] = {}
    unread: Errors = {}
    for start in range(0, len(asked), _READS_AT_ONCE):
        part, began = [one for one in asked[start : start + _READS_AT_ONCE] if one[0] not in unread], now()
        found = await _outcomes([_has_ids(read, requests[at], key) for at, key in part])
        failure = None
        for (index, key), has_ids in zip(part, found, strict=True):
            if isinstance(has_ids, Unavailable | Corrupt):
                unread[index] = failure = has_ids
            elif isinstance(has_ids, BaseException):
                raise has_ids
            elif has_ids:
                refused.setdefault(index, []).append(_refusal(requests[index].timeline, key))
        # Reads of a group that is known to be down fail at once. Otherwise each part would wait for its time-out.
        if failure is not None and now() - began > _WAITED_S:
            if has_waited:
                return refused, {index: failure for index, _ in asked[start + _READS_AT_ONCE :]} | unread
            has_waited = True
    return refused, unread


async def _outcomes(reads: list[Awaitable[bool]]) -> Sequence[bool | BaseException]:
    """Return the result or the error of each read. A single one needs no task, and so no event loop."""
    if len(reads) > 1:
        return await asyncio.gather(*reads, return_exceptions=True)
    try:
        return [await read for read in reads]
    except TimeTierError as error:
        return [error]


def _doubtful_keys(request: WriteRequest) -> Iterator[bytes]:
    """Yield the keys of deletions without an id, unless the request has something else to do at their instant.

    Such a caller knows of the other items, as when it gives an item an id, and may repeat its call.
    """
    if not request.without_id or WIPE in request.kinds:
        return
    mutations = list(zip(request.kinds, request.keys, strict=True))
    spans = [span_of(key) for kind, key in mutations if kind == ERASE]
    named = {
        key[:_INSTANT_BYTES]
        for kind, key in mutations
        if kind not in (APPEND, ERASE) and (kind != DELETE or key not in request.without_id)
    }
    for key in sorted(request.without_id):
        if key[:_INSTANT_BYTES] not in named and not any(
            low <= key and (not high or key < high) for low, high in spans
        ):
            yield key


async def _has_ids(read: ReadSpan, request: WriteRequest, key: bytes) -> bool:
    """Return whether the instant of a key has items with an id."""
    low, end = key + b"\0", _end_of_instant(key)
    while (page := await read(TimelineSpan(request.timeline, low, end, True), 1)).items:
        if (chunks := chunks_at(page.items[0].timestamp, page.items[0].id)) is None:
            break
        low = item_key(*chunks.span[1])  # these rows are no items
    # A conflict tells more, since it may be the call's own earlier attempt.
    return bool(page.items) and request.if_version in (-1, page.version)


def _refusal(timeline: bytes, key: bytes) -> Rejected:
    """The error names no stored id, since a token may have the right to delete, and not to read."""
    error = InvalidRequest(
        f"{describe_timeline(timeline)} has items with an id at timestamp={split_item_key(key)[0]}, and deleting by "
        'that time alone would leave them: pass the item or its id, or id="" for the item that has none',
        reason="no id",
    )
    return named_by_key(error, timeline, key)
