"""Runs the background work of a node in the share of time that its `Throttle` allows.

On a storage node's event loop the kinds of work take turns, in slices of one or two milliseconds.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from typing import TypeVar

from .counters import Counters
from .throttle import LEAST_SHARE, Throttle

T = TypeVar("T")

LONGEST_DELAY_S = 1.0  # most that pauses add to a response, so that its caller does not consider the node dead
_UPLOAD_PAUSE = 1 / LEAST_SHARE - 1  # times the time that a part has taken
_LONGEST_UPLOAD_PAUSE_S = 0.2  # a client waits for the upload, so a slow node does not make it slower still
_RECHECK_S = 0.1  # a long pause ends this soon after the clients have left
_SHORTEST_S = 0.0002  # resolution of timers


class BackgroundWork:
    """The background work of one node. All methods are called on its event loop. `clock`: monotonic seconds."""

    def __init__(self, clock: Callable[[], float], counters: Counters) -> None:
        self.throttle = Throttle()
        self._clock = clock
        self._counters = counters
        self._turns = asyncio.Lock()  # first come, first served: no kind of work starves another
        self._owed_s = 0.0  # work in slices that no pause has followed yet
        self._ended = 0.0

    @asynccontextmanager
    async def slice(self, by: float = math.inf) -> AsyncIterator[None]:
        """Wait for a turn to occupy the event loop, for a millisecond or two. The body must not await.

        All slices of a node share its time. `by`: the deadline after which the slice no longer pauses.
        """
        async with self._turns if self._clock() < by else nullcontext():  # those ahead of it would pause, too
            await asyncio.sleep(0)  # requests that have arrived come first
            owed_s, self._owed_s = self._owed_s, 0.0
            if not await self._pause(owed_s, self._ended, min(by, self._ended + LONGEST_DELAY_S)):
                self._owed_s += owed_s
            began = self._clock()
            try:
                yield
            finally:
                self.charge(began)

    def charge(self, began: float) -> None:
        """Record background work on the event loop, from `began` until now. The next slice waits for its pause."""
        self._ended = self._clock()
        self._owed_s += self._ended - began
        self.throttle.note_slice(began, self._ended)

    def take_pause_s(self) -> float:
        """Return the pause that is due, for a script, which can't await a slice. It then counts as taken."""
        now = self._clock()
        left_s = min(self.throttle.pause_s(self._owed_s, now), LONGEST_DELAY_S) - (now - self._ended)
        self._owed_s = 0.0
        return max(0.0, left_s)

    @asynccontextmanager
    async def job(self, longest_pause_s: float = math.inf) -> AsyncIterator[None]:
        """Account for the work that a thread does during the block, and pause after it."""
        began = self._clock()
        self.throttle.begin_job()
        try:
            yield
        finally:
            ended = self._clock()
            self.throttle.end_job(ended)
        await self._pause(ended - began, ended, ended + longest_pause_s)

    def pace_upload(self, reply: Callable[[T], None]) -> Callable[[T], None]:
        """Return a `reply` to a part of a large value that holds the response back while other clients are served.

        The writer sends its next part only then, so the pause is one for all replicas and their disks.
        """
        began = self._clock()

        def reply_later(response: T) -> None:
            pause_s = min(_UPLOAD_PAUSE * (self._clock() - began), _LONGEST_UPLOAD_PAUSE_S)
            if self.throttle.has_request_since(began - pause_s):
                asyncio.get_running_loop().call_later(pause_s, reply, response)
            else:
                reply(response)

        return reply_later

    async def _pause(self, worked_s: float, ended: float, by: float) -> bool:
        """Wait until the pause after some work is over. Return False if it is too short for a timer, and still owed."""
        now = self._clock()
        left_s = min(ended + self.throttle.pause_s(worked_s, now), by) - now
        if 0 < left_s < _SHORTEST_S:
            return False
        # Counted down, so that it ends even if the clock is not that of the event loop.
        while left_s > 0:
            step_s = min(left_s, _RECHECK_S)
            self._counters.add("background_paused_us", int(step_s * 1e6))
            await asyncio.sleep(step_s)
            now = self._clock()
            left_s = min(left_s - step_s, ended + self.throttle.pause_s(worked_s, now) - now)
        return True
