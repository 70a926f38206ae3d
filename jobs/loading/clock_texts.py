"""Rewrite local ways to write a time of day in the one that `time_texts.py` reads, and join it to a date. *Pure*."""

from __future__ import annotations

import re
from datetime import timedelta
from decimal import Decimal

# Parts of the day, by the first of the twelve hours that each can mean: "1:00 nachts" is 01:00, "11:00 nachts" 23:00.
_PERIODS = {
    0: "a.m.|vorm.|vormittags|morgens|fm|ap.|dop.|de.|π.μ.|öö|pg|sa|ص|上午|早上|清晨|凌晨|午前|오전|"
    "de la mañana|de la madrugada|da manhã|da madrugada|in the morning",
    10: "mittags|中午|del mediodía",
    12: "p.m.|nachm.|nachmittags|em|ip.|odp.|du.|μ.μ.|ös|ptg|ch|م|下午|傍晚|午後|오후|"
    "de la tarde|da tarde|in the afternoon",
    16: "abends|晚上|in the evening",
    18: "nachts|午夜|de la noche|da noite|at night",
}
_COUNTED_FROM_ZERO = ("午前", "午後")


def _letters(period: str) -> str:
    return period.replace(".", "").replace(" ", "").casefold()


_FIRST_HOURS = {name: hour for hour, names in _PERIODS.items() for name in names.split("|")}
_BY_LETTERS = {_letters(name): hour for name, hour in _FIRST_HOURS.items()}
_PERIOD = "|".join(
    r"(?:de|du)\." if name in ("de.", "du.") else name.rstrip(".").replace(".", r"\.? ?") + r"\.?"  # else words
    for name in sorted(_FIRST_HOURS, key=len, reverse=True)
)
_MINUTES = r"[:.]\d\d(?:[:.]\d\d(?:[.,:]\d+)?)?"
# "SA" is Vietnamese and "em" Swedish only after the time. Else they are a German Saturday and a Portuguese preposition.
_AFTER, _BEFORE = rf"(?!(?-i:[Ss]a))(?P<period>{_PERIOD})", rf"(?!sa|em)(?P<period>{_PERIOD})"
_WITH_PERIOD = [
    re.compile(rf"(?<=[ T,]) ?(?<!:\d\d,)(?P<hour>\d\d?)(?P<rest>{_MINUTES})? ?{_AFTER}(?![\w.])(?! \d\d?[:.])", re.I),
    re.compile(rf"(?<=[ \d日]){_BEFORE} ?(?P<hour>\d\d?)(?P<rest>{_MINUTES})(?![\d.:])", re.I),
]
_CHARACTERS = str.maketrans("،년월일٠١٢٣٤٥٦٧٨٩", ",年月日0123456789", "\u200e\u200f\u061c\u202a\u202c")
_REWRITES = [
    (re.compile(pattern), by)
    for pattern, by in (
        (r"^(\d\d?:\d\d(?::\d\d)?\D{0,20}?),? (\d{1,4}[-./]\d\d?[-./]\d{1,4})$", r"\2 \1"),  # the time comes first
        (r"(?<= )(\d\d?) ?h ?(\d\d)\b", r"\1:\2"),
        (r"(\d\d?)[時时시] ?(\d\d)[分분]$", r"\1:\2"),
        (r"(?<=\d) ?\u0433\.", ""),  # "year", in Cyrillic
        (r" (?:klo|kl\.?|a las?|às|alle|om|-) (?=\d\d?[:.]\d\d)(?<!:\d\d - )", " "),
        (r"(?<=[:.]\d\d) ?(?:Uhr|uur|hrs|hs|h|ч)\b\.?", ""),
    )
]
_PLAIN = re.compile(r"[0-9./-]+(?:,?[ T][0-9:.,+Z-]+)?")

_MIDNIGHT = re.compile(r",?[ T](?:0?0:00(?::00(?:\.0+)?)?Z?|12:00(?::00)? AM)$")
_DAY_ZERO = re.compile(r"^(?:1899-12-3[01]|1900-01-01|1970-01-01|0 days)[ T]")  # added by spreadsheets and pandas


def usual_form(text: str) -> str:
    """Return a time with "8:49 PM" for "8:49 p. m." or "下午8:49", and "20:49" for "20 h 49" or "20:49 Uhr"."""
    if _PLAIN.fullmatch(text):
        return text
    text = " ".join(text.translate(_CHARACTERS).split())
    for pattern, by in _REWRITES:
        text = pattern.sub(by, text)
    for pattern in _WITH_PERIOD:
        if found := pattern.search(text):
            return f"{text[: found.start()].rstrip(' T')} {_with_am_or_pm(found)}{text[found.end() :]}"
    return text


def _with_am_or_pm(found: re.Match[str]) -> str:
    hour, first = int(found["hour"]), _BY_LETTERS.get(_letters(found["period"]))
    if first is None:  # the pattern ignores case in more ways
        return found[0]
    if found["period"] in _COUNTED_FROM_ZERO:
        hour = hour or 12
    is_pm = 12 <= first + (hour - first) % 12 < 24
    return f"{hour}{found['rest'] or ':00'} {'PM' if is_pm else 'AM'}"


def is_empty(cell: object) -> bool:
    """Return whether a cell is null, NaN or blank."""
    return cell is None or cell != cell or not str(cell).strip()


def joined(day: object, clock: object, *, as_written: bool) -> str | ValueError | None:
    """Return the cells of a date and a time of day as one text, or why they make none. None without a date.

    `as_written`: a format will read the text.
    """
    if is_empty(day):
        return None
    if isinstance(clock, timedelta) and clock.days:
        return ValueError(f"{clock} is not a time of day")
    date_text, time_text = str(day).strip(), "" if is_empty(clock) else str(clock).strip()
    if as_written:
        return f"{date_text} {time_text}"
    date_text = re.sub(r"^(\d{4})(\d\d)(\d\d)$", r"\1-\2-\3", _MIDNIGHT.sub("", date_text))
    time_text = re.sub(r"^(\d\d)(\d\d)(\d\d)$", r"\1:\2:\3", _DAY_ZERO.sub("", time_text))
    if (isinstance(clock, float | Decimal) and time_text) or time_text.isdecimal() or time_text.startswith(("+", "-")):
        return ValueError(f"the time of day {time_text[:60]!r} has several readings: pass --time-format for both")
    return f"{date_text} {time_text or '00:00'}"
