"""The Router's own tasks in the storage tier: find items that are overdue for the sink, finish the steps of a bucket
mover that has died, check who owns the cluster's prefixes (`prefix_watch.py`), measure the lag of consumers, take
the records of erasures to the folders of backups, and convert the large values of earlier releases.

The Router does not connect as a client does, because a client's first step is to look up the Router. It already has the
topology, the secret and the configuration, so it calls the storage nodes directly.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random

from ...cluster.access.catalog.table_listing import written_tables
from ...cluster.access.catalog.unit_change import change_units
from ...cluster.access.requests.probes import Prober
from ...cluster.access.requests.topology_poller import TopologyPoller
from ...cluster.infra.scripting.drive import drive
from ...cluster.infra.scripting.view import View, settings_of
from ...cluster.infra.transports.base import Transport
from ...cluster.infra.transports.direct import DirectTransport, host_id
from ...cluster.infra.transports.tls import client_tls
from ...cluster.model.placement.rebalancing import Rebalancing
from ...cluster.model.placement.topology import Topology
from ...cluster.model.placement.topology_codec import decode_topology
from ...cluster.operations.router.erasure_keeper import ErasureKeeper
from ...cluster.operations.router.state.router_state import RouterState
from ...cluster.operations.scaling.mover import Mover, finish_steps
from ...cluster.operations.sink.chunks.startup import convert_at_start
from ...cluster.operations.sink.overdue import overdue_tables
from .lag_watch import LagWatch
from .prefix_watch import PrefixWatch


class StorageAccess:
    """Runs scripts against the storage nodes, on the Router's event loop. `poll`: see `Router.topology`."""

    def __init__(self, state: RouterState, poll: Callable[[int, float], Awaitable[bytes | None]]) -> None:
        self._state = state
        self._poll = poll
        self.prefixes = PrefixWatch(state.topology, self.connect, lambda: state.config.backup.uri is not None)
        self.lag = LagWatch(self.connect)
        self.erasures = ErasureKeeper(state, self.connect)

    async def find_overdue(self, waited_s: float) -> list[str]:
        """Return the result of `overdue_tables`. Raises TimeTierError."""
        async with self.connect() as (view, transport):
            return await drive(overdue_tables(view, time.time_ns() // 1_000, waited_s), transport)

    async def change_units(
        self, tables: list[str], commit: Callable[[set[str]], Awaitable[int]], *, needs_all: bool
    ) -> None:
        """See `unit_change.change_units`. `commit` is given all tables with data. Raises TimeTierError."""
        async with self.connect() as (view, transport):
            written = await drive(written_tables(view, with_emptied=True), transport)
            await change_units(view, transport, tables, lambda more: commit(written | more), needs_all=needs_all)

    async def convert_chunks(self) -> None:
        """Convert the large values that an earlier release stored in chunks. Raises TimeTierError."""
        async with self.connect() as (view, transport):
            await drive(convert_at_start(view), transport)

    async def finish_moves(self, publish: Callable[[Rebalancing], Awaitable[None]]) -> None:
        """While buckets move, finish the steps that a dead mover leaves unfinished: Ray takes seconds to restart it.

        Raises TimeTierError.
        """
        async with self.connect() as (view, transport):
            await finish_steps(Mover(view), transport, publish)

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[tuple[View, Transport]]:
        """Yield what scripts need: a view that follows the Router's topology, and a transport. Raises ConfigError."""
        topology, config = self._state.topology(), self._state.config
        now = asyncio.get_running_loop().time
        view = View(topology, now=now, random=Random(), settings=settings_of(config.client), wall_s=time.time)
        secret, network = bytes.fromhex(topology.secret), config.network
        transport = DirectTransport(secret, host_id=host_id(), tls=client_tls(network), compress=network.compresses)
        transport.update(topology.addresses)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(transport.close)
            stack.push_async_callback(Prober(view, transport).stop)
            stack.push_async_callback(TopologyPoller(self, view, transport).stop)
            yield view, transport

    async def fetch(self, known_epoch: int, timeout_s: float) -> Topology | None:
        """See `TopologySource.fetch`."""
        data = await self._poll(known_epoch, timeout_s)
        return None if data is None else decode_topology(data)
