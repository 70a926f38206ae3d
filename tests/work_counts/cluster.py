"""A client, a cache node and three replicas on one loop, that do the same in every run.

They are the real services, with RocksDB, and with the direct transport over pairs of sockets. Clocks and random numbers
are the test's, and once the replicas serve, their periodic work is stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack
from contextvars import copy_context
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar, cast
from unittest import mock

from support.topologies import small_topology
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.support import process_usage
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.folders.folder_identity import Identity, open_identity
from timetier.cluster.infra.transports.connection import Cork, FrameConnection
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport
from timetier.cluster.infra.transports.framing import FrameParser
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.messages import decode
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.topology import TablePolicy, Topology
from timetier.cluster.nodes.cache.service import CacheService
from timetier.cluster.nodes.service import Service
from timetier.cluster.nodes.storage import steps
from timetier.cluster.nodes.storage.rocksdb import engine
from timetier.cluster.nodes.storage.rocksdb.flush_watermark import FlushWatermark
from timetier.cluster.nodes.storage.service import StorageService

from .meter import CACHE, CLIENT, PART, REPLICAS, SENT, CountedRocks, Meter, context_of

T = TypeVar("T")

TABLE = "posts"
START_US = 1_700_000_000_000_000
STORAGE_NODES, CACHE_NODE = ("storage-0-0", "storage-0-1", "storage-0-2"), "cache-0-0"

_DAY_US = 86_400_000_000
_HOST = "here"
_LATENCY_S = 0.000_2  # many turns of the loop
_START_S = 1.0  # in which the replicas hear of each other, and begin to vote


@contextlib.asynccontextmanager
async def running_cluster(folder: Path, meter: Meter) -> AsyncIterator[AsyncStore]:
    """Start the nodes in an empty folder, and return their client. Needs virtual time, with threads in place."""
    async with AsyncExitStack() as stack:
        cluster = _Cluster(folder, meter, stack)
        replicas = [await as_part(REPLICAS, cluster.start_replica(number)) for number in range(len(STORAGE_NODES))]
        await as_part(CACHE, cluster.start_cache_node())
        await asyncio.sleep(_START_S)
        for replica in replicas:
            await _stop_periodic_work(replica)
        yield await as_part(CLIENT, cluster.connect())


def as_part(part: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task whose work, with all that it schedules, is that of a part."""
    return asyncio.create_task(work, context=context_of(part))


async def _stop_periodic_work(service: StorageService) -> None:
    replica = service._life_cycle.replica
    assert replica is not None and service.status()["state"] == "voting", service.status()
    await service._node.tasks.stop()
    replica._hello_at = math.inf
    service._prefetcher.reads.due = math.inf  # else it times a read now and then, by the real clock


class _Cluster:
    """Starts the parts, much as their actors do. `stack` stops them."""

    def __init__(self, folder: Path, meter: Meter, stack: AsyncExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        self._network = _Network(meter)
        self._topology = small_topology(
            cache_nodes=1,
            tables={TABLE: TablePolicy(per_second=1_000_000, cold_after=30 * _DAY_US, window=365 * _DAY_US)},
            addresses={name: Address(name, _HOST, unix_path=name) for name in (*STORAGE_NODES, CACHE_NODE)},
        )
        self._loop.set_debug(False)
        self._replace_surroundings(meter)

    def _replace_surroundings(self, meter: Meter) -> None:
        """Replace what the services don't take as arguments."""
        open_database, corks = engine._open_database, {part: Cork() for part in (CLIENT, CACHE, REPLICAS)}
        (figures := self._folder / "schedstat").write_text("0 0 0")
        scheduler = SimpleNamespace(descriptor=self._stack.enter_context(figures.open()).fileno())
        for patch in (
            mock.patch.object(self._loop, "create_unix_connection", self._network.connect),
            mock.patch.object(engine, "_open_database", lambda *given: CountedRocks(open_database(*given), meter)),
            mock.patch.object(Cork, "of", lambda _: corks[str(PART.get())]),  # else one part would flush for another
            mock.patch.object(Identity, "_random_bits", Random(0).getrandbits),
            mock.patch.object(process_usage, "_thread", SimpleNamespace(statistics=scheduler)),  # not in every kernel
            mock.patch.dict(FlushWatermark.__init__.__kwdefaults__, clock=lambda: 0.0),  # ten times a second
            mock.patch.object(steps, "IDLE_S", 3_600.0),  # idle replicas take no steps
        ):
            self._stack.enter_context(patch)

    async def start_replica(self, number: int) -> StorageService:
        name = STORAGE_NODES[number]
        identity = open_identity(self._folder / name, self._topology.cluster_id, name, may_format=True)
        self._stack.callback(identity.close)
        replica = StorageService(
            name=name,
            group=0,
            replica=number,
            folder=identity.folder,
            identity=identity,
            topology=self._topology,
            transport=self._transport(),
            config=StorageConfig(engine_cache_mb=8, engine_write_buffer_mb=16, version_cache_mb=1),
            counters=Counters(),
            seed=number,
            clock=self._now_s,
            wall_us=self._wall_us,
            uptime_s=self._now_s,
            free_bytes=lambda _: 1 << 40,
        )
        await self._serve(name, replica)
        identity.mark_formatted()
        replica.allow_votes()
        return replica

    async def start_cache_node(self) -> None:
        options: dict[str, Any] = {"budget_bytes": 64 << 20, "clock": self._now_s, "wall_us": self._wall_us}
        await self._serve(CACHE_NODE, CacheService(CACHE_NODE, 0, self._topology, self._transport(), **options))

    async def connect(self) -> AsyncStore:
        store = AsyncStore(self._transport(), self._topology, _SilentRouter(), random=Random(0))
        store.view.wall_s = lambda: self._wall_us() / 1e6
        self._stack.push_async_callback(store.close)
        return store

    async def _serve(self, name: str, service: Service) -> None:
        await service.start()
        self._stack.push_async_callback(service.stop)
        secret = bytes.fromhex(self._topology.secret)
        server = DirectServer(service.handle, secret, begin=service.begin, name=name, unix_path=name)
        self._stack.push_async_callback(server.stop)
        self._network.listen(server)

    def _transport(self) -> DirectTransport:
        transport = DirectTransport(bytes.fromhex(self._topology.secret), host_id=_HOST)
        self._stack.push_async_callback(transport.close)
        transport.update(self._topology.addresses)
        return transport

    def _now_s(self) -> float:
        """Not the loop's method itself, which would count: in production this clock is a function in C."""
        return self._loop.time()

    def _wall_us(self) -> int:
        return START_US + round((self._loop.time() - self._began_s) * 1e6)


class _SilentRouter:
    """A Router whose topology never changes."""

    async def fetch(self, known_epoch: int, timeout_s: float) -> Topology | None:
        await asyncio.sleep(timeout_s)
        return None


class _Network:
    """Connects transports with servers by pairs of sockets, and counts the messages that arrive.

    It delivers in rounds, between which all nodes finish their work: so the number of turns that one of them takes does
    not decide which messages share a step. Within a round, connections come in the order in which they were made. The
    selector's order would depend on the numbers of the sockets, and so on the files that the process has open.
    """

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._loop = asyncio.get_running_loop()
        self._servers: dict[str, asyncio.Future[tuple[DirectServer, str | None]]]  # with their parts, by path
        self._servers = defaultdict(self._loop.create_future)
        self._ends: list[_End] = []
        self._is_delivery_due = False

    def listen(self, server: DirectServer) -> None:
        self._servers[server.unix_path].set_result((server, PART.get()))

    async def connect(self, new_connection: Callable[[], FrameConnection], path: str) -> tuple[Any, FrameConnection]:
        """Stands for the loop's `create_unix_connection`. It waits for the server: a refusal has a random back-off."""
        server, part = await self._servers[path]
        near, far = socket.socketpair()
        await as_part(str(part), self._attach(server._connection, far, PART.get()))
        return await self._attach(new_connection, near, part)

    async def _attach(
        self, new_connection: Callable[[], FrameConnection], sock: socket.socket, sender: str | None
    ) -> tuple[Any, FrameConnection]:
        self._ends.append(end := _End(new_connection(), sender, self._note_arrival))
        transport, _ = await self._loop.connect_accepted_socket(lambda: cast(asyncio.Protocol, end), sock)
        return transport, end.connection

    def _note_arrival(self) -> None:
        if not self._is_delivery_due:
            self._is_delivery_due = True
            self._loop.call_later(_LATENCY_S, self._deliver, context=context_of(None))

    def _deliver(self) -> None:
        self._is_delivery_due = False
        for end in self._ends:
            if end.arrived:
                end.deliver(self._meter)


class _End:
    """The protocol of one socket: it keeps data until `deliver`, and passes all else on to the connection."""

    def __init__(self, connection: FrameConnection, sender: str | None, on_arrival: Callable[[], None]) -> None:
        self.connection = connection
        self.arrived = b""
        self._sender = sender
        self._on_arrival = on_arrival
        self._context = copy_context()
        self._frames = FrameParser()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.connection, name)

    def data_received(self, data: bytes) -> None:
        self.arrived += data
        self._on_arrival()

    def deliver(self, meter: Meter) -> None:
        data, self.arrived = self.arrived, b""
        if self.connection.handshake.done:
            self._frames.feed(data)
            while (frame := self._frames.next()) is not None:
                meter.add(self._sender, SENT, type(decode(frame[2])).__name__ if frame[2] else "None")
        self._context.run(self.connection.data_received, data)
