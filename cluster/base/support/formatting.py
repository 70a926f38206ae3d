"""Readable times, durations and sizes, and escaping of user text for display (*pure*)."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_BREAKS = frozenset("\t\n\r\v\f\x1c\x1d\x1e\x85\u2028\u2029")  # characters that may end a line or a column
_LONGEST_UNITS = (("year", 365 * 86_400), ("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))


def instant(time_us: int) -> str:
    """Format a time in microseconds since 1970 in UTC, or as a number if it is out of the calendar's range.

    >>> instant(1_700_000_000_000_000)
    '2023-11-14 22:13:20 UTC'
    """
    try:
        return (_EPOCH + timedelta(microseconds=time_us)).strftime("%Y-%m-%d %H:%M:%S UTC")
    except OverflowError:
        return f"{time_us} us since 1970"


def duration(duration_s: float) -> str:
    """Format a duration in its largest unit, or in the two largest if the first count is small.

    >>> duration(3 * 3_600), duration(100), duration(45 * 86_400)
    ('3 hours', '1 minute 40 seconds', '45 days')
    """
    left = round(abs(duration_s))
    parts: list[str] = []
    for name, length in _LONGEST_UNITS:
        count, left = divmod(left, length)
        if count:
            parts.append(f"{count:,} {name}{'s' if count > 1 else ''}")
        if parts and (count >= 10 or len(parts) == 2 or not left):
            break
        if parts and not count:
            break  # "2 days", not "2 days 5 minutes"
    return " ".join(parts) or "0 seconds"


def seconds(duration_s: float) -> str:
    """Format a time-out or a wait for a message: three significant digits, and whole seconds from 100 s on.

    >>> seconds(5.00007), seconds(0.2504), seconds(12.34), seconds(3_600), seconds(0.00004)
    ('5 s', '0.25 s', '12.3 s', '3,600 s', '0 s')
    """
    return f"{duration_s:,.0f} s" if abs(duration_s) >= 100 else f"{round(duration_s, 3):.3g} s"


def count(number: int, noun: str) -> str:
    """Format a number of things. `noun`: their name in the singular.

    >>> count(1, "item"), count(2_000, "item")
    ('1 item', '2,000 items')
    """
    return f"{number:,} {noun}{'s' if number != 1 else ''}"


def first_of(names: Sequence[str], total: int) -> str:
    """List the first names of so many.

    >>> first_of(["a", "b"], 2), first_of(["a", "b"], 3)
    ('a, b', 'a, b, ...')
    """
    return ", ".join([*names, "..."] if total > len(names) else names)


def size(nbytes: float) -> str:
    """Format a number of bytes, in units of 1,000.

    >>> size(512), size(2_345_000), size(999_600), size(1.5e15)
    ('512 B', '2.35 MB', '1 MB', '1,500 TB')
    """
    for unit, one in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if nbytes >= 0.9995 * one:  # that much is rounded up to this unit
            return f"{float(format(nbytes / one, '.3g')):,g} {unit}"
    return f"{nbytes:.0f} B"


def money(amount: float) -> str:
    """Format an amount of money, a small one with two significant digits.

    >>> money(1234.5), money(0.0000451), money(0)
    ('1,234.50', '0.000045', '0.00')
    """
    digits = 1 - math.floor(math.log10(amount)) if 0 < amount < 1 else 2
    return f"{amount:,.{digits}f}"


def escape_controls(text: str) -> str:
    r"""Escape everything in a text that could control a terminal. Line breaks and tabs stay.

    Escaped is what Python calls not printable: escape sequences and other control characters, characters that change
    the direction of text, that have no width or no meaning.

    >>> print(escape_controls("\x1b[31mred, \u202eturned"))
    \x1b[31mred, \u202eturned
    """
    return text if text.isprintable() else "".join([c if c in "\n\t" else _visible(c) for c in text])


def one_line(text: str, *, exact: bool = False) -> str:
    r"""Escape text like `escape_controls`, and line breaks and tabs too. `exact`: only those, for a file or a pipe.

    >>> print(one_line("two\nlines, \x1b[31mred"))
    two\nlines, \x1b[31mred
    """
    if text.isprintable():
        return text
    return "".join([_escaped(c) if c in _BREAKS else c if exact else _visible(c) for c in text])


def json_line(value: object) -> str:
    r"""Encode a value as one line of JSON that is safe to print, without loss.

    >>> print(json_line({"name": "é\u202e"}))
    {"name": "é\u202e"}
    """
    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else "".join([c if c.isprintable() else _json_escaped(c) for c in text])


def text_fields(name: str, value: bytes) -> dict[str, str]:
    """Return the JSON field for bytes: `name`, or `NAME_base64` if they are not valid UTF-8."""
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode()}


def _visible(character: str) -> str:
    return character if character.isprintable() else _escaped(character)


def _escaped(character: str) -> str:
    return character.encode("unicode_escape").decode()


def _json_escaped(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[at : at + 4]}" for at in range(0, len(units), 4))
