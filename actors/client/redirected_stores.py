"""The resolvers that an application gets under pytest: each call goes where `redirection.py` says.

A store has an ordinary connection to each destination, made at its first call there. `close()` ends only the current
one: an application's shutdown hook runs in many tests.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Self

from ...cluster.api.client.store_interface import TableStore, check_loop
from ...cluster.api.client.sync_store import Store, Table, _connecting, _Connection
from ...cluster.api.connection.cluster_store import ClusterStore
from ...cluster.api.connection.following import Follower
from ...cluster.api.connection.resolver import ResolvedStore, Resolver
from ...cluster.errors import InvalidRequest, Unavailable
from ..runtime.store_choice import local_store_for
from .connection import connect_application
from .redirection import Destination, StoreOfTest, defers_connections, state

_CLOSED = "the store is closed: connect again"


class _Route:
    """Chooses the destination of one store. A store that a test has opened for itself never leads to kept data."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        is_of_test = state.test is not None and not state.test.is_shared
        usual = partial(connect_application, None, namespace=namespace)
        self._without_plugin = Destination(partial(_connect_if_temporary, namespace) if is_of_test else usual)

    def destination(self) -> Destination:
        if (test := state.test) is not None:
            return test.clusters.get(self._namespace, test)
        nowhere = state.nowhere
        return self._without_plugin if nowhere is None else state.clusters.get(self._namespace, nowhere)


async def _connect_if_temporary(namespace: str) -> TableStore:
    if local_store_for(None, namespace) is not None:
        store: TableStore = await connect_application(None, namespace=namespace)
        if isinstance(store, Follower):
            return store
        await store.close()
    raise Unavailable("this store was opened in a test with timetier_store, whose store has ended: connect again")


# ---------------------------------------------------------------- blocking


class _BlockingStores(Resolver):
    """Resolves to a `Store` for each destination, so that each has a thread that ends with it."""

    def __init__(self, route: _Route) -> None:
        self._route = route
        self._stores: dict[Destination, Store | None] = {}  # None where it is closed

    @property
    def is_deferred(self) -> bool:
        return defers_connections() and self._route.destination() not in self._stores

    def current(self) -> TableStore:
        return self.store_at(self._route.destination())._store

    def store_at(self, destination: Destination) -> Store:
        if destination not in (stores := self._stores):
            with _connecting():
                if destination not in self._stores:
                    destination.stores.add(opened := Store.open(destination.connect))
                    self._note(destination, opened)
                stores = self._stores
        if (store := stores[destination]) is None:
            raise InvalidRequest(_CLOSED)
        return store

    def close_at(self, destination: Destination) -> None:
        with _connecting():
            store = self._stores.get(destination)
            self._note(destination, None)
        if store is not None:
            store.close()

    def _note(self, destination: Destination, store: Store | None) -> None:
        """Other threads read the dict without a lock, so it is replaced."""
        kept = {known: one for known, one in self._stores.items() if not known.has_ended}
        self._stores = kept | {destination: store}


class RedirectedStore(Store):
    """The store of `timetier.connect()` under pytest."""

    def __init__(self, namespace: str) -> None:
        self._route = _Route(namespace)
        self._resolver = _BlockingStores(self._route)
        if not self._resolver.is_deferred:
            self._connected()

    def table(self, name: str, *, values: object = "bytes", bad_values: str = "raise") -> Table[Any]:
        return Table(self, self._resolver.table(name, values=values, bad_values=bad_values))

    def close(self) -> None:
        self._resolver.close_at(self._route.destination())

    def _connected(self) -> _Connection:
        return self._resolver.store_at(self._route.destination())._connected()

    def _runner(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        """Watches, consumers and datasets keep their connection, so it refuses their calls at another destination."""
        destination = self._route.destination()
        run = self._resolver.store_at(destination)._runner()

        def run_if_current(coroutine: Coroutine[Any, Any, Any]) -> Any:
            if self._route.destination() is not destination:
                coroutine.close()
                raise InvalidRequest(
                    "this watch, consumer or dataset belongs to another store than the test's: make it again"
                )
            return run(coroutine)

        return run_if_current


# ---------------------------------------------------------------- asyncio


class RedirectedAsyncStore(ResolvedStore):
    """The store of `timetier.connect_async()` under pytest."""

    def __init__(self, namespace: str) -> None:
        super().__init__()
        self._route = _Route(namespace)
        self._clients: dict[Destination, TableStore | None] = {}  # None where it is closed

    @classmethod
    async def open(cls, namespace: str) -> Self:
        """Raises the errors of `timetier.connect_async`."""
        store = cls(namespace)
        if not defers_connections():
            await store.connected()
        return store

    def __getattr__(self, name: str) -> Any:
        if not hasattr(ClusterStore, name) and self._clients.get(self._route.destination()) is None:
            raise AttributeError(name)  # pytest probes the globals of a module, which must not connect
        return super().__getattr__(name)

    @property
    def is_deferred(self) -> bool:
        destination = self._route.destination()
        return destination not in self._clients and (defers_connections() or not isinstance(destination, StoreOfTest))

    @property
    def is_closed(self) -> bool:
        """See `TableStore.is_closed`."""
        destination = self._route.destination()
        return destination in self._clients and self._clients[destination] is None

    async def close(self) -> None:
        """See `TableStore.close`."""
        destination = self._route.destination()
        if (client := self._clients.get(destination)) is not None:
            await client.close()
        self._clients[destination] = None
        if not self._own_loop.is_closed():
            self._close_ended()
        await super().close()

    async def connected(self) -> TableStore:
        destination = self._route.destination()
        if destination in self._clients:
            return self._client_of(destination)
        check_loop(self._own_loop)
        return self._adopt(destination, await destination.connect())

    def _ready(self) -> TableStore | None:
        destination = self._route.destination()
        return self._client_of(destination) if destination in self._clients else None

    def _connect_at_once(self) -> TableStore:
        destination = self._route.destination()
        return self._adopt(destination, destination.connect_at_once())

    def _client_of(self, destination: Destination) -> TableStore:
        if (client := self._clients.get(destination)) is None:
            raise InvalidRequest(_CLOSED)
        return client

    def _adopt(self, destination: Destination, client: TableStore) -> TableStore:
        self._close_ended()
        if self._clients.setdefault(destination, client) is not client:  # another task has connected, or closed it
            self._close_soon(client)
        return self._client_of(destination)

    def _close_ended(self) -> None:
        for destination in [one for one in self._clients if one.has_ended]:
            if (client := self._clients.pop(destination)) is not None:
                self._close_soon(client)
