"""Texts of users and nodes as a browser should show them (*pure*)."""

from __future__ import annotations

import html
import re

from ...base.support import formatting

# Python calls these not printable, but they are part of ordinary writing.
_ORDINARY = re.compile(
    r"([\xa0\u1680\u2000-\u200a\u202f\u205f\u3000]"  # spaces
    r"|(?<=[^\x00-\x7f])[\u200c\u200d](?=[^\x00-\x7f])"  # joiners, in emoji and in scripts such as Persian
    r"|\U0001f3f4[\U000e0061-\U000e007a]{5}\U000e007f)"  # flags of regions
)
_COMMAND = re.compile(r"`([^`\n]+)`|\"(timetier [^\"\n]+)\"")


def readable(text: str, *, one_line: bool = True) -> str:
    """Escape the characters that are invisible, or change the direction of text. `one_line`: also breaks and tabs."""
    escape = formatting.one_line if one_line else formatting.escape_controls
    return "".join(part if at % 2 else escape(part) for at, part in enumerate(_ORDINARY.split(text)))


class _Html(str):
    """Text that templates do not escape again."""

    __slots__ = ()

    def __html__(self) -> str:
        return self


def prose(text: str) -> str:
    """Return a message that was written for a terminal as HTML, with its commands as code."""
    parts = enumerate(html.escape(part or "") for part in _COMMAND.split(str(text)))
    return _Html("".join(f"<code>{part}</code>" if at % 3 and part else part for at, part in parts))
