"""Splits requests that a proxy rejects as too large. The proxy's limit is unknown, so a rejected part is halved.

The writes to one timeline are atomic, and are never split.

A write with the caller's idempotency key is not split either. The store recognizes a retry by the request's entire
content. It would apply the parts even if an earlier attempt had taken another path and been applied whole. For the same
reason, `GatewayClient.call` does not report a rejection after an attempt whose outcome is unknown.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from ....access.requests.keyed_writes import Outcomes
from ....access.requests.write_requests import WriteRequest
from ....errors import Corrupt, OutcomeUnknown, Rejected, TimeTierError, TooLarge, Unavailable, with_results
from ...client.bulk_writes import is_refused_by_proxy
from ...client.feeds import FeedQuery, MergedItems, NodeFeed, merge_parts

_ATOMIC = "What a request writes to one timeline is atomic, and is not split"


async def write_in_parts(
    requests: Sequence[WriteRequest], write: Callable[[Sequence[WriteRequest]], Awaitable[Outcomes]], *, is_keyed: bool
) -> Outcomes:
    """Return the version or the error of each request. Raises an error only if nothing was written."""
    outcomes: Outcomes = []
    parts = [requests]  # a stack: the last part is sent next
    while parts:
        part = parts.pop()
        try:
            outcomes += await write(part)
        except (Unavailable, OutcomeUnknown) as error:  # give up, since each remaining part would time out too
            outcomes += [error] * len(part)
            unsent = Unavailable(f"not sent, as an earlier part of the call has failed with {type(error).__name__}")
            return outcomes + [unsent] * (len(requests) - len(outcomes))
        except Rejected as error:
            if not is_refused_by_proxy(error):
                if not outcomes:
                    raise
                return outcomes + [error] * (len(requests) - len(outcomes))
            if len(requests) == 1:
                raise _with_reason(error, _ATOMIC) from None
            if is_keyed:
                raise _with_reason(error, "A call with an idempotency key is not split") from None
            if len(part) == 1:
                outcomes.append(_with_reason(error, _ATOMIC))
            else:
                parts += part[len(part) // 2 :], part[: len(part) // 2]
        except Exception as error:  # such as that of the function that gives a token
            if not outcomes:
                raise
            outcomes += [OutcomeUnknown(f"a part of the call has failed with {error!r}")] * len(part)
            return outcomes + [Unavailable(f"not sent, after {error!r}")] * (len(requests) - len(outcomes))
    return outcomes


async def read_in_parts(count: int, read: Callable[[slice], Awaitable[Sequence[Any]]], convert: Any) -> list[Any]:
    """Return `count` results. `read` requests a slice of them, and may return only the beginning of the slice."""
    found: list[Any] = []
    most = count
    while len(found) < count:
        most = min(most, count - len(found))
        try:
            part = await read(slice(len(found), len(found) + most))
        except Corrupt as error:
            part = error.results or [error]
        except Unavailable as error:  # without results, each remaining part would fail too
            part = error.results or [error] * (count - len(found))
        except TooLarge as error:
            if most == 1 or not is_refused_by_proxy(error):
                raise
            most = (most + 1) // 2
            continue
        found += [one if one is None or isinstance(one, TimeTierError) else convert(one) for one in part]
    for one in found:
        if isinstance(one, Corrupt | Unavailable):
            raise one if count == 1 else with_results(one, found)
    return found


async def read_feed_in_parts(query: FeedQuery, read: Callable[[FeedQuery], Awaitable[MergedItems]]) -> MergedItems:
    """Read a feed. If a proxy rejects the request, read each half of the timelines separately and merge the results."""
    half = len(query.timelines) // 2
    try:
        return await read(query)
    except TooLarge as error:
        if not half or not is_refused_by_proxy(error):
            raise
    parts, missing = [], []
    for indices in (range(half), range(half, len(query.timelines))):
        timelines = query.timelines[indices.start : indices.stop]
        merged = await read_feed_in_parts(query._replace(timelines=timelines), read)
        parts.append(NodeFeed.of(merged, indices))
        missing += [indices[place] for place in merged.missing]
    return merge_parts(parts, query)._replace(missing=missing)


def _with_reason(error: TimeTierError, reason: str) -> TooLarge:
    return TooLarge(f"{error.message}. {reason}", **error.fields)
