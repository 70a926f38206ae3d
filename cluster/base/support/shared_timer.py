"""One timer of the event loop for many time-outs, nearly all of which are cancelled.

Setting and cancelling an asyncio timer costs as much as sending a small message.
"""

from __future__ import annotations

import asyncio
import math
from typing import Protocol


class Sleeper(Protocol):
    """An object that waits for a deadline."""

    def wake(self) -> None:
        """Called at the deadline."""


class SharedTimer:
    """Scans all sleepers whenever one may be due, so it suits a few dozen. To cancel one, remove it from `due`."""

    def __init__(self) -> None:
        self.due: dict[Sleeper, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._fires_at = math.inf

    def set(self, sleeper: Sleeper, when: float) -> None:
        """Wake a sleeper at `when`, by the running loop's clock; this replaces its earlier deadline."""
        self.due[sleeper] = when
        if when < self._fires_at:
            self._plan(when)

    def _plan(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._fires_at = asyncio.get_running_loop().call_at(when, self._fire), when

    def _fire(self) -> None:
        now = max(self._fires_at, asyncio.get_running_loop().time())
        self._timer, self._fires_at = None, math.inf
        try:
            for sleeper in list(self.due):
                if self.due.get(sleeper, math.inf) <= now:  # an earlier sleeper may have moved or cancelled it
                    del self.due[sleeper]
                    sleeper.wake()
        finally:
            if self.due:
                self._plan(min(self.due.values()))
