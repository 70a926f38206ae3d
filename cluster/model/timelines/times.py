"""Times as callers give them, converted to timestamps in the unit of a table (*pure*).

A `datetime` needs a time zone, as does text with a time of day: Python takes one without as local time, pandas as UTC,
so either guess would be hours off for some callers. Dates and NumPy's times can't have a zone, and are taken as UTC.
"""

from __future__ import annotations

import datetime
import operator
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ...base.support.iso_times import EXAMPLES, NS_PER_SECOND, datetime_ns, is_iso_date, iso_ns
from ...base.support.lazy_numpy import is_numpy, np
from ...errors import InvalidRequest
from ..keys import MAX_TIMESTAMP, MIN_TIMESTAMP

if TYPE_CHECKING:
    Time = int | str | datetime.date | np.datetime64
    """A timestamp in the table's unit or its digits, a `datetime` with a time zone, a `date`, or text in ISO 8601."""
else:
    Time = int | str | datetime.date

MICROSECONDS = 1_000_000  # per second: the unit of a table unless it is configured otherwise
TIMES = f"a timestamp (int), a datetime with a time zone, or an ISO date such as {EXAMPLES}"

_DIGITS = re.compile(r"0|-?[1-9][0-9]{0,39}")
_DATE_FORMS = {  # by number of digits
    4: ["%Y"],
    6: ["%Y%m", "%y%m%d"],
    8: ["%Y%m%d", "%d%m%Y", "%m%d%Y"],
    10: ["%Y%m%d%H"],
    12: ["%Y%m%d%H%M"],
    14: ["%Y%m%d%H%M%S"],
    17: ["%Y%m%d%H%M%S"],  # and milliseconds
}
_ATTOSECONDS = {"as": 1, "fs": 10**3, "ps": 10**6, "ns": 10**9, "us": 10**12, "ms": 10**15, "s": 10**18}
_ATTOSECONDS |= {"m": 60 * 10**18, "h": 3_600 * 10**18, "D": 86_400 * 10**18, "W": 7 * 86_400 * 10**18}


@dataclass(frozen=True, slots=True)
class Instant:
    """A time from a column of a frame, in nanoseconds since 1970."""

    ns: int


def checked_timestamp(time: Time, per_second: int = MICROSECONDS, name: str = "timestamp") -> int:
    """Return the time of an item as int64. Precision beyond the table's unit is cut off. Raises InvalidRequest."""
    if type(time) is int and MIN_TIMESTAMP <= time <= MAX_TIMESTAMP:
        return time
    timestamp = timestamp_of(time, per_second, name)
    if timestamp is None:
        given = f"{name}={time!r}"
        raise InvalidRequest(f"{given} is a {type(time).__name__}: pass {TIMES}", reason="not a time", given=given)
    if not MIN_TIMESTAMP <= timestamp <= MAX_TIMESTAMP:
        raise InvalidRequest(f"{name}={time!r} does not fit in 64 bits in the table's unit")
    return timestamp


def timestamp_of(time: Any, per_second: int, name: str, *, round_up: bool = False) -> int | None:
    """Return a time in a table's unit, None if it is not a time. The result for a date may exceed 64 bits.

    Takes all types with `__index__` except bool. Raises InvalidRequest.
    """
    if is_digits(time):
        time = _number_in(str.__str__(time), per_second, name)
    if isinstance(time, (str, datetime.date, Instant)) or is_numpy(time, "datetime64"):
        time_ns = _time_ns(time, name)
        if time_ns is None:
            return None
        return -(-time_ns * per_second // NS_PER_SECOND) if round_up else time_ns * per_second // NS_PER_SECOND
    if isinstance(time, bool) or is_numpy(time, "bool_"):
        return None
    try:
        timestamp = operator.index(time)
    except TypeError:
        return None
    if not MIN_TIMESTAMP <= timestamp <= MAX_TIMESTAMP:
        raise InvalidRequest(f"{name}={timestamp} does not fit in 64 bits")
    return timestamp


def is_digits(time: object) -> bool:
    """Return whether a time is a number as text, which is how `to_json` gives timestamps."""
    return isinstance(time, str) and _DIGITS.fullmatch(time) is not None


def is_bare_date(time: Any) -> bool:
    """Return whether a time is a date without a time of day."""
    if isinstance(time, str):
        return is_iso_date(time)
    if isinstance(time, datetime.date):
        return not isinstance(time, datetime.datetime)
    return is_numpy(time, "datetime64") and np.datetime_data(time.dtype)[0] in ("Y", "M", "W", "D")


def reads_as_date(digits: str, per_second: int) -> bool:
    """Return whether digits may mean a year or a date, such as 2024 or 20240115, in a table of this unit."""
    is_seconds = per_second == 1 and len(digits) == len("YYYYMMDDHH")  # after 2030 one timestamp in a hundred fits it
    for form in () if is_seconds else _DATE_FORMS.get(len(digits), ()):
        with suppress(ValueError):
            if 1900 <= datetime.datetime.strptime(digits[:14], form).year < 2200:
                return True
    return False


def _number_in(digits: str, per_second: int, name: str) -> int:
    """Raises InvalidRequest if the digits may mean a date."""
    if reads_as_date(digits, per_second):
        given = f"{name}={digits!r}"
        message = f"{given} could be a date or a timestamp: pass the int {digits}, or an ISO date such as"
        raise InvalidRequest(f"{message} {EXAMPLES}", reason="not a time", given=given)
    return int(digits)


def _time_ns(time: str | datetime.date | np.datetime64 | Instant, name: str) -> int | None:
    """Return a time as nanoseconds since 1970, None for text that is not a time."""
    if isinstance(time, str):
        return iso_ns(str.__str__(time), name)
    if isinstance(time, Instant):
        return time.ns
    if time != time:  # NaT, of pandas or NumPy
        raise InvalidRequest(f"{name} is NaT, a missing time: leave that row out, or give it a time")
    if not isinstance(time, datetime.date):
        return _numpy_ns(time)
    if not isinstance(time, datetime.datetime):
        return datetime_ns(datetime.datetime(time.year, time.month, time.day, tzinfo=datetime.UTC))
    of_pandas = getattr(time, "to_datetime64", None)  # with nanoseconds, and years beyond 9999
    if time.tzinfo is None or (of_pandas is None and time.utcoffset() is None):
        remedy = "when.astimezone() for local time, or when.replace(tzinfo=datetime.UTC)"
        remedy = remedy if of_pandas is None else 'when.tz_localize("UTC")'
        raise InvalidRequest(f"{name}={time!r} has no time zone: pass for example {name}={remedy}")
    return datetime_ns(time) if of_pandas is None else _numpy_ns(of_pandas())


def _numpy_ns(time: np.datetime64) -> int:
    """Convert by Python's integers: NumPy's own conversion overflows silently."""
    unit, step = np.datetime_data(time.dtype)
    if unit not in _ATTOSECONDS:  # years and months, whose lengths differ
        return _numpy_ns(time.astype("datetime64[D]"))
    return int(time.astype(np.int64)) * step * _ATTOSECONDS[unit] // _ATTOSECONDS["ns"]
