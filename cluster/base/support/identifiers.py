"""The text of numbers and UUIDs that identify something in a file or a frame."""

from __future__ import annotations

import math
from decimal import Decimal
from uuid import UUID

_EXACT_FLOATS = 2**53


def identifier_bytes(cell: object) -> bytes | None:
    """Return the digits of a whole number or the usual text of a UUID, None for anything else.

    Databases and pandas hold integers as decimals and floats, so these get the same digits. Raises ValueError for a
    float that is too large to be exact.
    """
    if isinstance(cell, int) and not isinstance(cell, bool):
        return b"%d" % cell
    if isinstance(cell, UUID):
        return str(cell).encode()
    if isinstance(cell, float) and abs(cell) > _EXACT_FLOATS:
        raise ValueError("a float above 2^53, which may have lost digits")
    if isinstance(cell, float | Decimal) and math.isfinite(cell) and cell == int(cell):
        return b"%d" % int(cell)
    return None
