"""Script that finds the timelines of a table that nobody has written for some time (see `effects.py`). *Pure*."""

from __future__ import annotations

from typing import NamedTuple

from ..effects import Script
from ..view import View
from .owner_lists import Listed, list_timelines

_TIMELINES_A_PAGE = 1_000


class IdlePage(NamedTuple):
    """`unsettled`: timelines whose last entry no replica knew to be chosen. `next`: a cursor, b"" at the end."""

    idle: list[Listed]
    unsettled: list[bytes]
    next: bytes


def find_idle(view: View, table: bytes, cursor: bytes, idle_us: int, now_us: int) -> Script[IdlePage]:
    """Return timelines from `cursor` on that hold anything, and were last written over `idle_us` before `now_us`.

    The clocks of the storage nodes that answer have to agree, so that no single clock decides by running ahead.
    Raises Unavailable.
    """
    found, following = yield from list_timelines(view, table, b"", cursor, _TIMELINES_A_PAGE, brief=True)
    idle = [one for one in found if 0 < one.written_us < min(now_us, one.now_us) - idle_us]
    return IdlePage(idle, [one.timeline for one in found if not one.is_sure], following)
