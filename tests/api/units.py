"""Which calls are refused for their times alone: bare numbers in another unit, and deletions after a bare date."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from .model import BOUNDS, is_bare_date, policy_of

REFUSAL = "If it is in|pass it as `since`"
_FIRST_S, _END_S = (datetime(year, 1, 1, tzinfo=UTC).timestamp() for year in (2001, 2100))


def is_mistaken(table: str, method: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether a call of `Table` must be refused."""
    if method == "apply":
        return any(
            is_mistaken(table, one.kind, (None, one.timestamp), one._asdict()) for one in arguments[1].operations
        )
    if method == "delete_range" and is_bare_date(options.get("after")):
        return True
    return any(_is_in_other_unit(table, time) for time in _bare_times(method, arguments, options))


def _bare_times(method: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Iterator[Any]:
    for bound in map(options.get, BOUNDS):
        yield from bound if isinstance(bound, list) else [bound]
    match method:
        case "put":
            yield arguments[1]
        case "delete" | "pop" if options.get("id") is None:
            yield arguments[1]
        case "append":
            yield options.get("timestamp")
        case "put_many" | "write":
            yield from (item[1] for item in arguments[0])
        case "append_many":
            yield from (time for item in arguments[0] for time in item[2:])
        case "delete_many":
            yield from (key[1] for key in arguments[0] if len(key) == 2)


def _is_in_other_unit(table: str, time: Any) -> bool:
    policy = policy_of(table)
    if isinstance(time, str) and time.isdigit():
        time = int(time)
    others = {1, 1_000, 1_000_000, 1_000_000_000} - {policy.per_second}
    return policy.has_times and type(time) is int and any(_FIRST_S <= time // unit < _END_S for unit in others)
