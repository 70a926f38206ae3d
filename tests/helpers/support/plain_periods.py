"""What `aggregate` must return, by plain Python. It uses nothing of the product but the result types."""

from __future__ import annotations

import json
import math
import re
from bisect import bisect_left
from collections import defaultdict
from datetime import UTC, datetime
from fractions import Fraction
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo

from timetier import FieldSummary, Period

BAD = object()
_CYCLE_S = 146_097 * 86_400
_DURATIONS_S = {"15m": 900, "1h": 3_600}


def plain_number(value: bytes, field: str) -> Any:
    """Return a float, an exact number, None or `BAD`."""
    try:
        number = json.loads(value.decode()).get(field)
    except (ValueError, AttributeError):
        return BAD
    if isinstance(number, str) and re.fullmatch(r"[+-]?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]+)?", number):
        number = Fraction(number)
    if type(number) in (int, Fraction):
        return number if abs(number) < 10**38 and (number * 10**24).denominator == 1 else BAD
    return number if number is None or (type(number) is float and math.isfinite(number)) else BAD


@cache
def _calendar_start(instant: int, every: str, zone: str) -> int:
    """Search for the first second of the same local day or month as `instant`."""
    shift = 0 if abs(instant) < 4 * _CYCLE_S else (instant // _CYCLE_S - (10 if instant > 0 else -3)) * _CYCLE_S

    def name(second: int) -> tuple[int, ...]:
        return (
            datetime.fromtimestamp(second - shift, UTC).astimezone(ZoneInfo(zone)).timetuple()[: 2 + (every == "day")]
        )

    seconds = range(instant - 32 * 86_400, instant + 1)
    return seconds[bisect_left(seconds, name(instant), key=name)]


def _start(timestamp: int, per_second: int, every: Any, zone: str) -> int | None:
    if every is None:
        return None
    if every in ("day", "month"):
        return max(_calendar_start(timestamp // per_second, every, zone) * per_second, -(2**63))
    length = _DURATIONS_S[every] * per_second if isinstance(every, str) else every
    return max(timestamp - timestamp % length, -(2**63))


def plain_periods(
    items: dict[Any, dict[tuple[int, bytes], bytes]],
    per_second: int,
    every: Any = None,
    zone: str = "UTC",
    fields: Any = (),
) -> list[Period]:
    """`items`: by owner, the values by timestamp and id. Only the sum of a period with a float is a float."""
    periods = []
    for owner, its in items.items():
        grouped = defaultdict(list)
        for key in sorted(its):
            grouped[_start(key[0], per_second, every, zone)].append(its[key])
        for start, values in grouped.items():
            periods.append(Period(owner, start, len(values), {field: _summary(values, field) for field in fields}))
    return periods


def _summary(values: list[bytes], field: str) -> FieldSummary:
    found = [plain_number(value, field) for value in values]
    numbers = [number for number in found if number is not None and number is not BAD]
    if not numbers:
        return FieldSummary(0, None, None, None, None, found.count(BAD))
    total: Any = sum(map(Fraction, numbers))
    total = float(total) if float in map(type, numbers) else total
    return FieldSummary(len(numbers), min(numbers), max(numbers), total, numbers[-1], found.count(BAD))


def assert_same_periods(found: list[Period], expected: list[Period]) -> None:
    assert [period[:3] for period in found] == [period[:3] for period in expected]
    for period, wanted in zip(found, expected, strict=True):
        assert list(period.fields) == list(wanted.fields)
        for one, other in zip(period.fields.values(), wanted.fields.values(), strict=True):
            exact = [[None if figure is None else Fraction(figure) for figure in summary] for summary in (one, other)]
            if type(other.sum) is float:  # its rounding depends on the order
                slack = 1e-12 * other.count * max(abs(float(edge or 0)) for edge in (other.min, other.max))
                assert abs(float(exact[0].pop(3) - exact[1].pop(3))) <= slack, (period, wanted)  # type: ignore[operator]
            assert exact[0] == exact[1], (period, wanted)
