"""Parse dates and times that are written as text, in unambiguous formats. *Pure*.

Supported are ISO 8601 and its relatives (`2024/01/15 9:00`, `2024-01-15 09:00:00 UTC`), and all formats with the
month's name (mail, web-server logs, `date`, exports in several languages). A format that gives day and month as numbers
without the year in front has two readings: `AmbiguousDate` lists them, with the format that selects each.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache
from zoneinfo import ZoneInfo

from .clock_texts import usual_form

_EPOCH_DAY = date(1970, 1, 1).toordinal()

# English, German, French, Spanish, Italian, Portuguese and Dutch: no name stands for two months.
_MONTH_NAMES = (
    "jan january januar janv janvier ene enero gen gennaio janeiro januari",
    "feb february februar févr février fev febrero febbraio fevereiro februari",
    "mar march mär märz mrz mars marzo março maart mrt",
    "apr april avr avril abr abril aprile",
    "may mai mayo mag maggio maio mei",
    "jun june juni juin junio giu giugno junho",
    "jul july juli juil juillet julio lug luglio julho",
    "aug august août aout ago agosto augustus",
    "sep sept september septembre septiembre set settembre setembro",
    "oct october okt oktober octobre octubre ott ottobre out outubro",
    "nov november novembre noviembre novembro",
    "dec december dez dezember déc décembre dic diciembre dicembre dezembro",
)
MONTHS = {name: month for month, names in enumerate(_MONTH_NAMES, 1) for name in names.split()}

_ZONE_HOURS = {"Z": 0, "UTC": 0, "GMT": 0, "UT": 0, "WET": 0, "CET": 1, "MEZ": 1, "CEST": 2, "MESZ": 2}
# RFC 2822 defines these for mail. Elsewhere CST may be China's, so they count only in its form.
_MAIL_ZONE_HOURS = {"EST": -5, "EDT": -4, "CST": -6, "CDT": -5, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7}

_TIME = r"""
    (?P<hour>\d{1,2}) (?P<colon>[:.]) (?P<minute>\d{2})
    (?: (?P=colon) (?P<second>\d{2}) (?: [.,:] (?P<fraction>\d+) )? )?
    (?: \s* (?P<half>[AaPp]) \.? [Mm]\b \.? )?
"""
_ZONE = r"""
    (?: \s*
        (?: (?:UTC|GMT)? (?P<sign>[+-]) (?P<zone_hours>\d{1,2}) (?: :? (?P<zone_minutes>\d{2}) )?
            (?: \s* \[ [\w/+-]+ \] | \s+ [A-Z]{3,5} | \s+ [+-]\d{2,4} )?  # as Java and Go repeat it
          | (?P<zone> [A-Za-z]+/[\w/+-]+ | [A-Z]{1,5} ) (?: \[ [\w/+-]+ \] )?
        )
        (?: \s+ m=\S+ )?
        (?: \s* \( [^()]* \) )?
    )?
"""
_MONTH_NAME = r"(?P<name>[^\W\d_]{3,})\.?"
_WEEKDAY = r"(?: [^\W\d_]{2,} \.? (?P<comma>,)? \s+ )?"
_ORDINAL = r"(?: st | nd | rd | th | \. )?"
_BETWEEN = r"(?: , \s* | \s+ (?:(?:at|à|um)\s+)? | T | : | _ | - )"

_FORMS = [
    re.compile(rf"{form} (?: {between} {_TIME} )? {_ZONE}", re.VERBOSE)
    for form, between in (
        (r"(?P<year>\d{4}) (?P<dash>[-/.:]) \s? (?P<month>\d{1,2}) (?P=dash) \s? (?P<day>\d{1,2}) \.?", _BETWEEN),
        (r"(?P<year>\d{4}) 年 \s? (?P<month>\d{1,2}) 月 \s? (?P<day>\d{1,2}) 日", r"\s*"),
        (rf"(?P<year>\d{{4}}) [-\s] {_MONTH_NAME} [-\s] (?P<day>\d{{1,2}})", _BETWEEN),
        (
            rf"{_WEEKDAY} (?P<day>\d{{1,2}}) {_ORDINAL} (?:[-/\s]|de\s)* {_MONTH_NAME} ,? (?:[-/\s]|de\s)*"
            r"(?P<year>\d{4})",
            _BETWEEN,
        ),
        (
            rf"{_WEEKDAY} {_MONTH_NAME} [-/\s]* (?P<day>\d{{1,2}}) {_ORDINAL} (?: ,\s* | [-/\s]+ ) (?P<year>\d{{4}})",
            _BETWEEN,
        ),
    )
]
_FORMS += [  # as `date`, C's ctime and git write it, with the year after the time
    re.compile(rf"{_WEEKDAY} {_MONTH_NAME} \s+ (?P<day>\d{{1,2}}) \s+ {_TIME} {rest}", re.VERBOSE)
    for rest in (rf"{_ZONE} \s+ (?P<year>\d{{4}})", rf"\s+ (?P<year>\d{{4}}) {_ZONE}")
]
_DATE_AND_ZONE = re.compile(r"(\d{4}-\d\d-\d\d)([Zz]|[+-]\d\d:\d\d)")  # XML; Python would take the zone for the time
_COMPACT = re.compile(r"(\d{8})(\d{6}(?:\.\d+)?Z)")  # of directories (LDAP)
_MONTH_ALONE = re.compile(r"(\d{4})-(\d{2})")
_ISO_DATE_AND_TIME = re.compile(r"\d{4}-\d\d-\d\d(?:[ Tt]\d\d.*)?|\d{8}[Tt ]\d.*|\d{4}-?W.*", re.DOTALL)
# In "20.49" and "20:49.30", Python would take the last number for a fraction of a second.
_FRACTION_WITHOUT_SECONDS = re.compile(r"(?:[ Tt]|W\d\d(?:-?\d)?\D)\d\d(?::?\d\d)?[.,][0.]*[1-9]")
_WEEK_DATE = re.compile(r"(\d{4}-?W\d\d-?\d)\D(.*)")
_FRACTION = re.compile(r"[.,]([0-9]+)")
_NUMBERS_ALONE = re.compile(
    rf"(?P<one>\d{{1,2}}) (?P<dash>[-/.]) (?P<two>\d{{1,2}}) (?P=dash) (?P<three>\d{{4}}|\d{{2}}) \b \.?"
    rf"(?: (?P<between>,?\s+|T) {_TIME} )? (?P<rest>.*)",
    re.VERBOSE,
)
_SHORT_YEAR = re.compile(
    rf"(?P<one>\d{{1,2}}) (?P<dash>[-/\s]) {_MONTH_NAME} (?P=dash) (?P<three>\d{{2}}) \b"
    rf"(?: (?P<between>,?\s+) {_TIME} )? (?P<rest>.*)",
    re.VERBOSE,
)


@dataclass(frozen=True, slots=True)
class Moment:
    """A parsed time. `seconds` since 1970 and `nanos`: in UTC if `is_utc`, else in local time without a zone.

    `abbreviation`: of the time zone, if that abbreviation is ambiguous.
    """

    seconds: int
    nanos: int
    is_utc: bool
    abbreviation: str = ""


class AmbiguousDate(ValueError):
    """A text has several readings. `formats`: the format that selects each, in the notation of `strptime`."""

    def __init__(self, text: str, formats: dict[str, str]) -> None:
        readings = " or ".join(f"{reading} (--time-format {format!r})" for format, reading in formats.items())
        super().__init__(f"{text!r} may be {readings}")
        self.text = text
        self.formats = list(formats)


def read_text(text: str) -> Moment:
    """Read a date or a time. Raises ValueError, and Ambiguous if the text has several readings."""
    if _ISO_DATE_AND_TIME.fullmatch(text) and not _FRACTION_WITHOUT_SECONDS.search(text):
        try:
            return _read_iso(text)
        except ValueError:
            pass  # perhaps another form, which explains better what is wrong
    if found := _WEEK_DATE.fullmatch(text):
        text = f"{date.fromisoformat(found[1])} {found[2]}"
    if found := _DATE_AND_ZONE.fullmatch(text):
        return _read_iso(f"{found[1]}T00:00{found[2]}")
    if found := _COMPACT.fullmatch(text):
        return _read_iso(f"{found[1]}T{found[2]}")
    text = " ".join(text.split())
    if text.startswith("["):  # as in the logs of web servers
        text = text[1:].removesuffix("]")
    for form in _FORMS:
        if found := form.fullmatch(text):
            return _moment(found)
    if found := _MONTH_ALONE.fullmatch(text):
        return Moment(_day_seconds(int(found[1]), int(found[2]), 1), 0, is_utc=False)
    for form in (_NUMBERS_ALONE, _SHORT_YEAR):
        if found := form.fullmatch(text):
            raise _ambiguous(text, found)
    raise _unknown(text)


def read_format(text: str, form: str) -> Moment:
    """Read a text in a given format, as it is or in its `usual_form`. Raises ValueError."""
    try:
        return of_datetime(datetime.strptime(text, form))
    except ValueError:
        if "%p" in form and "%I" not in form:  # `strptime` would ignore the half of the day
            raise
        return of_datetime(datetime.strptime(usual_form(text), form))


def check_format(form: str) -> None:
    """Raise ValueError unless `strptime` takes the format, and it has a year."""
    try:
        datetime.strptime("", form)
    except ValueError as error:
        if "does not match" not in str(error) and "unconverted" not in str(error):
            raise
    except re.error as error:  # a directive that is given twice
        raise ValueError(str(error)) from None
    if not re.search(r"%[YyGcx]", form.replace("%%", "")):
        raise ValueError("it has no year, such as %Y")


def of_datetime(moment: datetime) -> Moment:
    """Return a `datetime` as seconds and nanoseconds."""
    is_utc = moment.tzinfo is not None
    if is_utc:
        moment = moment.astimezone(UTC)
    seconds = (moment.toordinal() - _EPOCH_DAY) * 86_400 + moment.hour * 3_600 + moment.minute * 60 + moment.second
    return Moment(seconds, moment.microsecond * 1_000, is_utc)


def _read_iso(text: str) -> Moment:
    moment = of_datetime(datetime.fromisoformat(text.upper()))
    fraction = _FRACTION.search(text) if len(text) > 26 else None
    if fraction and len(fraction[1]) > 6:  # `datetime` stops at microseconds
        return Moment(moment.seconds, moment.nanos + int(fraction[1][6:9].ljust(3, "0")), moment.is_utc)
    return moment


def _moment(found: re.Match[str]) -> Moment:
    parts = found.groupdict()
    if "name" in parts:
        month = MONTHS.get(parts["name"].lower())
        if month is None:
            raise ValueError(f"{parts['name']!r} is not a month")
    else:
        month = int(parts["month"])
    seconds = _day_seconds(int(parts["year"]), month, int(parts["day"])) + _clock_seconds(parts)
    nanos = int((parts["fraction"] or "0")[:9].ljust(9, "0"))
    if parts["sign"]:
        offset = int(parts["zone_hours"]) * 3_600 + int(parts["zone_minutes"] or 0) * 60
        return Moment(seconds - (offset if parts["sign"] == "+" else -offset), nanos, is_utc=True)
    zone = parts["zone"]
    if not zone:
        return Moment(seconds, nanos, is_utc=False)
    hours = _ZONE_HOURS.get(zone)
    if hours is None and parts.get("comma"):
        hours = _MAIL_ZONE_HOURS.get(zone)
    if hours is not None:
        return Moment(seconds - hours * 3_600, nanos, is_utc=True)
    if "/" in zone:
        return Moment(seconds - offset_at(seconds, zone_of(zone)), nanos, is_utc=True)
    return Moment(seconds, nanos, is_utc=False, abbreviation=zone)


def _day_seconds(year: int, month: int, day: int) -> int:
    return (date(year, month, day).toordinal() - _EPOCH_DAY) * 86_400


def _clock_seconds(parts: dict[str, str]) -> int:
    if parts["hour"] is None:
        return 0
    hour, minute, second = int(parts["hour"]), int(parts["minute"]), int(parts["second"] or 0)
    if parts["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(f"{hour} is not an hour from 1 to 12")
        hour = hour % 12 + 12 * (parts["half"] in "Pp")
    if minute > 59 or second > 60 or hour * 60 + minute > 24 * 60:  # 24:00 ends a day; second 60 is a leap second
        raise ValueError("there is no such time of day")
    return hour * 3_600 + minute * 60 + second


@lru_cache(maxsize=1_000)
def zone_of(name: str) -> ZoneInfo:
    """Return a time zone by its IANA name. Raises ValueError."""
    try:
        return ZoneInfo(name)
    except (OSError, ValueError, LookupError):
        raise ValueError(f"there is no time zone {name!r}: pass a name such as Europe/Berlin") from None


def offset_at(seconds: int, zone: ZoneInfo, fold: int = 0) -> int:
    """Return by how many seconds a zone is ahead of UTC when its clocks show `seconds` since 1970.

    `fold`: 1 for the second time that they show it, when they are turned back. Raises ValueError outside of the
    calendar.
    """
    return offset_and_name(seconds, zone, fold)[0]


def offset_and_name(seconds: int, zone: ZoneInfo, fold: int) -> tuple[int, str]:
    """Return the offset, as `offset_at` does, and the abbreviation that the zone has then."""
    try:
        local = (datetime(1970, 1, 1) + timedelta(seconds=seconds)).replace(tzinfo=zone, fold=fold)
        return int((local.utcoffset() or timedelta()).total_seconds()), local.tzname() or ""
    except OverflowError:
        raise ValueError("the time is outside of the calendar") from None


def _ambiguous(text: str, found: re.Match[str]) -> ValueError:
    parts = found.groupdict()
    dash, year = parts["dash"], "%Y" if len(parts["three"]) == 4 else "%y"
    if "name" in parts:
        month = "%b" if len(parts["name"]) == 3 else "%B"
        forms = [("%d", month, year), ("%y", month, "%d")]
    else:
        forms = [("%d", "%m", year), ("%m", "%d", year)]
        if year == "%y":
            forms.append(("%y", "%m", "%d"))
    clock = ""
    if parts["hour"]:
        colon = parts["colon"]
        clock = parts["between"] + ("%I" if parts["half"] else "%H") + colon + "%M"
        clock += f"{colon}%S" if parts["second"] else ""
        clock += text[found.start("fraction") - 1] + "%f" if parts["fraction"] else ""
        if parts["half"]:
            clock += " %p" if " " in text[found.start("half") - 1 : found.start("half")] else "%p"
    rest = parts["rest"]
    if re.fullmatch(r"\s?(Z|[+-]\d\d:?\d\d)", rest):
        clock += rest[: len(rest) - len(rest.lstrip())] + "%z"
    elif any(character.isdigit() for character in rest):
        return _unknown(text)
    elif rest:
        clock += rest.replace("%", "%%")
    formats = {}
    for form in forms:
        with_clock = dash.join(form) + clock
        try:
            formats[with_clock] = datetime.strptime(text, with_clock).date().isoformat()
        except ValueError:
            continue
    if not formats:
        return _unknown(text)
    return AmbiguousDate(_short(text), formats)


def _unknown(text: str) -> ValueError:
    if re.fullmatch(r"[\d.,]+E\+?\d+", text):
        return ValueError(f"{text!r} was rounded by a spreadsheet: format the column as text there")
    if re.fullmatch(r"\d\d?:\d\d(:\d\d)?\D{0,20}", text):
        return ValueError(f"{text!r} has no date: name both columns, as in --time DATE,TIME")
    return ValueError(f"{_short(text)!r} is not in a recognised date format: pass --time-format")


def _short(text: str) -> str:
    return text if len(text) <= 60 else text[:57] + "..."
