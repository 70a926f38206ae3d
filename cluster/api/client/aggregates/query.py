"""The arguments of `aggregate`, and the periods that they stand for (*pure*)."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from fractions import Fraction
from itertools import islice
from numbers import Integral
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from ....access.requests.table_unit import TableUnit
from ....base.support.durations import parse_duration
from ....base.support.iso_times import NS_PER_SECOND
from ....errors import InvalidRequest, TooLarge
from ....model.keys import MAX_BATCH_ITEMS, MAX_TIMESTAMP, TEXT_OR_BYTES, split_item_key
from ....model.timelines.times import Instant, is_bare_date, is_digits, timestamp_of
from ..arguments import page_queries
from ..bounds import Bound, span_to_read

MAX_PERIODS = 100_000  # of all owners, and once for each field: the result is held in memory, and sent in one piece
MAX_FIELDS = 32
_MAX_NAME_CHARS = 255

_DAY_S = 86_400
_LONGEST_S = {"day": _DAY_S, "month": 31 * _DAY_S}
_CYCLE_S = 146_097 * _DAY_S  # the calendar repeats every 400 years
_EARLIEST_S, _LATEST_S = -4 * _CYCLE_S, 19 * _CYCLE_S  # the years 370 and 9570
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)

Every = timedelta | int | str | None


class AggregateQuery(NamedTuple):
    """A checked call. `owners`: by timeline, as the caller has named them. `after`, `before`: as in `TimelineSpan`.

    `every`: a length in the table's `unit`, "day", "month", or None. `counts_bad`: bad values raise no error.
    """

    unit: TableUnit
    owners: dict[bytes, Any]
    after: bytes
    before: bytes
    every: int | str | None
    zone: str
    fields: list[str]
    counts_bad: bool

    def require_room(self, periods: int) -> None:
        """Raise TooLarge if a result can't have so many periods."""
        most = MAX_PERIODS // max(len(self.fields), 1)
        if periods > most:
            raise TooLarge(
                f"this takes {periods} periods or more, of all owners together, and the limit is {most}: pass a longer "
                "`every`, a shorter range, or fewer owners or fields",
                limit=most,
            )


def owners_by_timeline(table: bytes, buckets: int, owners: Any) -> dict[bytes, Any]:
    """Return the timelines of one owner or many, each once, with its first name. Raises InvalidRequest or TooLarge."""
    is_many = isinstance(owners, Iterable) and not isinstance(owners, TEXT_OR_BYTES)
    names = list(islice(owners, MAX_BATCH_ITEMS + 1)) if is_many else [owners]
    found: dict[bytes, Any] = {}
    for timeline, name in zip(page_queries(table, buckets, names, 1).timelines, names, strict=True):
        found.setdefault(timeline, name)
    return found


def span_in_zone(
    unit: TableUnit, zone: str | ZoneInfo | None, since: Bound | None, after: Bound | None, before: Bound | None
) -> tuple[bytes, bytes]:
    """Like `span_to_read`, but a date begins when that day of the `zone` does, so that no period is cut off."""

    def local(name: str, bound: Bound | None, shift_ns: int = 0) -> Any:
        second = timestamp_of(bound, 1, name) if zone is not None and is_bare_date(bound) else None
        if second is None or not _EARLIEST_S < second < _LATEST_S:
            return bound
        start = _start_of((_EPOCH + second * _SECOND).date(), zone_named(_name_of(zone)))
        return Instant(start * NS_PER_SECOND + shift_ns)

    return span_to_read(unit, local("since", since), local("after", after, -1), local("before", before))


def checked_query(
    unit: TableUnit,
    has_times: bool,
    owners: dict[bytes, Any],
    span: tuple[bytes, bytes],
    every: Every,
    zone: str | ZoneInfo | None,
    fields: Iterable[str],
    *,
    counts_bad: bool,
) -> AggregateQuery:
    """Raises InvalidRequest, or TooLarge if the bounds alone show that there are too many periods."""
    length = _checked_every(every, unit.per_second, has_times)
    name = _name_of(zone)
    if zone is not None and not isinstance(length, str):
        raise InvalidRequest(f'a zone needs every="day" or "month": every={every!r:.80} does not follow a calendar')
    query = AggregateQuery(unit, owners, *span, length, name, _checked_fields(fields), counts_bad)
    periods = 1
    if length is not None and all(span):
        longest = _LONGEST_S[length] * unit.per_second if isinstance(length, str) else length
        periods = (split_item_key(query.before)[0] - split_item_key(query.after)[0]) // longest
    query.require_room(len(owners) * periods)
    return query


def _checked_every(every: Any, per_second: int, has_times: bool) -> int | str | None:
    if every is None:
        return None
    if is_digits(every) or (isinstance(every, Integral) and not isinstance(every, bool)):
        length = Fraction(int(every))
    elif not has_times:
        raise InvalidRequest(f"every={every!r:.80}: the timestamps of this table are no times, so pass an integer")
    elif isinstance(every, timedelta):
        length = Fraction(every // timedelta(microseconds=1) * per_second, 1_000_000)
    elif isinstance(every, str) and every in _LONGEST_S:
        return str(every)
    else:
        try:
            length = Fraction(str(parse_duration(every if isinstance(every, str) else None))) * per_second
        except (ValueError, OverflowError):
            raise InvalidRequest(
                f'every={every!r:.80}: pass "day", "month", a duration such as "15m" or "1h", a timedelta, or an '
                "integer in the table's unit"
            ) from None
    if length.denominator != 1 or not 1 <= length <= MAX_TIMESTAMP:
        raise InvalidRequest(f"every={every!r:.80}: pass a positive whole number of the table's unit, within 64 bits")
    return int(length)


def _checked_fields(fields: Any) -> list[str]:
    if isinstance(fields, str | bytes) or not isinstance(fields, Iterable):
        raise InvalidRequest(f"fields={fields!r:.80}: pass a list of names")
    names = list(islice(fields, MAX_FIELDS + 1))
    if len(names) > MAX_FIELDS:
        raise TooLarge(f"a call takes at most {MAX_FIELDS} fields", limit=MAX_FIELDS)
    for name in names:
        if not isinstance(name, str) or len(name) > _MAX_NAME_CHARS or not name.isprintable():
            raise InvalidRequest(f"field {name!r:.80}: pass a name of at most {_MAX_NAME_CHARS} printable characters")
    return list(dict.fromkeys(names))


def _name_of(zone: str | ZoneInfo | None) -> str:
    name = zone.key if isinstance(zone, ZoneInfo) else "UTC" if zone in (None, UTC) else zone
    if not isinstance(name, str) or len(name) > _MAX_NAME_CHARS:
        raise _unknown_zone(zone)
    return name


def _unknown_zone(zone: object) -> InvalidRequest:
    return InvalidRequest(f'zone={zone!r:.80}: pass the name of a time zone, such as "Europe/Berlin"')


def zone_named(name: str) -> tzinfo:
    """Raises InvalidRequest."""
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise _unknown_zone(name) from None


def calendar_period(second: int, every: str, zone: tzinfo) -> tuple[int, int]:
    """Return the start and the end of the "day" or "month" around an instant, all in seconds since 1970.

    A day begins when the clocks first show its midnight, or jump over it.

    >>> start, end = calendar_period(1_711_886_400, "day", ZoneInfo("Europe/Berlin"))  # 2024-03-31
    >>> (end - start) // 3_600
    23
    """
    # Whole cycles are set aside, so that `date` can represent any timestamp.
    cycles = min((second - _EARLIEST_S) // _CYCLE_S, 0) or max((second - _LATEST_S) // _CYCLE_S + 1, 0)
    second -= (shift := cycles * _CYCLE_S)
    day = (_EPOCH + second * _SECOND).astimezone(zone).date()
    first = day if every == "day" else day.replace(day=1)
    while True:
        following = first + timedelta(days=1) if every == "day" else (first + timedelta(days=31)).replace(day=1)
        if second < (end := _start_of(following, zone)):
            return _start_of(first, zone) + shift, end + shift
        first = following  # the clocks were set back across midnight


def _start_of(day: date, zone: tzinfo) -> int:
    midnight = datetime.combine(day, time(), zone)
    early, start = [(midnight.replace(fold=fold) - _EPOCH) // _SECOND for fold in (1, 0)]
    while early < start:  # only if midnight is skipped: the jump lies between these
        middle = (early + start) // 2
        if (_EPOCH + middle * _SECOND).astimezone(zone).date() < day:
            early = middle + 1
        else:
            start = middle
    return start
