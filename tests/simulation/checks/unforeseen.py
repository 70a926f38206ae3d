"""Exceptions that nobody has foreseen. Each is a violation, but only an assertion of the product is a check."""

from __future__ import annotations

import traceback
from pathlib import Path

from timetier import cluster

UNFORESEEN = "no unforeseen errors"

_PRODUCT = Path(cluster.__file__).parent
_SLIPS = (TypeError, NameError, UnboundLocalError, AttributeError, KeyError, IndexError, ValueError, ZeroDivisionError)


def is_slip(error: BaseException | None) -> bool:
    """Return whether an error is one that Python raises at a slip of the programmer; subclasses are deliberate."""
    return type(error) in _SLIPS


def check_of(guarantee: str, error: BaseException | None) -> str:
    """Return the check behind a violation that is reported while `error` is handled; "" if it is a mere crash."""
    if guarantee != UNFORESEEN:
        return "" if is_slip(error) else guarantee
    if isinstance(error, AssertionError):
        place = traceback.extract_tb(error.__traceback__)[-1]
        if Path(place.filename).is_relative_to(_PRODUCT):
            return assertion_at(place)
    return ""


def assertion_at(place: traceback.FrameSummary) -> str:
    """Return the name of an assertion as a check. It has no line number, which any edit of the file would change."""
    return f"assertion in {Path(place.filename).name}: {place.name}"
