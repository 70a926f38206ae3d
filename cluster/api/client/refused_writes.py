"""Calls of which the client, or the gateway, refuses some timelines before they are sent.

The others are written all the same. With an idempotency key the refused requests are sent too, but only to be answered:
an earlier attempt may have passed, under another policy, at another time, or before an item was there.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from ...access.requests.keyed_writes import IdempotencyKey, Outcomes
from ...access.requests.write_requests import WriteRequest
from ...errors import KeyReused, OutcomeUnknown, Rejected, TimeTierError

WriteAll = Callable[[Sequence[WriteRequest], IdempotencyKey | None], Awaitable[Outcomes]]


def unless_refused(key: IdempotencyKey | None, refusal: Rejected | None) -> IdempotencyKey | None:
    """Return the key for a call that is refused as a whole, or without a key raise its `refusal`, if any."""
    if refusal is None:
        return key
    if key is None:
        raise refusal
    return key.with_(refusal=refusal)


async def write_unrefused(
    write: WriteAll, requests: Sequence[WriteRequest], key: IdempotencyKey | None, errors: Mapping[int, TimeTierError]
) -> Outcomes:
    """Write the requests that have none of the `errors`, which are by index. Return all outcomes."""
    each = list(requests)
    if key is None:
        passed = [request for index, request in enumerate(each) if index not in errors]
        outcomes = iter(await write(passed, None) if passed else ())
        return [errors[index] if index in errors else next(outcomes) for index in range(len(each))]
    for index in errors:
        each[index].only_replays = True
    return [
        outcome if index not in errors or _is_of_earlier_attempt(outcome) else key.error_for(errors[index])
        for index, outcome in enumerate(await write(each, key))
    ]


def _is_of_earlier_attempt(outcome: int | TimeTierError) -> bool:
    return isinstance(outcome, int | KeyReused | OutcomeUnknown)
