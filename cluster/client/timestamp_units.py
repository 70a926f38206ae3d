"""Warns of timestamps in another unit than the table's, and of appends that land in the far future.

A table counts seconds, milliseconds, microseconds or nanoseconds. A timestamp in the wrong one is valid, but its item
lands decades away: it sinks at once, or never. The years 2001 to 2099 have a separate range of numbers in each
unit, so a timestamp in the range of another unit is most likely a mistake. Small numbers, from programs that count
1, 2, 3, are in none of the ranges.
"""

from __future__ import annotations

import sys
import time
import warnings
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from numbers import Integral
from types import FrameType
from typing import Protocol

from ..keys import MIN_TIMESTAMP, split_item_key, timestamp_floor
from ..placement.topology import TablePolicy
from .arguments import GroupedWrites
from .transport.batch import describe_timeline
from .transport.write_requests import WriteRequest

_FIRST_S, _END_S = 978_307_200, 4_102_444_800  # 2001 and 2100
_UNITS = {1: "seconds", 1_000: "milliseconds", 1_000_000: "microseconds", 1_000_000_000: "nanoseconds"}
_KEYS = {unit: (timestamp_floor(_FIRST_S * unit), timestamp_floor(_END_S * unit)) for unit in _UNITS}
_YEAR_S = 31_556_952
AHEAD_S = 86_400  # more than clocks differ, even if one is set to the wrong time zone
_MOST_AHEAD = 100  # timelines that a client warns of


class Warned:
    """What a client has warned of: the units of `tables`, and `timelines` that lie in the future.

    `passed_on`: table and code of the warnings of a gateway. `is_silent`: it gives no warning at all.
    `wall_s`: the clock from which the future counts.
    """

    def __init__(self) -> None:
        self.wall_s: Callable[[], float] = time.time
        self.is_silent = False
        self.passed_on: set[tuple[bytes, str]] = set()
        self.tables: set[str] = set()
        self.timelines: set[bytes] = set()


class _Table(Protocol):
    """The part of an `AsyncTable` that the checks need."""

    name: str
    policy: TablePolicy
    _warned: Warned


def check_timestamp(table: _Table, key: bytes) -> None:
    """Warn if an item key, or the time of an appended item, begins with a timestamp in another unit."""
    first, end = _KEYS.get(table.policy.per_second, (b"", b""))
    if not first <= key < end and len(key) >= 8:
        _check(table, int.from_bytes(key[:8], "big") + MIN_TIMESTAMP)


def check_timestamps(table: _Table, writes: GroupedWrites) -> None:
    """Warn if the least or the greatest timestamp of a call is in another unit."""
    if writes.span is not None:
        for timestamp in writes.span:
            _check(table, timestamp)
    elif writes.requests:
        check_timestamp(table, min([min(request.keys) for request in writes.requests]))
        check_timestamp(table, max([max(request.keys) for request in writes.requests]))


def check_bound(table: _Table, name: str, bound: object) -> None:
    """Warn if a bound of a span that is about to be deleted is a timestamp in another unit.

    It does so every time: if warnings are errors, a second attempt must not delete what the first one has spared.
    """
    warning = unit_warning(name, int(bound), table.name, table.policy.per_second) if isinstance(bound, Integral) else ""
    if warning and not table._warned.is_silent:
        # Not `warn`, which remembers every message that it has shown: these differ with every bound.
        frame = sys._getframe(_caller_level() - 1)
        place = frame.f_code.co_filename, frame.f_lineno, frame.f_globals.get("__name__", "")
        warnings.warn_explicit(f"delete_range: {warning}", UserWarning, *place)


def check_appended(table: _Table, requests: Iterable[WriteRequest]) -> None:
    """Warn if an item that was appended without a time has got one far in the future; once for each timeline."""
    if table._warned.is_silent:
        return
    per_second = table.policy.per_second
    far = timestamp_floor((int(table._warned.wall_s()) + AHEAD_S) * per_second)
    for request in requests:
        if not request.appended or max(request.appended) < far:
            continue
        warned = table._warned.timelines
        taken = [key for given, key in zip(request.keys, request.appended, strict=False) if len(given) < 8]
        if max(taken, default=b"") >= far and request.timeline not in warned and len(warned) < _MOST_AHEAD:
            warned.add(request.timeline)
            timestamp = split_item_key(max(taken))[0]
            warnings.warn(
                f"an item was appended to the {describe_timeline(request.timeline)} at timestamp={timestamp}, which is "
                f"{_date(timestamp / per_second)}: appends go behind the newest item, and that lies in the future "
                "(or a clock is wrong). With now=datetime.now(UTC), read such items by iterate(owner, after=now), "
                "delete them by delete_range(owner, after=now), and write again those that you need",
                stacklevel=_caller_level(),
            )
            return


def pass_on(warned: Warned, table: bytes, code: str, message: str) -> None:
    """Give a warning that came in a gateway's response; once for each table and code."""
    if (table, code) not in warned.passed_on:
        warned.passed_on.add((table, code))
        warnings.warn(message, stacklevel=_caller_level())


def other_unit(timestamp: int, own: int) -> int | None:
    """Return the unit that a timestamp seems to be in, unless that is `own`. Units are given as counts per second."""
    if timestamp < _FIRST_S or _FIRST_S * own <= timestamp < _END_S * own or own not in _UNITS:
        return None
    return next((unit for unit in _UNITS if _FIRST_S * unit <= timestamp < _END_S * unit), None)


def unit_warning(name: str, timestamp: int, table: str, own: int) -> str:
    """Say why a timestamp seems to be in another unit than `own`, the table's; "" if it does not.

    `name`: of the argument, or of the option of a command.
    """
    meant = other_unit(timestamp, own)
    if meant is None:
        return ""
    factor = f"* {own // meant:_}" if own > meant else f"// {meant // own:_}"
    remedy = f"{timestamp * own // meant}, or a date" if name.startswith("--") else f"{name} {factor}"
    return (
        f"{name}={timestamp} is {_date(timestamp / own)} in table {table!r}, which counts {_UNITS[own]}. "
        f"If it is in {_UNITS[meant]} ({_date(timestamp / meant)}), pass {remedy}"
    )


def _check(table: _Table, timestamp: int) -> None:
    if timestamp < _FIRST_S or table.name in table._warned.tables or table._warned.is_silent:
        return
    warning = unit_warning("timestamp", timestamp, table.name, table.policy.per_second)
    if warning:
        table._warned.tables.add(table.name)
        warnings.warn(warning, stacklevel=_caller_level())


def _date(seconds: float) -> str:
    """Return the date of a time since 1970, the year alone if it is beyond what Python's dates reach."""
    if seconds < 250_000_000_000:
        return str((datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)).date())
    return f"the year {1970 + int(seconds / _YEAR_S):_}"


def _caller_level() -> int:
    """Return the `stacklevel` that attributes a warning to the first frame outside this package.

    If that frame is the event loop, as with the synchronous client, the warning stays with the function that issues it.
    """
    level, frame = 1, sys._getframe(1)
    while frame.f_back is not None and _package(frame) == __name__.partition(".")[0]:
        level, frame = level + 1, frame.f_back
    return 1 if _package(frame) == "asyncio" else level


def _package(frame: FrameType) -> str:
    name: str = frame.f_globals.get("__name__", "")
    return name.partition(".")[0]
