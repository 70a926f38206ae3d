"""Passes on the warnings of a gateway."""

from __future__ import annotations

import sys
import warnings
from types import FrameType

Warned = set[tuple[bytes, str]]
"""Table and code of the warnings that a client has given."""


def pass_on(warned: Warned, table: bytes, code: str, message: str) -> None:
    """Give a warning that came in a gateway's response; once for each table and code."""
    if (table, code) not in warned:
        warned.add((table, code))
        warnings.warn(message, stacklevel=_caller_level())


def _caller_level() -> int:
    """Return the `stacklevel` that attributes a warning to the first frame outside this package.

    If that frame is the event loop, as with the synchronous client, the warning stays with the function that issues it.
    """
    level, frame = 1, sys._getframe(1)
    while frame.f_back is not None and _package(frame) == __name__.partition(".")[0]:
        level, frame = level + 1, frame.f_back
    return 1 if _package(frame) == "asyncio" else level


def _package(frame: FrameType) -> str:
    name: str = frame.f_globals.get("__name__", "")
    return name.partition(".")[0]
