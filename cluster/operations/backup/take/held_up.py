"""Ends an ordinary backup that waits for a group that is down, or for a timeline that only an operator can put back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from ....errors import Unavailable
from ....infra.scripting.absent_groups import absent_storage_groups
from ....infra.scripting.drive import drive
from ....infra.scripting.health.outages import storage_group_name
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ...admin.lasting_losses import lasting_loss
from ..salvage.survivors import with_survivors_hint

T = TypeVar("T")

_POLL_S = 2.0
_ANSWER_S = 15.0
ABSENT_S = 15.0  # of attempts without a majority. So a backup gives up within a minute, but outlasts restarts of nodes.


async def require_no_loss(view: View, transport: Transport) -> None:
    """Raise Unavailable, with what to do, if such a timeline is lost."""
    if loss := await drive(lasting_loss(view.routing.topology), transport):
        raise Unavailable(f"no complete backup is possible: {loss}")


async def require_groups(view: View, transport: Transport, groups: Sequence[int]) -> None:
    """Raise Unavailable, which names them, if some of these storage groups stay without a majority."""
    if absent := await drive(absent_storage_groups(view, groups, _ANSWER_S, ABSENT_S), transport):
        error = with_survivors_hint(Unavailable("; ".join(absent.values())), view.routing.topology)
        raise Unavailable(f"no complete backup is possible: {error.message}", group=storage_group_name(min(absent)))


async def unless_held_up(backup: Coroutine[Any, Any, T], view: View, transport: Transport) -> T:
    """Return the result of a backup, or raise like `require_no_loss`: it may be the first to meet the damage."""
    try:
        return await while_checked(backup, lambda: require_no_loss(view, transport), _POLL_S)
    except Unavailable:
        await require_no_loss(view, transport)
        raise


async def while_checked(
    work: Coroutine[Any, Any, T], check: Callable[[], Coroutine[Any, Any, None]], every_s: float
) -> T:
    """Return the result of some work, unless a check that is repeated meanwhile raises."""

    async def keep_checking() -> None:
        while True:
            await asyncio.sleep(every_s)
            await check()

    task, watch = asyncio.create_task(work), asyncio.create_task(keep_checking())
    try:
        await asyncio.wait([task, watch], return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            await watch
        return await task
    finally:
        task.cancel()
        watch.cancel()
        await asyncio.gather(task, watch, return_exceptions=True)
