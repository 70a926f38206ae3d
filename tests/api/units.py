"""Which calls are refused for their times alone: bare numbers in another unit, and deletions by what may be a day."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from timetier.cluster.access.requests.table_unit import is_compact_date

from .model import BOUNDS, is_bare_date, policy_of

OTHER_UNIT = "If it is in"
REFUSAL = f"{OTHER_UNIT}|pass it as `since`|reads as a date"
_FIRST_S, _END_S = (datetime(year, 1, 1, tzinfo=UTC).timestamp() for year in (2001, 2100))


def is_mistaken(table: str, method: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether a call of `Table` must be refused as a whole."""
    if method == "apply":
        return any(
            is_mistaken(table, one.kind, (None, one.timestamp), one._asdict()) for one in arguments[1].operations
        )
    if method == "delete_range" and is_bare_date(options.get("after")):
        return True
    if method == "delete_range" and any(_reads_as_date(table, options.get(name)) for name in BOUNDS):
        return True
    if method.endswith("_many") and options.get("if_version") is None:
        return False  # see `batches.py`
    return has_other_unit(table, method, arguments, options)


def has_other_unit(table: str, method: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether a call has a bare number in another unit. A put with an id as bytes is a copy."""
    return any(_is_in_other_unit(table, time) for time in _bare_times(method, arguments, options))


def _bare_times(method: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Iterator[Any]:
    for bound in map(options.get, BOUNDS):
        yield from bound if isinstance(bound, list) else [bound]
    match method:
        case "put" if type(options.get("id")) is not bytes:
            yield arguments[1]
        case "delete" | "pop" if options.get("id") is None:
            yield arguments[1]
        case "append":
            yield options.get("timestamp")
        case "put_many" | "write":
            yield from (item[1] for item in arguments[0] if len(item) < 4 or type(item[3]) is not bytes)
        case "append_many":
            yield from (time for item in arguments[0] for time in item[2:])
        case "delete_many":
            yield from (key[1] for key in arguments[0] if len(key) == 2)


def _reads_as_date(table: str, bound: Any) -> bool:
    policy = policy_of(table)
    return policy.has_times and type(bound) is int and is_compact_date(bound, policy.per_second)


def _is_in_other_unit(table: str, time: Any) -> bool:
    policy = policy_of(table)
    if isinstance(time, str) and time.isdigit():
        time = int(time)
    others = {1, 1_000, 1_000_000, 1_000_000_000} - {policy.per_second}
    return policy.has_times and type(time) is int and any(_FIRST_S <= time // unit < _END_S for unit in others)
