"""Durations as people write them (*pure*)."""

from __future__ import annotations

import re
from fractions import Fraction

_SECONDS = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "y": 365 * 86_400}
_DURATION = re.compile(r"(\d+(?:\.\d+)?)\s*([smhdy])")


def parse_duration(value: object) -> float:
    """Convert `90s`, `15m`, `36h`, `30d`, `4y` or a plain number to seconds. Raises ValueError."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    match = _DURATION.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None:
        raise ValueError("this is not a duration: write a number with a unit (90s, 15m, 36h, 30d, 4y), or seconds")
    return float(Fraction(match[1]) * _SECONDS[match[2]])
