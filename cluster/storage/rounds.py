"""Work that is done in rounds, on the request of callers who poll with a ticket."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from ..errors import InvalidRequest, TimeTierError
from ..messages import Purged

MAX_TICKETS = 64  # the one that was not asked about for the longest time is forgotten
MAX_TICKET_BYTES = 64
RETRY_S = 0.5
LONGEST_RETRY_S = 5.0


class Rounds:
    """A ticket is done when a round has succeeded that began after its first request.

    `waits_for`: text for users on the present round, which `work` may set; "" between rounds.
    """

    def __init__(self, work: Callable[[], Awaitable[None]]) -> None:
        """`work`: does one round. After any error it is called again."""
        self.waits_for = ""
        self._work = work
        self._tickets: dict[bytes, int] = {}  # the round that each needs
        self._begun = self._done = 0
        self._wanted = asyncio.Event()

    def ask(self, ticket: bytes) -> Purged:
        """Return whether a ticket is done. Raises InvalidRequest."""
        if not 1 <= len(ticket) <= MAX_TICKET_BYTES:
            raise InvalidRequest(f"the ticket has {len(ticket)} bytes: pass 1 to {MAX_TICKET_BYTES} random bytes")
        needed = self._tickets[ticket] = self._tickets.pop(ticket, self._begun + 1)
        if len(self._tickets) > MAX_TICKETS:
            del self._tickets[next(iter(self._tickets))]
        if needed > self._begun:
            self._wanted.set()
        return Purged(True) if needed <= self._done else Purged(False, self.waits_for or "the start of the work")

    async def run(self, due_in_s: Callable[[], float | None] = lambda: None) -> None:
        """Do a round whenever one is asked for, or after `due_in_s()` seconds without one."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(due_in_s()):
                    await self._wanted.wait()
            pause_s = RETRY_S
            while not await self._attempt():
                await asyncio.sleep(pause_s)
                pause_s = min(1.5 * pause_s, LONGEST_RETRY_S)

    async def _attempt(self) -> bool:
        self._wanted.clear()
        self._begun += 1
        try:
            await self._work()
        except Exception as error:  # of any kind: the next attempt may succeed
            self.waits_for = error.message if isinstance(error, TimeTierError) else repr(error)
            return False
        self._done, self.waits_for = self._begun, ""
        return True
