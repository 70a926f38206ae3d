"""Dates and times in ISO 8601, as calls and commands take them (*pure*).

A date is its midnight in UTC. A time of day needs a zone: `datetime.now().isoformat()` is local time and the logs of
servers are in UTC, so either guess would be hours off for some callers. No such text is a page token: each token has an
`A` before its last character. Digits alone (20240115) are not a date, since commands take them as a timestamp.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from ...errors import InvalidRequest

NS_PER_SECOND = 1_000_000_000
EXAMPLES = "2024-01-15 or 2024-01-15T09:30:00+01:00"

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_ISO = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d|\d{8}(?=[Tt]))"
    r"(?:[Tt ](?P<clock>\d\d(?::?\d\d(?::?\d\d(?:[.,](?=\d))?)?)?)(?P<fraction>(?<=[.,])\d+)?"
    r" ?(?P<zone>[Zz]|UTC|(?P<offset>[+-]\d\d(?::?[0-5]\d){0,2}))?)?",
    re.ASCII,
)


def iso_ns(text: str, name: str) -> int | None:
    """Return a date or time as nanoseconds since 1970, None if the text has another form.

    `name`: of the argument. Raises InvalidRequest if the calendar has no such time, or the time has no zone.

    >>> iso_ns("1970-01-02", "before"), iso_ns("1970-01-01T01:00:00.000000005+01:00", "before")
    (86400000000000, 5)
    """
    found = _ISO.fullmatch(text)
    if found is None:
        return None
    clock = (found["clock"] or "00").rstrip(".,")
    try:
        whole = datetime.fromisoformat(f"{found['date']}T{clock}{found['offset'] or 'Z'}")
    except ValueError as error:
        problem = f"{text!r} is not a valid time: {error}"
        raise InvalidRequest(f"{name}={problem}", problem=problem) from None
    if found["clock"] and not found["zone"]:
        problem = f"{text!r} has no time zone: pass {text.rstrip()}Z for UTC, or add an offset such as +01:00"
        raise InvalidRequest(f"{name}={problem}", problem=problem)
    return datetime_ns(whole) + int((found["fraction"] or "")[:9].ljust(9, "0"))  # `datetime` stops at microseconds


def is_iso_date(text: str) -> bool:
    """Return whether a text is a date without a time of day."""
    found = _ISO.fullmatch(text)
    return found is not None and not found["clock"]


def lacks_zone(time: object) -> bool:
    """Return whether an object is a `datetime`, or text with a time of day, that has no time zone."""
    if isinstance(time, datetime):
        return time.tzinfo is None and time == time  # NaT of pandas is a missing time
    found = _ISO.fullmatch(time) if isinstance(time, str) else None
    return found is not None and bool(found["clock"]) and not found["zone"]


def datetime_ns(time: datetime) -> int:
    """Return a `datetime` with a time zone as nanoseconds since 1970."""
    return (time - _EPOCH) // _MICROSECOND * 1_000
