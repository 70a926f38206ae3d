"""Lets an idle actor exit without losing an order that is on its way to it.

A caller can't know whether an actor that died has carried out an order, and some orders must not be sent twice. So the
caller announces the order first, which is safe to repeat. An actor that accepts this stays until the order is done.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from ...cluster.errors import Unavailable
from .actor_calls import call_actor

_POLL_S = 0.1


class IdleExit:
    """Tracks the orders that were announced to an actor. Times are by the clock of the actor's event loop."""

    def __init__(self) -> None:
        self._expected: dict[str, float] = {}  # the caller's deadline, by ticket
        self._has_ended = False

    def expect(self, ticket: str, until_s: float) -> bool:
        """Postpone the exit for an announced order, at most until `until_s`. Return False if already exiting."""
        if not self._has_ended:
            self._expected[ticket] = until_s
        return not self._has_ended

    def forget(self, ticket: str) -> None:
        """Record that an order is done."""
        self._expected.pop(ticket, None)

    def end(self, now_s: float) -> bool:
        """Commit to exiting, unless an order is expected. Return whether the actor must now exit."""
        self._expected = {ticket: until_s for ticket, until_s in self._expected.items() if until_s > now_s}
        self._has_ended = not self._expected
        return self._has_ended


def accepting_actor(start: Callable[[], Any], method: str, *arguments: Any, deadline: float, who: str) -> Any:
    """Return an actor whose `method` has returned True. Retries while the actor is exiting or restarting.

    `start`: starts the actor unless it runs, and returns it. Raises Unavailable.
    """
    while True:
        actor = start()
        try:
            if call_actor(actor, method, *arguments, timeout_s=max(1.0, deadline - time.monotonic()), who=who):
                return actor
            raise Unavailable(f"{who} is ending: try again")
        except Unavailable:
            if time.monotonic() > deadline:
                raise
        time.sleep(_POLL_S)
