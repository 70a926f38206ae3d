"""Connect a client to a local store, in this process or in another one."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Self, TypeVar

from ...errors import InvalidRequest, TimeTierError, Unavailable
from ...infra.scripting.effects import Script
from ...infra.transports.direct import DirectTransport, host_id
from ...model.config.model import Config
from ...model.placement.topology import Topology
from ...model.placement.topology_codec import decode_topology
from ...version import check_version
from ..client.types import GatewayAccess
from .cluster_store import ClusterStore
from .local_session import MappedSession
from .socket_calls import SocketStub

T = TypeVar("T")

_FIRST_CALL_S = 60.0  # the store's process may be busy with its program


class Greeting(NamedTuple):
    """All that a client needs to begin. `temporary`: the session of a temporary store, with its clock."""

    stub: SocketStub
    config: Config
    topology: Topology
    temporary: MappedSession | None


async def greet(socket: str, folder: str) -> Greeting:
    """Ask the Router that has this socket. Raises Unavailable, and ConfigError for its release."""
    stub, temporary = SocketStub(socket, folder), None
    hello = await stub.call("hello", timeout_s=_FIRST_CALL_S)
    check_version(hello, is_client=True)
    topology = decode_topology(await stub.call("topology", -1, 1.0, timeout_s=_FIRST_CALL_S))
    config = Config.of_running_cluster(await stub.call("config", timeout_s=_FIRST_CALL_S))
    if folder and hello.get("is_temporary"):
        with contextlib.suppress(OSError, ValueError):  # it has just ended, as the first call will say
            temporary = MappedSession(Path(folder))
    return Greeting(stub, config, topology, temporary)


class LocalClient(ClusterStore):
    """A connection to a local store, whichever process runs that."""

    greeting: Greeting

    @classmethod
    def of(cls, greeting: Greeting) -> Self:
        """Return a client on the running event loop."""
        stub, config, topology, temporary = greeting
        transport = DirectTransport(bytes.fromhex(topology.secret), host_id=host_id())
        client = cls(transport, topology, stub, config)
        client.greeting, transport.before_connect = greeting, client._catch_up
        client.view.remark_on_silence = stub.remark_on_host
        if temporary is not None:
            client.use_clock(lambda: time.time() + temporary.read().ahead_s)
        return client

    @classmethod
    async def connect(cls, socket: str, folder: str = "") -> Self:
        """`socket`, `folder`: see `SocketStub`. Raises the errors of `greet`."""
        return cls.of(await greet(socket, folder))

    async def _connect_in_child(self) -> LocalClient:
        return await LocalClient.connect(self.greeting.stub.path, self.greeting.stub.folder)

    @property
    def may_have_ended(self) -> bool:
        """Whether its store does not respond, or was temporary and has been closed."""
        stub, _, _, temporary = self.greeting
        return stub.is_lost or (temporary is not None and not temporary.read().temporary)

    def use_clock(self, wall_s: Callable[[], float]) -> None:
        """Go by the store's clock, which a test may move."""
        self.view.wall_s = wall_s

    async def _drive(self, script: Script[T]) -> T:
        try:
            return await super()._drive(script)
        except Unavailable as error:
            if (remark := self.view.remark_on_silence()) not in error.message:
                error.message += remark
            raise

    async def _catch_up(self) -> None:
        """Get the secret before a connection to a node is opened, since each start of the nodes replaces it."""
        try:
            topology = await self.router_topology()
            if topology.cluster_id == self.cluster_id and topology.epoch > self.view.routing.topology.epoch:
                self._reconfigure(Config.of_running_cluster(await self._stub.call("config")))
                self._topology_poller.take(topology)
                self.view.on_stale()  # ends the pause of its long polls
        except TimeTierError as error:
            raise ConnectionError(error.message) from None
        if topology.secret != self.view.routing.topology.secret:
            raise ConnectionError("the local store has ended, and its folder has other data now: connect again")

    async def _running_gateway(self) -> GatewayAccess | None:
        found = await self.router_call("running_gateway", timeout_s=_FIRST_CALL_S)
        return None if found is None else GatewayAccess(*found)

    def __reduce__(self) -> NoReturn:
        raise InvalidRequest(
            "a local store and its tables can't be pickled: call timetier.local(folder) in each process; Ray tasks "
            "need a cluster"
        )

    @property
    def place(self) -> NoReturn:
        """See `pickling.location_of`."""
        self.__reduce__()

    async def ray_dataset(self, data: Any, parallelism: int) -> NoReturn:
        raise InvalidRequest("a Ray dataset needs a cluster, and this is a local store: use dataset()")
