"""Sends each new topology to the nodes and clients that wait for it in a long poll."""

from __future__ import annotations

import asyncio
import logging
import random

import msgspec

from ...base.support.admission import overloaded
from ...infra.transports.reserved_places import RESERVED_PLACES
from ..logs.topology_changes import topology_changes
from .state.router_state import RouterState

MAX_POLL_S = 60.0
SPREAD_S = 0.4  # notifications of moved buckets that are not urgent are spread over this time

logger = logging.getLogger(__name__)


class LongPolls:
    """The calls of `Router.topology`. `waiting`: their number. `notified_epoch`: the epoch at the last `notify`."""

    def __init__(self, state: RouterState) -> None:
        self.waiting = 0
        self.notified_epoch = 0
        self._state = state
        self._changed = asyncio.Condition()
        self._last_move_epoch = 0
        self._logged = state.topology()
        self._encoded = -1, b""  # an epoch and its topology, for the thousands of polls that it ends

    async def poll(self, known_epoch: int, timeout_s: float, can_wait: bool) -> bytes | None:
        """See `Router.topology`."""
        state = self._state
        if known_epoch >= state.epoch:
            if self.waiting >= state.config.network.max_connections + RESERVED_PLACES:
                raise overloaded(f"the Router already has {self.waiting} long polls")
            wait_s = min(timeout_s, MAX_POLL_S) * random.uniform(0.75, 1.0)
            self.waiting += 1
            try:
                async with asyncio.timeout(wait_s), self._changed:
                    await self._changed.wait_for(lambda: state.epoch > known_epoch)
                if can_wait and state.epoch == self._last_move_epoch == known_epoch + 1:
                    await asyncio.sleep(random.uniform(0, SPREAD_S))
            except TimeoutError:
                return None
            finally:
                self.waiting -= 1
            if self._encoded[0] != state.epoch:
                self._encoded = state.epoch, msgspec.msgpack.encode(state.topology())
            return self._encoded[1]
        return msgspec.msgpack.encode(state.topology())

    def note_move(self) -> None:
        """Record that the current epoch announces moved buckets, which is not urgent for every caller."""
        self._last_move_epoch = self._state.epoch

    async def notify(self) -> None:
        """Log what has changed in the topology, and wake up the long polls."""
        self.notified_epoch = self._state.epoch
        self._encoded = -1, b""
        before, self._logged = self._logged, self._state.topology()
        for change in topology_changes(before, self._logged):
            logger.info("%s", change)
        async with self._changed:
            self._changed.notify_all()
