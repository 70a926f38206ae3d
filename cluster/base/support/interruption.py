"""Tells the threads of `asyncio.to_thread` that their command was interrupted. They can't be cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any, TypeVar

T = TypeVar("T")

_command: ContextVar[asyncio.Task[Any] | None] = ContextVar("command", default=None)


async def interruptible(work: Coroutine[Any, Any, T]) -> T:
    """Run a command's work, as the main task of `asyncio.run`, which a signal cancels."""
    _command.set(asyncio.current_task())
    return await asyncio.create_task(work)  # a task of its own, since its timeouts are cancellations too


def is_interrupted() -> bool:
    """Return whether the command that this task or thread works for was interrupted."""
    command = _command.get()
    return command is not None and (command.cancelling() > 0 or command.cancelled())
