"""Keeps a client's topology up to date, by long poll. While the Router is down, the last known one stays in use."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Protocol

from ...base.support.backoff import doubled_s
from ...errors import TimeTierError
from ...infra.scripting.view import View
from ...infra.transports.base import Transport, use_secret
from ...model.placement.topology import Topology

POLL_S = 30.0
MAX_WAIT_S = 10.0  # beyond POLL_S: then the request is considered lost and repeated
SHORTEST_PAUSE_S = 0.02  # between two polls: prevents a busy loop if the source responds at once
LONGEST_PAUSE_S = 10.0
_QUIET_S = 60.0  # a restart of the Router, as in an upgrade, affects no call and is worth no warning

_log = logging.getLogger(__name__)


class TopologySource(Protocol):
    """Source of the topology: the Router, however it is reached."""

    async def fetch(self, known_epoch: int, timeout_s: float) -> Topology | None:
        """Return the topology once its epoch is above `known_epoch`; None if that takes longer than `timeout_s`."""


class TopologyPoller:
    """Keeps the topology of one client up to date until stopped. `last_error`: why the last poll failed, or ""."""

    def __init__(self, source: TopologySource, view: View, transport: Transport) -> None:
        self.last_error = ""
        self._source = source
        self._view = view
        self._transport = transport
        self._wanted = asyncio.Event()
        view.on_stale = lambda: view.on_loop(self._wanted.set)
        self._task = asyncio.get_running_loop().create_task(self._poll())

    async def stop(self) -> None:
        """Stop the background task."""
        self._view.on_stale = lambda: None
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    def take(self, topology: Topology) -> bool:
        """Use this topology, if it is a later one of the same cluster. Raises if it is invalid."""
        known = self._view.routing.topology
        if topology.cluster_id != known.cluster_id:
            raise TimeTierError(
                f"the Router of namespace {topology.namespace!r} serves cluster {topology.cluster_id}, "
                f"this client belongs to {known.cluster_id}: connect again"
            )
        if topology.epoch <= known.epoch:
            return False
        self._view.update(topology)
        if topology.secret != known.secret:  # it was rotated, or Ray has restarted
            use_secret(self._transport, topology.secret)
        self._transport.update(topology.addresses)
        return True

    async def _poll(self) -> None:
        failures, failing_since, told = 0, 0.0, ""
        while True:
            self._wanted.clear()
            pause_s = SHORTEST_PAUSE_S * (1 + 4 * self._view.random.random())  # spreads the requests of many clients
            try:
                async with asyncio.timeout(POLL_S + MAX_WAIT_S):
                    topology = await self._source.fetch(self._view.routing.topology.epoch, POLL_S)
                if topology is not None:
                    self.take(topology)
                failures, self.last_error, told = 0, "", ""
            except Exception as error:  # whatever the error, the client continues with its topology
                reason = str(error) or type(error).__name__
                failing_since = failing_since if failures else self._view.now()
                if reason != told and self._view.now() - failing_since >= _QUIET_S:
                    told, epoch = reason, self._view.routing.topology.epoch
                    _log.warning("can't update the topology, continuing with epoch %d: %s", epoch, reason)
                self.last_error = reason
                pause_s = doubled_s(pause_s, failures, LONGEST_PAUSE_S)
                failures += 1
            await self._pause(pause_s)

    async def _pause(self, pause_s: float) -> None:
        """Wait. A node that rejected the topology as stale cuts this short, but not below the shortest pause."""
        await asyncio.sleep(min(pause_s, SHORTEST_PAUSE_S))
        # Not `wait_for`: in Python 3.11 it may swallow a cancellation that comes with its result.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, pause_s - SHORTEST_PAUSE_S)):
                await self._wanted.wait()
