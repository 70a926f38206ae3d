"""Ends an ordinary backup that waits for a timeline which only an operator can put back into service."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from ..admin.lasting_losses import lasting_loss
from ..carriers.base import Carrier
from ..errors import Unavailable
from ..scripting.drive import drive
from ..scripting.view import View

T = TypeVar("T")

_POLL_S = 2.0


async def require_no_loss(view: View, carrier: Carrier) -> None:
    """Raise Unavailable, with what to do, if such a timeline is lost."""
    if loss := await drive(lasting_loss(view.routing.topology), carrier):
        raise Unavailable(f"no complete backup is possible: {loss}")


async def unless_held_up(backup: Coroutine[Any, Any, T], view: View, carrier: Carrier) -> T:
    """Return the result of a backup, or raise like `require_no_loss`: it may be the first to meet the damage."""
    task = asyncio.create_task(backup)
    watch = asyncio.create_task(_watch(view, carrier))
    try:
        await asyncio.wait([task, watch], return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            await watch
        elif isinstance(task.exception(), Unavailable):
            await require_no_loss(view, carrier)
        return await task
    finally:
        task.cancel()
        watch.cancel()
        await asyncio.gather(task, watch, return_exceptions=True)


async def _watch(view: View, carrier: Carrier) -> None:
    while True:
        await asyncio.sleep(_POLL_S)
        await require_no_loss(view, carrier)
