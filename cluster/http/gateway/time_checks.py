"""Checks a write's timestamps against the token's bounds, and warns of appends in the future.

The storage nodes check the table's own bounds (`replica/writes/time_bounds.py`, `expired_writes.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ...client.table import unit_of, unless_refused, with_unit
from ...client.types import Appended
from ...client.warned import AHEAD_S
from ...errors import Forbidden, InvalidRequest
from ...keys import owner_text
from ...support.formatting import instant
from ...timelines.times import checked_timestamp
from ...transport.table_unit import changed_unit
from ..schema import types
from .requests import Request

GivenTime = tuple[bytes, int | str | None]
"""The owner of an item, and its time as the caller has sent it; None if the store is to choose it."""


def take_stated_unit(request: Request) -> None:
    """Let the table take all numbers of a request that vouches for their unit. Raises InvalidRequest if it is wrong."""
    stated = request.call.request.headers.get(types.UNIT_HEADER)
    if stated is None and not getattr(request.query, "any_unit", False):
        return
    unit = unit_of(request.table)
    if stated not in (None, str(unit.per_second)):
        request.key = unless_refused(request.key, changed_unit(unit.table, unit.per_second))
    request.table = with_unit(request.table, unit.unchecked)


async def check_times(request: Request, items: Sequence[GivenTime]) -> None:
    """Check the times of all items that a request is about to put or append. Raises Forbidden, InvalidRequest."""
    policy, now_s = request.table.policy, request.store.view.wall_s()
    timestamps = _valid_timestamps(items, policy.per_second)
    if not timestamps:
        return
    for timestamp in (min(timestamps), max(timestamps)):
        try:
            request.rights.require_time(timestamp, policy.per_second, now_s)
        except Forbidden as error:
            if request.key is None or timestamp > now_s * policy.per_second:
                raise
            request.key.refusal = error  # defer the error: an earlier attempt may have been within the bounds
            return


def check_appended(request: Request, items: Iterable[GivenTime], outcomes: Iterable[object]) -> None:
    """Warn if an item that was appended without a timestamp was assigned one far in the future."""
    if not request.table.policy.has_times:
        return
    far = (request.store.view.wall_s() + AHEAD_S) * request.table.policy.per_second
    for (owner, given), outcome in zip(items, outcomes, strict=True):
        if given is None and isinstance(outcome, Appended) and outcome.timestamp >= far:
            message = (
                f"an item of owner {owner_text(owner)} was appended at timestamp={outcome.timestamp}, which is "
                f"{_date(request, outcome.timestamp)}: appends go behind the newest item, and that lies in the future "
                "(or a clock is wrong). Delete the items after the present time, and write again those that you need"
            )
            request.warnings.append(types.WriteWarning(types.FUTURE_APPEND, message))
            return


def _valid_timestamps(items: Iterable[GivenTime], per_second: int) -> list[int]:
    found = []
    for _, at in items:
        try:
            if at is not None:
                found.append(checked_timestamp(at, per_second))
        except InvalidRequest:
            continue  # the table refuses the whole call, and its error names the item
    return found


def _date(request: Request, timestamp: int) -> str:
    return instant(timestamp * 1_000_000 // request.table.policy.per_second)
