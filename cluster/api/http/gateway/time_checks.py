"""Checks a write's timestamps against the token's bounds.

The storage nodes check the table's own bounds (`replica/writes/time_bounds.py`, `expired_writes.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ....access.requests.table_unit import changed_unit
from ....access.requests.time_limits import TimeLimits
from ....errors import InvalidRequest
from ....model.timelines.times import checked_timestamp
from ...client.refused_writes import unless_refused
from ...client.table import AsyncTable, unit_of, with_limits, with_unit
from ..schema import types
from .requests import Request

GivenItem = tuple[Any, Any]
"""The time of an item as the caller has sent it, None if the store is to choose it; and its id."""


def take_stated_unit(request: Request) -> None:
    """Let the table take all numbers of a request that vouches for their unit. Raises InvalidRequest if it is wrong."""
    stated = request.call.request.headers.get(types.UNIT_HEADER)
    if stated is None and not getattr(request.query, "any_unit", False):
        return
    unit = unit_of(request.table)
    if stated not in (None, str(unit.per_second)):
        request.key = unless_refused(request.key, changed_unit(unit.table, unit.per_second))
    request.table = with_unit(request.table, unit.unchecked)


def check_times(request: Request, items: Iterable[GivenItem]) -> None:
    """Refuse a request for one timeline if the token may not write the time of one of its items. Raises Forbidden."""
    if (limits := _limits_of(request)) is None:
        return
    per_second = request.table.policy.per_second
    for at, item_id in items:
        try:
            refusal = at is not None and limits.refusal(
                request.owner, checked_timestamp(at, per_second), bytes(item_id)
            )
        except InvalidRequest:
            continue  # the table refuses the whole call, and its error names the item
        if refusal:
            if refusal.fields["timestamp"] > limits.latest:  # no earlier attempt was within the bounds
                raise refusal
            request.key = unless_refused(request.key, refusal)
            return


def limited_table(request: Request) -> AsyncTable:
    """Return the table for a write to many timelines. It refuses those with a time that the token may not write."""
    limits = _limits_of(request)
    return request.table if limits is None else with_limits(request.table, limits)


def _limits_of(request: Request) -> TimeLimits | None:
    rights = request.rights
    if rights.max_ahead_s is None and rights.max_behind_s is None:
        return None
    return rights.time_limits(request.table.policy.per_second, int(request.store.view.wall_s() * 1e6))
