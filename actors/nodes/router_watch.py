"""Brings back the Router, and the head's other actors, if Ray loses track of them while the head restarts.

That takes a process which outlives the head. With zones, the storage nodes of the first group do it.
"""

from __future__ import annotations

import logging
import math

from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import TimeTierError, Unavailable
from ..router.stub import RouterStub
from ..runtime.blocking_calls import in_thread
from ..runtime.stranded_actors import restart_stranded_from_head

PAUSE_S = 3.0

logger = logging.getLogger(__name__)


def watch_router(tasks: TaskRunner, router: RouterStub, namespace: str) -> None:
    """Start a task that looks for stranded actors after each call that the Router has not answered."""
    must_look = False

    async def check() -> float:
        nonlocal must_look
        try:
            await router.call("hello")
        except TimeTierError:
            must_look = True
        if must_look:
            try:
                names = await in_thread(restart_stranded_from_head, namespace)
            except Exception as error:  # Ray raises errors of many unrelated classes while its head is away
                raise Unavailable(f"Ray's head does not respond: {error}") from error
            must_look = False
            if names:
                logger.warning("Ray had lost track of %s, and restarts them now", ", ".join(sorted(names)))
        return PAUSE_S

    # Calls to Ray block for as long as its head is away, which is no fault of this task.
    tasks.repeat("router-watch", check, after_s=PAUSE_S, backoff=Backoff(PAUSE_S, PAUSE_S), within_s=math.inf)
