"""Connect a client to a cluster: find Ray and the Router, check versions, choose the transport.

Nothing that this module imports may import Ray at the top: `find_cluster` must apply Ray's settings first.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, cast

from ...cluster.api.client import pickling
from ...cluster.api.client.sync_store import Store
from ...cluster.api.connection.cluster_store import ClusterStore
from ...cluster.api.connection.following import Follower
from ...cluster.api.connection.local_connection import LocalClient
from ...cluster.base.support import formatting
from ...cluster.base.support.per_process import PerProcess
from ...cluster.errors import ConfigError, InvalidRequest, Unavailable
from ...cluster.infra.scripting.subtasks import Connection, Runner
from ...cluster.infra.transports.base import Transport
from ...cluster.infra.transports.direct import DirectTransport, host_id
from ...cluster.infra.transports.tls import client_tls
from ...cluster.model.config.model import Config
from ...cluster.model.placement.topology import Topology
from ...cluster.version import __version__, check_version
from ..router.stub import RouterStub
from ..runtime.blocking_calls import in_thread
from ..runtime.forks import inherits_ray
from ..runtime.names import CHANGE_LOCK
from ..runtime.ray_refcount import RayRefCount
from ..runtime.ray_session import RayLocation, get_actor, has_stand_in, is_ray_client, keep_ray, ray_location, refcount
from ..runtime.relay_client import JOIN_S
from ..runtime.store_choice import await_local_store, local_store_for
from .cluster_search import find_cluster
from .ray_transport import RayTransport, load_node_classes

if TYPE_CHECKING:
    from ...cluster.access.datasets.table_data import LiveData, WholeTable


_FIRST_CALL_S = 60.0  # with `ray://` Ray starts a process for each client, which takes long on a busy machine
_REPEATABLE = frozenset({"hello", "config", "topology", "status", "unset_table"})
_SEARCH_S = JOIN_S + _FIRST_CALL_S
_PAUSE_S = 0.1
_LEAVE_S = 30.0  # how long closing waits for Ray, which may not respond


class ReconnectingStub(RouterStub):
    """A `RouterStub` that looks up the Router again after each failure: it may run in a new Ray by then."""

    topology_timeout_s = _FIRST_CALL_S
    _is_closed = False

    def close(self) -> None:
        """Refuse further calls: after this process has left Ray, a call would start a new one."""
        self._is_closed = True
        self._handle = None

    async def call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> Any:
        """See `RouterStub.call`. While an upgrade replaces the Router, a call that may be repeated waits for it."""
        now = asyncio.get_running_loop().time
        deadline, was_being_changed = now() + timeout_s, False
        while not self._is_closed:
            try:
                return await super().call(method, *arguments, timeout_s=timeout_s)
            except Unavailable:
                self._handle = None
                left_s = deadline - now() - _PAUSE_S
                if method not in _REPEATABLE or left_s <= 0:
                    raise
                is_being_changed = await self._is_being_changed(left_s)
                if not (is_being_changed or was_being_changed):  # a change may have ended just after this failure
                    raise
                was_being_changed = is_being_changed
            await asyncio.sleep(_PAUSE_S)
            if method == "topology":  # a long poll has waited already
                arguments = arguments[0], 0.0
        raise Unavailable("the store is closed: connect again")

    async def _is_being_changed(self, timeout_s: float) -> bool:
        if self._is_closed:
            return False
        try:
            async with asyncio.timeout(timeout_s):
                await in_thread(get_actor, CHANGE_LOCK, self._namespace)
        except Exception:  # Ray raises errors of many unrelated classes here
            return False
        return True


@dataclass(frozen=True, slots=True)
class ClusterLocation:
    """Location of a cluster that can be pickled. Called in another process, it returns a store there.

    This lets a Ray task, or another process, use a table that was sent to it. Only the location of the cluster is sent,
    never a secret.
    """

    ray: RayLocation
    namespace: str
    cluster_id: str

    def __reduce__(self) -> tuple[Any, ...]:
        ray = pickling.result_of(pickling.RAY_LOCATION, self.ray.address, self.ray.settings)
        return pickling.reduced(pickling.LOCATION, ray, self.namespace, self.cluster_id)

    def __call__(self) -> Store:
        """Return a store that shares this process's connection to the cluster; closing it keeps the connection open.

        Blocks while it connects. Raises the errors of `timetier.connect`, and InvalidRequest if another cluster runs
        there by now.
        """
        with _connections().lock:
            store = _connections().stores.get(self.cluster_id)
            if store is None:
                store = _connections().stores[self.cluster_id] = Store.open(self._connect)
        return Store.sharing(store)

    async def _connect(self) -> RayStore:
        store = await _open(self.ray, self.namespace, "auto", is_application=True)
        found = store.view.routing.topology.cluster_id
        if found != self.cluster_id:
            await store.close()
            raise InvalidRequest(
                f"this table belongs to cluster {self.cluster_id}, but the Ray at {store.place.ray.address} runs "
                f"cluster {found} in the namespace {self.namespace!r}: use timetier.connect() here"
            )
        return store


class _Connections:
    """Open connections of this process, by cluster. A forked process starts without any."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # a signal handler may make a call while its thread connects
        self.stores: dict[str, Store] = {}


_connections = PerProcess(_Connections)


class _RayReference:
    """Keeps this process connected to Ray while one store is open."""

    def __init__(self, refcount: RayRefCount) -> None:
        self._refcount = refcount
        self._reference = refcount.acquire()

    async def release(self, *, leave: bool, wait_s: float = _LEAVE_S) -> None:
        """Release the reference. With `leave`, the last reference disconnects, waiting up to `wait_s` seconds."""
        if self._refcount.release(self._reference, leave=leave):
            # RuntimeError: no thread can be started while the process exits, and then Ray disconnects by itself.
            with contextlib.suppress(TimeoutError, RuntimeError):
                await asyncio.wait_for(in_thread(self._refcount.disconnect_if_unused), wait_s)


class RayStore(ClusterStore):
    """The store of a cluster in Ray. `place`: lets other processes find the cluster."""

    is_in_ray = True

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        stub: ReconnectingStub,
        config: Config,
        ray: RayLocation,
        reference: _RayReference,
    ) -> None:
        super().__init__(transport, topology, stub, config)
        self.place = ClusterLocation(ray, topology.namespace, topology.cluster_id)
        self._close_stub = stub.close
        self._reference = reference

    async def _connect_in_child(self) -> RayStore:
        store = await _open(self.place.ray, self.place.namespace, "auto", is_application=True)
        store.own_gateway = self.own_gateway
        return store

    async def _release(self) -> None:
        self._close_stub()
        # A program that only drops its store, or exits, has not asked to leave Ray.
        await self._reference.release(leave=not self.is_abandoned)

    def __reduce__(self) -> tuple[Any, ...]:
        raise InvalidRequest(
            "an AsyncStore belongs to its event loop and can't be pickled: pickle its tables, which reconnect "
            "automatically, or call timetier.connect_async() in the other process"
        )

    async def runner(self, note: Callable[[str], None]) -> Runner:
        """Return what does subtasks in Ray tasks, unless this process can't start any."""
        try:
            hello = await self.router_call("hello")
        except Unavailable as error:
            reason = error.message
        else:
            reason = "" if hello["version"] == __version__ else f"the cluster runs timetier {hello['version']}"
        if is_ray_client() or has_stand_in() or inherits_ray():
            reason = "it is not connected to Ray directly"
        if reason:
            if self.view.has_several_groups:
                note(f"this command does the work of all groups itself, without Ray tasks: {reason}")
            return await super().runner(note)
        from .subtask_runner import TaskRunner  # it imports Ray

        connect = partial(connect_async, namespace=self.place.namespace)
        return TaskRunner(Connection(self.view, self.transport), connect, hello.get("pinned_python", ""), note)

    async def ray_dataset(self, data: LiveData | WholeTable, parallelism: int) -> Any:
        """Return a `ray.data.Dataset` of live rows, whose tasks connect to this cluster."""
        if inherits_ray():
            raise InvalidRequest(
                "a Ray dataset can't use Ray in this process, because it was forked from one that uses Ray: start "
                "it by `spawn`, or use dataset() or cold_dataset()"
            )
        await in_thread(_import_ray_dataset)
        from .ray_dataset import ray_dataset, size_for_planning

        size = await self._drive(size_for_planning(self.view, data, parallelism))
        keep_ray()  # the dataset outlives this store
        return await asyncio.to_thread(ray_dataset, data, self.place, parallelism, size)


def _import_ray_dataset() -> None:
    """Import Ray Data late: it is slow, and importing Ray makes this process join the Ray of its stand-in."""
    from . import ray_dataset  # noqa: F401


async def connect_async(
    address: str | None = None,
    *,
    namespace: str = "timetier",
    transport: Literal["auto", "direct", "ray"] = "auto",
    is_application: bool = False,
) -> ClusterStore:
    """Connect to the cluster of a Ray namespace, or to the local store that `local_store_for` finds.

    `address`: as in `ray.init`, also `ray://host:port`. None = the Ray that this process is connected to, or
    `RAY_ADDRESS`, or the local one that `timetier up` has started; see `find_cluster`. `transport`: `direct` connects
    to nodes by sockets, `ray` uses Ray calls, which need no open ports; `auto` uses Ray calls only for `ray://`.
    `is_application`: see `find_cluster`.

    Raises Unavailable when there is no such Ray or no such cluster, ConfigError when its release is
    too far from this one.
    """
    if not isinstance(address, str | None):
        raise InvalidRequest(f"address={address!r} is a {type(address).__name__}: pass str, or None")
    if transport not in ("auto", "direct", "ray"):
        raise InvalidRequest(f"transport={transport!r}: pass 'auto', 'direct' or 'ray'")
    if not isinstance(namespace, str) or not namespace:
        raise InvalidRequest(f"namespace={namespace!r}: pass the name of the cluster's Ray namespace")
    if (local := await await_local_store(address, namespace)) is not None:
        return await LocalClient.connect(local.socket, local.folder)
    return await _open(None if address is None else RayLocation(address), namespace, transport, is_application)


async def connect_application(address: str | None, *, namespace: str) -> ClusterStore:
    """Like `connect_async`, but the connection follows a temporary local store to the next one, as no job may."""
    store = await connect_async(address, namespace=namespace, is_application=True)
    if isinstance(store, LocalClient) and store.greeting.temporary is not None:
        return cast(LocalClient, Follower(store, lambda: local_store_for(address, namespace)))
    return store


async def _open(place: RayLocation | None, namespace: str, transport: str, is_application: bool) -> RayStore:
    reference = _RayReference(refcount())
    try:
        await _find_cluster(place, namespace, is_application)
        return await _open_held(namespace, transport, reference)
    except BaseException as error:
        await reference.release(leave=True, wait_s=_LEAVE_S if isinstance(error, Exception) else 0)
        raise


async def _open_held(namespace: str, transport: str, reference: _RayReference) -> RayStore:
    stub = ReconnectingStub(namespace)
    hello = await stub.call("hello", timeout_s=_FIRST_CALL_S)
    check_version(hello, is_client=True)
    if hello.get("waits"):
        raise Unavailable(f"the Router of namespace {namespace!r} does not serve yet: {hello['reason']}")
    if hello["reason"]:
        raise ConfigError(f"the Router of namespace {namespace!r} refuses to serve: {hello['reason']}")
    config = Config.of_running_cluster(await stub.call("config", timeout_s=_FIRST_CALL_S))
    topology = await stub.topology()
    ray = ray_location(namespace)
    chosen: Transport
    if transport == "ray" or (transport == "auto" and ray.address.startswith("ray://")):
        await load_node_classes(topology, _FIRST_CALL_S)
        chosen = RayTransport(namespace)
    else:
        secret, network = bytes.fromhex(topology.secret), config.network
        chosen = DirectTransport(secret, host_id=host_id(), tls=client_tls(network), compress=network.compresses)
    return RayStore(chosen, topology, stub, config, ray, reference)


async def _find_cluster(place: RayLocation | None, namespace: str, is_application: bool) -> None:
    def find() -> None:
        with refcount().held():
            find_cluster(place, namespace, is_application=is_application)

    ray = "Ray" if place is None else f"Ray at {place.address}"
    try:
        async with asyncio.timeout(_SEARCH_S):
            await in_thread(find)
    except TimeoutError:
        raise Unavailable(f"can't connect to {ray}: no response within {formatting.seconds(_SEARCH_S)}") from None
    except ConnectionError as error:
        raise Unavailable(f"can't connect to {ray}: {error}") from None
