"""Connect a client to a local store, in this process or in another one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, Self

from ..carriers.direct import DirectCarrier, host_id
from ..config.model import Config
from ..errors import InvalidRequest
from ..placement.topology_codec import decode_topology
from ..version import check_version
from .cluster_store import ClusterStore
from .socket_calls import SocketStub

_FIRST_CALL_S = 60.0  # the store's process may be busy with its program


class LocalClient(ClusterStore):
    """A connection to a local store."""

    @classmethod
    async def connect(cls, socket: str) -> Self:
        """Connect to the store whose Router has this socket. Raises Unavailable, and ConfigError for its release."""
        stub = SocketStub(socket)
        check_version(await stub.call("hello", timeout_s=_FIRST_CALL_S), is_client=True)
        config = Config.of_running_cluster(await stub.call("config", timeout_s=_FIRST_CALL_S))
        topology = decode_topology(await stub.call("topology", -1, 1.0, timeout_s=_FIRST_CALL_S))
        return cls(DirectCarrier(bytes.fromhex(topology.secret), host_id=host_id()), topology, stub, config)

    def use_clock(self, wall_s: Callable[[], float]) -> None:
        """Go by the clock of a store in this process, which a test may move."""
        self.view.wall_s = self.warned.wall_s = wall_s

    def __reduce__(self) -> NoReturn:
        raise InvalidRequest(
            "a local store and its tables can't be pickled: start `timetier dev`, and call timetier.connect() in each "
            "process; Ray tasks need a cluster"
        )

    @property
    def place(self) -> NoReturn:
        """See `pickling.location_of`."""
        self.__reduce__()

    async def ray_dataset(self, data: Any, parallelism: int) -> NoReturn:
        raise InvalidRequest("a Ray dataset needs a cluster, and this is a local store: use dataset()")
