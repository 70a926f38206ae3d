"""Brings back the Router, and the head's other actors, if Ray loses track of them while the head restarts.

That takes a process which outlives the head. With zones, the storage nodes of the first group do it.
"""

from __future__ import annotations

import asyncio
import logging

from ...cluster.errors import TimeTierError
from ..router.stub import RouterStub
from ..runtime.blocking_calls import in_thread
from ..runtime.stranded_actors import restart_stranded_from_head

PAUSE_S = 3.0

logger = logging.getLogger(__name__)


async def watch_router(router: RouterStub, namespace: str) -> None:
    """Look for stranded actors after each call that the Router has not answered, forever."""
    must_look = False
    while True:
        await asyncio.sleep(PAUSE_S)
        try:
            await router.call("hello")
        except TimeTierError:
            must_look = True
        if not must_look:
            continue
        try:
            names = await in_thread(restart_stranded_from_head, namespace)
        except Exception as error:  # Ray raises errors of many unrelated classes while its head is away
            logger.debug("%s", error)
            continue
        must_look = False
        if names:
            logger.warning("Ray had lost track of %s, and restarts them now", ", ".join(sorted(names)))
