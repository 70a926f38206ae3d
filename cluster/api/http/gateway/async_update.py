"""`update` of `requests/records.py`, for the gateway's records, which are written by a client's coroutines."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ....access.requests.records import UPDATE_TIMEOUT_S, Conflicts, T
from ....errors import VersionConflict
from ....infra.scripting.view import View


async def update(view: View, attempt: Callable[[], Awaitable[T]], timeout_s: float = UPDATE_TIMEOUT_S) -> T:
    """Repeat an attempt until it has no conflict. Raises Unavailable if conflicts last for `timeout_s`."""
    conflicts = Conflicts(view, timeout_s)
    while True:
        try:
            return await attempt()
        except VersionConflict as conflict:
            await asyncio.sleep(conflicts.pause_after(conflict))
