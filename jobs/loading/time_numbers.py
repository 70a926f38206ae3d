"""Detect the unit of a column of numeric times, and convert them. *Pure*.

Whole numbers may count seconds, milliseconds, microseconds or nanoseconds since 1970, or be a year, a date (20240115)
or a date and time (20240115090000). The ranges in which each gives a plausible date do not overlap, so the numbers
reveal their unit. Small numbers are the exception: they may count anything, and are taken in the table's unit.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Numbers = npt.NDArray[np.int64]
Flags = npt.NDArray[np.bool_]

EPOCH_UNITS = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
CALENDAR_UNITS = ("year", "date", "datetime")
UNIT_NAMES = {"s": "seconds", "ms": "milliseconds", "us": "microseconds", "ns": "nanoseconds"}

_YEAR_S = 31_556_952
_DATETIME_DIGITS = {12: 100, 14: 1, 17: -1_000}  # without seconds, with them, with milliseconds: how to get to seconds
_END_OF_TIME_S = 253_402_300_800  # the year 10000: 9999-12-31 often stands for "never"
_EXCEL_DAYS = (36_526, 51_502)  # the years 2000 to 2040, in days since 1899-12-30
_DOT_NET_TICKS = (630_822_816 * 10**9, 643_445_856 * 10**9)  # the same years; as nanoseconds, some months of 1990
_FAR_AHEAD_S = 230 * _YEAR_S  # the year 2200
_FEW = 0.01


@dataclass(frozen=True)
class UnitDecision:
    """The unit of a column's numbers. `small`: they are too small to reveal it, so the table's unit is assumed."""

    unit: str
    small: bool = False


class UnclearUnit(ValueError):
    """Numbers may be in several units: `units`, of which one is the table's. `why`: the reason, for the user."""

    def __init__(self, units: list[str], why: str) -> None:
        super().__init__(why)
        self.units = units


def decide_unit(numbers: Numbers, table_unit: str, named_year: bool) -> UnitDecision:
    """Recognise the unit of a column by its first numbers. Raises Unclear.

    `table_unit`: the table's unit. `named_year`: the column's name says that it holds years.
    """
    significant = numbers[
        (np.abs(numbers) > 1) & (numbers != np.iinfo(np.int64).min)
    ]  # 0 and -1 often stand for "none"
    if not len(significant):
        return UnitDecision(table_unit, small=True)
    low, high = int(significant.min()), int(significant.max())
    if low >= 1_800 and high <= 2_100 and (named_year or len(significant) > 1):
        if named_year:
            return UnitDecision("year")
        raise UnclearUnit(["year", table_unit], "they may be years")
    if (
        _mostly(significant >= 10**7)
        and _mostly(_from_dates(significant)[1])
        and 1_900 <= np.median(significant) // 10_000 <= 2_100
    ):
        return UnitDecision("date")
    if (
        low >= 190_001
        and high <= 210_012
        and len(significant) > 1
        and ((significant % 100 > 0) & (significant % 100 <= 12)).all()
    ):
        raise UnclearUnit([table_unit], "they may be months: pass --time-format %Y%m if so")
    if low >= _EXCEL_DAYS[0] and high < _EXCEL_DAYS[1] and len(significant) > 1:
        raise UnclearUnit(
            [table_unit], "they may be days as Excel counts them: format the column as a date there if so"
        )
    if low >= _DOT_NET_TICKS[0] and high < _DOT_NET_TICKS[1]:
        raise UnclearUnit(["ns", table_unit], "they may be ticks of .NET, since the year 1: convert them if so")
    if _is_date_and_time(significant):
        return UnitDecision("datetime")
    if _is_date_and_hour(significant):
        raise UnclearUnit(["datetime", "s"], "they may be dates with the hour, or seconds of the years from 2033")
    found = epoch_units(significant)
    units = [unit for at, unit in enumerate(EPOCH_UNITS) if (found == at).any()]
    if not units:
        if _mostly(np.abs(significant) < _YEAR_S):
            return UnitDecision(table_unit, small=True)
        raise UnclearUnit(list(EPOCH_UNITS), "no unit gives plausible dates")
    if len(units) > 1:
        raise UnclearUnit(units, "they seem to be in different units")
    (unit,) = units
    if unit == table_unit:
        return UnitDecision(table_unit)
    years = np.median(np.abs(significant)) / EPOCH_UNITS[unit] / _YEAR_S
    if not 10 <= years < 80 or not _mostly((found >= 0) | (np.abs(significant) >= EPOCH_UNITS[unit] * _YEAR_S)):
        raise UnclearUnit(
            [unit, table_unit], f"in {UNIT_NAMES[unit]} many of them are near 1970, or implausibly far from today"
        )
    return UnitDecision(unit)


def in_other_unit(numbers: Numbers, decision: UnitDecision, largest: int) -> Flags:
    """Return which numbers clearly count another unit than was decided.

    `largest`: the largest number before. Small numbers may keep growing, as a counter does.
    """
    if decision.unit not in EPOCH_UNITS:
        return np.zeros(len(numbers), dtype=bool)
    found = epoch_units(numbers)
    differs: Flags = (found >= 0) & (found != list(EPOCH_UNITS).index(decision.unit))
    if decision.small and largest > 1:
        differs &= np.abs(numbers) > 10 * largest
    return differs


def epoch_units(numbers: Numbers) -> npt.NDArray[np.int8]:
    """Return for each number the index in `EPOCH_UNITS` by which it is a date from 1840 to 2100, or -1.

    The year around 1970 is left out, as all small numbers lie there. -1 is also given for 9999-12-31 in any unit.
    """
    size = np.abs(numbers)
    found = np.full(len(numbers), -1, dtype=np.int8)
    for at, per_second in enumerate(EPOCH_UNITS.values()):
        found[(size >= _YEAR_S * per_second) & (size < 130 * _YEAR_S * per_second)] = at
    found[_mean_never(numbers)] = -1
    return found


def centuries_ahead(numbers: Numbers, unit: str) -> Numbers:
    """Return the numbers that this unit dates after the year 2200, as it does counts since 1601 or the year 1."""
    if unit not in EPOCH_UNITS:
        return numbers[:0]
    far: Numbers = numbers[numbers > _FAR_AHEAD_S * EPOCH_UNITS[unit]]
    return far[~_mean_never(far)]


def _mean_never(numbers: Numbers) -> Flags:
    found: Flags = numbers == np.iinfo(np.int64).max
    for per_second in (1, 1_000, 1_000_000):
        never = _END_OF_TIME_S * per_second
        found |= (numbers >= never - 2 * 86_400 * per_second) & (numbers <= never)
    return found


def calendar_seconds(numbers: Numbers, unit: str) -> tuple[Numbers, Flags]:
    """Return the seconds since 1970 of years, dates or dates with the time; also which are valid.

    Milliseconds at the end of a date with the time are cut off.
    """
    if unit == "year":
        return _days_to_seconds(numbers, np.ones_like(numbers), np.ones_like(numbers))
    if unit == "date":
        return _from_dates(numbers)
    return _from_dates_and_times(numbers)


def _mostly(flags: Flags) -> bool:
    return bool(flags.mean() >= 1 - _FEW)


def _is_date_and_time(numbers: Numbers) -> bool:
    years = np.median(numbers) / 10.0 ** np.array([8, 10, 13])
    return bool(((years >= 1_900) & (years < 2_101)).any()) and _mostly(_from_dates_and_times(numbers)[1])


def _is_date_and_hour(numbers: Numbers) -> bool:
    return bool(1_900 <= np.median(numbers) / 10**6 < 2_101) and _mostly(_from_dates_and_times(numbers * 100)[1])


def _days_to_seconds(years: Numbers, months: Numbers, days: Numbers) -> tuple[Numbers, Flags]:
    valid = (years >= 1) & (years <= 9_999) & (months >= 1) & (months <= 12) & (days >= 1) & (days <= 31)
    months_since = np.where(valid, (years - 1_970) * 12 + months - 1, 0)
    first = months_since.astype("M8[M]")
    there = first.astype("M8[D]") + np.where(valid, days - 1, 0)
    valid &= there.astype("M8[M]") == first  # false for 30 February
    return there.astype("M8[s]").astype(np.int64), valid


def _from_dates(numbers: Numbers) -> tuple[Numbers, Flags]:
    seconds, valid = _days_to_seconds(numbers // 10_000, numbers // 100 % 100, numbers % 100)
    return seconds, valid & (numbers >= 10**7)


def _from_dates_and_times(numbers: Numbers) -> tuple[Numbers, Flags]:
    full = np.zeros_like(numbers)  # as 20240115090000
    for digits, factor in _DATETIME_DIGITS.items():
        fits = (numbers >= 10 ** (digits - 1)) & (numbers < 10**digits)
        full[fits] = numbers[fits] * factor if factor > 0 else numbers[fits] // -factor
    clock = full % 10**6
    hours, minutes, seconds = clock // 10_000, clock // 100 % 100, clock % 100
    midnight, valid = _from_dates(full // 10**6)
    valid &= (hours < 24) & (minutes < 60) & (seconds < 60)
    return midnight + hours * 3_600 + minutes * 60 + seconds, valid
