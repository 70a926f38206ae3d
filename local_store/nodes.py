"""The nodes of a local store: the services of `cluster/`, each with its socket. In a cluster, actors do this part."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from ..cluster.base.node_names import tier_of
from ..cluster.base.status.actors import SERVING, SERVING_STATES
from ..cluster.base.support.counters import Counters
from ..cluster.errors import TimeTierError, Unavailable
from ..cluster.infra.folders.folder_identity import Identity, has_identity, open_identity
from ..cluster.infra.transports.base import Then
from ..cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from ..cluster.model.messages import AskClock, AskSame, ClockReading, Message, Status, StatusRequest, failure
from ..cluster.model.placement.address import Address
from ..cluster.model.placement.topology import Topology
from ..cluster.nodes.cache.service import CacheService
from ..cluster.nodes.cold.service import ColdService
from ..cluster.nodes.service import Service
from ..cluster.nodes.service_options import cache_options, cold_options
from ..cluster.nodes.storage.service import StorageService
from ..cluster.operations.router.state.router_state import RouterState
from .clock import BootNote, Clock

STORAGE, CACHE, COLD = NODES = ("storage-0-0", "cache-0-0", "cold-0-0")
_POLL_S = 0.002


class _NodeTransport(DirectTransport):
    """Hands the revalidations of cached pages to the storage node on the same loop, without a socket.

    That node answers them from memory and at once, so they need no time-out.
    """

    storage: StorageService | None = None

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        answers: list[Message | Exception | None] = []
        if self.storage is not None and type(message) is AskSame:
            try:
                self.storage.begin(message, answers.append)
            except TimeTierError as error:
                answers.append(failure(error))
        if answers and isinstance(answers[0], Message):
            then(answers[0])
        else:
            super().begin(node, message, timeout_s, then)


class Nodes:
    """One node of each tier, on the running event loop. `sockets`: the folder for their sockets."""

    def __init__(self, state: RouterState, sockets: Path, clock: Clock, boot: BootNote) -> None:
        self._boot = boot
        self._state = state
        self._sockets = sockets
        self._clock = clock
        self._services: dict[str, Service] = {}

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the nodes, and return when they serve. `stack` stops them. Raises Refused, Unavailable, OSError."""
        state, config, clock = self._state, self._state.config, self._clock
        addresses = {name: Address(name, host=host_id(), unix_path=f"{self._sockets / name}.sock") for name in NODES}
        state.nodes.register_all(addresses)
        topology = state.topology()
        secret = bytes.fromhex(topology.secret)
        transport = _NodeTransport(secret, host_id=host_id(), is_reserved=True)
        stack.push_async_callback(transport.close)
        transport.update(addresses)
        identity, cold_identity = (self._open_folder(name, topology, stack) for name in (STORAGE, COLD))
        storage = StorageService(
            name=STORAGE,
            group=0,
            replica=0,
            folder=identity.folder,
            identity=identity,
            topology=topology,
            transport=transport,
            config=config.storage,
            counters=Counters(),
            erase_within_s=config.erase_within,
            wall_us=clock.wall_us,
            uptime_s=clock.uptime_s,
            is_stop_measured=self._boot.confirms_clock(),
            last_era=self._boot.era_before_jump(),
        )
        options = cache_options(config)
        options["disk"] = None  # RocksDB is in this very process, on the same disk
        cache = CacheService(CACHE, 0, topology, transport, wall_us=clock.wall_us, **options)
        cold_extras = {"counters": Counters(), "wall_s": clock.wall_s, **cold_options(config, cold_identity)}
        cold = ColdService(COLD, 0, 0, cold_identity.folder, topology, transport, **cold_extras)
        self._services = {STORAGE: storage, COLD: cold, CACHE: cache}
        for name, service in self._services.items():
            await service.start()
            stack.push_async_callback(service.stop)
            await _listen(name, service, addresses[name], secret, config.network.max_connections, stack)
        transport.storage = storage
        stack.callback(setattr, transport, "storage", None)
        for one in (identity, cold_identity):
            state.nodes.formatted(one.node)
            one.mark_formatted()
        storage.allow_votes()
        while (status := storage.status())["state"] == "joining" or storage.is_repairing:  # noqa: ASYNC110  (no event)
            await asyncio.sleep(_POLL_S)
        if status["state"] not in SERVING_STATES:
            raise Unavailable(f"the data in {identity.folder} can't be served: {status['reason']}")
        await storage.save_time()
        await self._note_boot()
        stack.push_async_callback(self._note_boot)  # the clock may be confirmed meanwhile

    async def _note_boot(self) -> None:
        with suppress(TimeTierError):
            reading = await self._services[STORAGE].handle(AskClock())
            if isinstance(reading, ClockReading) and not reading.jump_us:
                self._boot.write()

    async def confirm_clock(self) -> None:
        """Make the storage node accept its clock."""
        await self._services[STORAGE].handle(AskClock(confirm=True))

    async def holds_expiry(self) -> bool:
        """Return whether a policy waits for `confirm_clock`."""
        reading, topology = await self._services[STORAGE].handle(AskClock()), self._state.topology()
        policies = [one for one in (*topology.tables.values(), topology.default_table) if one is not None]
        has_jumped = isinstance(reading, ClockReading) and reading.jump_us > 0
        return has_jumped and any(one.retention or one.idle_after for one in policies)

    def swept_s(self) -> float:
        """Return the time before which the storage node has erased all that was deleted; 0 before its first sweep."""
        storage = self._services[STORAGE]
        assert isinstance(storage, StorageService)
        return storage.status()["space"]["erased_until_us"] / 1e6

    def update(self, topology: Topology) -> None:
        """Give the nodes a changed topology."""
        for service in self._services.values():
            service.update(topology)

    def _open_folder(self, name: str, topology: Topology, stack: AsyncExitStack) -> Identity:
        folder = self._state.config.data_dir / name
        may_format = not has_identity(folder) and self._state.nodes.may_format(name)
        identity = open_identity(folder, topology.cluster_id, name, may_format=may_format)
        stack.callback(identity.close)
        identity.raise_format(topology.cluster_version)
        return identity


async def _listen(
    name: str, service: Service, address: Address, secret: bytes, clients: int, stack: AsyncExitStack
) -> None:
    async def handle(message: Message) -> Message | None:
        if not isinstance(message, StatusRequest):
            return await service.handle(message)
        own = {"node": name, "tier": tier_of(name), "pid": os.getpid(), "figures": service.counters.read()}
        return Status(json.dumps({"state": SERVING, "reason": "", **service.status(), **own}).encode())

    server = DirectServer(
        handle, secret, begin=service.begin, name=name, unix_path=address.unix_path, max_connections=clients
    )
    await server.start()
    stack.push_async_callback(server.stop)
