"""`TimeLimits`: the times that may be written, and the errors for all others (*pure*).

Replicas decide on a table's limits, and gateways on a token's. What they refuse is traced to its items here, and a dry
run judges rows by the same limits beforehand.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from ...base.support.formatting import duration, instant
from ...errors import Expired, Forbidden, InvalidRequest, Rejected
from ...infra.scripting.clocks import MAX_STEP_US
from ...model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, split_item_key, split_timeline
from ...model.messages import APPEND, PUT
from ...model.placement.topology import TablePolicy
from .item_refusals import has_time, named, refusal_of_request
from .write_requests import WriteRequest


class Limit(NamedTuple):
    """One reason to refuse an item: a timestamp outside `earliest` to `latest` gets the `error` for it."""

    error: Callable[[int], Rejected]
    earliest: int = MIN_TIMESTAMP
    latest: int = MAX_TIMESTAMP


class TimeLimits:
    """Some limits, at one instant. All timestamps from `earliest` to `latest` pass."""

    def __init__(self, limits: Iterable[Limit]) -> None:
        self._limits = list(limits)
        self.earliest = max([MIN_TIMESTAMP, *(limit.earliest for limit in self._limits)])
        self.latest = min([MAX_TIMESTAMP, *(limit.latest for limit in self._limits)])

    def refusal(self, owner: bytes, timestamp: int, item_id: bytes = b"") -> Rejected | None:
        """Return the error for an item that can't be written."""
        for limit in self._limits:
            if not limit.earliest <= timestamp <= limit.latest:
                return named(limit.error(timestamp), owner, timestamp, item_id)
        return None

    def refusal_of(self, request: WriteRequest) -> Rejected | None:
        """Return the error for a request that gives such a time to a put or an append."""
        owner = split_timeline(request.timeline)[2]
        errors = [
            error
            for kind, key in zip(request.kinds, request.keys, strict=True)
            if kind in (PUT, APPEND) and has_time(key) and (error := self.refusal(owner, *split_item_key(key)))
        ]
        return refusal_of_request(errors) if errors else None


def table_limits(table: str, policy: TablePolicy, now_us: int) -> list[Limit]:
    """Return the limits of a table's policy, in the order in which replicas tell them."""
    earliest, latest = policy.time_bounds(now_us)
    return [
        max_ahead(table, policy, latest),
        max_behind(table, policy, earliest),
        expiry(table, policy, policy.expired_before(now_us), now_us),
    ]


def max_ahead(table: str, policy: TablePolicy | None, latest: int) -> Limit:
    """Return the limit of a table that takes no time after `latest`."""
    error = _too_far(table, f"in the future: the table's max_ahead allows none after {_dated(latest, policy)}")
    return Limit(lambda _: error, latest=latest)


def max_behind(table: str, policy: TablePolicy | None, earliest: int) -> Limit:
    """Return the limit of a table that takes no time before `earliest`."""
    error = _too_far(table, f"in the past: the table's max_behind allows none before {_dated(earliest, policy)}")
    return Limit(lambda _: error, earliest=earliest)


def expiry(table: str, policy: TablePolicy | None, earliest: int, now_us: int) -> Limit:
    """Return the limit for items that no read would return. `now_us` only chooses the advice."""
    advice = "Leave it out"
    if policy is not None and earliest > policy.expired_before(now_us + MAX_STEP_US):
        advice = "The table's policy would keep it: write it again after the next run of the sink"
    elif policy is not None:
        advice = (
            f"Leave it out, or write it to a table with a longer retention than "
            f"{duration(policy.retention / policy.per_second)}. State at a fixed timestamp, such as 0, needs a "
            "table without a retention"
        )
    error = Expired(
        f"table {table!r}: an item was not written, since those with a timestamp before {_dated(earliest, policy)} "
        f"have expired. {advice}",
        expired_before=earliest,
    )
    return Limit(lambda _: error, earliest=earliest)


def token_limits(
    title: str, ahead_s: float | None, behind_s: float | None, per_second: int, now_us: int, *, is_derived: bool
) -> list[Limit]:
    """Return the limits of a token. `title`: how errors call it. `is_derived`: it comes from `issue_token`."""

    def error_for(side: str, limit_s: float, where: str) -> Callable[[int], Rejected]:
        setting = f"max_{side}_s" if is_derived else f"--max-{side}"
        return lambda timestamp: Forbidden(
            f"{title} may not write more than {duration(limit_s)} in the {where} (its {setting}): "
            f"timestamp={timestamp} is {instant(timestamp * 1_000_000 // per_second)}, and the gateway's clock shows "
            f"{instant(now_us)}"
        )

    now, limits = now_us * per_second // 1_000_000, []
    if ahead_s is not None:
        limits.append(Limit(error_for("ahead", ahead_s, "future"), latest=now + int(ahead_s * per_second)))
    if behind_s is not None:
        limits.append(Limit(error_for("behind", behind_s, "past"), earliest=now - int(behind_s * per_second)))
    return limits


def _too_far(table: str, reason: str) -> InvalidRequest:
    return InvalidRequest(
        f"table {table!r}: a timestamp is too far {reason} at present. Check its unit and the clock that it comes from",
        reason="out of bounds",
    )


def _dated(timestamp: int, policy: TablePolicy | None) -> str:
    """The date shows if a clock is wrong."""
    return str(timestamp) if policy is None else f"{timestamp} ({instant(timestamp * 1_000_000 // policy.per_second)})"
