"""Wait for a condition that no event signals: `until` blocks, and `wait_for` is the same for coroutines.

The default deadline only ends a test that hangs, so that a slow machine is no failure. A failure shows all stacks.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Callable
from typing import Any

from .stacks import all_stacks

TIMEOUT_S = 300.0

_PAUSE = threading.Event()  # never set: its `wait` is the pause between two polls


def until(
    condition: Callable[[], Any],
    what: str = "the condition",
    timeout_s: float = TIMEOUT_S,
    *,
    state: Callable[[], object] | None = None,
) -> Any:
    """Return the first true result of `condition`. At the deadline, fail with `what` and the result of `state`."""
    asked_at, pause_s = time.monotonic(), 0.01
    deadline = asked_at + timeout_s
    while not (found := condition()):
        if time.monotonic() >= deadline:
            raise _failure(what, state)
        # A slow poll, such as that of a cluster's status, takes processor time from what is waited for.
        longest_s = min(max(0.1, 5 * (time.monotonic() - asked_at)), 0.5)
        _PAUSE.wait(pause_s)
        asked_at, pause_s = time.monotonic(), min(2 * pause_s, longest_s)
    return found


async def wait_for(
    condition: Callable[[], Any],
    what: str = "the condition",
    timeout_s: float = TIMEOUT_S,
    *,
    state: Callable[[], object] | None = None,
) -> Any:
    """Like `until`, by the clock of the running loop, which may be virtual. `condition` may be a coroutine function."""
    now = asyncio.get_running_loop().time
    deadline, pause_s = now() + timeout_s, 0.001
    while not (found := await condition() if inspect.iscoroutinefunction(condition) else condition()):
        if now() >= deadline:
            raise _failure(what, state)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.005)
    return found


def _failure(what: str, state: Callable[[], object] | None) -> AssertionError:
    error = AssertionError(f"not in time: {what}" + (f"; {state()}" if state else ""))
    error.add_note(all_stacks())
    return error
