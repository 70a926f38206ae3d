"""Find the order of day, month and year in a column: `14.03.2024` shows that `01.02.2024` is in February. *Pure*.

Each way of writing (dots or slashes, two digits of the year or four) has an order of its own.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from ...cluster.errors import InvalidRequest
from .time_texts import MONTHS, read_text

_DATE = re.compile(r"(\d{1,2})([-/.\s])\s?(\d{1,2}|[^\W\d_]{3,})\2\s?(\d{4}|\d\d)(?!\d)\.?(.*)")
_ORDERS = {"day, month, year": (0, 1, 2), "month, day, year": (1, 0, 2), "year, month, day": (2, 1, 0)}
_LAST_SHORT_YEAR = 68  # of this century, as for `strptime`

_Style = tuple[str, int, bool]  # the character between the parts, digits of the last one, is the month a number?


class DateOrder:
    """What the dates of a column have shown so far."""

    def __init__(self) -> None:
        self._possible: dict[_Style, set[str]] = {}
        self._shown_by: dict[_Style, str] = {}

    @property
    def is_open(self) -> bool:
        """Whether some dates still have several readings."""
        return any(len(orders) > 1 for orders in self._possible.values())

    def notes(self, column: str) -> list[str]:
        """Return a sentence for each order that is settled."""
        return [
            f"the dates in column {column!r} are read as {min(orders)}, as {self._shown_by[style]!r} shows"
            + (f"; years up to {_LAST_SHORT_YEAR} are 20xx, later ones 19xx" if style[1] == 2 else "")
            for style, orders in self._possible.items()
            if len(orders) == 1
        ]

    def learn(self, cells: Iterable[object], column: str) -> None:
        """Rule out the orders that these cells don't allow. Raises InvalidRequest if none is left."""
        for cell in cells:
            found = _DATE.fullmatch(cell.strip()) if isinstance(cell, str) else None
            if found is None or (len(found[4]) == 4 and not found[3].isdecimal()):  # the latter has one reading
                continue
            style = _style(found)
            possible = self._possible.get(style)
            if possible and all(_year_first(found, order) for order in possible):
                continue
            readings = {order: text for order in _ORDERS if (text := _year_first(found, order))}
            if not any(map(_is_date, readings.values())):  # it is rejected, and proves nothing
                continue
            if possible and possible.isdisjoint(readings):
                raise InvalidRequest(
                    f"column {column!r} has dates in different orders, {self._shown_by[style]!r} and {found[0]!r}: "
                    "correct them, or pass --time-format to load those of one order"
                )
            self._possible[style] = set(readings) & (possible or set(readings))
            self._shown_by[style] = found[0]

    def settled(self, text: str) -> str:
        """Return a date with the year in front if its order is settled, and any other text as it is."""
        found = _DATE.fullmatch(text)
        orders = self._possible.get(_style(found), ()) if found else ()
        return (found and len(orders) == 1 and _year_first(found, min(orders))) or text


def _style(found: re.Match[str]) -> _Style:
    return found[2], len(found[4]), found[3].isdecimal()


def _year_first(found: re.Match[str], order: str) -> str | None:
    """Rewrite a date; None if it can't be in this order. February 30 can: a slip must not rule out the right order."""
    parts = found.group(1, 3, 4)
    day, month, year = (parts[at] for at in _ORDERS[order])
    number = int(month) if month.isdecimal() else MONTHS.get(month.lower(), 0)
    if len(year) < 2 or len(day) > 2 or not (day.isdecimal() and 1 <= int(day) <= 31 and 1 <= number <= 12):
        return None
    century = "" if len(year) == 4 else "20" if int(year) <= _LAST_SHORT_YEAR else "19"
    return f"{century}{year}/{number}/{day}{found[5]}"


def _is_date(text: str) -> bool:
    try:
        read_text(text)
    except (ValueError, OverflowError):
        return False
    return True
