"""`TableUnit`: what a table's timestamps count, and the rule that refuses numbers in another unit (*pure*).

A timestamp in the wrong unit is valid, but decades away: its item expires at once or sinks never, and as a bound it
takes all items or none. The years 2001 to 2099 have a separate range of numbers in each unit, so a number in the range
of another unit is a mistake. Small numbers, from programs that count 1, 2, 3, are in none of the ranges.

The rule is for bare numbers only. Dates say what they mean, and so do items and positions, by which whatever is stored
can be read, copied and deleted. So it is applied where a caller's arguments are read, and not by the replicas. A number
with an id is a position. For a put that takes the id as the store returns it, as bytes: new items have ids too.
"""

from __future__ import annotations

import operator
from bisect import bisect
from datetime import UTC, datetime, timedelta
from numbers import Integral
from typing import Any, NamedTuple, Protocol

from ...base.support.iso_times import EXAMPLES, NS_PER_SECOND
from ...errors import InvalidRequest, TimeTierError
from ...model.placement.topology import TablePolicy
from ...model.timelines.times import is_digits, reads_as_date

_FIRST_S, _END_S = 978_307_200, 4_102_444_800  # 2001 and 2100
_UNITS = {1: "seconds", 1_000: "milliseconds", 1_000_000: "microseconds", 1_000_000_000: "nanoseconds"}
_EDGES = [edge_s * unit for unit in _UNITS for edge_s in (_FIRST_S, _END_S)]
_BETWEEN_EDGES = [None, *(one for unit in _UNITS for one in (unit, None))]
_YEAR_S = 31_556_952
_LAST_ISO_S = 250_000_000_000

TO_COPY = "To copy an item that is stored with this timestamp, pass the item, or its id as bytes (b'' if it has none)"
TO_NAME = "To name an item that is stored with this timestamp, pass the item, or (timestamp, id)"


class TablePolicies(Protocol):
    """What a client knows of the tables at present. It is replaced, and never changed."""

    def policy(self, table: str) -> TablePolicy | None: ...


class TableUnit(NamedTuple):
    """The unit in which a call converts its times: `per_second` of them make a second in the `table`.

    `is_checked`: the rule holds for its numbers.
    """

    table: str
    per_second: int
    is_checked: bool = False

    @classmethod
    def of(cls, table: str, policy: TablePolicy) -> TableUnit:
        return cls(table, policy.per_second, policy.has_times)

    @property
    def unchecked(self) -> TableUnit:
        """The same unit, for numbers that are known to be in it."""
        return TableUnit(self.table, self.per_second)

    def refusal(self, name: str, given: Any, advice: str = TO_NAME) -> InvalidRequest | None:
        """Return the error if a valid argument is a bare number in another unit. `name`: of the argument or option.

        `advice`: how else the call takes this timestamp; "" if it does not.
        """
        if given is None or not self.is_checked:
            return None
        if type(given) is not int:
            if hasattr(type(given), "__index__"):
                given = operator.index(given)
            elif is_digits(given):
                given = int(given)
            else:
                return None
        meant = other_unit(given, self.per_second)
        return None if meant is None else self._error(name, given, meant, advice)

    def put_refusal(self, given: Any, item_id: Any) -> InvalidRequest | None:
        """Return the `refusal` for the time of a put, unless its id, as the caller gave it, makes it a copy."""
        return None if type(item_id) is bytes else self.refusal("timestamp", given, TO_COPY)

    def check(self, name: str, given: Any, advice: str = TO_NAME) -> None:
        """Raise the `refusal`, if there is one."""
        if (refusal := self.refusal(name, given, advice)) is not None:
            raise refusal

    def check_no_dates(self, advice: str = TO_NAME, /, **bounds: Any) -> None:
        """Raise InvalidRequest for a bound that is a bare number, but reads as a year or a date, such as 20240115."""
        for name, given in bounds.items():
            if self.is_checked and isinstance(given, Integral) and is_compact_date(int(given), self.per_second):
                raise InvalidRequest(
                    f"{name}={given} reads as a date, but as a timestamp it is {_date(int(given) / self.per_second)} "
                    f"in table {self.table!r}: pass an ISO date such as {EXAMPLES}. "
                    + self._if_meant(int(given), advice),
                    advice=advice,
                )

    def _error(self, name: str, number: int, meant: int, advice: str) -> InvalidRequest:
        own = self.per_second
        return InvalidRequest(
            f"{name}={number} is {_date(number / own)} in table {self.table!r}, which counts {_UNITS[own]}. If it is "
            f"in {_UNITS[meant]} ({_date(number / meant)}), pass {number * own // meant}, or a date. "
            + self._if_meant(number, advice),
            reason="other unit",
            advice=advice,
        )

    def _if_meant(self, number: int, advice: str) -> str:
        """Return what to do about a number that is refused, but is no mistake."""
        seconds, rest = divmod(number, self.per_second)
        sentences = [advice] if advice else []
        if seconds < _LAST_ISO_S:
            fraction = f".{rest * NS_PER_SECOND // self.per_second:09}".rstrip(".0")
            time = f"{datetime(1970, 1, 1) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%S}{fraction}Z"
            sentences.insert(0, f"If you do mean that time, pass {time!r}")
        setting = f"timetier tables set {self.table} --timestamps numbers"
        return ". ".join([*sentences, f"If the table's timestamps are no times, run `{setting}`"])


def without_advice(error: TimeTierError) -> str:
    """Return the message of an error for a command, which takes neither items nor bytes."""
    advice = error.fields.get("advice")
    return error.message.replace(f"{advice}. ", "") if advice else error.message


def changed_unit(table: str, per_second: int) -> InvalidRequest:
    """Return the error for a call whose times were converted before the table got this unit."""
    return InvalidRequest(
        f"table {table!r} counts {_UNITS.get(per_second, 'another unit')} now, but the times of this call are in "
        "another unit: repeat it, with dates or with numbers in that unit"
    )


def other_unit(timestamp: int, own: int) -> int | None:
    """Return the unit that a timestamp seems to be in, unless that is `own`. Units are given as counts per second."""
    meant = _BETWEEN_EDGES[bisect(_EDGES, timestamp)]
    return None if meant == own or own not in _UNITS else meant


def is_compact_date(timestamp: int, own: int) -> bool:
    """Return whether a number reads as a year or a date, and is no time from 2001 to 2099 in the unit `own`."""
    return not _FIRST_S * own <= timestamp < _END_S * own and reads_as_date(str(timestamp), own)


def are_plain(least: int, greatest: int, own: int) -> bool:
    """Return whether it is certain that no number of a range is in another unit than `own`."""
    return greatest < _FIRST_S or (_FIRST_S * own <= least and greatest < _END_S * own)


def _date(seconds: float) -> str:
    """Return the date of a time since 1970, the year alone if it is beyond what Python's dates reach."""
    if seconds < _LAST_ISO_S:
        return str((datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)).date())
    return f"the year {1970 + int(seconds / _YEAR_S):_}"
