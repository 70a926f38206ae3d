"""Warns of appends that land in the far future, and passes on the warnings of a gateway."""

from __future__ import annotations

import sys
import time
import warnings
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from types import FrameType
from typing import Protocol

from ..keys import split_item_key, timestamp_floor
from ..placement.topology import TablePolicy
from ..transport.batch import describe_timeline
from ..transport.write_requests import WriteRequest

_YEAR_S = 31_556_952
AHEAD_S = 86_400  # more than clocks differ, even if one is set to the wrong time zone
_MOST_AHEAD = 100  # timelines that a client warns of


class Warned:
    """What a client has warned of: `timelines` that lie in the future.

    `passed_on`: table and code of the warnings of a gateway. `is_silent`: it gives no warning at all.
    `wall_s`: the clock from which the future counts.
    """

    def __init__(self) -> None:
        self.wall_s: Callable[[], float] = time.time
        self.is_silent = False
        self.passed_on: set[tuple[bytes, str]] = set()
        self.timelines: set[bytes] = set()


class _Table(Protocol):
    """The part of an `AsyncTable` that the checks need."""

    name: str
    _warned: Warned

    @property
    def policy(self) -> TablePolicy: ...


def check_appended(table: _Table, requests: Iterable[WriteRequest]) -> None:
    """Warn if an item that was appended without a time has got one far in the future; once for each timeline."""
    if table._warned.is_silent or not table.policy.has_times:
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
