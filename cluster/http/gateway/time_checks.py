"""Checks a write's timestamps against the token's bounds, for a wrong unit, and for immediate expiry.

Python's warnings don't reach an HTTP client. So a mistake that would lose data is rejected, and lesser problems become
warnings in the response. The storage nodes check the table's own bounds (`replica/paxos/time_bounds.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ...client.arguments import timeline_of
from ...client.bounds import Bound
from ...client.current_versions import current_versions
from ...client.times import checked_timestamp
from ...client.timestamp_units import AHEAD_S, other_unit, unit_warning
from ...client.types import Appended
from ...errors import Forbidden, InvalidRequest
from ...keys import MAX_TIMESTAMP, MIN_TIMESTAMP, owner_text
from ...scripting.drive import drive
from ...support.formatting import duration, instant
from ..schema import types
from .requests import Request

GivenTime = tuple[bytes, int | str | None]
"""The owner of an item, and its time as the caller has sent it; None if the store is to choose it."""

_ANY_UNIT = "To use it as it is, add any_unit=true"


async def check_times(request: Request, items: Sequence[GivenTime]) -> None:
    """Check the times of all items that a request is about to put or append. Raises Forbidden, InvalidRequest."""
    policy, now_s = request.table.policy, request.store.view.wall_s()
    timestamps = _valid_timestamps(items, policy.per_second)
    if not timestamps:
        return
    oldest = min(timestamps)
    for timestamp in (oldest, max(timestamps)):
        try:
            request.rights.require_time(timestamp, policy.per_second, now_s)
        except Forbidden as error:
            if request.key is None or timestamp > now_s * policy.per_second:
                raise
            request.key.refusal = error  # defer the error: an earlier attempt may have been within the bounds
            return
    if not request.query.any_unit:
        try:
            await _check_units(request, items)
        except InvalidRequest as error:
            if request.key is None:
                raise
            request.key.refusal = error  # an earlier attempt may have met another policy
            return
    if _is_beyond_retention(request, oldest, now_s):
        message = (
            f"timestamp={oldest} is {_date(request, oldest)}, and table {request.table_name!r} has a retention of "
            f"{duration(policy.retention / policy.per_second)}: the item expires at once"
        )
        request.warnings.append(types.WriteWarning(types.EXPIRED, message))


def check_span(request: Request, before: Bound | None, after: Bound | None) -> None:
    """Reject deletion bounds that seem to be in the wrong unit.

    For example, `after=Date.now()` is in milliseconds, and would delete a whole timeline that uses microseconds.
    """
    for name, bound in (("before", before), ("after", after)):
        at = bound[0] if isinstance(bound, tuple) else bound
        if isinstance(at, int) and not request.query.any_unit and MIN_TIMESTAMP <= at <= MAX_TIMESTAMP:
            warning = unit_warning(name, at, request.table_name, request.table.policy.per_second)
            if warning:
                raise InvalidRequest(f"{warning}. {_ANY_UNIT}")


def check_appended(request: Request, items: Iterable[GivenTime], outcomes: Iterable[object]) -> None:
    """Warn if an item that was appended without a timestamp was assigned one far in the future."""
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


async def _check_units(request: Request, items: Sequence[GivenTime]) -> None:
    """Warn about a timestamp that seems to be in the wrong unit. Reject it if the item would expire immediately."""
    own = request.table.policy.per_second
    doubtful = [(at, unit, owner) for owner, at in items if isinstance(at, int) and (unit := other_unit(at, own))]
    if not doubtful:
        return
    timestamp, unit, owner = min(doubtful)
    warning = unit_warning("timestamp", timestamp, request.table_name, own)
    # Use the intended time as a lower bound for now, so that the check works even if the gateway's clock shows 1970.
    now_s = max(request.store.view.wall_s(), timestamp / unit)
    if unit < own and (_is_beyond_retention(request, timestamp, now_s) or timestamp < await _horizon(request, owner)):
        raise InvalidRequest(f"the item would expire at once: {warning}. {_ANY_UNIT}")
    request.warnings.append(types.WriteWarning(types.OTHER_UNIT, warning))


def _is_beyond_retention(request: Request, timestamp: int, now_s: float) -> bool:
    policy = request.table.policy
    return bool(policy.retention) and timestamp < now_s * policy.per_second - policy.retention


async def _horizon(request: Request, owner: bytes) -> int:
    """Return the timestamp below which items have expired. It stays in force even if the retention is lifted."""
    store = request.store
    timeline = timeline_of(request.table_name.encode(), owner, store.buckets)
    found = await drive(current_versions(store.view, [timeline], store.view.settings.timeout_s), store.carrier)
    return found.horizons.get(timeline, MIN_TIMESTAMP)


def _date(request: Request, timestamp: int) -> str:
    return instant(timestamp * 1_000_000 // request.table.policy.per_second)
