"""Pieces of Markdown that look the same on GitHub and on the site."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

FOLDER = Path(__file__).parents[2] / "docs" / "reference"


def document(parts: Iterable[str]) -> str:
    """Join paragraphs, headings and tables. Empty parts are left out."""
    return "\n\n".join(filter(None, parts)) + "\n"


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table without its empty columns, or nothing if there are no rows."""
    columns = [column for column in zip(headings, *rows, strict=True) if any(column[1:])]
    lines = ["| " + " | ".join(" ".join(cell.split()) for cell in row) + " |" for row in zip(*columns, strict=True)]
    return "\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]]) if lines else ""


def paragraph(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 120, break_long_words=False, break_on_hyphens=False)


def escaped(text: str) -> str:
    """Convert plain text, which may have `code`, to Markdown. Options, variables and URLs become code too."""
    literal = r"(?<![\w-])--[a-z][a-z-]*|\$[A-Z_]+|\b[a-z0-9]+://(?:\.\.\.|[^\s,;)]*[\w/])?"

    def convert(found: re.Match[str]) -> str:
        return found["code"] or (
            f"`{found[0]}`" if found["literal"] else "&lt;" if found[0] == "<" else f"\\{found[0]}"
        )

    return re.sub(rf"(?P<code>`[^`]*`)|(?P<literal>{literal})|[*|<\[\]]|(?<!\w)_|_(?!\w)", convert, text)


def sentence(text: str) -> str:
    return text[0].upper() + text[1:] + "." * (not text.endswith(".")) if text else ""


def either(choices: Iterable[str]) -> str:
    """Return `a, b or c`."""
    *others, last = choices
    return f"{', '.join(others)} or {last}" if others else last


def number(value: float) -> str:
    return f"{int(value):,}" if value == int(value) else f"{value:f}".rstrip("0")


def span(low: float | None, high: float | None, *, above: bool = False) -> str:
    """Describe a range, or return nothing if it has no bounds. `above`: the range excludes `low`."""
    if low is None:
        return "" if high is None else f"at most {number(high)}"
    if above:
        return f"above {number(low)}" + ("" if high is None else f", at most {number(high)}")
    return f"at least {number(low)}" if high is None else f"{number(low)} to {number(high)}"
