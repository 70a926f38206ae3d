"""Ages in years, by the calendar in UTC (*pure*)."""

from __future__ import annotations

from calendar import isleap
from datetime import date

YEAR_S = 365 * 86_400  # what `1y` stands for in a duration
_DAY_S = 86_400
_EPOCH = date(1970, 1, 1).toordinal()
_CYCLE_DAYS = 146_097  # the calendar repeats every 400 years


def years_before(timestamp: int, years: int, per_second: int) -> int:
    """Return the timestamp before which all instants are at least so many years old. It never decreases with time.

    >>> years_before(1_799_107_200, 7, 1)  # 2027-01-05, 2020-01-05
    1578182400
    >>> years_before(1_709_208_000, 1, 1)  # noon of 2024-02-29, the beginning of 2023-03-01
    1677628800
    """
    days, time_of_day = divmod(timestamp, _DAY_S * per_second)
    # Whole cycles are set aside, so that `date` can represent the time of any clock.
    cycles, days = divmod(days, _CYCLE_DAYS)
    today = date.fromordinal(_EPOCH + days)
    year = today.year - years
    if (today.month, today.day) == (2, 29) and not isleap(year):
        then, time_of_day = date(year, 3, 1), 0
    else:
        then = today.replace(year=year)
    return (then.toordinal() - _EPOCH + cycles * _CYCLE_DAYS) * _DAY_S * per_second + time_of_day
